//! Deterministic block-level simulation of one replicated volume under faults.
//!
//! It runs the production [`podium_replicated_volumes::VolumeReconciler`] and API validation. It models the kernel (md RAID and its bitmap,
//! replica exports, and I/O holds, which queue the I/O to a failed replica), volatile disk caches, a delaying network, a store with lost
//! responses and late commits, and a leader and agent that move the pod to any replica at any time.
//!
//! Invariants:
//!
//! - No flush that started after another node opened the volume is acknowledged.
//! - At least one replica is in sync, and every in-sync replica has all acknowledged writes.
//! - No flush is acknowledged by fewer replicas than the volume's minimum.
//! - Replicas that the primary considers in sync are equal.
//! - A snapshot has all writes acknowledged before it was requested.
//! - Every commit passes validation.
//! - After the faults end, the volume converges, accepts writes, stops committing, and can be fully deleted.
//!
//! Not modeled: concurrent md requests, errors that bypass an I/O hold, and disks that drop their cache on a failed flush.

mod agent;
mod disk;
mod effects;
mod faults;
mod invariants;
mod leader;
mod raid;
mod rng;
mod simulation;
mod store;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use simulation::Simulation;

/// The result of one seed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// The first violated invariant.
    pub violation: Option<String>,
    /// Event counts by name.
    pub counts: BTreeMap<&'static str, u64>,
    /// All decisions and faults, if tracing is enabled.
    pub trace: Vec<String>,
}

/// Runs one seed.
#[must_use]
pub fn run(seed: u64, traced: bool) -> Report {
    let mut world = Simulation::new(seed, None);
    world.is_traced = traced;
    world.live();
    world.report
}
