//! The results of copying or rolling back machines: diverged voters, clones, and a second cluster with the same token.

use podium_types::kind::resources;
use podium_types::object;
use podium_types::problem::{CLONE_ADDRESS, PeerConflict};
use serde_json::Value;

use crate::Reason;
use crate::namespace::ObjectCache;
use crate::trouble::{Finding, ObjectRef, Trouble, quote, shell_safe};

pub(crate) fn check_all(cache: &ObjectCache<'_>) -> Vec<Trouble> {
    let conflicts = cache.context.state.list_conflicts().iter().map(describe_conflict);
    conflicts
        .chain(cache.objects(&resources::NODES, None).filter_map(|node| find_clone(&node)))
        .collect()
}

fn describe_conflict(conflict: &PeerConflict) -> Trouble {
    match conflict {
        PeerConflict::Diverged { odd, other } => {
            let (odd, other) = (shell_safe(odd), shell_safe(other));
            let cause = format!(
                "its history has diverged from that of {other}, as it does when VMs are rolled back"
            );
            let next = format!(
                "Choose the history to keep: `podium cluster recover --keep {other}`, or `--keep {odd}`"
            );
            let finding =
                Finding::new(Reason::Diverged, cause, next).with(crate::Severity::Critical);
            report(finding, &odd, "has stopped voting, and keeps its data")
        }
        PeerConflict::OtherCluster(name) => {
            let next = "Save what you need from it, wipe its disk, and boot it with a config that has `cluster.expect: 0`";
            let finding = Finding::new(
                Reason::SecondCluster,
                "it has this cluster's token, so new machines join neither",
                next,
            );
            report(finding, &shell_safe(name), "belongs to a second cluster")
        }
    }
}

fn find_clone(node: &Value) -> Option<Trouble> {
    let address = object::annotation(node, CLONE_ADDRESS)?;
    let cause = format!(
        "a machine at {} has the same identity, and neither votes nor runs pods",
        quote(address)
    );
    let finding = Finding::new(
        Reason::Cloned,
        cause,
        "Power the clone off, or wipe its disk so that it joins as a new machine",
    );
    Some(report(finding, object::name(node), "has a clone"))
}

fn report(finding: Finding, machine: &str, state: &str) -> Trouble {
    let trouble = finding.into_trouble(
        &ObjectRef::new("Machine", "", machine),
        &format!("Machine {machine} {state}"),
    );
    Trouble { name: format!("{}:identity", trouble.name), ..trouble }
}
