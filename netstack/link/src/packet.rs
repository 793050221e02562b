//! Whole Ethernet frames on one link (packet(7)), which work before the link has an address.
//!
//! The socket sees every frame of the link, so it should exist only while an answer is awaited. It never blocks.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::libc;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, recv, send, socket};

/// Larger than any frame without offloading, and a DHCP message is far smaller; the rest of a longer frame is cut.
const FRAME_BYTES: usize = 2048;

/// A raw socket on one link.
#[derive(Debug)]
pub struct PacketSocket {
    socket: OwnedFd,
}

impl PacketSocket {
    /// Opens a socket on the link with that index. Needs CAP_NET_RAW.
    ///
    /// # Errors
    /// The kernel's, as when the link is gone.
    pub fn open(link: u32) -> io::Result<Self> {
        Self::bind(link, libc::ETH_P_ALL)
    }

    /// Opens a socket that receives nothing, and so does not slow the link down.
    ///
    /// # Errors
    /// As [`PacketSocket::open`].
    pub fn open_for_sending(link: u32) -> io::Result<Self> {
        Self::bind(link, 0)
    }

    fn bind(link: u32, protocol: libc::c_int) -> io::Result<Self> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(AddressFamily::Packet, SockType::Raw, flags, None)?;
        let address = libc::sockaddr_ll {
            sll_family: u16::try_from(libc::AF_PACKET).unwrap_or_default(),
            sll_protocol: u16::try_from(protocol).unwrap_or_default().to_be(),
            sll_ifindex: i32::try_from(link).unwrap_or_default(),
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 0,
            sll_addr: [0; 8],
        };
        let length = libc::socklen_t::try_from(size_of::<libc::sockaddr_ll>()).unwrap_or_default();
        // SAFETY: `address` is a live sockaddr_ll, `length` is its size, and the kernel only reads it during the call.
        let bound = unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), length) };
        if bound < 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { socket })
    }

    /// Sends one frame.
    ///
    /// # Errors
    /// The kernel's, as when the link is down.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        send(self.socket.as_raw_fd(), frame, MsgFlags::empty())?;
        Ok(())
    }

    /// Takes the next frame, if one has arrived.
    ///
    /// # Errors
    /// The kernel's, as when the link went down.
    pub fn receive(&self) -> io::Result<Option<Vec<u8>>> {
        let mut buffer = vec![0; FRAME_BYTES];
        match recv(self.socket.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
            Ok(length) => {
                buffer.truncate(length);
                Ok(Some(buffer))
            }
            Err(nix::errno::Errno::EAGAIN) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
