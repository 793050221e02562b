//! Device mapper client (the counterpart of dmsetup) (linux/dm-ioctl.h).
//!
//! Unsafe code is needed because the ioctl reads and writes a buffer whose layout is defined only in kernel headers.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;

use nix::errno::Errno;

use crate::replicated_volumes::named;

/// Name prefix of the devices through which volume files are written, so that they can be snapshotted.
pub const ORIGIN: &str = "podium-origin-";
/// Name prefix of temporary copy-on-write snapshots.
pub const SNAPSHOT: &str = "podium-snapshot-";

const CONTROL: &str = "/dev/mapper/control";
/// Size of `struct dm_ioctl`.
const HEADER_BYTES: u32 = 312;
/// Size of `struct dm_target_spec`, which the target's parameters follow.
const TARGET_BYTES: usize = 40;

const SUSPENDED: u32 = 1 << 1;
const SKIP_LOCKFS: u32 = 1 << 10;
const NO_FLUSH: u32 = 1 << 11;
/// Makes the kernel wipe its copy of the request, which may contain a key.
const SECURE_DATA: u32 = 1 << 15;

#[derive(Clone, Copy)]
enum Command {
    Create,
    Remove,
    Suspend,
    Resume,
    Load { targets: u32 },
    Status,
    Message,
}

impl Command {
    fn number(self) -> u8 {
        match self {
            Self::Create => 3,
            Self::Remove => 4,
            Self::Suspend | Self::Resume => 6,
            Self::Load { .. } => 9,
            Self::Status => 12,
            Self::Message => 14,
        }
    }
}

/// `struct dm_ioctl` followed by its payload.
#[repr(C)]
struct Request {
    version: [u32; 3],
    data_size: u32,
    data_start: u32,
    target_count: u32,
    open_count: i32,
    flags: u32,
    event_and_padding: [u32; 2],
    device: u64,
    name: [u8; 128],
    uuid_and_data: [u8; 136],
    data: [u8; 1024],
}

const _: () = assert!(std::mem::offset_of!(Request, data) == HEADER_BYTES as usize);

/// Handle to the device mapper's control device.
#[derive(Debug)]
pub struct DeviceMapper(File);

/// One line of a device's table.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Target {
    /// Target type, such as `linear` or `crypt`. Empty if no table is loaded yet.
    pub kind: String,
    /// Length in 512-byte sectors.
    pub sectors: u64,
    /// Target parameters or, in a [`Status`], the target's status line.
    pub text: String,
}

/// Status of a mapped device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// Device number (major and minor).
    pub device: u64,
    /// Whether the device is suspended and queues all I/O.
    pub suspended: bool,
    /// The first target of the table.
    pub target: Target,
}

impl DeviceMapper {
    /// Opens the control device. Requires the `dm_mod` module.
    pub fn open() -> io::Result<Self> {
        File::options().read(true).write(true).open(CONTROL).map(Self)
    }

    /// Creates a device and returns its device number.
    ///
    /// # Errors
    /// `EBUSY` if the name is in use.
    pub fn create(&self, name: &str, target: &Target) -> io::Result<u64> {
        let device = self.create_empty(name)?;
        self.replace(name, target).map(|()| device)
    }

    /// Replaces a device's target. Waits for in-flight I/O; queued I/O goes to the new target.
    pub fn replace(&self, name: &str, target: &Target) -> io::Result<()> {
        self.load(name, std::slice::from_ref(target))?;
        self.resume(name)
    }

    /// Creates a device without a table, and returns its device number.
    pub fn create_empty(&self, name: &str) -> io::Result<u64> {
        Ok(self.execute(Command::Create, name, &[])?.device)
    }

    /// Loads a table of consecutive targets, which takes effect at the next [`Self::resume`].
    pub fn load(&self, name: &str, table: &[Target]) -> io::Result<()> {
        let mut payload = Vec::new();
        let mut first_sector = 0_u64;
        for target in table {
            let length = (TARGET_BYTES + target.text.len() + 1).next_multiple_of(8);
            let end = payload.len() + length;
            payload.extend(first_sector.to_ne_bytes());
            payload.extend(target.sectors.to_ne_bytes());
            payload.extend([0; 4]); // status
            payload.extend(u32::try_from(length).map_err(io::Error::other)?.to_ne_bytes());
            payload.extend(nul_terminated::<16>(target.kind.as_bytes()));
            payload.extend(target.text.as_bytes());
            payload.resize(end, 0);
            first_sector = first_sector.saturating_add(target.sectors);
        }
        let targets = u32::try_from(table.len()).map_err(io::Error::other)?;
        self.execute(Command::Load { targets }, name, &payload)?;
        Ok(())
    }

    /// Waits for in-flight I/O, and queues new I/O until [`Self::resume`].
    pub fn suspend(&self, name: &str) -> io::Result<()> {
        self.execute(Command::Suspend, name, &[])?;
        Ok(())
    }

    /// Activates the loaded table, if there is one, and releases queued I/O.
    pub fn resume(&self, name: &str) -> io::Result<()> {
        self.execute(Command::Resume, name, &[])?;
        Ok(())
    }

    /// Sends a message to a device's target.
    pub fn send_message(&self, name: &str, message: &str) -> io::Result<()> {
        let sector = [0; 8];
        self.execute(Command::Message, name, &[&sector, message.as_bytes()].concat())?;
        Ok(())
    }

    /// Returns a device's status, or `None` if it does not exist.
    pub fn status(&self, name: &str) -> io::Result<Option<Status>> {
        let response = match self.execute(Command::Status, name, &[]) {
            Err(Errno::ENXIO) => return Ok(None),
            response => response?,
        };
        let target = if response.target_count > 0 { read_target(&response.data) } else { None };
        let suspended = response.flags & SUSPENDED != 0;
        Ok(Some(Status { device: response.device, suspended, target: target.unwrap_or_default() }))
    }

    /// Removes a device. Succeeds if it does not exist.
    ///
    /// # Errors
    /// `EBUSY` while the device is open.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        match self.execute(Command::Remove, name, &[]) {
            Ok(_) | Err(Errno::ENXIO) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Runs a device-mapper ioctl on the device `name`, and returns the request as the kernel has filled it in.
    fn execute(&self, command: Command, name: &str, data: &[u8]) -> nix::Result<Request> {
        let suspension = if matches!(command, Command::Suspend) { SUSPENDED } else { 0 };
        let mut request = Request {
            version: [4, 0, 0],
            data_size: u32::try_from(size_of::<Request>()).unwrap_or_default(),
            data_start: HEADER_BYTES,
            target_count: if let Command::Load { targets } = command { targets } else { 0 },
            open_count: 0,
            flags: SECURE_DATA | NO_FLUSH | SKIP_LOCKFS | suspension,
            event_and_padding: [0; 2],
            device: 0,
            name: nul_terminated(name.as_bytes()),
            uuid_and_data: [0; 136],
            data: nul_terminated(data),
        };
        let code = nix::request_code_readwrite!(0xfd, command.number(), HEADER_BYTES);
        // SAFETY: the kernel reads and writes at most `data_size` bytes, which are those of a request that lives for
        // the call.
        let done = unsafe { nix::libc::ioctl(self.0.as_raw_fd(), code, &raw mut request) };
        Errno::result(done).map(|_| request)
    }
}

/// Lists the mapped devices whose names start with `prefix`, in sorted order.
#[must_use]
pub fn list_devices(prefix: &str) -> Vec<String> {
    let devices = Path::new("/sys/block");
    let mut names = Vec::new();
    for device in named(devices, "dm-") {
        // The device may have been removed since it was listed.
        let Ok(name) = std::fs::read_to_string(devices.join(device).join("dm/name")) else {
            continue;
        };
        if name.starts_with(prefix) {
            names.push(name.trim_end().to_owned());
        }
    }
    names.sort();
    names
}

/// Copies text into a NUL-terminated buffer.
fn nul_terminated<const BYTES: usize>(text: &[u8]) -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    bytes.iter_mut().take(BYTES.saturating_sub(1)).zip(text).for_each(|(to, from)| *to = *from);
    bytes
}

fn read_target(data: &[u8]) -> Option<Target> {
    let text = |bytes: &[u8]| {
        Some(std::ffi::CStr::from_bytes_until_nul(bytes).ok()?.to_string_lossy().into_owned())
    };
    let sectors = u64::from_ne_bytes(*data.get(8..)?.first_chunk()?);
    Some(Target { kind: text(data.get(24..)?)?, sectors, text: text(data.get(TARGET_BYTES..)?)? })
}
