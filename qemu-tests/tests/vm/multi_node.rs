//! Three-node cluster tests: networking, images, access control, and machine and network failures. The scenarios share the cluster and run
//! in order.

use podium_local_cluster::ClusterOptions;
use podium_qemu_tests::scenario::{Rig, Scenario, blank, native_options, snapshot_options};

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
    fn three_node_cluster_serves_and_fails_over() -> anyhow::Result<()> {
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

mod long {
    use super::*;

    #[test]
    fn cluster_survives_leader_power_and_disk_failures() -> anyhow::Result<()> {
        let rig = Rig::thaw(&snapshot_options("vm-multi-node-long")?, 3)?;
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
