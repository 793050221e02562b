//! Three machines as one cluster: what runs on them survives what machines and networks do.
//!
//! The scenarios share the machines and run in order; each is a function whose name is its claim.

use podium_local_cluster::ClusterOptions;
use podium_qemu_tests::scenario::{Rig, Scenario, blank, frozen, native_options};

use crate::traffic;

mod cli;
mod disks;
mod failover;
mod image_load;
mod linearizability;
mod network;
mod peers;
mod power_loss;
mod telemetry;
mod unauthenticated;
mod users;

/// The machines.
const ALL: [u16; 3] = [0, 1, 2];

/// Later parts use the pods that [`network`] and [`failover`] create.
fn run(mut rig: Rig, parts: &[&[Scenario]]) -> anyhow::Result<()> {
    parts.iter().try_for_each(|scenarios| rig.run(scenarios))
}

#[test]
fn three_machines_bootstrap_and_connect_over_wireguard() -> anyhow::Result<()> {
    let rig = Rig::boot(&ClusterOptions { machines: 3, ..blank("vm-multi-node")? })?;
    run(rig, &[&network::SCENARIOS, &network::WIREGUARD, &telemetry::SCENARIOS, &traffic::SMOKE])
}

mod native {
    use super::*;

    #[test]
    fn three_machines_are_one_cluster() -> anyhow::Result<()> {
        let rig = Rig::boot(&native_options("native-multi-node", 3)?)?;
        run(
            rig,
            &[
                &network::SCENARIOS,
                &peers::SCENARIOS,
                &image_load::SCENARIOS,
                &users::SCENARIOS,
                &cli::SCENARIOS,
                &unauthenticated::SCENARIOS,
                &failover::SCENARIOS,
            ],
        )
    }
}

mod extended {
    use super::*;

    #[test]
    fn three_machines_outlive_leaders_power_and_disks() -> anyhow::Result<()> {
        let rig = Rig::thaw(&frozen("vm-multi-node-extended")?, 3)?;
        run(
            rig,
            &[
                &network::SCENARIOS,
                &failover::SCENARIOS,
                &linearizability::SCENARIOS,
                &power_loss::SCENARIOS,
                &disks::SCENARIOS,
            ],
        )
    }
}
