//! Liveness check for bootstrap: after all faults end, either all machines are in one cluster, or a machine's console reports one of these
//! reasons.
//!
//! - A disk of a partly accepted member set was replaced.
//! - Two overlapping sets were each partly accepted.
//! - The cluster lost the disks of a majority.
//! - A new disk has the name of a known machine.

use std::time::Duration;

use openraft::rt::AsyncRuntime;
use podium_bootstrap::{BootstrapState, MemberSet};
use podium_store::{MemberId, StoreHandle as _};

use super::checker::BootstrapChecker;
use crate::cluster::Cluster;
use crate::consistency::Violation;
use crate::executor;
use crate::network::adapter::generation_of;
use crate::run::check;
use crate::runtime::{SimRuntime, Sleep};
use crate::workload::Clients;

/// Time allowed for convergence.
const LIMIT: Duration = Duration::from_secs(120);

/// Waits for convergence, and checks that any resulting cluster works.
pub(super) async fn wait(cluster: &Cluster) -> Result<(), Violation> {
    let deadline = executor::with(|core| core.now()) + LIMIT;
    loop {
        check(cluster)?;
        let Some(unrest) = unrest(&cluster.census(), &cluster.numbers()) else { break };
        if executor::with(|core| core.now()) > deadline {
            return Err(Violation::Stuck(format!("{unrest}\n{}", describe(cluster))));
        }
        Sleep::after(Duration::from_millis(500)).await;
    }
    prove(cluster).await
}

/// Whether all nodes are members of one cluster.
pub(super) fn all_are_members(cluster: &Cluster) -> bool {
    let census = cluster.census();
    let member = |node: &u16| matches!(census.standing(*node), Some(BootstrapState::Member(_)));
    cluster.numbers().iter().all(member)
}

/// Returns whether a cluster with quorum exists.
pub(super) fn has_cluster(cluster: &Cluster) -> bool {
    let census = cluster.census();
    census.cluster().is_some_and(|set| has_quorum(set, &members(&census, set)))
}

/// The nodes that are still members of the cluster that `set` bootstrapped.
fn members(census: &BootstrapChecker, set: &MemberSet) -> Vec<u16> {
    let nodes = set.machines.keys().filter_map(|key| census.node_of(key));
    nodes
        .filter(|node| census.standing(*node) == Some(&BootstrapState::Member(set.cluster)))
        .collect()
}

fn has_quorum(set: &MemberSet, members: &[u16]) -> bool {
    members.len() * 2 > set.machines.len()
}

/// Describes the first node or condition that has not converged, if any.
fn unrest(census: &BootstrapChecker, numbers: &[u16]) -> Option<String> {
    let made = census.cluster().map(|set| (set, members(census, set)));
    match made.filter(|(_, members)| !members.is_empty()) {
        None => unformed(census, numbers),
        Some((set, members)) => {
            let quorum = has_quorum(set, &members);
            numbers.iter().find_map(|node| apart(census, set, *node, quorum))
        }
    }
}

/// Without a cluster, checks that some machines report a member set that cannot complete.
fn unformed(census: &BootstrapChecker, numbers: &[u16]) -> Option<String> {
    let stuck = census.stuck();
    if stuck.is_empty() {
        return Some("there is no cluster, and nothing stands in the way".to_owned());
    }
    let silent = stuck.iter().find(|node| {
        let line = census.console(**node);
        !line.contains(" is not seen") && !line.contains(" has accepted another cluster")
    });
    let waiting = || {
        let mute = |node: &&u16| !stuck.contains(*node) && census.console(**node).is_empty();
        numbers.iter().find(mute)
    };
    silent.or_else(waiting).map(|node| {
        format!("node {node} does not say why it is in no cluster: {}", census.console(*node))
    })
}

/// Describes a node that is outside the cluster without reporting a valid reason.
fn apart(census: &BootstrapChecker, set: &MemberSet, node: u16, quorum: bool) -> Option<String> {
    let machine = census.machine(node)?;
    let line = census.console(node);
    let first = set.machines.contains_key(&machine.fingerprint());
    let joining = line.starts_with(&format!("cluster {} is formed; joining it", set.cluster));
    let taken = line.contains("belongs to another machine of this cluster");
    let new_disk = generation_of(MemberId(machine.member)) > 0;
    let fine = match census.standing(node) {
        Some(BootstrapState::Member(cluster)) => first && *cluster == set.cluster,
        Some(BootstrapState::Worker(cluster)) => !first && *cluster == set.cluster,
        Some(BootstrapState::Blank { accepted: None }) if !quorum => joining,
        Some(BootstrapState::Blank { accepted: None }) => joining && taken && new_disk,
        Some(BootstrapState::Blank { accepted: Some(other) }) => {
            let nobody = |key| {
                let node = census.node_of(key);
                node.and_then(|node| census.standing(node)?.cluster()).is_none()
            };
            census.stuck().contains(&node)
                && line.contains(" is not seen")
                && other.machines.keys().all(nobody)
        }
        None => false,
    };
    (!fine).then(|| format!("node {node} is no part of the cluster: {line}"))
}

/// Checks that every member serves reads and writes.
async fn prove(cluster: &Cluster) -> Result<(), Violation> {
    let members = {
        let census = cluster.census();
        let Some(set) = census.cluster() else { return Ok(()) };
        let members = members(&census, set);
        if !has_quorum(set, &members) {
            return Ok(());
        }
        members
    };
    let clients = Clients::new(cluster.clone());
    let prove = async {
        for node in members {
            while !clients.prove(node).await {
                Sleep::after(Duration::from_millis(500)).await;
            }
        }
    };
    let what = || format!("not every member takes writes and reads\n{}", describe(cluster));
    SimRuntime::timeout(LIMIT, prove).await.map_err(|_| Violation::Stuck(what()))?;
    // Raising the feature level may have added a revision without an event, which no watch delivers.
    let views = cluster.numbers().into_iter().filter_map(|node| Some(cluster.store(node)?.local()));
    let last_writes =
        views.filter_map(|view| view.range("").map(|record| record.mod_revision.0).max());
    let target = last_writes.max().unwrap_or_default();
    let told = |cluster: &Cluster| cluster.ledger().history().end() >= target;
    cluster.wait_until("the whole history is told", LIMIT, told).await
}

/// Describes the bootstrap state of each node, one per line.
fn describe(cluster: &Cluster) -> String {
    let line = |node: u16| {
        let census = cluster.census();
        format!("  node {node}: {:?}: {}", census.standing(node), census.console(node))
    };
    let lines: Vec<String> = cluster.numbers().into_iter().map(line).collect();
    format!("{}\n{}", lines.join("\n"), cluster.describe())
}
