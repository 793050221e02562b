//! Three machines as one cluster: what runs on them survives what machines and networks do.
//!
//! The scenarios share the machines and run in order; each is a function whose name is its claim.

use podium_qemu_tests::scenario::{Rig, Scenario, frozen};

mod disks;
mod history;
mod loss;
mod network;
mod people;
mod power;
mod strangers;

/// The machines.
const ALL: [u16; 3] = [0, 1, 2];

#[test]
fn three_machines_are_one_cluster() -> anyhow::Result<()> {
    let mut rig = Rig::thaw(&frozen("vm-three")?, 3)?;
    let parts: [&[Scenario]; 7] = [
        &network::SCENARIOS,
        &people::SCENARIOS,
        &strangers::SCENARIOS,
        &loss::SCENARIOS,
        &history::SCENARIOS,
        &power::SCENARIOS,
        &disks::SCENARIOS,
    ];
    parts.into_iter().try_for_each(|scenarios| rig.run(scenarios))
}
