//! A UDP socket that replies from the address to which the client sent (`IP_PKTINFO`, RFC 3542).
//!
//! On a node with several addresses, the kernel might otherwise choose a source address that the client does not
//! accept.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;

use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
    sockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// The source and destination of a client's datagrams. On a dual-stack socket, IPv4 addresses are IPv4-mapped.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Flow {
    pub(super) client: SocketAddr,
    pub(super) local: IpAddr,
}

pub(crate) struct Listener(UdpSocket);

impl Listener {
    /// Wraps a bound, non-blocking socket.
    pub(crate) fn new(socket: std::net::UdpSocket) -> io::Result<Self> {
        match socket.local_addr()? {
            SocketAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?,
            SocketAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?,
        }
        UdpSocket::from_std(socket).map(Self)
    }

    /// Receives a datagram and returns its length and flow. Cancel-safe.
    pub(super) async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, Flow)> {
        self.0.async_io(Interest::READABLE, || self.try_receive(buffer)).await
    }

    fn try_receive(&self, buffer: &mut [u8]) -> io::Result<(usize, Flow)> {
        let mut parts = [IoSliceMut::new(buffer)];
        let mut control = nix::cmsg_space!(in6_pktinfo);
        let message = recvmsg::<SockaddrStorage>(
            self.0.as_raw_fd(),
            &mut parts,
            Some(&mut control),
            MsgFlags::empty(),
        )?;
        let local = message.cmsgs()?.find_map(|control| match control {
            ControlMessageOwned::Ipv4PacketInfo(info) => {
                Some(IpAddr::from(info.ipi_addr.s_addr.to_ne_bytes()))
            }
            ControlMessageOwned::Ipv6PacketInfo(info) => Some(info.ipi6_addr.s6_addr.into()),
            _ => None,
        });
        let client = message.address.and_then(|address| {
            let ipv4 = address.as_sockaddr_in().map(|ipv4| SocketAddr::from(*ipv4));
            ipv4.or_else(|| address.as_sockaddr_in6().map(|ipv6| SocketAddr::from(*ipv6)))
        });
        let (client, local) = client.zip(local).ok_or(io::ErrorKind::InvalidData)?;
        Ok((message.bytes, Flow { client, local }))
    }

    /// Sends a datagram to the flow's client, or drops it.
    pub(super) fn send(&self, datagram: &[u8], flow: Flow) {
        let parts = [IoSlice::new(datagram)];
        let client = SockaddrStorage::from(flow.client);
        let send = |source: ControlMessage<'_>| {
            sendmsg(self.0.as_raw_fd(), &parts, &[source], MsgFlags::empty(), Some(&client))
        };
        let _ = match flow.local {
            IpAddr::V4(local) => send(ControlMessage::Ipv4PacketInfo(&in_pktinfo {
                ipi_ifindex: 0,
                ipi_spec_dst: in_addr { s_addr: u32::from_ne_bytes(local.octets()) },
                ipi_addr: in_addr { s_addr: 0 },
            })),
            IpAddr::V6(local) => send(ControlMessage::Ipv6PacketInfo(&in6_pktinfo {
                ipi6_addr: in6_addr { s6_addr: local.octets() },
                ipi6_ifindex: 0,
            })),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reply_comes_from_the_address_that_the_client_used() {
        for wildcard in ["0.0.0.0:0", "[::]:0"] {
            let socket = UdpSocket::bind(wildcard).await.expect("a port");
            let address =
                SocketAddr::from(([127, 0, 0, 9], socket.local_addr().expect("bound").port()));
            let listener = Listener::new(socket.into_std().expect("a socket")).expect("a listener");
            let client = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
            client.send_to(b"ping", address).await.expect("sent");
            let (_, flow) = listener.receive(&mut [0; 8]).await.expect("a datagram");
            listener.send(b"pong", flow);
            assert_eq!(client.recv_from(&mut [0; 8]).await.expect("a reply"), (4, address));
        }
    }
}
