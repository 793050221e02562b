//! The sandboxed gateway process, `node gateway SOCKET`.
//!
//! Before reading client data it chroots to an empty directory, switches to its own user, keeps only the capability to bind low ports, and
//! sets a fatal memory limit. It survives restarts of the node daemon, which reconnects through the socket. It exits when it has no route
//! table.

use std::fs::{self, Permissions};
use std::io::{self, Write as _};
use std::net::Ipv6Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use podium_limits::{MachineSize, sizing};
use rustix::process::{self, DumpableBehavior, Gid, Resource, Rlimit, Uid};
use rustix::thread::{self, CapabilitySet, CapabilitySets};

use crate::{Options, Proxy, backend_tls, control};

/// The first argument, which selects gateway mode.
pub const ROLE: &str = "gateway";

/// Threads for control requests.
const BLOCKING_THREADS_MAX: usize = 2;
/// The interval between calls of [`Proxy::maintain`].
const ROUND: Duration = Duration::from_secs(2);
/// The number of maintenance intervals for which connections may drain after the last route is removed.
const LAST_ROUNDS: u32 = 15;

/// Serves with `user` as UID and GID until no longer needed. Must be called before any other thread starts.
///
/// # Errors
/// The socket cannot be created, or privileges cannot be dropped.
pub fn run(socket: &Path, user: u32) -> io::Result<()> {
    let _ = fs::remove_file(socket);
    let listener = UnixListener::bind(socket)?;
    fs::set_permissions(socket, Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    MachineSize::detect()?;
    let workers = sizing::GATEWAY_THREADS.get();
    let memory_bytes = sizing::GATEWAY_BYTES.get() as u64;
    let descriptors = process::getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) as usize;
    LazyLock::force(&backend_tls::SYSTEM_CAS);
    confine(&socket.with_extension("root"), user, memory_bytes)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .enable_io()
        .enable_time()
        .build()?;
    let proxy = Proxy::new(Options {
        address: Ipv6Addr::UNSPECIFIED.into(),
        // A client needs a second descriptor for its backend, and UDP sessions need some too.
        connections: sizing::GATEWAY_CONNECTIONS.get().min(descriptors / 3),
        second: Duration::from_secs(1),
    });
    // Signal readiness to the parent.
    writeln!(io::stdout())?;
    runtime.block_on(serve(Arc::new(proxy), listener))
}

fn confine(root: &Path, user: u32, memory_bytes: u64) -> io::Result<()> {
    // Do not inherit the node daemon's protection from the OOM killer.
    let _ = fs::write("/proc/self/oom_score_adj", "0");
    // Set no thread limit: it is per UID, so a pod running as this user could exhaust it.
    for (resource, most) in [(Resource::Data, memory_bytes), (Resource::Core, 0)] {
        process::setrlimit(resource, Rlimit { current: Some(most), maximum: Some(most) })?;
    }
    fs::create_dir_all(root)?;
    process::chroot(root)?;
    process::chdir("/")?;
    let (group, user) = (Gid::from_raw(user), Uid::from_raw(user));
    thread::set_keep_capabilities(true)?;
    thread::set_thread_groups(&[])?;
    thread::set_thread_res_gid(group, group, group)?;
    thread::set_thread_res_uid(user, user, user)?;
    let (kept, inheritable) = (CapabilitySet::NET_BIND_SERVICE, CapabilitySet::empty());
    thread::set_capabilities(
        None,
        CapabilitySets { effective: kept, permitted: kept, inheritable },
    )?;
    process::set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    Ok(thread::set_no_new_privs(true)?)
}

async fn serve(proxy: Arc<Proxy>, listener: UnixListener) -> io::Result<()> {
    let listener = tokio::net::UnixListener::from_std(listener)?;
    let (mut rounds, mut unused_rounds) = (tokio::time::interval(ROUND), 0_u32);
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
