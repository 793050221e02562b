//! Device mapper client (the counterpart of dmsetup) for single-target devices (linux/dm-ioctl.h).
//!
//! Unsafe code is needed because the ioctl reads and writes a buffer whose layout is defined only in kernel headers.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;

use nix::errno::Errno;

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
    Create = 3,
    Remove = 4,
    Resume = 6,
    Load = 9,
    Status = 12,
    Message = 14,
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

/// A device mapper target that covers an entire device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Target {
    /// Target type: `crypt`, `multipath` or `error`. Empty if no table is loaded yet.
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
        let device = self.execute(Command::Create, name, &[])?.device;
        self.replace(name, target).map(|()| device)
    }

    /// Replaces a device's target. Waits for in-flight I/O; queued I/O goes to the new target.
    pub fn replace(&self, name: &str, target: &Target) -> io::Result<()> {
        let (first, status_and_next) = ([0; 8], [0; 8]);
        let head = [first, target.sectors.to_ne_bytes(), status_and_next].concat();
        let kind = nul_terminated::<16>(target.kind.as_bytes());
        self.execute(Command::Load, name, &[&head, &kind[..], target.text.as_bytes()].concat())?;
        self.execute(Command::Resume, name, &[]).map(drop).map_err(Into::into)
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
        let target = read_target(&response.data).filter(|_| response.target_count > 0);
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

    fn execute(&self, command: Command, name: &str, data: &[u8]) -> nix::Result<Request> {
        let mut request = Request {
            version: [4, 0, 0],
            data_size: u32::try_from(size_of::<Request>()).unwrap_or_default(),
            data_start: HEADER_BYTES,
            target_count: matches!(command, Command::Load).into(),
            open_count: 0,
            flags: SECURE_DATA | NO_FLUSH | SKIP_LOCKFS,
            event_and_padding: [0; 2],
            device: 0,
            name: nul_terminated(name.as_bytes()),
            uuid_and_data: [0; 136],
            data: nul_terminated(data),
        };
        let code = nix::request_code_readwrite!(0xfd, command as u8, HEADER_BYTES);
        // SAFETY: the kernel reads and writes at most `data_size` bytes, which are those of a request that lives for the call.
        let done = unsafe { nix::libc::ioctl(self.0.as_raw_fd(), code, &raw mut request) };
        Errno::result(done).map(|_| request)
    }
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
