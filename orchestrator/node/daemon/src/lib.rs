//! The node daemon: composes everything that a machine runs for its cluster.
//!
//! | crate | provides |
//! |---|---|
//! | [`podium_membership`] | identity, bootstrap, join, the store, promotion to voter, quorum recovery, network boot |
//! | [`podium_pki`] | the CA and its rotation, certificates, service account tokens |
//! | [`podium_node_network`] | pod network, service proxy, DNS, overlay, NetworkPolicy enforcement, gateway, load balancer addresses |
//! | [`podium_node_storage`] | local, replicated and NFS volumes |
//! | [`podium_node_images`] | image pulls, from registries and from peers |
//! | [`podium_node_health`] | self-check and problem detector |
//! | [`podium_node_telemetry`] | metrics, log export, replicated crash log |
//! | [`podium_upgrade`] | OS upgrades |
//! | [`podium_backup_service`] | backup and restore |
//!
//! `compose` starts these with the API server, the controllers and the agent. The other modules connect them to each
//! other.
//!
//! The daemon is crash-only: it may be killed at any instruction, and PID 1 restarts it. Its state is in the store, on
//! STATE, in the shims and in the kernel.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod azure;
mod builtin_objects;
mod compose;
mod config_patches;
mod leader_environment;
mod logging;
mod machine_api;
mod maintenance;
mod maintenance_port;
mod manifests;
#[cfg(test)]
mod membership_tests;
mod object_source;
mod peer_sessions;
mod planned_power;
mod pod_watch;
mod registration;
mod repair;
mod status_writer;
mod store_key_rotation;
mod store_level;
mod streams;

use std::process::ExitCode;

use podium_init::stderr;

const _: () = assert!(
    cfg!(debug_assertions) || !podium_planted_bugs::ENABLED,
    "a release build must not support bug injection"
);

/// The daemon's mode of operation.
#[derive(Clone, Copy, Debug)]
pub enum Mode {
    /// Runs a node of a cluster.
    Node,
    /// Waits for a machine config, or for the key that unlocks the STATE partition.
    Maintenance,
}

/// Runs the daemon until the machine shuts down or the process must restart.
pub fn run(mode: Mode) -> ExitCode {
    logging::start();
    let code = match start(mode) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    };
    stderr::flush();
    code
}

fn start(mode: Mode) -> anyhow::Result<()> {
    podium_limits::MachineSize::detect()?;
    podium_tasks::start_thread_pools(podium_uplink::large_cluster::GLOBAL_QUEUE_INTERVAL)?;
    podium_init::heap::start_trimming()?;
    podium_tasks::spawn(azure::run());
    let runtime = podium_tasks::ThreadPool::General.handle();
    match mode {
        Mode::Maintenance => runtime.block_on(maintenance::run()),
        Mode::Node => runtime.block_on(compose::run()),
    }
}
