//! Listener for the kernel's uevents about removed character devices.
//!
//! The kernel gives a removed device's numbers to the next one, which a container could then open in its place. The
//! shim revokes access by itself, because `node` is slower and may be restarting. USB needs at least 100 ms to detect
//! the next device.

use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::path::Path;

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recvfrom, socket,
};

/// The multicast group of the kernel's own messages.
const KERNEL_GROUP: u32 = 1;
/// Twice the kernel's `UEVENT_BUFFER_SIZE`, because the device's path comes before the variables.
const MESSAGE_BYTES_MAX: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeviceNumber {
    pub(crate) major: u32,
    pub(crate) minor: u32,
}

impl DeviceNumber {
    /// Whether a character device has this number now. The kernel deletes the link before it announces a removal.
    pub(crate) fn is_in_use(self) -> bool {
        Path::new(&format!("/sys/dev/char/{}:{}", self.major, self.minor)).exists()
    }
}

pub(crate) struct Removals(OwnedFd);

impl Removals {
    pub(crate) fn open() -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let protocol = SockProtocol::NetlinkKObjectUEvent;
        let socket = socket(AddressFamily::Netlink, SockType::Datagram, flags, protocol)?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, KERNEL_GROUP))?;
        Ok(Self(socket))
    }

    /// Returns the devices that were removed since the last call.
    pub(crate) fn receive(&self) -> Vec<DeviceNumber> {
        let mut removed = Vec::new();
        let mut buffer = [0; MESSAGE_BYTES_MAX];
        loop {
            match recvfrom::<NetlinkAddr>(self.0.as_raw_fd(), &mut buffer) {
                Ok((length, Some(sender))) if sender.pid() == 0 => {
                    removed.extend(buffer.get(..length).and_then(parse_removal));
                }
                // After an overrun, the next scan of `node` finds what was lost.
                Ok(_) | Err(Errno::ENOBUFS | Errno::EINTR) => {}
                Err(_) => return removed,
            }
        }
    }
}

impl AsFd for Removals {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Parses `ACTION@PATH` followed by `KEY=value` pairs, each NUL-terminated. Block devices have numbers of their own.
fn parse_removal(message: &[u8]) -> Option<DeviceNumber> {
    let text = String::from_utf8_lossy(message);
    let find = |key: &str| text.split('\0').find_map(|entry| entry.strip_prefix(key));
    if find("ACTION=")? != "remove" || find("SUBSYSTEM=")? == "block" {
        return None;
    }
    Some(DeviceNumber {
        major: find("MAJOR=")?.parse().ok()?,
        minor: find("MINOR=")?.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_removal_of_a_character_device_counts() {
        let parse = |action: &str, subsystem: &str| {
            let message = format!(
                "{action}@/devices/x\0ACTION={action}\0SUBSYSTEM={subsystem}\0MAJOR=188\0MINOR=1\0"
            );
            parse_removal(message.as_bytes())
        };
        assert_eq!(parse("remove", "tty"), Some(DeviceNumber { major: 188, minor: 1 }));
        assert_eq!(parse("add", "tty"), None);
        assert_eq!(parse("remove", "block"), None);
        assert_eq!(parse_removal(b"remove@/devices/x\0ACTION=remove\0SUBSYSTEM=net\0"), None);
    }
}
