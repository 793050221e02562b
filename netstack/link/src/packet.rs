//! Non-blocking raw Ethernet socket (packet(7)), usable before an interface has an address. It receives every frame, so
//! keep it open only while awaiting a reply.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use nix::libc;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockType, recv, send, socket};

/// The receive buffer size, enough for any frame without offloading. Longer frames are truncated.
const FRAME_BYTES: usize = 2048;

/// A raw socket on one link.
#[derive(Debug)]
pub struct PacketSocket {
    socket: OwnedFd,
}

impl PacketSocket {
    /// Opens a socket on the interface with this index. Needs CAP_NET_RAW.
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

    /// Opens a socket that receives only the frames of one EtherType, and so may stay open.
    ///
    /// # Errors
    /// As [`PacketSocket::open`].
    pub fn open_for_ether_type(link: u32, ether_type: u16) -> io::Result<Self> {
        Self::bind(link, ether_type.into())
    }

    /// Opens a non-blocking `AF_PACKET` socket on the interface with the index `link`, for the EtherType `protocol`.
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

    /// Sends one frame. Fails if the interface is down.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        send(self.socket.as_raw_fd(), frame, MsgFlags::empty())?;
        Ok(())
    }

    /// Returns the next frame, if one has arrived. Fails if the interface went down.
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

impl AsRawFd for PacketSocket {
    fn as_raw_fd(&self) -> std::os::fd::RawFd {
        self.socket.as_raw_fd()
    }
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
