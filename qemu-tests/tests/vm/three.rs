//! Three machines as one cluster: what runs on them survives what machines and networks do.
//!
//! The scenarios share the machines and run in order; each is a function whose name is its claim.

use podium_qemu_tests::scenario::{Rig, Scenario, frozen};

mod command;
mod disks;
mod history;
mod loading;
mod loss;
mod neighbours;
mod network;
mod people;
mod power;
mod strangers;
mod telemetry;

/// The machines.
const ALL: [u16; 3] = [0, 1, 2];

/// What the later parts find running is made by [`network`] and [`loss`].
fn run(name: &str, parts: &[&[Scenario]]) -> anyhow::Result<()> {
    let mut rig = Rig::thaw(&frozen(name)?, 3)?;
    parts.iter().try_for_each(|scenarios| rig.run(scenarios))
}

#[test]
fn three_machines_are_one_cluster() -> anyhow::Result<()> {
    run(
        "vm-three",
        &[
            &network::SCENARIOS,
            &neighbours::SCENARIOS,
            &telemetry::SCENARIOS,
            &loading::SCENARIOS,
            &people::SCENARIOS,
            &command::SCENARIOS,
            &strangers::SCENARIOS,
            &loss::SCENARIOS,
        ],
    )
}

#[test]
fn three_machines_outlive_leaders_power_and_disks() -> anyhow::Result<()> {
    run(
        "vm-three-long",
        &[
            &network::SCENARIOS,
            &loss::SCENARIOS,
            &history::SCENARIOS,
            &power::SCENARIOS,
            &disks::SCENARIOS,
        ],
    )
}
