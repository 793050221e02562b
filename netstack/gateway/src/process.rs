//! The sandboxed gateway process, `node gateway SOCKET`.
//!
//! It sees no files and keeps only the capability to bind low ports. It survives restarts of the node daemon, which
//! reconnects through the socket. It exits when it has no route table.

use std::io;
use std::net::Ipv6Addr;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use podium_limits::{MachineSize, sizing};
use podium_sandbox::{Privileges, Sandbox, service};
use rustix::process::{self, Resource};
use tokio::runtime::{Builder, Runtime};

use crate::{Options, Proxy, backend_tls, control};

/// The first argument, which selects gateway mode.
pub const ROLE: &str = "gateway";

/// Two threads for control requests, and one for password hashes.
const BLOCKING_THREADS_MAX: usize = 3;
/// The interval between calls of [`Proxy::maintain`].
const ROUND: Duration = Duration::from_secs(2);
/// The number of maintenance intervals for which connections may drain after the last route is removed.
const LAST_ROUNDS: u32 = 15;

/// Serves with `user` as UID and GID until no longer needed. Must be called before any other thread starts.
///
/// # Errors
/// The socket cannot be created, or privileges cannot be dropped.
pub fn run(socket: &Path, user: u32) -> io::Result<()> {
    let listener = service::listen(socket)?;
    // The sandbox has no files, so the machine's size, which the limits depend on, and the CAs are read first.
    MachineSize::detect()?;
    let workers = sizing::GATEWAY_THREADS.get();
    let memory_bytes = sizing::GATEWAY_BYTES.get();
    let descriptors = process::getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) as usize;
    LazyLock::force(&backend_tls::SYSTEM_CAS);
    let privileges = Privileges::Network { user, binds_low_ports: true };
    Sandbox { role: ROLE, privileges, mounts: Vec::new(), memory_bytes }.enter()?;
    let runtime = build_runtime(workers)?;
    let proxy = Proxy::new(Options {
        address: Ipv6Addr::UNSPECIFIED.into(),
        // A client needs a second descriptor for its backend, and UDP sessions need some too.
        connections: sizing::GATEWAY_CONNECTIONS.get().min(descriptors / 3),
        // The unit of the client timeouts, which only tests shorten.
        second: Duration::from_secs(1),
    });
    service::report_ready()?;
    runtime.block_on(serve(Arc::new(proxy), listener))
}

/// Builds the runtime of the proxy. A single worker needs no work stealing, so it gets the cheaper scheduler.
///
/// # Errors
/// The runtime's descriptors or threads cannot be created.
pub fn build_runtime(workers: usize) -> io::Result<Runtime> {
    let mut builder =
        if workers == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    builder.worker_threads(workers).max_blocking_threads(BLOCKING_THREADS_MAX);
    builder.enable_io().enable_time().build()
}

/// Accepts control connections from the node daemon, and runs periodic maintenance. Returns once the proxy has been
/// unused for more than one round and has no connections, or after `LAST_ROUNDS` unused rounds in any case.
async fn serve(proxy: Arc<Proxy>, listener: UnixListener) -> io::Result<()> {
    let listener = tokio::net::UnixListener::from_std(listener)?;
    let mut rounds = tokio::time::interval(ROUND);
    let mut unused_rounds = 0_u32;
    loop {
        tokio::select! {
            Ok((node, _)) = listener.accept() => {
                podium_tasks::spawn(control::serve_control(Arc::clone(&proxy), node));
            }
            _ = rounds.tick() => {
                proxy.maintain();
                unused_rounds = if proxy.is_unused() { unused_rounds.saturating_add(1) } else { 0 };
                // A connected node daemon is about to send a request.
                let is_alone = proxy.connections() == 0 && Arc::strong_count(&proxy) == 1;
                if unused_rounds > LAST_ROUNDS || unused_rounds > 1 && is_alone {
                    return Ok(());
                }
            }
        }
    }
}
