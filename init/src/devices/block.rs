//! The block device manager (the counterpart of systemd-udevd, for disks only).
//!
//! The process is `init udev`. It provides what storage drivers expect of udev: its database in `/run/udev/data`, the
//! links in `/dev/disk` and `/dev/mapper`, and the I/O timeout of NVMe. It has its own uevent socket, so PID 1 neither
//! waits for a disk nor parses its contents.
//!
//! - [`child`] waits for events, and [`inventory`] keeps the state of each device.
//! - [`names`] and [`mapper`] describe a device from sysfs, and [`probe`] from its contents.
//! - [`links`] and [`database`] publish the descriptions.
//!
//! There is no `/run/udev/control`. Without it, libdevmapper and `udevadm settle` do not wait for udev.

use podium_init::flight_recorder::kmsg::KmsgWriter;

pub(crate) mod child;
mod database;
mod description;
mod inventory;
mod links;
mod mapper;
mod names;
mod partitions;
mod probe;
mod reader;
mod signatures;
mod sysfs;

/// The argument of `init` that selects [`child::run`].
pub(crate) const ROLE: &str = "udev";

static LOG: KmsgWriter = KmsgWriter::new(ROLE);
