//! Reports the promotions and demotions that the cluster has not carried out.

use podium_remedy::{Remedy, Value, remedy};
use podium_types::VoterEligibility;
use podium_types::kind::resources;

use crate::namespace::ObjectCache;
use crate::objects::Machine;
use crate::trouble::{Finding, ObjectRef, Trouble, shell_safe};
use crate::{Reason, node};

/// The fewest voters that tolerate a failure. With fewer machines, a cluster adds no voter.
pub(crate) const MIN_FAULT_TOLERANT: usize = 3;

pub(crate) fn check_all(cache: &ObjectCache<'_>) -> Vec<Trouble> {
    let voter_names: Vec<&str> = node::list_voters(cache).iter().map(|voter| voter.name).collect();
    let machines = cache.objects(&resources::MACHINES, None).map(Machine::from);
    let (voters, workers): (Vec<Machine>, Vec<Machine>) =
        machines.partition(|machine| voter_names.contains(&machine.name()));
    let demoted = voters.iter().filter(|voter| is_demoted(voter)).map(|voter| {
        let summary = format!("Machine {} is still a voter", voter.name());
        (voter, explain_demotion(voter, &voters, &workers), summary)
    });
    let promoted = workers.iter().filter(|worker| is_preferred(worker)).map(|worker| {
        let summary = format!("Machine {} is not a voter yet", worker.name());
        (worker, explain_promotion(worker, &voters, &workers), summary)
    });
    let report = |(machine, finding, summary): (&Machine, Finding, String)| {
        let trouble =
            finding.into_trouble(&ObjectRef::new("Machine", "", machine.name()), &summary);
        Trouble { name: format!("{}:voting", trouble.name), ..trouble }
    };
    demoted.chain(promoted).map(report).collect()
}

fn explain_demotion(voter: &Machine, voters: &[Machine], workers: &[Machine]) -> Finding {
    let has_partner = voters.len() == 2 && !voters.iter().all(is_demoted);
    if has_partner || workers.iter().any(is_eligible) {
        let because = "its successor must be healthy and uncordoned, and have a copy of the store";
        return Finding::waiting(Reason::VotingPending, because);
    }
    let name = shell_safe(voter.name());
    let next = remedy!(
        "Add a machine, or make a worker eligible with `podium machine promote NAME`. `podium machine remove {name}` \
         needs no replacement if another voter remains. To keep the voter: {allowing}",
        name,
        allowing = advise_allowing(&name)
    );
    Finding::new(Reason::VotingPending, "no eligible machine can replace it", next)
}

fn explain_promotion(worker: &Machine, voters: &[Machine], workers: &[Machine]) -> Finding {
    let eligible_count = voters.len() + workers.iter().filter(|other| is_eligible(other)).count();
    let has_vacancy = voters.iter().any(is_demoted);
    let because = if !has_vacancy && eligible_count < MIN_FAULT_TOLERANT {
        "two voters tolerate no failure, so a cluster keeps one until three machines are eligible"
    } else if voters.len() >= MIN_FAULT_TOLERANT && voters.iter().all(is_preferred) {
        "all voters are preferred too"
    } else {
        let because = "it must be healthy and uncordoned, and have a copy of the store";
        return Finding::waiting(Reason::VotingPending, because);
    };
    let voter = Value::or_placeholder(voters.first().map(|machine| machine.name()), "NAME");
    let next = remedy!(
        "Add a machine, or let it replace a voter: `podium machine demote {voter}`. To keep it as a candidate only: {allowing}",
        voter,
        allowing = advise_allowing(worker.name())
    );
    Finding::new(Reason::VotingPending, because, next)
}

/// Returns the command that makes a machine eligible, and no more than that.
pub(crate) fn advise_allowing(name: &str) -> Remedy {
    let patch = r#"{"spec":{"voting":"Allowed"}}"#;
    remedy!("`kubectl patch machine {name} --type=merge -p {patch}`", name, patch)
}

fn is_demoted(machine: &Machine) -> bool {
    matches!(machine.eligibility(), Some(VoterEligibility::Denied | VoterEligibility::Reserve))
}

fn is_preferred(machine: &Machine) -> bool {
    machine.eligibility() == Some(VoterEligibility::Preferred)
}

pub(crate) fn is_eligible(machine: &Machine) -> bool {
    matches!(machine.eligibility(), Some(VoterEligibility::Preferred | VoterEligibility::Allowed))
}
