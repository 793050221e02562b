//! Nodes and their machines: what they say of themselves, what the cluster says of them, and what keeps them from being emptied.

use std::collections::BTreeMap;

use podium_types::LabelSelector;
use podium_types::kind::resources;
use podium_types::object::{self, i64_at};
use serde_json::Value;

use crate::Reason;
use crate::namespace::ObjectCache;
use crate::summary::{ObjectSummary, changed, condition, holds, text};
use crate::trouble::Severity::{Critical, Waiting, Warning};
use crate::trouble::{self, Finding, ObjectRef, Severity, Trouble, quote, word};

/// So many nodes with the same cause are one trouble.
const TOGETHER_FROM: usize = 3;
/// It names so many of them beside the first.
const NAMED_MAX: usize = 4;
/// A machine that boots another version is back by then.
const BOOTS_WITHIN_SECONDS: i64 = 300;
/// Budgets of one namespace that are held against its pods.
const BUDGETS_MAX: usize = 64;
/// The annotation of a node that an upgrade has cordoned.
const CORDONED_BY: &str = "podium.dev/cordoned-by";

/// Conditions that are true when something is wrong, and what to do then; NODE stands for the name.
const SYMPTOMS: [(&str, Reason, Severity, &str); 10] = [
    (
        "DiskPressure",
        Reason::DiskFull,
        Critical,
        "Find the pods that fill it (`kubectl get pods -A --field-selector spec.nodeName=NODE`) and limit their ephemeral-storage, or give the machine a larger disk",
    ),
    (
        "MemoryPressure",
        Reason::NodePressure,
        Warning,
        "Find the pods that take most (`kubectl top pods -A`) and give them requests and limits of memory, or add a machine",
    ),
    (
        "PIDPressure",
        Reason::NodePressure,
        Warning,
        "Find the pod on NODE that makes processes without end, and delete it",
    ),
    (
        "DiskSlow",
        Reason::DiskSlow,
        Warning,
        "End what keeps the disk busy, or move its pods (`kubectl drain NODE`) and its vote (`podium demote NODE`) and replace the disk",
    ),
    (
        "DiskFailing",
        Reason::DiskFailing,
        Critical,
        "Move its pods (`kubectl drain NODE`) and replace the disk. If it votes, its seat goes to another machine by itself; add one if `podium voters` shows none that may",
    ),
    (
        "ClockSkewed",
        Reason::ClockSkewed,
        Warning,
        "Give all machines the same time servers, which they can reach: machine.time.servers in the config, by `podium machine apply NODE`",
    ),
    (
        "MTUTooLarge",
        Reason::MTUTooLarge,
        Critical,
        "Set the mtu of its link to that size (machine.network in the config, by `podium machine apply NODE`), or have the network carry larger packets",
    ),
    (
        "NameserversSilent",
        Reason::NameserversSilent,
        Warning,
        "Bring the nameserver back, or name another: machine.network.nameservers in the config, by `podium machine apply NODE`",
    ),
    (
        "DriverMissing",
        Reason::DriverMissing,
        Warning,
        "Build an image with the driver (`podium image build --module NAME`) and `podium upgrade` to it, or take the device out",
    ),
    (
        "ConfigRefused",
        Reason::ConfigRefused,
        Warning,
        "Correct the config and give it again with `podium machine apply NODE`; `podium logs NODE` has the details",
    ),
];

/// By node: what keeps a pod on it.
type DrainBlockers = BTreeMap<String, Finding>;

/// Of all nodes, and of machines that want to become one.
pub(crate) fn all(inquiry: &ObjectCache<'_>) -> Vec<Trouble> {
    let unwell: Vec<_> =
        inquiry.glances(&resources::NODES, None).filter(|it| !is_calm(it)).collect();
    let cordoned: Vec<&str> =
        unwell.iter().filter(|it| it.spec.unschedulable).map(ObjectSummary::name).collect();
    let blocked = blocked(inquiry, &cordoned);
    let mut alike = BTreeMap::<(Reason, String), Vec<Trouble>>::new();
    for node in &unwell {
        for trouble in examine(inquiry, &node.whole(), &blocked) {
            let because = trouble.cause.split_once(": ").map(|it| it.1.to_owned());
            alike.entry((trouble.reason, because.unwrap_or_default())).or_default().push(trouble);
        }
    }
    let mut all: Vec<Trouble> = alike.into_values().flat_map(together).collect();
    let newcomers =
        inquiry.glances(&resources::MACHINES, None).filter(|it| it.spec.newcomer.is_some());
    all.extend(newcomers.filter_map(|it| newcomer(&it.whole())));
    all
}

/// Of the node or the machine of this name. Empty if there is none.
pub(crate) fn one(inquiry: &ObjectCache<'_>, name: &str) -> Vec<Trouble> {
    let Some(node) = inquiry.get(resources::NODES, "", name) else {
        return inquiry
            .get(resources::MACHINES, "", name)
            .and_then(|it| newcomer(&it))
            .into_iter()
            .collect();
    };
    let cordoned: &[&str] = if node["spec"]["unschedulable"] == true { &[name] } else { &[] };
    let found = examine(inquiry, &node, &blocked(inquiry, cordoned));
    if found.is_empty() { vec![ObjectRef::new("Node", "", name).fine("is ready")] } else { found }
}

/// The names of those that vote, each with whether it is heard.
pub(crate) fn voters<'a>(inquiry: &ObjectCache<'a>) -> Vec<(&'a str, bool)> {
    let is_heard = |name| {
        let node = inquiry.get(resources::NODES, "", name);
        node.is_some_and(|it| condition(&it, "Ready")["status"] != "Unknown")
    };
    let voters = inquiry.glances(&resources::MACHINES, None).filter(|it| it.status.voter);
    voters.map(|it| (it.name(), is_heard(it.name()))).collect()
}

fn is_calm(node: &ObjectSummary<'_>) -> bool {
    node.is("Ready") && !node.spec.unschedulable && !SYMPTOMS.iter().any(|it| node.is(it.0))
}

fn examine(inquiry: &ObjectCache<'_>, node: &Value, blocked: &DrainBlockers) -> Vec<Trouble> {
    let name = object::name(node);
    let (about, ready) = (ObjectRef::new("Node", "", name), condition(node, "Ready"));
    let is_upgraded = object::annotation(node, CORDONED_BY).is_some();
    let is_silent = ready["status"] == "Unknown";
    let mut found = Vec::new();
    // Whatever else a silent one has said is old; that its disk is dying may be why it is silent.
    let is_told = |it: &(_, Reason, _, _)| !is_silent || it.1 == Reason::DiskFailing;
    for (kind, reason, severity, next) in SYMPTOMS.into_iter().filter(is_told) {
        let Some(said) = holds(node, kind) else { continue };
        let severity = if said["reason"] == "AllSilent" { Critical } else { severity };
        let finding =
            Finding::new(reason, quote(text(said, &["message"])), next.replace("NODE", name));
        found.push(finding.with(severity).since(changed(said)).told(&about, &about.to_string()));
    }
    if is_silent {
        found.push(silent(inquiry, &about, is_upgraded, ready));
        return trouble::of_one(found);
    }
    if ready["status"] != "True" {
        let next = format!("Read what it says: `podium logs {name}`");
        let finding = Finding::new(Reason::NodeNotReady, quote(text(ready, &["message"])), next);
        found.push(
            finding
                .with(Critical)
                .since(changed(ready))
                .told(&about, &format!("{about} is not ready")),
        );
    }
    if let Some(finding) = blocked.get(name) {
        found.push(finding.clone().told(&about, &format!("{about} cannot be drained")));
    } else if node["spec"]["unschedulable"] == true {
        let finding = match is_upgraded {
            true => Finding::waiting(Reason::Upgrading, "it goes to another version"),
            false => Finding::new(
                Reason::Cordoned,
                "it is cordoned",
                format!("When it shall again: `kubectl uncordon {name}`"),
            ),
        };
        found.push(finding.with(Waiting).told(&about, &format!("{about} takes no new pods")));
    }
    trouble::of_one(found)
}

fn silent(
    inquiry: &ObjectCache<'_>,
    about: &ObjectRef,
    is_upgraded: bool,
    ready: &Value,
) -> Trouble {
    let (name, since) = (&about.name, changed(ready));
    let machine = inquiry.get(resources::MACHINES, "", name).unwrap_or_default();
    let look = format!("Check its power and its network; `podium logs {name}` has its last words");
    let finding = if is_upgraded && inquiry.is_within(BOOTS_WITHIN_SECONDS, since) {
        Finding::waiting(Reason::Upgrading, "it boots another version")
    } else if machine["status"]["voter"] == true && inquiry.may_search() {
        let voters = voters(inquiry);
        let (all, heard) = (voters.len(), voters.iter().filter(|it| it.1).count());
        let spare = match heard.saturating_sub(all / 2 + 1) {
            0 => "if one more fails nothing can be written".to_owned(),
            spare => format!("{spare} more may fail"),
        };
        let next = format!(
            "{look}. If it is lost, give its vote to another machine: `podium replace {name}`"
        );
        Finding::new(
            Reason::VoterDown,
            format!("it is a voter, {heard} of {all} are left, and {spare}"),
            next,
        )
        .with(Critical)
    } else {
        let next = format!("{look}. If it is gone for good: `kubectl delete node {name}`");
        Finding::new(Reason::NodeDown, "the others do not hear it", next).with(Critical)
    };
    finding.since(since).told(about, &format!("{about} is silent"))
}

/// Troubles of several nodes that say the same.
fn together(mut alike: Vec<Trouble>) -> Vec<Trouble> {
    let count = alike.len();
    if count >= TOGETHER_FROM {
        let names: Vec<&str> =
            alike.iter().skip(1).take(NAMED_MAX).map(|it| &*it.about.name).collect();
        let more = count - 1 - names.len();
        let others =
            names.join(", ") + &if more > 0 { format!(" and {more} more") } else { String::new() };
        alike.truncate(1);
        for first in &mut alike {
            let node = first.about.to_string();
            first.cause = first.cause.replacen(&node, &format!("{node} (like {others})"), 1);
            first.affected = count;
        }
    }
    alike
}

/// Disruption budgets that let no pod go from these nodes, which are in order.
fn blocked(inquiry: &ObjectCache<'_>, cordoned: &[&str]) -> DrainBlockers {
    let mut blocked = DrainBlockers::new();
    if cordoned.is_empty() {
        return blocked;
    }
    let mut closed = BTreeMap::<String, Vec<(LabelSelector, String, String)>>::new();
    for budget in inquiry.objects(&resources::POD_DISRUPTION_BUDGETS, None) {
        let count = |field| i64_at(&budget, &["status", field]).unwrap_or_default();
        let Ok(selector) = LabelSelector::from_object(&budget["spec"]["selector"]) else {
            continue;
        };
        let here = closed.entry(object::namespace(&budget).to_owned()).or_default();
        if count("disruptionsAllowed") == 0 && here.len() < BUDGETS_MAX {
            let needs = format!(
                "needs {} ready and has {}",
                count("desiredHealthy"),
                count("currentHealthy")
            );
            here.push((selector, object::name(&budget).to_owned(), needs));
        }
    }
    for (namespace, budgets) in closed.iter().filter(|(_, budgets)| !budgets.is_empty()) {
        let stays =
            |it: &ObjectSummary<'_>| it.owner().is_some_and(|(kind, _)| kind == "DaemonSet");
        let pods = inquiry.glances(&resources::PODS, Some(namespace));
        for pod in pods.filter(|it| {
            cordoned.binary_search(&it.spec.node_name).is_ok() && it.serves() && !stays(it)
        }) {
            let Some((_, budget, needs)) = budgets.iter().find(|it| pod.is_in(&it.0)) else {
                continue;
            };
            blocked.entry(pod.spec.node_name.to_owned()).or_insert_with(|| {
                Finding::new(
                    Reason::DrainBlocked,
                    format!("the disruption budget {namespace}/{budget} {needs}, so pod {} may not leave", pod.name()),
                    format!(
                        "Have more of its pods ready elsewhere (`podium why -n {namespace}`), or loosen it: `kubectl edit pdb {} -n {namespace}`",
                        word(budget)
                    ),
                )
            });
        }
    }
    blocked
}

/// A blank machine that is not let in yet.
fn newcomer(machine: &Value) -> Option<Trouble> {
    let spec = &machine["spec"];
    let new = spec.get("newcomer").filter(|_| spec.get("identityKey").is_none())?;
    let about = ObjectRef::new("Machine", "", object::name(machine));
    let approve = format!(
        "Compare the fingerprint on its console, and let it in: `podium machine approve {}`",
        about.name
    );
    let finding = match new["refusal"].as_str() {
        _ if new["approved"] == true => Finding::waiting(Reason::Starting, "it installs itself"),
        Some(why) => {
            Finding::new(Reason::ConfigRefused, quote(why), "Mend that, and approve it again")
        }
        None => Finding::new(Reason::NotApproved, "it waits for approval", approve).with(Waiting),
    };
    Some(
        finding
            .since(object::creation_timestamp(machine))
            .told(&about, &format!("{about} is no node yet")),
    )
}
