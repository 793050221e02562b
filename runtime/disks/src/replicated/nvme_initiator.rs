//! The writer's end of NVMe over TCP: a connection to one offer, and its device.
//!
//! Specifications: NVM Express Base 2.1, 4.7 (qualified names) and 3.9 (keep alive).

use std::fs::File;
use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use podium_init::os_image::hex;
use podium_init::replicated_volumes::{OFFER, named};
use rustix::io::Errno;

use super::sysfs::{self, despite};
use super::{PORT, digest};
use crate::error::{DiskError, check_name, failed};

const FABRICS: &str = "/dev/nvme-fabrics";
const CONTROLLERS: &str = "/sys/class/nvme";
const SUBSYSTEMS: &str = "/sys/class/nvme-subsystem";
/// With the longest name of a volume, qualified names then have less than their 223 bytes.
const OFFER_BYTES_MAX: usize = 64;
/// One queue of this depth fills a link of 10 Gbit/s, and each place in it is memory on both machines.
const QUEUE_DEPTH: u32 = 32;

/// What an offer is called, and who alone is let in. Whoever lacks the second is not told the first.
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
        Ok(Self::of(format!("{}{offer}", Self::beginning(volume))))
    }

    pub(super) fn of(subsystem: String) -> Self {
        Self { host: format!("{subsystem}:w"), subsystem }
    }

    /// Of all that a volume has.
    pub(super) fn beginning(volume: &str) -> String {
        format!("{OFFER}{volume}:")
    }
}

/// Whether it is there or not.
#[derive(Debug)]
pub(super) struct Connection(pub(super) Nqns);

impl Connection {
    /// Gives the number of its device. It ends for good when the other is silent for too long, or closes it.
    pub(super) fn make(&self, address: Ipv4Addr, patience: Duration) -> Result<u64, DiskError> {
        let Nqns { subsystem, host } = &self.0;
        let (id, seconds) = (hex(&digest(host)), patience.as_secs().max(1));
        let id = [&id[..8], &id[8..12], &id[12..16], &id[16..20], &id[20..]].join("-");
        let options = format!(
            "transport=tcp,traddr={address},trsvcid={PORT},nqn={subsystem},hostnqn={host},hostid={id},\
             nr_io_queues=1,queue_size={QUEUE_DEPTH},keep_alive_tmo={seconds},reconnect_delay=1,ctrl_loss_tmo=0"
        );
        let connect = || {
            if !self.lives() {
                File::options()
                    .read(true)
                    .write(true)
                    .open(FABRICS)?
                    .write_all(options.as_bytes())?;
            }
            despite(io::ErrorKind::NotFound, || self.device())
        };
        connect().map_err(failed("connect to the copy at", Path::new(&address.to_string())))
    }

    pub(super) fn lives(&self) -> bool {
        self.among(CONTROLLERS).is_some_and(|it| sysfs::read(&it.join("state")) == "live")
    }

    /// The kernel takes leave of the other, and waits a minute if that has just died: so a thread does it, which nobody waits for.
    pub(super) fn end(&self) {
        let Some(controller) = self.among(CONTROLLERS) else { return };
        // Opened here: the controller's number may be another's by then.
        let Ok(mut switch) = File::options().write(true).open(controller.join("delete_controller"))
        else {
            return;
        };
        // Without it, the connection ends when its offer is fenced.
        let _ = std::thread::Builder::new().spawn(move || switch.write_all(b"1"));
    }

    fn device(&self) -> io::Result<u64> {
        let subsystem = self.among(SUBSYSTEMS).ok_or(io::ErrorKind::NotFound)?;
        let name = named(&subsystem, "nvme").into_iter().find(|it| it.ends_with("n1"));
        let path = Path::new("/dev").join(name.ok_or(io::ErrorKind::NotFound)?);
        // The kernel shows the file, and the device's size, a moment before it lets anybody use the device.
        match File::open(path) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NXIO) => {
                Err(io::ErrorKind::NotFound.into())
            }
            opened => Ok(opened?.metadata()?.rdev()),
        }
    }

    fn among(&self, class: &str) -> Option<PathBuf> {
        let mut all =
            named(Path::new(class), "nvme").into_iter().map(|it| Path::new(class).join(it));
        all.find(|it| sysfs::read(&it.join("subsysnqn")) == self.0.subsystem)
    }
}
