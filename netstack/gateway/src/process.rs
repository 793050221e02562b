//! The proxy as a process: `node gateway SOCKET`.
//!
//! Before it reads a stranger's byte it has an empty folder for its root, a user of its own, no right but to listen on low ports, and a
//! ceiling of memory at which it ends. It does not need the node that started it: the next one finds it by its socket. Without a table it
//! ends by itself.

use std::fs::{self, Permissions};
use std::io::{self, Write as _};
use std::net::Ipv6Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{self, DumpableBehavior, Gid, Resource, Rlimit, Uid};
use rustix::thread::{self, CapabilitySet, CapabilitySets};

use crate::{Options, Proxy, control};

/// The first argument of the program.
pub const ROLE: &str = "gateway";

/// Of the machine's memory it may take this part, and at least so much.
const MEMORY_PART: u64 = 4;
const MEMORY_BYTES_MIN: u64 = 128 << 20;
/// What a busy connection takes with the one to its endpoint: buffers on both sides, and TLS.
const CONNECTION_BYTES: u64 = 128 << 10;
/// Each has one to an endpoint beside it, and the process has 65,536 descriptors.
const CONNECTIONS_MAX: u64 = 24_000;
/// More would mostly wait for each other, and the cores are the pods'.
const WORKERS_MAX: usize = 8;
/// For orders.
const BLOCKING_THREADS_MAX: usize = 2;
/// Between two rounds of [`Proxy::tend`].
const ROUND: Duration = Duration::from_secs(2);
/// So many rounds connections have to end in when there are no routes any more.
const LAST_ROUNDS: u32 = 15;

/// Serves as this user and group, until it is not needed any more. No other thread may run yet.
///
/// # Errors
/// The socket cannot be made, or the privileges cannot be given up.
pub fn run(socket: &Path, user: u32) -> io::Result<()> {
    let _ = fs::remove_file(socket);
    let listener = UnixListener::bind(socket)?;
    fs::set_permissions(socket, Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    let workers = std::thread::available_parallelism().map_or(1, usize::from).min(WORKERS_MAX);
    let machine = rustix::system::sysinfo();
    let machine_bytes = machine.totalram.saturating_mul(u64::from(machine.mem_unit));
    let memory_bytes = (machine_bytes / MEMORY_PART).max(MEMORY_BYTES_MIN);
    confine(&socket.with_extension("root"), user, memory_bytes)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .enable_io()
        .enable_time()
        .build()?;
    let proxy = Proxy::new(Options {
        address: Ipv6Addr::UNSPECIFIED.into(),
        connections: (memory_bytes / CONNECTION_BYTES).min(CONNECTIONS_MAX) as usize,
        second: Duration::from_secs(1),
    });
    // Who has started it waits for this.
    writeln!(io::stdout())?;
    runtime.block_on(serve(Arc::new(proxy), listener))
}

fn confine(root: &Path, user: u32, memory_bytes: u64) -> io::Result<()> {
    // The node is the last to go when memory runs out, and its children would be so too.
    let _ = fs::write("/proc/self/oom_score_adj", "0");
    // None for threads: it would count those of every pod that names this user, and such a pod could leave it none.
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
                tokio::spawn(control::obey(Arc::clone(&proxy), node));
            }
            _ = rounds.tick() => {
                proxy.tend();
                unused_rounds = if proxy.is_unused() { unused_rounds.saturating_add(1) } else { 0 };
                // A node that is connected is about to say something.
                let is_alone = proxy.connections() == 0 && Arc::strong_count(&proxy) == 1;
                if unused_rounds > LAST_ROUNDS || unused_rounds > 1 && is_alone {
                    return Ok(());
                }
            }
        }
    }
}
