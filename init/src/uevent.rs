//! Listener for kernel uevents (device hotplug, as used by udev) on NETLINK_KOBJECT_UEVENT.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_KOBJECT_UEVENT};
use rustix::net::sockopt;

/// The kernel's own messages are in multicast group 1.
const KERNEL_GROUP: u32 = 1;
/// Room for about 25,000 events. PID 1 reads none while it loads the drivers, and each module, device and NIC queue
/// sends one. The default holds a few hundred. Memory is used only while events are queued.
const BUFFER_BYTES: usize = 16 << 20;

/// A message of the uevent socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notification {
    Device(Uevent),
    /// The buffer was full, and the kernel has dropped events. It drops more until the socket is drained, so scan the
    /// devices after that.
    Overrun,
}

/// A kernel event about one device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Uevent {
    /// Whether the device is new.
    pub added: bool,
    /// Kernel subsystem, such as `block`.
    pub subsystem: String,
    /// The name of the device's directory in sysfs, such as `sda1`.
    pub kernel_name: String,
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
        // Without CAP_NET_ADMIN, the size is limited by `net.core.rmem_max`.
        sockopt::set_socket_recv_buffer_size_force(&socket, BUFFER_BYTES)
            .or_else(|_| sockopt::set_socket_recv_buffer_size(&socket, BUFFER_BYTES))?;
        socket.bind(&SocketAddr::new(0, KERNEL_GROUP))?;
        socket.set_non_blocking(true)?;
        Ok(Self { socket })
    }

    /// Returns the next pending notification, if any.
    pub fn receive(&self) -> Option<Notification> {
        loop {
            match self.socket.recv_from_full() {
                Ok((message, from)) if from.port_number() == 0 => {
                    return Some(Notification::Device(parse(&message)));
                }
                // Skip messages that are not from the kernel.
                Ok(_) => {}
                Err(error) if error.raw_os_error() == Some(nix::libc::ENOBUFS) => {
                    return Some(Notification::Overrun);
                }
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
            Some(("DEVPATH", path)) => {
                event.kernel_name = path.rsplit('/').next().unwrap_or_default().to_owned();
            }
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
            Uevent {
                added: true,
                subsystem: "virtio".to_owned(),
                kernel_name: "x".to_owned(),
                modalias,
                has_node: false
            }
        );
        assert!(parse(b"remove@/devices/x\0ACTION=remove\0DEVNAME=ttyUSB0\0").has_node);
        assert_eq!(parse(b"remove@/devices/x\0ACTION=remove\0"), Uevent::default());
    }

    /// Creates 300 interfaces in a new network namespace, and only then reads the notifications. Each interface and
    /// each of its queues sends an event.
    fn receive_after_burst(buffer_bytes: Option<usize>) -> Vec<Notification> {
        let in_namespace = move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("root is needed");
            let uevents = Uevents::open().expect("a socket");
            if let Some(bytes) = buffer_bytes {
                sockopt::set_socket_recv_buffer_size(&uevents, bytes).expect("resized");
            }
            let namespace = std::fs::File::open("/proc/thread-self/ns/net").expect("a namespace");
            let mut netlink = podium_link::netlink::Netlink::open().expect("rtnetlink");
            for number in 0..150 {
                let (name, peer) = (format!("a{number}"), format!("b{number}"));
                netlink.add_veth(&name, &peer, namespace.as_fd(), 1500).expect("a veth pair");
            }
            std::iter::from_fn(|| uevents.receive()).collect()
        };
        std::thread::spawn(in_namespace).join().expect("no panic")
    }

    #[test]
    fn burst_of_events_is_kept_until_it_is_read() {
        let notifications = receive_after_burst(None);
        assert!(!notifications.contains(&Notification::Overrun));
        let is_new_interface = |notification: &&Notification| match notification {
            Notification::Device(event) => event.added && event.subsystem == "net",
            Notification::Overrun => false,
        };
        assert_eq!(notifications.iter().filter(is_new_interface).count(), 300);
    }

    #[test]
    fn full_buffer_is_reported() {
        assert!(receive_after_burst(Some(4096)).contains(&Notification::Overrun));
    }
}
