//! NVMe/TCP initiator: connects the node that writes to a replicated volume (the primary) to a replica on another node.
//!
//! Specifications: NVM Express Base 2.1, 4.7 (qualified names) and 3.9 (keep alive).

use std::fs::File;
use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use podium_init::replicated_volumes::{EXPORT_PREFIX, named};
use rustix::io::Errno;

use super::sysfs::{self, retry_on};
use super::{PORT, digest};
use crate::error::{DiskError, check_name, failed};
use crate::private_node;

const FABRICS: &str = "/dev/nvme-fabrics";
const CONTROLLERS: &str = "/sys/class/nvme";
const SUBSYSTEMS: &str = "/sys/class/nvme-subsystem";
/// Maximum length of an export name. It keeps NVMe qualified names (NQNs) below their limit of 223 bytes with the
/// longest volume name.
const OFFER_BYTES_MAX: usize = 64;
/// The NVMe queue depth. One queue of this depth saturates 10 Gbit/s, and each entry costs memory on both machines.
const QUEUE_DEPTH: u32 = 32;
/// The connection ends when a request takes this long. A machine whose disk hangs still answers keep-alives.
const REQUEST_TIMEOUT_MILLISECONDS: &str = "20000";

/// An export's subsystem NQN and its only allowed host NQN. Discovery shows the subsystem only to that host.
#[derive(Debug)]
pub(super) struct Nqns {
    pub(super) subsystem: String,
    pub(super) host: String,
}

impl Nqns {
    pub(super) fn new(volume: &str, offer: &str) -> Result<Self, DiskError> {
        check_name(offer)?;
        if offer.len() > OFFER_BYTES_MAX {
            return Err(DiskError::Name(offer.to_owned()));
        }
        Ok(Self::of(format!("{}{offer}", Self::prefix(volume))))
    }

    pub(super) fn of(subsystem: String) -> Self {
        Self { host: format!("{subsystem}:w"), subsystem }
    }

    /// The NQN prefix of all exports of a volume.
    pub(super) fn prefix(volume: &str) -> String {
        format!("{EXPORT_PREFIX}{volume}:")
    }
}

/// A handle to an NVMe/TCP connection to a replica. The connection may not exist.
#[derive(Debug)]
pub(super) struct Connection(pub(super) Nqns);

impl Connection {
    /// Connects, and returns the device. The connection ends permanently on a keep-alive timeout or when the target
    /// closes it.
    pub(super) fn make(
        &self,
        address: Ipv4Addr,
        keep_alive_timeout: Duration,
    ) -> Result<PathBuf, DiskError> {
        let Nqns { subsystem, host } = &self.0;
        let seconds = keep_alive_timeout.as_secs().max(1);
        // The host ID is a UUID derived from the host NQN.
        let digits = hex::encode(digest(host));
        let id = [&digits[..8], &digits[8..12], &digits[12..16], &digits[16..20], &digits[20..]]
            .join("-");
        let options = format!(
            "transport=tcp,traddr={address},trsvcid={PORT},nqn={subsystem},hostnqn={host},hostid={id},\
             nr_io_queues=1,queue_size={QUEUE_DEPTH},keep_alive_tmo={seconds},reconnect_delay=1,ctrl_loss_tmo=0"
        );
        let connect = || {
            if !self.is_live() {
                File::options()
                    .read(true)
                    .write(true)
                    .open(FABRICS)?
                    .write_all(options.as_bytes())?;
            }
            retry_on(io::ErrorKind::NotFound, || self.set_request_timeout())?;
            retry_on(io::ErrorKind::NotFound, || self.device())
        };
        connect().map_err(failed("connect to the replica at", Path::new(&address.to_string())))
    }

    pub(super) fn is_live(&self) -> bool {
        self.find_in(CONTROLLERS)
            .is_some_and(|controller| sysfs::read(&controller.join("state")) == "live")
    }

    /// Disconnects on a detached thread, because the kernel waits a minute for a target that has just died.
    pub(super) fn end(&self) {
        let Some(controller) = self.find_in(CONTROLLERS) else { return };
        // Open the file now: the controller number may be reused before the thread runs.
        let Ok(mut delete_file) =
            File::options().write(true).open(controller.join("delete_controller"))
        else {
            return;
        };
        // If the thread cannot start, the connection ends when the export is fenced.
        let _ = std::thread::Builder::new().spawn(move || delete_file.write_all(b"1"));
    }

    fn set_request_timeout(&self) -> io::Result<()> {
        let controller = self.find_in(CONTROLLERS).ok_or(io::ErrorKind::NotFound)?;
        let namespace = named(&controller, "nvme").pop().ok_or(io::ErrorKind::NotFound)?;
        sysfs::put(
            &controller.join(namespace).join("queue/io_timeout"),
            REQUEST_TIMEOUT_MILLISECONDS,
        )
    }

    fn device(&self) -> io::Result<PathBuf> {
        let subsystem = self.find_in(SUBSYSTEMS).ok_or(io::ErrorKind::NotFound)?;
        let name = named(&subsystem, "nvme").into_iter().find(|name| name.ends_with("n1"));
        let path = private_node::hide(&name.ok_or(io::ErrorKind::NotFound)?)?;
        // The device node and its size appear shortly before the device can be opened.
        match File::open(&path) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NXIO) => {
                Err(io::ErrorKind::NotFound.into())
            }
            opened => opened.map(|_| path),
        }
    }

    fn find_in(&self, class: &str) -> Option<PathBuf> {
        let mut directories =
            named(Path::new(class), "nvme").into_iter().map(|name| Path::new(class).join(name));
        directories.find(|directory| sysfs::read(&directory.join("subsysnqn")) == self.0.subsystem)
    }
}
