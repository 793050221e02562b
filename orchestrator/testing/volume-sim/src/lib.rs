//! One replicated volume under all faults, block by block, from one seed.
//!
//! What runs is what ships: each node's [`podium_replicated_volumes::VolumeReconciler`], and the API's rule for changes of the record. Modelled are the
//! kernel (gates, md and its dirty bits, offers), disks with a cache that a power cut loses or tears, a network that delivers late, a
//! store that loses answers and commits late, and a leader and an agent that are more careless than the real ones: the pod is moved
//! to any node with a copy at any time.
//!
//! # What must hold
//!
//! - No flush is acknowledged that was begun after another node had opened the volume.
//! - Whenever the record calls a copy in sync, its disk has all that was acknowledged; and one always is.
//! - No flush is acknowledged by fewer replicas than the volume's minimum.
//! - Copies that the writer takes for in sync are equal.
//! - A snapshot has all that was acknowledged before it was ordered.
//! - No commit is illegal.
//! - When the faults end, all copies come in sync, orders are carried out and the pod writes; then nothing is committed; then an
//!   order to erase leaves nothing.
//!
//! Not modelled: more than one request under way in md, errors that pass a gate, a disk that forgets its cache when a flush fails.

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

/// What came of one seed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    /// The first thing that did not hold.
    pub violation: Option<String>,
    /// How often what has happened.
    pub counts: BTreeMap<&'static str, u64>,
    /// All that was decided and all faults, if that was asked for.
    pub trace: Vec<String>,
}

/// Lives through one seed.
#[must_use]
pub fn run(seed: u64, traced: bool) -> Report {
    let mut world = Simulation::new(seed, None);
    world.is_traced = traced;
    world.live();
    world.report
}
