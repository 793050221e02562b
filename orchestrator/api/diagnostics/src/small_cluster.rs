//! `podium why` checks for clusters of two machines: the copy of the only voter's store, and witnesses.

use podium_limits::sizing::{STORE_FIT_PERCENT, size_store};
use podium_remedy::remedy;
use podium_types::kind::resources;
use podium_types::{VoterEligibility, quantity};

use crate::namespace::ObjectCache;
use crate::objects::{Machine, Node};
use crate::trouble::{Finding, ObjectRef, Trouble, shell_safe};
use crate::voter_requests::{MIN_FAULT_TOLERANT, advise_allowing, is_eligible};
use crate::{Reason, node};

/// The shared setting with which an administrator asks for the store on one machine only.
const ONE_VOTER: &str = "cluster.voters=1";

/// A machine that has joined, with what its Node reports.
struct Host {
    machine: Machine,
    is_voter: bool,
    is_witness: bool,
    /// The size of the store that suits its memory.
    store_capacity_bytes: u64,
}

impl Host {
    fn can_hold(&self, store_bytes: u64) -> bool {
        store_bytes.saturating_mul(100)
            < self.store_capacity_bytes.saturating_mul(STORE_FIT_PERCENT)
    }

    fn may_vote(&self) -> bool {
        is_eligible(&self.machine) || self.machine.eligibility() == Some(VoterEligibility::Reserve)
    }
}

pub(crate) fn check_all(cache: &ObjectCache<'_>) -> Vec<Trouble> {
    let hosts = list_hosts(cache);
    let store_bytes = cache.context.store_bytes;
    let witnesses = hosts.iter().filter(|host| host.is_witness);
    let mut troubles: Vec<Trouble> =
        witnesses.filter_map(|witness| check_witness(witness, &hosts, store_bytes)).collect();
    troubles.extend(check_copy(&hosts, store_bytes));
    troubles
}

/// Lists the machines that matter here. With three voters, those are the voters. A machine that a quorum recovery has
/// declared lost will not copy the store.
fn list_hosts(cache: &ObjectCache<'_>) -> Vec<Host> {
    let voters: Vec<&str> = node::list_voters(cache).iter().map(|voter| voter.name).collect();
    let machines = cache.summaries(&resources::MACHINES, None);
    let relevant = machines
        .filter(|machine| voters.len() < MIN_FAULT_TOLERANT || voters.contains(&machine.name()));
    let describe = |machine: Machine| {
        let node = Node::from(cache.get(resources::NODES, "", machine.name())?);
        if node.status.conditions.ready().reason == node::DECLARED_LOST {
            return None;
        }
        let memory = quantity::from_value(&node.status.capacity.memory);
        let memory_bytes = memory.and_then(|memory| u64::try_from(memory.value()).ok());
        Some(Host {
            is_voter: voters.contains(&machine.name()),
            is_witness: node.is_witness(),
            store_capacity_bytes: size_store(memory_bytes.unwrap_or_default()),
            machine,
        })
    };
    relevant.filter_map(|machine| describe(machine.parse_full().into())).collect()
}

/// Reports a witness that the store is outgrowing, or that does not vote.
fn check_witness(witness: &Host, hosts: &[Host], store_bytes: u64) -> Option<Trouble> {
    let name = witness.machine.name();
    let others = hosts.iter().filter(|host| !host.is_witness && (host.is_voter || host.may_vote()));
    let (finding, state) = if !witness.can_hold(store_bytes) {
        let because = format!(
            "the store has {} MiB, and the memory of {name} suffices for {} MiB",
            store_bytes >> 20,
            witness.store_capacity_bytes >> 20
        );
        let next = "Give it more memory, or delete unneeded objects";
        (Finding::new(Reason::WitnessTooSmall, because, next), "limits the cluster's store")
    } else if witness.is_voter {
        return None;
    } else if !witness.may_vote() {
        let next = remedy!("Make it eligible: {allowing}", allowing = advise_allowing(name));
        (Finding::new(Reason::VotingPending, "it is not eligible", next), "does not vote")
    } else if others.count() < MIN_FAULT_TOLERANT - 1 {
        let because = "a witness votes only beside two other eligible machines";
        let next = remedy!(
            "Add a machine that may vote, or remove the witness: `podium machine remove {name}`",
            name = shell_safe(name)
        );
        (Finding::new(Reason::VotingPending, because, next), "does not vote")
    } else {
        let because = "it and the second machine must be healthy, and have a copy of the store";
        (Finding::waiting(Reason::VotingPending, because), "does not vote yet")
    };
    let subject = ObjectRef::new("Machine", "", name);
    let trouble = finding.into_trouble(&subject, &format!("The witness {name} {state}"));
    Some(Trouble { name: format!("{}:witness", trouble.name), ..trouble })
}

/// Reports that the only voter has no learner, unless an administrator has ruled one out.
fn check_copy(hosts: &[Host], store_bytes: u64) -> Option<Trouble> {
    let (voters, mut others): (Vec<&Host>, Vec<&Host>) =
        hosts.iter().partition(|host| host.is_voter);
    let [voter] = voters[..] else { return None };
    let wants_no_copy = voter.machine.status.shared_settings.iter().any(|it| it == ONE_VOTER);
    if wants_no_copy || others.iter().any(|host| host.machine.status.learner) {
        return None;
    }
    others
        .retain(|host| !host.is_witness && (host.may_vote() || host.machine.spec.voting.is_none()));
    let best = others.iter().max_by_key(|host| (host.can_hold(store_bytes), host.may_vote()))?;
    let name = shell_safe(best.machine.name());
    let finding = if !best.can_hold(store_bytes) {
        let because = format!("no other machine has the memory for its {} MiB", store_bytes >> 20);
        let next = remedy!("Give {name} more memory, or delete unneeded objects", name);
        Finding::new(Reason::NoStoreCopy, because, next)
    } else if best.may_vote() {
        Finding::waiting(Reason::NoStoreCopy, "another machine copies it once that is healthy")
    } else {
        let next = remedy!(
            "Let {name} keep a copy, which includes all Secrets: {allowing}. To do without: `podium machine demote {name}`",
            name,
            allowing = advise_allowing(&name)
        );
        Finding::new(Reason::NoStoreCopy, "no other machine is eligible to keep one", next)
    };
    let name = voter.machine.name();
    let summary = format!("Machine {name} has the only copy of the cluster's state");
    let trouble = finding.into_trouble(&ObjectRef::new("Machine", "", name), &summary);
    Some(Trouble { name: format!("{}:copy", trouble.name), ..trouble })
}
