//! Cluster bootstrap simulation: the production `podium_bootstrap` on simulated disks and links.
//!
//! The fault injector (`nemesis`) runs during bootstrap, `checker` checks every message against the safety rules, and the end state is
//! checked for liveness. A machine's identity is its disk, so a replaced disk is a new machine with the same name.

pub(crate) mod boot;
pub(crate) mod checker;
mod convergence;
mod discovery;
mod host;
mod liveness;
mod nemesis;
mod scenario;
mod tenants;

use std::time::Duration;

use podium_bootstrap::MachineIdentity;

use crate::executor::{self, Core, Incarnation};
use crate::heartbeat::name_of;
use crate::network::adapter::member_of;
use crate::runtime::{Sleep, spawn_in};

pub(crate) use checker::BootstrapChecker;
pub(crate) use discovery::Discovery;
pub(crate) use liveness::live;
pub(crate) use scenario::form;

/// How many machines form the cluster.
const EXPECT: u32 = 3;

/// With more nodes, two initial member sets could be disjoint.
pub(crate) const MOST_NODES: u16 = 2 * EXPECT as u16 - 1;

/// Hello interval and peer timeout, as in `podium_peer::PeerTimeouts`.
const HELLO: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(4);

/// Returns the allowed disk replacements. With fewer than twice the expected machines in total, two clusters are always a bug.
fn disks_to_spare(nodes: u16) -> u16 {
    MOST_NODES.saturating_sub(nodes)
}

/// Generates the machine identity for a node's disk generation.
pub(crate) fn machine(core: &Core, node: u16, generation: u16) -> MachineIdentity {
    let mut public_key = vec![0; 16];
    core.fill(&mut public_key);
    MachineIdentity { member: member_of(node, generation).0, name: name_of(node), public_key }
}

/// Returns a random index below `count`.
fn pick(count: usize) -> usize {
    usize::try_from(executor::with(|core| core.below(count as u64))).unwrap_or(0)
}

/// Schedules an action on the harness clock.
fn later(after: Duration, act: impl FnOnce() + Send + 'static) {
    drop(spawn_in(Incarnation::HARNESS, async move {
        Sleep::after(after).await;
        act();
    }));
}
