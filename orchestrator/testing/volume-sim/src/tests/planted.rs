//! Mutation tests: each injected bug must cause its expected volume damage for some seed.

use podium_replicated_volumes::planted_bugs::{self, Bug};

use crate::faults::KernelDefect;
use crate::simulation::Simulation;

const SEEDS: u64 = 3_000;

/// Returns the first run whose violation starts with one of `harms`.
fn find(bug: Option<Bug>, flaw: Option<KernelDefect>, harms: &[&str]) -> Simulation {
    planted_bugs::plant(bug);
    let found = (1..=SEEDS).find_map(|seed| {
        let mut world = Simulation::new(seed, None);
        world.flaw = flaw;
        world.live();
        let violation = world.report.violation.as_ref()?;
        let is_harm = harms.iter().any(|harm| violation.contains(&format!("ms: {harm}")));
        is_harm.then(|| println!("{bug:?} {flaw:?}: seed {seed} {violation}"))?;
        Some(world)
    });
    planted_bugs::plant(None);
    found.unwrap_or_else(|| panic!("{bug:?} {flaw:?} is not found in {SEEDS} seeds"))
}

const DAMAGE: [&str; 6] = [
    "a stale read",
    "too few replicas",
    "a lost write",
    "two writers",
    "copies differ",
    "no copy is in sync",
];

#[test]
fn each_injected_bug_damages_a_volume() {
    for bug in Bug::ALL {
        find(Some(*bug), None, &DAMAGE);
    }
}

#[test]
fn simulation_detects_each_injected_kernel_defect() {
    for flaw in [
        KernelDefect::NoGates,
        KernelDefect::Reconnects,
        KernelDefect::OwnBitsForgotten,
        KernelDefect::InSyncUnflushed,
        KernelDefect::SeedWithoutRecovery,
    ] {
        find(None, Some(flaw), &DAMAGE);
    }
}

#[test]
fn validation_rejects_bugs_visible_in_volume_status() {
    let bugs =
        [Bug::StaleTakesOver, Bug::OthersStayInSync, Bug::LastCopyStale, Bug::OfferAfterReboot];
    for bug in bugs {
        assert!(find(Some(bug), None, &DAMAGE).store.illegal > 0, "{bug:?}");
    }
}
