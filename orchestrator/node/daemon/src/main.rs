//! `node`: what a machine runs of the cluster. It composes; the parts it composes know nothing of each other.
//!
//! ```text
//!  machine (PID 1's socket) ── config, addresses, shutdown
//!  cluster ── identity, other machines, forming, the store                       (STATE)
//!  seat ── from a worker to a member of the store, and back; recovery ── on without most of the members
//!  authority ── the cluster's CA; certificates of the API's servers and of nodes (store)
//!  credential ── a worker's certificate as a client of the API                   (STATE)
//!  health ── whether all of it serves: PID 1 keeps this version then; os ── another version, into the other slot
//!  store ◄── pipeline ◄── server (HTTPS :6443) ◄── kubectl
//!    │          ▲ ▲
//!    │          │ └── lead: bootstrap and controllers, while this member leads
//!    │          └──── register: this node's own Node and Machine objects
//!    └─ watch ─► follow ─┬─► services: the data path and the cluster's names
//!                        ├─► overlay: the way to other nodes' pods
//!                        └─► workload: this node's pods ─► agent ─► shims
//!  store_key ── when the store's files get a new key
//!  symptoms ── what is wrong with this machine, as conditions of its Node: clock, disk, MTU, drivers…
//!  last_words ── what this machine says, to two others ── machines: all of it, for the API
//!  metrics ── pages for Prometheus; export ── logs and spans, to who wants them
//!  backup ── state and volumes, sealed, to a bucket, a file and the workers; and back
//!  netboot ── the image for blank machines, and the cluster's secrets for those that are approved
//! ```
//!
//! As `node maintenance` it is none of this yet, and waits for a config or for the key of STATE ([`maintenance`]). As `node cel`
//! it is a child of the node that runs users' expressions ([`podium_cel`]), and as `node gateway` one that serves Ingresses and
//! Gateways ([`gateway`]).
//!
//! Crash-only: this process may be killed at any instruction. What it needs again is in the store, in STATE, in the shims
//! and in the kernel; PID 1 starts it anew.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod addresses;
mod announce;
mod authority;
mod backup;
mod claims;
mod cluster;
mod compose;
mod credential;
mod disks;
mod enroller;
mod enrolment;
mod export;
mod families;
mod files;
mod filter;
mod form;
mod gateway;
#[cfg(test)]
mod golden;
mod health;
mod identity;
mod images;
mod init_events;
mod last_words;
mod lead;
mod lending;
mod machines;
mod maintenance;
mod manifests;
mod metrics;
mod name;
mod names;
mod netboot;
mod network;
mod os;
mod overlay;
mod pod_certificates;
mod prover;
mod quarantine;
mod recovery;
mod references;
mod register;
mod seat;
mod services;
mod sessions;
mod shipped;
mod signer;
mod sinks;
mod store_key;
mod streams;
mod symptoms;
mod tokens;
mod web;
mod worker;
mod workload;

use std::process::ExitCode;

use podium_init::log_filter::{ENVIRONMENT_VARIABLE, KERNEL_PARAMETER};
use podium_init::recorder::kmsg::Voice;
use podium_init::stderr;
use podium_uplink::{directory, follow, heartbeat, voters, withdrawal};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::fmt::writer::MakeWriterExt as _;

// Mistakes that the simulator can be told to make are never in a program that ships. Tests are built with them in one go.
const _: () = assert!(
    cfg!(debug_assertions)
        || !(podium_store::PLANTED_BUGS
            || podium_api::bugs::PLANTED_BUGS
            || podium_controllers::bugs::PLANTED_BUGS
            || podium_bootstrap::bugs::PLANTED_BUGS
            || podium_leader::bugs::PLANTED_BUGS)
);

/// Threads for everything that is not blocking. Two keep a slow peer from holding up a probe; more would only cost memory
/// on the small machines that this is meant for.
const WORKERS: usize = 2;
/// Blocking work is unpacking, netlink and file reads; each thread costs a stack.
const BLOCKING_THREADS_MAX: usize = 16;
/// What is logged. Two libraries tell more than an operator wants to read.
const LOG_FILTER: &str = "info,openraft=error,hickory_server=warn";
/// The kernel's log, from which the flight recorder has its lines.
static KERNEL_LOG: Voice = Voice::new("node");

fn main() -> ExitCode {
    stderr::abort_on_panic();
    podium_types::containment::install(quarantine::log);
    if std::env::args().nth(1).as_deref() == Some(podium_cel::ROLE) {
        return podium_cel::serve();
    }
    if std::env::args().nth(1).as_deref() == Some(podium_gateway::process::ROLE) {
        return gateway::process::serve();
    }
    start_log();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKERS)
        .global_queue_interval(podium_uplink::crowd::QUEUES_IN_TURN)
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .enable_all()
        .build();
    let ended = runtime.map_err(anyhow::Error::from).and_then(|runtime| {
        podium_init::heap::keep_small()?;
        let ended = match std::env::args().nth(1).as_deref() {
            Some("maintenance") => runtime.block_on(maintenance::run()),
            Some(_) | None => runtime.block_on(compose::run()),
        };
        // Dropping it would wait for whatever still blocks; what must be on the disk is there.
        runtime.shutdown_background();
        ended
    });
    let code = match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            ExitCode::FAILURE
        }
    };
    stderr::flush();
    code
}

/// Logs to the console and to the kernel's log, by [`LOG_FILTER`] and what the kernel's command line adds to it.
fn start_log() {
    let added = std::env::var(ENVIRONMENT_VARIABLE).unwrap_or_default();
    let (filter, refused) = match log_filter(&added) {
        Ok(filter) => (filter, None),
        Err(error) => (EnvFilter::new(LOG_FILTER), Some(error)),
    };
    // The store aborts the process right after it logs a fatal error.
    let console = (|| stderr::Writer::Flushed)
        .with_filter(|event| event.target() == "podium_store::fatal")
        .or_else(|| stderr::Writer::Queued);
    // Without the time: early in a boot the clock may be years off.
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false)
        .log_internal_errors(false)
        .with_writer(console.and(|| &KERNEL_LOG))
        .without_time()
        .init();
    if let Some(error) = refused {
        tracing::warn!(
            "{KERNEL_PARAMETER}={added} on the kernel's command line is ignored: {error}"
        );
    }
}

/// [`LOG_FILTER`] and more directives. Of two for the same target the later one counts, so those that are added may
/// also replace.
fn log_filter(added: &str) -> Result<EnvFilter, ParseError> {
    EnvFilter::builder().parse(format!("{LOG_FILTER},{added}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The directives that are in force, in alphabetical order.
    fn directives(added: &str) -> Vec<String> {
        let filter = log_filter(added).expect("a filter").to_string();
        let mut directives: Vec<String> = filter.split(',').map(str::to_owned).collect();
        directives.sort();
        directives
    }

    #[test]
    fn what_the_command_line_adds_leaves_the_rest_of_the_log_filter() {
        assert_eq!(directives(""), ["hickory_server=warn", "info", "openraft=error"]);
        assert_eq!(directives("debug"), ["debug", "hickory_server=warn", "openraft=error"]);
        assert_eq!(
            directives("podium_store=trace,openraft=info"),
            ["hickory_server=warn", "info", "openraft=info", "podium_store=trace"]
        );
    }

    #[test]
    fn what_is_no_log_filter_is_refused() {
        assert!(log_filter("podium_store=loud").is_err());
    }
}
