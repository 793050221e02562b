//! The kernel's NFSv4.2 server for one shared volume.
//!
//! Each server has a network namespace of its own, and with it its own clients, locks and grace period. It outlives this
//! process, which only answers its requests for client records. Its name and its file handles depend only on the volume,
//! so clients take a server on another machine for the same one after a restart, and reclaim their open files and locks.
//!
//! A directory in [`NFS_SERVERS`] has each server's namespace and its file systems `nfsd` and `rpc_pipefs`.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, SystemTime};

use podium_init::replicated_volumes::{NFS_SERVERS, named, stop_nfs_threads};
use rustix::mount::{UnmountFlags, unmount};
use sha2::{Digest as _, Sha256};

use super::client_records::ClientId;
use super::client_tracking::Tracker;
use super::namespace::{create_and_enter, on_own_thread};
use super::set_thread_hostname;
use crate::disk::create_directory;
use crate::error::{DiskError, check_name, failed, ignore_not_found};
use crate::mount;

/// The kernel module that [`Server`] needs.
pub const MODULE: &str = "nfsd";

const CONTROL: &str = "control";
const PIPES: &str = "pipes";
const NAMESPACE: &str = "namespace";
/// The file that marks a complete start.
const STARTED: &str = "started";
/// The default of rpc.nfsd(8) on Debian.
const THREADS: u32 = 8;
/// How often the tracker tries to open the pipe of a starting server, which waits for one second.
const PIPE_INTERVAL: Duration = Duration::from_millis(5);
/// The flags `NFSEXP_NOSUBTREECHECK` and `NFSEXP_FSID`. The export is also `sync`, `secure` and `no_root_squash`.
const EXPORT_FLAGS: u32 = 0x400 | 0x2000;
/// The lifetime of the entries in the server's caches, which nothing refreshes.
const CACHE_LIFETIME: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// A handle to a volume's server. Creating it performs no I/O.
#[derive(Debug)]
pub struct Server {
    directory: PathBuf,
    /// The server owner and scope of RFC 8881, which must fit a host name.
    name: String,
}

/// What a server exports, and to whom.
#[derive(Debug, Clone)]
pub struct ServerSettings<'a> {
    /// The mount point of the volume.
    pub root: &'a Path,
    /// The TCP port in the server's network namespace.
    pub port: u16,
    /// The source address of all clients.
    pub client_address: Ipv4Addr,
    /// The nodes that may reclaim their locks.
    pub nodes: Vec<&'a str>,
    /// How long a silent client keeps its locks, and how long a new server waits for clients. At least 10 s.
    pub lease: Duration,
}

impl Server {
    /// Returns [`DiskError::Name`] for an invalid name.
    pub fn of_volume(volume: &str) -> Result<Self, DiskError> {
        check_name(volume)?;
        let name = hex::encode(&Sha256::digest(volume)[..16]);
        Ok(Self { directory: Path::new(NFS_SERVERS).join(volume), name })
    }

    /// Lists the servers of this machine.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let volumes = named(Path::new(NFS_SERVERS), "");
        volumes.iter().filter_map(|volume| Self::of_volume(volume).ok()).collect()
    }

    /// Starts the server, or adopts the one that an earlier process started. Call it once per process. Returns the
    /// server's network namespace. A new one has no interface.
    pub fn start(&self, settings: &ServerSettings<'_>) -> Result<File, DiskError> {
        let tracker = Tracker {
            root: settings.root.to_owned(),
            server: self.name.clone(),
            admitted: settings.nodes.iter().map(|node| client_name(node)).collect(),
        };
        if self.directory.join(STARTED).exists() {
            self.adopt(tracker)?;
        } else {
            self.stop()?;
            self.create(settings, tracker).inspect_err(|_| drop(self.stop()))?;
        }
        let namespace = self.directory.join(NAMESPACE);
        File::open(&namespace).map_err(failed("open", &namespace))
    }

    /// Stops the server if it exists, and keeps the records of its clients. Waits for the requests in progress.
    pub fn stop(&self) -> Result<(), DiskError> {
        let started = self.directory.join(STARTED);
        ignore_not_found(fs::remove_file(&started)).map_err(failed("remove", &started))?;
        stop_nfs_threads(&self.directory).map_err(failed("stop", &self.directory))?;
        for part in [CONTROL, PIPES, NAMESPACE] {
            // This fails if an interrupted start has not mounted the part. Otherwise the removal fails too.
            let _ = unmount(self.directory.join(part), UnmountFlags::DETACH);
        }
        ignore_not_found(fs::remove_dir_all(&self.directory))
            .map_err(failed("remove", &self.directory))
    }

    /// Whether a node other than `node` has the volume mounted.
    #[must_use]
    pub fn has_client_besides(&self, node: &str) -> bool {
        self.list_clients().iter().any(|name| *name != client_name(node))
    }

    fn list_clients(&self) -> Vec<String> {
        let clients = self.directory.join(CONTROL).join("clients");
        let read_name = |number: String| {
            let info = fs::read_to_string(clients.join(number).join("info")).ok()?;
            let quoted = info.lines().find_map(|line| line.strip_prefix("name: "))?;
            Some(quoted.trim_matches('"').to_owned())
        };
        named(&clients, "").into_iter().filter_map(read_name).collect()
    }

    /// Takes over the client tracking. The server gives up on a request after 30 s, so this also removes the records that
    /// it may have tried to remove meanwhile.
    fn adopt(&self, tracker: Tracker) -> Result<(), DiskError> {
        let path = self.pipe_path();
        let pipe = open_pipe(&path).map_err(failed("open", &path))?;
        let grace = self.directory.join(CONTROL).join("v4_end_grace");
        let has_grace_ended =
            fs::read_to_string(&grace).map_err(failed("read", &grace))?.starts_with('Y');
        let to_id = |name: &String| ClientId::new(&self.name, name.as_bytes());
        let known: Vec<ClientId> = self.list_clients().iter().map(to_id).collect();
        let track = move || {
            if has_grace_ended {
                tracker.update(|records| {
                    records.end_grace();
                    records.retain(|client| known.contains(&client));
                });
            }
            tracker.serve(pipe, || {});
        };
        self.spawn_tracker(track)
    }

    /// Builds the server on a thread of its own, whose namespaces it changes.
    fn create(&self, settings: &ServerSettings<'_>, tracker: Tracker) -> Result<(), DiskError> {
        create_directory(&self.directory)?;
        let build = || {
            self.create_namespace()?;
            self.configure(settings)?;
            export(settings)?;
            self.start_threads(tracker)
        };
        on_own_thread(|| Ok(build())).map_err(failed("start", &self.directory))??;
        let started = self.directory.join(STARTED);
        fs::write(&started, "").map_err(failed("create", &started))
    }

    /// Moves the calling thread into new namespaces, and mounts the server's file systems.
    fn create_namespace(&self) -> Result<(), DiskError> {
        let namespace = self.directory.join(NAMESPACE);
        let enter = || -> io::Result<()> {
            set_thread_hostname(&self.name)?;
            create_and_enter(&namespace)
        };
        enter().map_err(failed("create", &namespace))?;
        for (kind, part) in [("nfsd", CONTROL), ("rpc_pipefs", PIPES)] {
            let folder = self.directory.join(part);
            let mounted = mount::detached(kind, kind, &[]).map_err(failed("mount", &folder))?;
            mount::attach(&mounted, &folder)?;
        }
        Ok(())
    }

    fn configure(&self, settings: &ServerSettings<'_>) -> Result<(), DiskError> {
        // The server needs file leases to grant delegations, and has no switch of its own. A client grants the locks of a
        // delegated file by itself, and does not reclaim them from the next server.
        write_line(Path::new("/proc/sys/fs/leases-enable"), "0")?;
        let control = self.directory.join(CONTROL);
        let seconds = settings.lease.as_secs().to_string();
        write_line(&control.join("versions"), "-3 +4 -4.0 -4.1 +4.2")?;
        write_line(&control.join("nfsv4leasetime"), &seconds)?;
        write_line(&control.join("nfsv4gracetime"), &seconds)?;
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, settings.port))
            .map_err(failed("listen for", &self.directory))?;
        write_line(&control.join("portlist"), &listener.as_raw_fd().to_string())
    }

    /// Starts the server's threads. It asks for the client records meanwhile, and would run without them if it got no
    /// answer in time.
    fn start_threads(&self, tracker: Tracker) -> Result<(), DiskError> {
        let has_records = Arc::new(AtomicBool::new(false));
        let (path, on_start) = (self.pipe_path(), Arc::clone(&has_records));
        let track = move || {
            // The other reference ends when the start does.
            while Arc::strong_count(&on_start) > 1 {
                match open_pipe(&path) {
                    Ok(pipe) => {
                        return tracker.serve(pipe, || on_start.store(true, Ordering::SeqCst));
                    }
                    Err(_) => thread::sleep(PIPE_INTERVAL),
                }
            }
        };
        self.spawn_tracker(track)?;
        write_line(&self.directory.join(CONTROL).join("threads"), &THREADS.to_string())?;
        if has_records.load(Ordering::SeqCst) { Ok(()) } else { Err(DiskError::UntrackedClients) }
    }

    fn spawn_tracker(&self, track: impl FnOnce() + Send + 'static) -> Result<(), DiskError> {
        let thread = thread::Builder::new().name("nfs-clients".to_owned());
        thread.spawn(track).map(drop).map_err(failed("start a thread for", &self.directory))
    }

    fn pipe_path(&self) -> PathBuf {
        self.directory.join(PIPES).join("nfsd/cld")
    }
}

/// Fills the caches of the calling thread's server with what rpc.mountd(8) would answer: the volume is the root export.
fn export(settings: &ServerSettings<'_>) -> Result<(), DiskError> {
    const DOMAIN: &str = "clients";
    const NOBODY: u32 = 65_534;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let expiry = now.saturating_add(CACHE_LIFETIME).as_secs();
    let root = format!("\\x{}", hex::encode(settings.root.as_os_str().as_encoded_bytes()));
    let entries = [
        ("auth.unix.ip", format!("nfsd {} {expiry} {DOMAIN}", settings.client_address)),
        ("nfsd.export", format!("{DOMAIN} {root} {expiry} {EXPORT_FLAGS} {NOBODY} {NOBODY} 0")),
        // The type `FSID_NUM`, and the number 0.
        ("nfsd.fh", format!("{DOMAIN} 1 \\x00000000 {expiry} {root}")),
    ];
    let caches = Path::new("/proc/thread-self/net/rpc");
    entries
        .iter()
        .try_for_each(|(cache, line)| write_line(&caches.join(cache).join("channel"), line))
}

/// The client owner that Linux sends for a host name.
fn client_name(node: &str) -> String {
    format!("Linux NFSv4.2 {node}")
}

fn open_pipe(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).open(path)
}

/// Writes a line to a kernel file with one system call.
fn write_line(path: &Path, text: &str) -> Result<(), DiskError> {
    let mut file = File::options().write(true).open(path).map_err(failed("open", path))?;
    file.write(format!("{text}\n").as_bytes()).map(drop).map_err(failed("write", path))
}
