//! NFS mounts through the kernel's client.
//!
//! Mounts are `hard`: during a server outage, applications block and lose no data. The functions here never block
//! indefinitely.
//!
//! - A server is probed with an RPC NULL call before the mount. A mount that times out continues on its own thread, and
//!   until it ends no other mount of that server starts.
//! - Each mount has its own superblock (`nosharecache`), so [`MountedExport::interrupt_if_silent`] affects only one
//!   pod. The pods of a shared volume have one mount per node instead, so that they share its cache.
//!
//! Specifications: nfs(5), and RFC 5531 for the probe.

mod client_records;
mod client_tracking;
mod directory;
mod namespace;
pub mod server;

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak, mpsc};
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use podium_init::replicated_volumes::NFS_MOUNTS_ADDRESS;
use podium_std_ext::MutexExt as _;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};

use crate::error::{DiskError, check_name, failed};
use crate::mount;
pub use namespace::open_mounts_namespace;
use namespace::{enter_mounts_namespace, on_own_thread};

/// The kernel modules that [`Client`] needs.
pub const MODULES: [&str; 2] = ["nfsv4", "nfsv3"];

const PORT: u16 = 2049;
/// NFS versions in the order tried, unless the options specify one.
const VERSIONS: [&str; 4] = ["4.2", "4.1", "4.0", "3"];
/// Timeout for checking that an NFS server responds. It allows for two lost handshake packets.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// The mount timeout. A mount takes about twenty RPCs, and pod deletion waits for it.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(15);
/// Mount options for creating and deleting directories. With them, an operation on an unresponsive server fails after
/// about 30 s and is retried.
const SOFT: &str = "soft,timeo=50,retrans=2";
/// One RPC record with the NFSv4 NULL procedure and no credentials. Servers of other NFS versions also reply to it.
const NULL_CALL: [u32; 11] = [0x8000_0028, 1, 0, 2, 100_003, 4, 0, 0, 0, 0, 0];

/// An NFS export and its mount options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Export {
    /// The server's address.
    pub address: IpAddr,
    /// The absolute path on the server.
    pub path: String,
    /// nfs(5) options; each may be a comma-separated list.
    pub options: Vec<String>,
    /// For a shared volume, the name by which the server knows this client. The default would be the host name, which
    /// DHCP may change. Such an export is mounted in the namespace of [`open_mounts_namespace`].
    pub client_name: Option<String>,
}

/// Mounts NFS exports.
#[derive(Debug, Default)]
pub struct Client {
    /// For each server, the last mount that timed out, for as long as its thread is still blocked.
    timed_out: Mutex<BTreeMap<SocketAddr, Weak<Export>>>,
}

impl Client {
    /// Mounts an export on an unused mount point. Returns [`DiskError::Silent`] if the server does not respond.
    pub fn mount(&self, export: &Export, folder: &Path) -> Result<(), DiskError> {
        mount::attach(&self.detached(export.clone())?, folder)
    }

    /// Creates a world-writable directory in an export. Fails like [`Client::mount`].
    pub fn make_folder(&self, export: &Export, name: &str) -> Result<(), DiskError> {
        self.in_export(export, name, "create", directory::make)
    }

    /// Recursively removes a directory of an export, without following symlinks. Fails like [`Client::mount`].
    pub fn erase_folder(&self, export: &Export, name: &str) -> Result<(), DiskError> {
        self.in_export(export, name, "remove", directory::erase)
    }

    /// Mounts an NFS export temporarily, and calls `work` with its root and the directory `name`. The mount is
    /// writable, and soft so that an unresponsive server causes an error. `action` names the operation in errors.
    fn in_export(
        &self,
        export: &Export,
        name: &str,
        action: &'static str,
        work: impl FnOnce(&OwnedFd, &str) -> Result<(), Errno>,
    ) -> Result<(), DiskError> {
        check_name(name)?;
        let mut soft = export.clone();
        soft.options = mount::each_option(&export.options)
            .filter(|option| *option != "ro")
            .map(Into::into)
            .collect();
        soft.options.push(SOFT.to_owned());
        let root = self.detached(soft)?;
        work(&root, name).map_err(failed(action, &Path::new(&export.source()).join(name)))
    }

    /// Creates a detached mount of an NFS export, with a timeout. A mount that timed out continues in the background,
    /// and further mounts from its server fail until it ends.
    fn detached(&self, export: Export) -> Result<OwnedFd, DiskError> {
        let server = export.server();
        let source = PathBuf::from(export.source());
        let timed_out = || self.timed_out.lock_unpoisoned();
        // A background mount owns the only strong reference to its export, so this forgets those that have ended.
        timed_out().retain(|_, export| export.strong_count() > 0);
        let is_still_mounting = timed_out().contains_key(&server);
        if is_still_mounting || export.probe().is_err() {
            return Err(DiskError::Silent(server));
        }
        let export = Arc::new(export);
        let pending_mount = Arc::downgrade(&export);
        match within(MOUNT_TIMEOUT, move || export.negotiate()) {
            Some(mounted) => mounted.map_err(failed("mount", &source)),
            None => {
                timed_out().insert(server, pending_mount);
                Err(DiskError::Silent(server))
            }
        }
    }
}

impl Export {
    /// The export of a shared volume, as `node` reaches it. `options` are those of the volume's file system. The client
    /// notices a lost connection after three times `timeout`, and then waits for the next server.
    #[must_use]
    pub fn of_shared_volume(
        endpoint: SocketAddr,
        node: &str,
        timeout: Duration,
        options: &[String],
    ) -> Self {
        let tenths = timeout.as_millis() / 100;
        let port = endpoint.port();
        let mut all = vec![format!("vers=4.2,sec=sys,hard,port={port},timeo={tenths},retrans=2")];
        all.push(format!("clientaddr={NFS_MOUNTS_ADDRESS}"));
        all.extend(mount::keep_attributes(options).map(str::to_owned));
        let client_name = Some(node.to_owned());
        Self { address: endpoint.ip(), path: "/".to_owned(), options: all, client_name }
    }

    fn source(&self) -> String {
        match self.address {
            IpAddr::V4(address) => format!("{address}:{}", self.path),
            IpAddr::V6(address) => format!("[{address}]:{}", self.path),
        }
    }

    fn server(&self) -> SocketAddr {
        // The kernel rejects the mount if the port is not a number.
        let port = self.option("port").and_then(|port| port.parse().ok());
        SocketAddr::new(self.address, port.filter(|port| *port != 0).unwrap_or(PORT))
    }

    fn probe(&self) -> io::Result<()> {
        if self.client_name.is_some() {
            probe_shared_volume(self.server())
        } else {
            probe(self.server())
        }
    }

    fn option(&self, name: &str) -> Option<&str> {
        option(&self.options, name)
    }

    fn versions(&self) -> Vec<&str> {
        match self.option("vers").or(self.option("nfsvers")) {
            None => VERSIONS.to_vec(),
            Some("4") if self.option("minorversion").is_none() => VERSIONS[..3].to_vec(),
            Some(version) => vec![version],
        }
    }

    fn options_for(&self, version: &str) -> Vec<String> {
        let mut options = vec![format!("vers={version},addr={}", self.address)];
        if version == "3" {
            // NFSv3 locking needs a userspace daemon. Without it, locks are local to one mount.
            options.push("nolock".to_owned());
        }
        let is_version =
            |option: &str| option.starts_with("vers=") || option.starts_with("nfsvers=");
        options.extend(
            mount::each_option(&self.options).filter(|option| !is_version(option)).map(Into::into),
        );
        options.push("nosharecache".to_owned());
        options
    }

    /// Mounts the export with the first NFS version that the server accepts. NFSv3 has different export paths than
    /// NFSv4, so it is tried after any rejection. If all fail, the first rejection is reported.
    fn negotiate(&self) -> io::Result<OwnedFd> {
        if let Some(name) = &self.client_name {
            set_thread_hostname(name)?;
            enter_mounts_namespace()?;
        }
        let mut refusal = None;
        for version in self.versions() {
            if refusal.is_some() && version != "3" {
                continue;
            }
            match mount::detached("nfs", &self.source(), &self.options_for(version)) {
                Ok(mounted) => return Ok(mounted),
                Err(error) if Errno::from_io_error(&error) == Some(Errno::PROTONOSUPPORT) => {}
                Err(error) => refusal = refusal.or(Some(error)),
            }
        }
        Err(refusal.unwrap_or_else(|| Errno::PROTONOSUPPORT.into()))
    }
}

/// A mounted export with its own superblock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountedExport {
    /// The mount point.
    pub folder: PathBuf,
    /// The device number of the superblock, which bind mounts share.
    pub device: String,
    pub server: SocketAddr,
    pub is_shared_volume: bool,
}

impl MountedExport {
    /// Lists this machine's mounted exports without contacting a server.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let table = fs::read_to_string("/proc/thread-self/mountinfo").unwrap_or_default();
        table.lines().filter_map(Self::parse).collect()
    }

    /// Aborts pending calls if the server does not respond. Unsynced writes are lost, and the mount stays.
    ///
    /// A killed process waits uninterruptibly to close its files, so this is the only way to let it exit.
    pub fn interrupt_if_silent(&self) {
        let answer = if self.is_shared_volume {
            probe_shared_volume(self.server)
        } else {
            probe(self.server)
        };
        if answer.is_ok() {
            return;
        }
        // The open descriptor makes the unmount itself fail. Neither call contacts the server.
        let held = rustix::fs::open(&self.folder, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        if held.is_ok() {
            let _ = unmount(&self.folder, UnmountFlags::FORCE);
        }
    }

    /// Parses a line of proc_pid_mountinfo(5).
    fn parse(line: &str) -> Option<Self> {
        let (mount_fields, file_system_fields) =
            line.split_once(" - ").filter(|(_, rest)| rest.starts_with("nfs"))?;
        let options = vec![file_system_fields.rsplit(' ').next()?.to_owned()];
        if !mount::each_option(&options).any(|option| option == "nosharecache") {
            return None;
        }
        let address = option(&options, "addr")?.parse().ok()?;
        let client_address = option(&options, "clientaddr").and_then(|text| text.parse().ok());
        let is_shared_volume = client_address == Some(NFS_MOUNTS_ADDRESS);
        let server = Export { address, path: String::new(), options, client_name: None }.server();
        let field = |index| mount_fields.split(' ').nth(index);
        Some(Self {
            folder: field(4)?.into(),
            device: field(2)?.to_owned(),
            server,
            is_shared_volume,
        })
    }
}

/// Gives the calling thread a host name of its own, from which the kernel derives the identity of a client or a server.
fn set_thread_hostname(name: &str) -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWUTS)?;
    Ok(rustix::system::sethostname(name.as_bytes())?)
}

fn option<'a>(options: &'a [String], name: &str) -> Option<&'a str> {
    mount::each_option(options)
        .filter_map(|option| option.strip_prefix(name)?.strip_prefix('='))
        .last()
}

/// Runs `work` on a new thread, which is abandoned on timeout. Also returns `None` if the thread cannot start.
pub fn within<T: Send + 'static>(
    limit: Duration,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (done, waiting) = mpsc::channel();
    let thread = std::thread::Builder::new().name("nfs".to_owned());
    thread.spawn(move || drop(done.send(work()))).ok()?;
    waiting.recv_timeout(limit).ok()
}

/// Checks that a server responds before it is mounted. The kernel sets up one NFS client at a time, so an unresponsive
/// server would block mounts of all others.
fn probe(server: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&server, PROBE_TIMEOUT)?;
    stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
    stream.write_all(NULL_CALL.map(u32::to_be_bytes).as_flattened())?;
    stream.read_exact(&mut [0; 4])
}

fn probe_shared_volume(server: SocketAddr) -> io::Result<()> {
    on_own_thread(|| enter_mounts_namespace().and_then(|()| probe(server)))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    fn export(address: &str, options: &[&str]) -> Export {
        let options = options.iter().map(|it| (*it).to_owned()).collect();
        Export {
            address: address.parse().expect("an address"),
            path: "/a".into(),
            options,
            client_name: None,
        }
    }

    #[test]
    fn versions_are_tried_from_the_newest_unless_one_is_named() {
        assert_eq!(export("::1", &[]).versions(), VERSIONS);
        assert_eq!(export("::1", &["hard,nfsvers=4"]).versions(), ["4.2", "4.1", "4.0"]);
        assert_eq!(export("::1", &["vers=4.1"]).versions(), ["4.1"]);
    }

    #[test]
    fn options_include_the_address_and_nosharecache() {
        let export = export("fd00::1", &["nfsvers=3, port=20490", "sharecache"]);
        assert_eq!(export.source(), "[fd00::1]:/a");
        assert_eq!(export.server().port(), 20490);
        let options = export.options_for("3").join(",");
        assert_eq!(options, "vers=3,addr=fd00::1,nolock,port=20490,sharecache,nosharecache");
    }

    #[test]
    fn client_of_a_shared_volume_gets_no_option_of_ext4() {
        let endpoint = "10.244.0.1:28672".parse().expect("an address");
        let options = ["noexec,commit=9".to_owned()];
        let export = Export::of_shared_volume(endpoint, "n1", Duration::from_secs(2), &options);
        assert_eq!(
            export.options_for("4.2").join(","),
            "vers=4.2,addr=10.244.0.1,sec=sys,hard,port=28672,timeo=20,retrans=2,clientaddr=169.254.239.253,noexec,nosharecache"
        );
    }

    #[test]
    fn only_nosharecache_mounts_can_be_interrupted() {
        let line = "9 2 0:50 / /var/a rw shared:3 - nfs4 10.0.0.1:/x rw,nosharecache,port=7,clientaddr=10.0.0.2,addr=10.0.0.1";
        let server = "10.0.0.1:7".parse().expect("an address");
        assert_eq!(
            MountedExport::parse(line),
            Some(MountedExport {
                folder: "/var/a".into(),
                device: "0:50".into(),
                server,
                is_shared_volume: false
            })
        );
        let shared = MountedExport::parse(&line.replace("10.0.0.2", "169.254.239.253"));
        assert!(shared.is_some_and(|mount| mount.is_shared_volume));
        assert_eq!(MountedExport::parse(&line.replace("nosharecache,", "")), None);
    }

    #[test]
    fn server_that_fails_the_probe_is_not_mounted() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = format!("port={}", listener.local_addr().expect("its number").port());
        std::thread::spawn(move || drop(listener.accept()));
        let mounted = Client::default().mount(&export("127.0.0.1", &[&port]), Path::new("/none"));
        assert!(matches!(mounted, Err(DiskError::Silent(_))), "{mounted:?}");
    }
}
