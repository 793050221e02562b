//! Listener for kernel uevents (device hotplug, as used by udev) on NETLINK_KOBJECT_UEVENT.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_KOBJECT_UEVENT};

/// The kernel's own messages are in multicast group 1.
const KERNEL_GROUP: u32 = 1;

/// A kernel event about one device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Uevent {
    /// Whether the device is new.
    pub added: bool,
    /// Kernel subsystem, such as `block`.
    pub subsystem: String,
    /// Device identifier used to select a kernel module.
    pub modalias: Option<String>,
    /// Whether the device has a node in `/dev`.
    pub has_node: bool,
}

/// A non-blocking stream of uevents.
#[derive(Debug)]
pub struct Uevents {
    socket: Socket,
}

impl Uevents {
    /// Starts listening. Earlier events are not replayed, so scan the existing devices afterwards.
    pub fn open() -> io::Result<Self> {
        let mut socket = Socket::new(NETLINK_KOBJECT_UEVENT)?;
        socket.bind(&SocketAddr::new(0, KERNEL_GROUP))?;
        socket.set_non_blocking(true)?;
        Ok(Self { socket })
    }

    /// Returns the next pending uevent, if any.
    pub fn receive(&self) -> Option<Uevent> {
        loop {
            match self.socket.recv_from_full() {
                Ok((message, from)) if from.port_number() == 0 => return Some(parse(&message)),
                // Skip messages that are not from the kernel, and socket buffer overruns.
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return None,
                Err(error) if error.raw_os_error() == Some(nix::libc::ENOBUFS) => {}
                Err(_) => return None,
            }
        }
    }
}

impl AsFd for Uevents {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Parses `ACTION@PATH` followed by `KEY=value` pairs, each NUL-terminated.
fn parse(message: &[u8]) -> Uevent {
    let mut event = Uevent::default();
    for entry in message.split(|byte| *byte == 0) {
        let text = String::from_utf8_lossy(entry);
        match text.split_once('=') {
            Some(("ACTION", action)) => event.added = action == "add" || action == "bind",
            Some(("SUBSYSTEM", subsystem)) => event.subsystem = subsystem.to_owned(),
            Some(("MODALIAS", modalias)) => event.modalias = Some(modalias.to_owned()),
            Some(("DEVNAME", _)) => event.has_node = true,
            Some(_) | None => {}
        }
    }
    event
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uevent_is_parsed() {
        let event = parse(b"add@/devices/x\0ACTION=add\0DEVPATH=/devices/x\0SUBSYSTEM=virtio\0MODALIAS=virtio:d1v2\0SEQNUM=7\0");
        let modalias = Some("virtio:d1v2".to_owned());
        assert_eq!(
            event,
            Uevent { added: true, subsystem: "virtio".to_owned(), modalias, has_node: false }
        );
        assert!(parse(b"remove@/devices/x\0ACTION=remove\0DEVNAME=ttyUSB0\0").has_node);
        assert_eq!(parse(b"remove@/devices/x\0ACTION=remove\0"), Uevent::default());
    }
}
