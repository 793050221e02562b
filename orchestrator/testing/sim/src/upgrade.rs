//! Machines that go from one version to the next, and back: the shipped `podium_controllers::cluster_upgrade`, led by `podium_leader` on the
//! shipped store, while everything else goes wrong that the nemesis knows.
//!
//! ```text
//!   story ── asks for versions, good and bad ──► ClusterUpgrade ── lead ──► Machine.spec.os ──► life (per boot) ──► slots
//!     │                                                                                          │
//!     └── judge ◄── the objects, as the established history has them ◄───────────────────────────┘
//! ```
//!
//! What a machine does with an order is simulated: two slots, tries that are counted, thirty seconds of service until a version stays.
//! So are its pods, which run as soon as they are bound. All machines hold the store; that some say they do not vote is for the order in
//! which they take their turns.

pub(crate) mod boot;
mod checker;
mod scenario;
mod slots;

use std::collections::{BTreeMap, BTreeSet};

use podium_types::{OsImage, OsOrder, OsRelease, OsStatus};

use slots::{Slots, UpgradeAction};

pub(crate) use scenario::live;

/// Those with higher numbers call themselves workers.
const VOTERS: u16 = 3;

/// The disks' other half: what survives every crash of a machine. And what is wrong with which version.
#[derive(Debug, Default)]
pub(crate) struct Fleet {
    slots: BTreeMap<u16, Slots>,
    /// By version.
    fates: BTreeMap<String, VersionFaults>,
}

/// On which machines a version does not work.
#[derive(Clone, Debug, Default)]
struct VersionFaults {
    /// They refuse it.
    refuse: BTreeSet<u16>,
    /// They boot it, and it never serves.
    fail: BTreeSet<u16>,
}

/// The release of this number.
fn release(number: u64) -> OsRelease {
    let image = OsImage { digest: format!("sha256:{number:064x}"), ..OsImage::default() };
    OsRelease { version: format!("0.{number}.0"), image }
}

fn votes(node: u16) -> bool {
    node <= VOTERS
}

impl Fleet {
    /// The version that a machine runs, if it has served there.
    fn blessed(&self, node: u16) -> Option<&str> {
        let slots = self.slots.get(&node).filter(|slots| slots.is_blessed())?;
        Some(&slots.running().version)
    }

    fn slots(&mut self, node: u16) -> &mut Slots {
        self.slots.entry(node).or_insert_with(|| Slots::new(release(1)))
    }

    fn power_on(&mut self, node: u16) {
        self.slots(node).power_on();
    }

    /// Whether what a machine runs has served, and whether it ever will.
    fn trial(&mut self, node: u16) -> (bool, bool) {
        let slots = self.slots(node).clone();
        let fate = self.fates.get(&slots.running().version);
        (slots.is_blessed(), fate.is_none_or(|fate| !fate.fail.contains(&node)))
    }

    fn bless(&mut self, node: u16) {
        let slots = self.slots(node);
        slots.bless();
        tracing::info!(node, version = slots.running().version, "serves");
    }

    fn stage(&mut self, node: u16, release: OsRelease) {
        self.slots(node).stage(release);
    }

    fn prefer_other(&mut self, node: u16, generation: i64) {
        self.slots(node).prefer_other(generation);
    }

    fn follow(&mut self, node: u16, order: Option<&OsOrder>) -> (OsStatus, UpgradeAction) {
        let fate = order.and_then(|order| self.fates.get(&order.version));
        let refuses = fate.is_some_and(|fate| fate.refuse.contains(&node));
        self.slots(node).follow(order, refuses)
    }
}
