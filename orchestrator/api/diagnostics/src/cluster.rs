//! `podium why` checks for the cluster as a whole: the Raft quorum of the control-plane machines (voters), free space
//! in the store (Podium's etcd), and OS upgrades.

use podium_remedy::{Remedy, remedy};
use podium_types::kind::resources;
use podium_types::kinds::podium::cluster_upgrade::CLUSTER;
use podium_types::object;
use podium_types::problem::{PeerConflict, UpgradeWait};
use serde_json::Value;

use crate::namespace::ObjectCache;
use crate::objects::{ClusterUpgrade, Machine};
use crate::trouble::{Finding, ObjectRef, Severity, Trouble, quote, shell_safe};
use crate::{Reason, capacity, certificate, node, voter_requests};

const VOTERS: &str = "voters";
const STORE: &str = "store";
const STORE_FILLING_PERCENT: u64 = 70;

/// Returns the problems that affect every namespace. Any client that writes can already observe them, so they need no
/// cluster-wide access. They are listed in the namespace `listed_in`.
pub(crate) fn check_cluster_wide(cache: &ObjectCache<'_>, listed_in: &str) -> Vec<Trouble> {
    let troubles =
        [check_quorum(cache), check_store(cache), Some(capacity::diagnose_controllers(cache))];
    let problems = troubles.into_iter().flatten().filter(Trouble::is_problem);
    problems.map(|trouble| Trouble { namespace: listed_in.to_owned(), ..trouble }).collect()
}

/// Returns a diagnosis if the cluster has no leader.
pub(crate) fn check_quorum(cache: &ObjectCache<'_>) -> Option<Trouble> {
    let (since, missing_voters) = cache.context.leaderless?;
    // Without a leader, a voter reports this conflict only about itself.
    let is_unlisted = |conflict| matches!(conflict, &PeerConflict::UnlistedVoter { .. });
    let next = if cache.context.state.list_conflicts().iter().any(is_unlisted) {
        "Only this machine is affected; connect to another voter with --endpoint"
    } else {
        "Bring the missing voters back online; if they are permanently lost, continue without them, which can lose the \
         latest writes: `podium cluster recover`"
    };
    let next = match find_upgrading_voter(cache) {
        Some(name) => remedy!(
            "Wait for {name}, which has rebooted into a new image. If that image fails three times, {name} boots the \
             previous one by itself. That takes about ten minutes, or 35 on an emulated machine. Do the following only if \
             {name} has not returned by then, and its console shows no boot attempt. {next}",
            name = shell_safe(name),
            next = Remedy::from(next)
        ),
        None => next.into(),
    };
    let finding = Finding::new(Reason::NoQuorum, quote(missing_voters), next)
        .with_severity(Severity::Critical)
        .since(Some(since));
    let summary = "The cluster has no leader, so running pods continue, nothing can be changed, and all \
        other diagnoses show the \
     last known state";
    Some(finding.into_trouble(&ObjectRef::new("Cluster", "", VOTERS), summary))
}

/// Returns a voter whose last report was its reboot for an upgrade.
fn find_upgrading_voter<'a>(cache: &ObjectCache<'a>) -> Option<&'a str> {
    let is_booting = |name: &&str| {
        let machine = cache.get(resources::MACHINES, "", name).map(Machine::from);
        machine.is_some_and(|machine| machine.status.os.phase == "Booting")
    };
    node::list_voters(cache).into_iter().map(|voter| voter.name).find(is_booting)
}

/// The finding for a store that has reached its size limit.
pub(crate) fn explain_full_store() -> Finding {
    let next = "Delete unneeded objects; the error for any rejected create lists the kinds that use the most space";
    Finding::new(Reason::StoreFull, "the store is full", next)
}

/// Reports a store that is full or nearly full.
fn check_store(cache: &ObjectCache<'_>) -> Option<Trouble> {
    let subject = ObjectRef::new("Cluster", "", STORE);
    if cache.context.store_is_full {
        return Some(
            explain_full_store()
                .with_severity(Severity::Critical)
                .into_trouble(&subject, "The cluster rejects new objects"),
        );
    }
    let percent = cache.context.store_percent;
    let next = "Delete unneeded objects, or raise cluster.storeMiB. From 75%, Events are rejected";
    let finding =
        Finding::new(Reason::StoreFilling, format!("{percent}% of its quota is used"), next);
    (percent >= STORE_FILLING_PERCENT)
        .then(|| finding.into_trouble(&subject, "The store is filling up"))
}

/// Reports members of the Raft cluster that have no Node, so that no other diagnosis covers them.
pub(crate) fn find_deleted_voters(cache: &ObjectCache<'_>) -> Option<Trouble> {
    let voters = cache.context.voters?;
    let deleted: Vec<&str> = voters
        .iter()
        .map(String::as_str)
        .filter(|name| cache.get(resources::NODES, "", name).is_none())
        .collect();
    let because = format!(
        "there is no Node for {} of its {} voters ({})",
        deleted.len(),
        voters.len(),
        deleted.join(", ")
    );
    let next = "Reinstall the machine or add another; `podium cluster voters` shows what the replacement waits for";
    let finding = Finding::new(Reason::VoterDown, because, next).with_severity(Severity::Critical);
    (!deleted.is_empty()).then(|| {
        finding
            .into_trouble(&ObjectRef::new("Cluster", "", VOTERS), "The cluster is missing a voter")
    })
}

/// Diagnoses one cluster component: the voters, the store, the controllers, the CA or the pod network.
pub(crate) fn diagnose_component(cache: &ObjectCache<'_>, name: &str) -> Option<Trouble> {
    let subject = ObjectRef::new("Cluster", "", name);
    Some(match name {
        capacity::CONTROLLERS => capacity::diagnose_controllers(cache),
        capacity::POD_NETWORK => capacity::diagnose_pod_network(cache),
        certificate::AUTHORITY => certificate::check_authority(cache)
            .or_else(|| certificate::check_authority_readable(cache))
            .unwrap_or_else(|| subject.report_healthy_as("The cluster CA is valid.")),
        STORE => check_store(cache)
            .unwrap_or_else(|| subject.report_healthy_as("The store has free space.")),
        VOTERS => check_quorum(cache)
            .or_else(|| find_deleted_voters(cache))
            .unwrap_or_else(|| diagnose_voter_nodes(cache, &subject)),
        _ => return None,
    })
}

/// Reports the most severe problem of an unreachable voter, or that all voters are reachable.
fn diagnose_voter_nodes(cache: &ObjectCache<'_>, subject: &ObjectRef) -> Trouble {
    let voters = node::list_voters(cache);
    let unreachable = voters.iter().filter(|voter| !voter.is_reachable);
    let troubles = unreachable.flat_map(|voter| node::diagnose_one(cache, voter.name));
    if let Some(worst) = troubles.min_by_key(Trouble::rank) {
        return worst.into_finding().into_trouble(subject, "A voter is missing");
    }
    if let Some(unmet) = voter_requests::check_all(cache).into_iter().min_by_key(Trouble::rank) {
        return unmet.into_finding().into_trouble(subject, "The voters are not those requested");
    }
    let names: Vec<&str> = voters.iter().map(|voter| voter.name).collect();
    let cause = format!(
        "The cluster has a leader, and its voters are reachable: {}.",
        quote(&names.join(", "))
    );
    subject.report_healthy_as(cause)
}

/// Diagnoses the cluster upgrade, or reports that there is none.
pub(crate) fn diagnose_upgrade(cache: &ObjectCache<'_>) -> Trouble {
    let subject = ObjectRef::new("ClusterUpgrade", "", CLUSTER);
    let stored = cache.get(resources::CLUSTER_UPGRADES, "", CLUSTER);
    let ClusterUpgrade { view: podium_views::Object { spec, status, .. }, json } =
        stored.map(ClusterUpgrade::from).unwrap_or_default();
    let version = &spec.version;
    if version.is_empty() {
        return subject.report_healthy_as("No upgrade is requested.");
    }
    let progressing = status.conditions.get("Progressing");
    if let Some(failure) = &status.failed {
        let machine = shell_safe(&failure.machine);
        let next = remedy!(
            "Check the machine's log (`podium logs {machine} --boot -1`), then upgrade to a fixed version or cancel \
             the upgrade: `kubectl delete clusterupgrade {CLUSTER}`",
            machine,
            CLUSTER
        );
        let because = format!("it failed on {machine} ({})", quote(&failure.reason));
        return Finding::new(Reason::UpgradeFailed, because, next)
            .since(progressing.transition_time())
            .into_trouble(&subject, &format!("The upgrade to {version} is rolled back"));
    }
    let updated_count = format!("{} of {} machines", status.updated, status.machines);
    if progressing.is_false() {
        let is_staged = spec.apply == Some(false);
        let hint = if is_staged { "; `podium upgrade --activate` boots it" } else { "" };
        return subject.report_healthy_as(format!(
            "The upgrade has no pending steps: {updated_count} run {version}{hint}."
        ));
    }
    let waits = status.waits_for.iter().map(|line| {
        explain_member_wait(line, Reason::Upgrading, &json)
            .unwrap_or_else(|| explain_wait(line, spec.stop_in_place))
    });
    let worst_wait = waits.min_by_key(Finding::rank);
    worst_wait
        .unwrap_or_else(|| Finding::waiting(Reason::Upgrading, "it is in progress"))
        .since(progressing.transition_time())
        .into_trouble(&subject, &format!("The upgrade to {version} has reached {updated_count}"))
}

/// Converts one entry of a ClusterUpgrade's `status.waitsFor` into a finding.
fn explain_wait(line: &str, stops_in_place: bool) -> Finding {
    let message = quote(line);
    match UpgradeWait::find(line) {
        Some(UpgradeWait::Refused { .. }) => Finding::new(
            Reason::UpgradeRefused,
            message,
            "Fix the problem that the machine reports, or use another image",
        ),
        Some(UpgradeWait::FellBack { .. }) => Finding::new(
            Reason::UpgradeFailed,
            message,
            "Check the machine's log from that boot: `podium logs MACHINE --boot -1`",
        ),
        Some(UpgradeWait::Immovable { .. }) if stops_in_place => {
            Finding::waiting(Reason::Upgrading, message)
        }
        Some(UpgradeWait::Immovable { .. }) => Finding::new(
            Reason::DrainBlocked,
            message,
            "Unless an operator releases the pod, let it stop while its machine reboots: `podium upgrade --activate \
             --stop-in-place`",
        ),
        Some(
            UpgradeWait::Budget { .. }
            | UpgradeWait::BudgetInFirstRelease { .. }
            | UpgradeWait::Budgets { .. },
        ) => Finding::new(
            Reason::DrainBlocked,
            message,
            "Get more of the covered pods ready on other nodes, or relax the PodDisruptionBudget: `kubectl get pdb -A`",
        ),
        Some(UpgradeWait::Quorum { .. } | UpgradeWait::QuorumInFirstRelease) => {
            // The voter may have just rebooted. A dead voter gets its own diagnosis.
            let next = "Wait if the voter is booting; otherwise run `podium why voters`";
            Finding::new(Reason::VoterDown, message, next).with_severity(Severity::Waiting)
        }
        Some(UpgradeWait::Members { .. } | UpgradeWait::MembersOverdue { .. }) | None => {
            Finding::waiting(Reason::Upgrading, message)
        }
    }
}

/// Explains a wait for a workload to have its earlier number of ready pods. Returns `None` for other waits. `waiting`
/// is the upgrade or the MachineOperation.
pub(crate) fn explain_member_wait(line: &str, reason: Reason, waiting: &Value) -> Option<Finding> {
    let severity = match UpgradeWait::find(line)? {
        UpgradeWait::Members { .. } => Severity::Waiting,
        UpgradeWait::MembersOverdue { .. } => Severity::Warning,
        _ => return None,
    };
    let next = remedy!(
        "Wait, or repair its pods. To go on without waiting for any workload, which may stop them: \
         `kubectl annotate {operation} {name} podium.dev/skip-workload-waits={generation} --overwrite`",
        operation = object::text(waiting, "kind").to_lowercase(),
        name = object::name(waiting),
        generation = waiting["metadata"]["generation"].as_i64().unwrap_or_default().to_string()
    );
    Some(Finding::new(reason, quote(line), next).with_severity(severity))
}
