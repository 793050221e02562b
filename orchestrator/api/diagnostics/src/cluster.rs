//! What is of the cluster as a whole: its voters, its store, and its upgrade.

use podium_types::kind::resources;
use podium_types::kinds::podium::cluster_upgrade::CLUSTER;
use podium_types::object::list_at;
use serde_json::Value;

use crate::namespace::ObjectCache;
use crate::summary::{changed, condition, text};
use crate::trouble::{Finding, ObjectRef, Severity, Trouble, quote, word};
use crate::{Reason, capacity, node};

const VOTERS: &str = "voters";
const STORE: &str = "store";

/// What stops every namespace, and what the API tells everybody who tries to write: listed in `home`.
pub(crate) fn of_all(inquiry: &ObjectCache<'_>, home: &str) -> Vec<Trouble> {
    let all = no_quorum(inquiry).into_iter().chain(no_room(inquiry));
    let all = all.chain(Some(capacity::controllers(inquiry)).filter(Trouble::is_wrong));
    all.map(|it| Trouble { namespace: home.to_owned(), ..it }).collect()
}

/// That nobody leads, if it is so.
pub(crate) fn no_quorum(inquiry: &ObjectCache<'_>) -> Option<Trouble> {
    let (since, why) = inquiry.look.leaderless?;
    let next = "Bring the missing voters back; if they are lost for good, `podium recover` goes on without them";
    let finding = Finding::new(Reason::NoQuorum, quote(why), next)
        .with(Severity::Critical)
        .since(Some(since));
    let what = "Nobody leads the cluster, so pods that run go on, nothing can change, and all else here is as it was last known";
    Some(finding.told(&ObjectRef::new("Cluster", "", VOTERS), what))
}

/// Why nothing new is taken.
pub(crate) fn full_store() -> Finding {
    let next =
        "Delete objects that are not needed; the refusal of any new one says which kinds take most";
    Finding::new(Reason::StoreFull, "the store is full", next)
}

fn no_room(inquiry: &ObjectCache<'_>) -> Option<Trouble> {
    let finding = inquiry.look.store_is_full.then(full_store)?.with(Severity::Critical);
    Some(finding.told(&ObjectRef::new("Cluster", "", STORE), "The cluster takes no new objects"))
}

/// The voters, the store, the controllers, or the pod network.
pub(crate) fn part(inquiry: &ObjectCache<'_>, name: &str) -> Option<Trouble> {
    let about = ObjectRef::new("Cluster", "", name);
    let fine = |cause: String| Trouble { cause, ..about.fine("") };
    match name {
        capacity::CONTROLLERS => Some(capacity::controllers(inquiry)),
        capacity::POD_NETWORK => Some(capacity::pod_network(inquiry)),
        STORE => Some(no_room(inquiry).unwrap_or_else(|| fine("The store has room.".to_owned()))),
        VOTERS => Some(no_quorum(inquiry).unwrap_or_else(|| {
            let voters = node::voters(inquiry);
            let silent = voters.iter().filter(|it| !it.1).flat_map(|it| node::one(inquiry, it.0));
            match silent.min_by_key(Trouble::rank) {
                Some(worst) => worst.into_finding().told(&about, "A voter is missing"),
                None => {
                    let names: Vec<&str> = voters.iter().map(|it| it.0).collect();
                    fine(format!(
                        "The cluster is led, and its voters are heard: {}.",
                        quote(&names.join(", "))
                    ))
                }
            }
        })),
        _ => None,
    }
}

/// How far the upgrade is, also if there is none.
pub(crate) fn upgrade(inquiry: &ObjectCache<'_>) -> Trouble {
    let about = ObjectRef::new("ClusterUpgrade", "", CLUSTER);
    let fine = |cause: String| Trouble { cause, ..about.fine("") };
    let upgrade = inquiry.get(resources::CLUSTER_UPGRADES, "", CLUSTER).unwrap_or_default();
    let (version, status) = (text(&upgrade, &["spec", "version"]), &upgrade["status"]);
    if version.is_empty() {
        return fine("No upgrade is asked for.".to_owned());
    }
    let count = |field: &str| status[field].as_u64().unwrap_or_default();
    let far = format!("{} of {} machines", count("updated"), count("machines"));
    let progress = condition(&upgrade, "Progressing");
    let (what, finding) = if let Some(failed) = status.get("failed") {
        let machine = word(text(failed, &["machine"]));
        let next = format!(
            "Read what it said (`podium logs {machine} --boot -1`); then ask for a mended version, or give up: `kubectl delete clusterupgrade {CLUSTER}`"
        );
        let because =
            format!("it did not work on {machine} ({})", quote(text(failed, &["reason"])));
        ("is taken back".to_owned(), Finding::new(Reason::UpgradeFailed, because, next))
    } else if progress["status"] == "False" {
        let staged = if upgrade["spec"]["apply"] == false {
            "; `podium upgrade --apply` boots it"
        } else {
            ""
        };
        return fine(format!("The upgrade waits for nothing: {far} run {version}{staged}."));
    } else {
        let waits = list_at(status, &["waitsFor"]).iter().filter_map(Value::as_str).map(awaited);
        let waits = waits.min_by_key(Finding::rank);
        (
            format!("has reached {far}"),
            waits.unwrap_or_else(|| Finding::waiting(Reason::Upgrading, "it goes on")),
        )
    };
    finding.since(changed(progress)).told(&about, &format!("The upgrade to {version} {what}"))
}

/// A line of `status.waitsFor`.
fn awaited(line: &str) -> Finding {
    let (said, has) = (quote(line), |words: &str| line.contains(words));
    if has(" refuses it: ") {
        Finding::new(
            Reason::UpgradeRefused,
            said,
            "Do as the machine advises, or ask for another image",
        )
    } else if has(" fell back from ") {
        Finding::new(
            Reason::UpgradeFailed,
            said,
            "Read what the machine said in that boot: `podium logs MACHINE --boot -1`",
        )
    } else if has("disruption budget") {
        Finding::new(
            Reason::DrainBlocked,
            said,
            "Have more pods of that budget ready elsewhere, or loosen it: `kubectl get pdb -A`",
        )
    } else if has("not serve now") {
        // It may be the one that has just booted; one that is dead has a trouble of its own.
        let next = "Wait if that voter boots; otherwise `podium why voters` says what to do";
        Finding::new(Reason::VoterDown, said, next).with(Severity::Waiting)
    } else {
        Finding::waiting(Reason::Upgrading, said)
    }
}
