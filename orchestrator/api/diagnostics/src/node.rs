//! `podium why` checks for Nodes and their Machine objects: conditions that the node reports, missing heartbeats, and
//! drains that a PodDisruptionBudget blocks.

use std::collections::BTreeMap;

use jiff::Timestamp;
use podium_remedy::{Remedy, remedy};
use podium_types::kind::resources;
use podium_types::kinds::podium::machine::is_expelled;
use podium_types::volume_driver;
use podium_types::{LabelSelector, VoterEligibility, object, trash};
use serde_json::Value;

use crate::namespace::ObjectCache;
use crate::objects::{DisruptionBudget, Machine, Node};
use crate::summary::{ObjectSummary, mentions};
use crate::trouble::Severity::{Critical, Waiting, Warning};
use crate::trouble::{self, Finding, ObjectRef, Severity, Trouble, quote, shell_safe};
use crate::{Reason, backup};

/// Minimum number of nodes that must have the same problem for their diagnoses to be merged.
const MERGE_THRESHOLD: usize = 3;
/// Number of nodes that a merged diagnosis names in addition to the first.
const NAMED_MAX: usize = 4;
/// Time that a machine may take to come back after rebooting for an upgrade.
const BOOTS_WITHIN_SECONDS: i64 = 300;
/// Maximum PodDisruptionBudgets per namespace that are matched against pods.
const BUDGETS_MAX: usize = 64;
/// The annotation of a node that an upgrade has cordoned.
pub(crate) const CORDONED_BY: &str = "podium.dev/cordoned-by";
/// The reason in the Ready condition of a node that a quorum recovery has left out.
pub(crate) const DECLARED_LOST: &str = "DeclaredLost";

/// Builds a remedy for the named node.
type Advise = fn(&str) -> Remedy;

/// Node problem conditions and their remedies.
const PROBLEM_CONDITIONS: [(&str, Reason, Severity, Advise); 14] = [
    ("DiskFilling", Reason::DiskFilling, Warning, |node| {
        remedy!("Remove loaded images, volumes or pods from {node}, or give it a larger disk", node)
    }),
    ("DiskPressure", Reason::DiskFull, Critical, |node| {
        remedy!(
            "Find the pods that fill the disk (`kubectl get pods -A --field-selector spec.nodeName={node}`) and limit \
         their ephemeral-storage, erase hostPath files with `podium machine delete-files {node} PATH`, or give the \
         machine a larger disk",
            node
        )
    }),
    ("MemoryPressure", Reason::NodePressure, Warning, |_| {
        remedy!(
            "Find the pods that use the most memory (`kubectl top pods -A`) and set their memory requests and limits, or \
         add a machine"
        )
    }),
    ("PIDPressure", Reason::NodePressure, Warning, |node| {
        remedy!("Find the pod on {node} that keeps creating processes, and delete it", node)
    }),
    ("DiskSlow", Reason::DiskSlow, Warning, |node| {
        remedy!(
            "Stop the workload that saturates the disk, or move the node's pods (`kubectl drain {node} --ignore-daemonsets`) and voter role \
         (`podium machine demote {node}`) and replace the disk",
            node
        )
    }),
    ("DiskFailing", Reason::DiskFailing, Critical, |node| {
        remedy!(
            "Move the node's pods (`kubectl drain {node} --ignore-daemonsets --skip-wait-for-delete-timeout=30`), power it off and \
         replace the disk. A voter is replaced automatically; add a \
         machine if `podium cluster voters` shows no eligible one",
            node
        )
    }),
    ("ClockSkewed", Reason::ClockSkewed, Warning, |node| {
        remedy!(
            "Configure the same reachable time servers on all machines: set machine.time.servers in the machine config \
         and run `podium machine apply {node} -f FILE`",
            node
        )
    }),
    ("MTUTooLarge", Reason::MTUTooLarge, Critical, |node| {
        remedy!(
            "Set the interface's mtu to that size (machine.network in the machine config, then `podium machine apply {node} -f FILE`), or raise the network's MTU",
            node
        )
    }),
    ("NameserversSilent", Reason::NameserversSilent, Warning, |node| {
        remedy!(
            "Bring the nameserver back online, or set another in machine.network.nameservers in the machine config and \
         run `podium machine apply {node} -f FILE`",
            node
        )
    }),
    ("DataDiskMissing", Reason::DataDiskMissing, Warning, |node| {
        remedy!(
            "Attach the disk, or remove it from machine.disks in the machine config; `podium logs {node}` has the cause, \
         and `podium machine get {node} disks` lists the disks",
            node
        )
    }),
    ("DriverMissing", Reason::DriverMissing, Warning, |node| {
        remedy!(
            "Build an image with the driver (`podium image build --hardware metal`, or for a machine that already runs such an \
                 image `podium image build --like {node} --module NAME`) and upgrade to it (`podium upgrade FILE`), or remove the \
                 device",
            node
        )
    }),
    ("ConfigRefused", Reason::ConfigRefused, Warning, |node| {
        remedy!(
            "Correct the machine config and reapply it with `podium machine apply {node} -f FILE`; see `podium logs {node}` \
         for details. If it was found at boot, correct it at its source too",
            node
        )
    }),
    ("NotInstalled", Reason::NotInstalled, Warning, |node| {
        remedy!(
            "Installing erases its disk, so first back up the cluster: `podium backup key backup.key`, unless you have a key, \
         and `podium backup save cluster.backup`. Then, with the installer attached, run \
         `podium machine reset {node} --entire-disk`. If it is the only machine, continue with \
         `podium backup restore cluster.backup`",
            node
        )
    }),
    ("LimitReached", Reason::LimitReached, Warning, |node| {
        remedy!(
            "Find the client or pod that causes the load, or give {node} more memory and CPUs, from which its \
         limits are derived",
            node
        )
    }),
];

/// For each node name, the finding that explains why the node's drain is blocked.
type DrainBlockers = BTreeMap<String, Finding>;

/// A voter, and whether its Node exists and sends heartbeats.
pub(crate) struct Voter<'a> {
    pub(crate) name: &'a str,
    pub(crate) is_reachable: bool,
}

/// A PodDisruptionBudget that allows no eviction.
struct ExhaustedBudget {
    name: String,
    selector: LabelSelector,
    desired_healthy: i64,
    current_healthy: i64,
}

/// Diagnoses all nodes, and machines that are waiting to join.
pub(crate) fn diagnose_all(cache: &ObjectCache<'_>) -> Vec<Trouble> {
    let unhealthy: Vec<_> =
        cache.summaries(&resources::NODES, None).filter(|node| !is_healthy(node)).collect();
    let cordoned: Vec<&str> =
        unhealthy.iter().filter(|node| node.spec.unschedulable).map(ObjectSummary::name).collect();
    let blockers = find_drain_blockers(cache, &cordoned);
    let mut by_cause = BTreeMap::<(Reason, String), Vec<Trouble>>::new();
    for node in &unhealthy {
        for trouble in examine(cache, &node.parse_full().into(), &blockers) {
            by_cause.entry((trouble.reason, trouble.cause_key.clone())).or_default().push(trouble);
        }
    }
    let mut troubles: Vec<Trouble> = by_cause.into_values().flat_map(merge_identical).collect();
    let pending = cache
        .summaries(&resources::MACHINES, None)
        .filter(|machine| machine.spec.newcomer.is_some());
    troubles
        .extend(pending.filter_map(|machine| check_pending_machine(&machine.parse_full().into())));
    troubles
}

/// Diagnoses the named node or machine. The result is empty if neither exists.
pub(crate) fn diagnose_one(cache: &ObjectCache<'_>, name: &str) -> Vec<Trouble> {
    let Some(node) = cache.get(resources::NODES, "", name).map(Node::from) else {
        let machine = cache.get(resources::MACHINES, "", name).map(Machine::from);
        return machine.iter().filter_map(check_pending_machine).collect();
    };
    let cordoned: &[&str] = if node.spec.unschedulable { &[name] } else { &[] };
    let troubles = examine(cache, &node, &find_drain_blockers(cache, cordoned));
    if troubles.is_empty() {
        vec![ObjectRef::new("Node", "", name).report_healthy("is ready")]
    } else {
        troubles
    }
}

/// Lists the voters in Raft's membership, or without Raft those that the Machines report.
pub(crate) fn list_voters<'a>(cache: &ObjectCache<'a>) -> Vec<Voter<'a>> {
    if let Some(members) = cache.context.voters {
        return members.iter().map(|name| read_voter(cache, name)).collect();
    }
    let machines =
        cache.summaries(&resources::MACHINES, None).filter(|machine| machine.status.voter);
    machines.map(|machine| read_voter(cache, machine.name())).collect()
}

fn read_voter<'a>(cache: &ObjectCache<'_>, name: &'a str) -> Voter<'a> {
    let node = cache.get(resources::NODES, "", name).map(Node::from);
    let is_reachable = node.is_some_and(|node| !node.is_unreachable());
    Voter { name, is_reachable }
}

fn is_healthy(node: &ObjectSummary<'_>) -> bool {
    node.has_true_condition(podium_views::READY)
        && !node.spec.unschedulable
        && !PROBLEM_CONDITIONS.iter().any(|(kind, ..)| node.has_true_condition(kind))
}

/// Lists a node's problems, the most severe first. The list is empty for a healthy node.
fn examine(cache: &ObjectCache<'_>, node: &Node, blockers: &DrainBlockers) -> Vec<Trouble> {
    let name = node.name();
    let subject = ObjectRef::new("Node", "", name);
    if cache.get(resources::MACHINES, "", name).is_some_and(|machine| is_expelled(&machine)) {
        let next = remedy!(
            "Unless you have done so, run `podium machine expel {name} --rotate-keys`. Then run `kubectl delete \
             node/{name} machine/{name}`",
            name
        );
        return vec![
            Finding::new(Reason::Expelled, "", next)
                .into_trouble(&subject, &format!("{subject} was expelled")),
        ];
    }
    let is_upgrading = node.metadata.annotation(CORDONED_BY).is_some();
    let ready = node.status.conditions.ready();
    let mut troubles = check_problem_conditions(node, &subject);
    if ready.is_unknown() {
        // The conditions of an unreachable node are stale, but a failing disk may explain the outage.
        troubles.retain(|trouble| trouble.reason == Reason::DiskFailing);
        let mut outage = if ready.reason == DECLARED_LOST {
            diagnose_lost(&subject, ready.transition_time())
        } else {
            diagnose_unreachable(cache, &subject, is_upgrading, ready.transition_time())
        };
        if outage.severity == Critical && has_local_volumes(cache, name) {
            let advice = backup::advise_restore(cache, &[name]);
            outage.next = remedy!(
                "{removal}. It has the only copy of some volumes, so restore those before you remove it: {advice}.",
                removal = outage.next.into_clause(),
                advice
            );
        }
        troubles.push(outage);
        return trouble::rank_and_name(troubles);
    }
    if !ready.is_true() {
        let next = remedy!("Check the machine's log: `podium logs {name}`", name);
        let finding = Finding::new(Reason::NodeNotReady, quote(&ready.message), next)
            .with_severity(Critical)
            .since(ready.transition_time());
        troubles.push(finding.into_trouble(&subject, &format!("{subject} is not ready")));
    }
    // The upgrade has its own diagnosis, which knows whether the pod may stop in place.
    if let Some(finding) = blockers.get(name).filter(|_| !is_upgrading) {
        troubles
            .push(finding.clone().into_trouble(&subject, &format!("{subject} cannot be drained")));
    } else if node.spec.unschedulable {
        let finding = if is_upgrading {
            Finding::waiting(Reason::Upgrading, "it is being upgraded")
        } else {
            let next = remedy!("To allow scheduling again: `kubectl uncordon {name}`", name);
            Finding::new(Reason::Cordoned, "it is cordoned", next).with_severity(Waiting)
        };
        troubles.push(finding.into_trouble(&subject, &format!("{subject} accepts no new pods")));
    }
    trouble::rank_and_name(troubles)
}

/// Whether a claim has a `local` volume on a node. It is false if this run has reached its scan limit.
fn has_local_volumes(cache: &ObjectCache<'_>, node: &str) -> bool {
    let is_in_use = |allotment: &Value| {
        let spec = &allotment["spec"];
        spec["nodeName"] == node
            && volume_driver::of_allotment(allotment).is_on_disks()
            && spec["snapshot"] != true
            && object::label(allotment, trash::VOLUME_LABEL).is_none()
    };
    cache.try_charge_search()
        && (cache.stored(&resources::ALLOTMENTS, None).into_iter())
            .filter(|bytes| mentions(bytes, node))
            .any(|bytes| serde_json::from_slice(bytes).is_ok_and(|allotment| is_in_use(&allotment)))
}

/// Reports each of the [`PROBLEM_CONDITIONS`] that is true.
fn check_problem_conditions(node: &Node, subject: &ObjectRef) -> Vec<Trouble> {
    let mut troubles = Vec::new();
    for (kind, reason, severity, advise) in PROBLEM_CONDITIONS {
        let Some(condition) = node.status.conditions.find_true(kind) else { continue };
        let severity = if condition.reason == "AllSilent" { Critical } else { severity };
        let finding = Finding::new(reason, quote(&condition.message), advise(node.name()))
            .with_severity(severity)
            .since(condition.transition_time());
        troubles.push(finding.into_trouble(subject, &subject.to_string()));
    }
    troubles
}

/// Diagnoses a node that a quorum recovery has left out, and that has not returned.
fn diagnose_lost(subject: &ObjectRef, since: Option<Timestamp>) -> Trouble {
    let name = &subject.name;
    let next = remedy!(
        "If you can repair it, power it on: it rejoins with its volumes. Otherwise remove it, which its StatefulSet pods \
         wait for: `podium machine remove {name} --powered-off`",
        name
    );
    Finding::new(Reason::NodeDown, "the quorum was recovered without it", next)
        .with_severity(Critical)
        .since(since)
        .into_trouble(subject, &format!("{subject} was declared lost"))
}

/// Diagnoses a node that has sent no heartbeat `since` then. For a voter, it also reports the margin of the quorum.
fn diagnose_unreachable(
    cache: &ObjectCache<'_>,
    subject: &ObjectRef,
    is_upgrading: bool,
    since: Option<Timestamp>,
) -> Trouble {
    let name = &subject.name;
    let machine = cache.get(resources::MACHINES, "", name).map(Machine::from).unwrap_or_default();
    let advice = remedy!(
        "Check its power and network; `podium logs {name}` shows its last log messages",
        name
    );
    // A machine that is down cannot report that it has lost its vote.
    let is_voter = cache.context.voters.map_or(machine.is_voter(), |voters| voters.contains(name));
    let finding = if is_upgrading && cache.is_within(BOOTS_WITHIN_SECONDS, since) {
        Finding::waiting(Reason::Upgrading, "it is rebooting for an upgrade")
    } else if is_voter && cache.try_charge_search() {
        let voters = list_voters(cache);
        let total = voters.len();
        let reachable = voters.iter().filter(|voter| voter.is_reachable).count();
        let quorum = total / 2 + 1;
        let margin = match reachable.saturating_sub(quorum) {
            0 => "if one more fails the cluster cannot accept writes".to_owned(),
            spare => format!("quorum survives the loss of {spare} more"),
        };
        let next = if machine.eligibility() == Some(VoterEligibility::Reserve) {
            remedy!(
                "Its replacement needs a Ready, eligible worker: see `podium cluster voters`, or run `podium machine \
                 replace {name} --reinstall`",
                name
            )
        } else {
            remedy!(
                "{advice}. If it is permanently lost: `podium machine remove {name} --powered-off`, or `podium machine \
                 replace {name} --reinstall` to install it again",
                advice,
                name
            )
        };
        Finding::new(
            Reason::VoterDown,
            format!("it is a voter, {reachable} of {total} are left, and {margin}"),
            next,
        )
        .with_severity(Critical)
    } else {
        let removal = if machine.name().is_empty() {
            remedy!("If it is permanently lost: `kubectl delete node {name}`", name)
        } else {
            remedy!("If it is permanently lost: `podium machine remove {name} --powered-off`", name)
        };
        let copy =
            if machine.status.learner { ", and its copy of the store is ageing" } else { "" };
        let because = format!("the cluster receives no heartbeats from it{copy}");
        let next = remedy!("{advice}. {removal}", advice, removal);
        Finding::new(Reason::NodeDown, because, next).with_severity(Critical)
    };
    finding.since(since).into_trouble(subject, &format!("{subject} is unreachable"))
}

/// Merges identical diagnoses of several nodes into one.
fn merge_identical(mut troubles: Vec<Trouble>) -> Vec<Trouble> {
    let count = troubles.len();
    if count < MERGE_THRESHOLD {
        return troubles;
    }
    let mut first = troubles.remove(0);
    let names: Vec<&str> =
        troubles.iter().take(NAMED_MAX).map(|trouble| trouble.subject.name.as_str()).collect();
    let others = match troubles.len() - names.len() {
        0 => names.join(", "),
        unnamed => format!("{} and {unnamed} more", names.join(", ")),
    };
    let node = first.subject.to_string();
    first.cause = first.cause.replacen(&node, &format!("{node} (like {others})"), 1);
    first.affected = count;
    vec![first]
}

/// Finds PodDisruptionBudgets that block evictions from the `cordoned` nodes, which must be sorted.
fn find_drain_blockers(cache: &ObjectCache<'_>, cordoned: &[&str]) -> DrainBlockers {
    let mut blockers = DrainBlockers::new();
    if cordoned.is_empty() {
        return blockers;
    }
    for (namespace, budgets) in list_exhausted_budgets(cache) {
        for pod in cache.summaries(&resources::PODS, Some(&namespace)) {
            let node = pod.spec.node_name;
            let is_daemon = pod.owner().is_some_and(|(kind, _)| kind == "DaemonSet");
            let needs_eviction =
                cordoned.binary_search(&node).is_ok() && pod.is_ready() && !is_daemon;
            if needs_eviction
                && let Some(budget) = budgets.iter().find(|budget| pod.matches(&budget.selector))
            {
                blockers
                    .entry(node.to_owned())
                    .or_insert_with(|| explain_budget(&namespace, budget, pod.name()));
            }
        }
    }
    blockers
}

/// Lists the PodDisruptionBudgets that allow no eviction, by namespace.
fn list_exhausted_budgets(cache: &ObjectCache<'_>) -> BTreeMap<String, Vec<ExhaustedBudget>> {
    let mut by_namespace = BTreeMap::<String, Vec<ExhaustedBudget>>::new();
    let budgets =
        cache.objects(&resources::POD_DISRUPTION_BUDGETS, None).map(DisruptionBudget::from);
    for budget in budgets.filter(|budget| budget.status.disruptions_allowed == 0) {
        let Ok(selector) = LabelSelector::from_object(&budget.spec.selector) else { continue };
        let exhausted = by_namespace.entry(budget.namespace().to_owned()).or_default();
        if exhausted.len() < BUDGETS_MAX {
            exhausted.push(ExhaustedBudget {
                name: budget.name().to_owned(),
                selector,
                desired_healthy: budget.status.desired_healthy,
                current_healthy: budget.status.current_healthy,
            });
        }
    }
    by_namespace
}

fn explain_budget(namespace: &str, budget: &ExhaustedBudget, pod: &str) -> Finding {
    let ExhaustedBudget { name, desired_healthy, current_healthy, .. } = budget;
    let because = format!(
        "PodDisruptionBudget {namespace}/{name} needs {desired_healthy} ready and has {current_healthy}, so pod {pod} \
         cannot be evicted"
    );
    let next = remedy!(
        "Get more of the budget's pods ready on other nodes (`podium why -n {namespace}`), or relax \
         it: `kubectl edit pdb {name} -n {namespace}`",
        namespace,
        name = shell_safe(name)
    );
    Finding::new(Reason::DrainBlocked, because, next)
}

/// Diagnoses an unprovisioned machine that has not joined yet.
fn check_pending_machine(machine: &Machine) -> Option<Trouble> {
    let has_joined = machine.spec.identity_key.is_some();
    if has_joined {
        return None;
    }
    let pending = machine.spec.newcomer.as_ref()?;
    let subject = ObjectRef::new("Machine", "", machine.name());
    let approve = remedy!(
        "Verify the fingerprint on the machine's console, then approve it: `podium machine approve {name}`",
        name = subject.name
    );
    let finding = match &pending.refusal {
        _ if pending.approved => Finding::waiting(Reason::Starting, "installation is in progress"),
        Some(refusal) => Finding::new(
            Reason::ConfigRefused,
            quote(refusal),
            "Fix the error, then approve the machine again",
        ),
        None => Finding::new(Reason::NotApproved, "it is waiting for approval", approve)
            .with_severity(Waiting),
    };
    Some(
        finding
            .since(machine.creation_timestamp())
            .into_trouble(&subject, &format!("{subject} has not joined yet")),
    )
}
