//! A UDP port of the host that leads to a VM. Each client on the host gets a port of the gateway, to which the VM replies.

use std::collections::VecDeque;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::os::fd::AsFd as _;

use smoltcp::iface::{SocketHandle, SocketSet};
use smoltcp::socket::{AnySocket as _, udp};

use super::{FIRST_DYNAMIC_PORT, Interest, UDP_BYTES, UDP_DATAGRAMS, udp_socket};

/// A further client takes the place of the one that has been silent longest.
const CLIENTS_MAX: usize = 128;

pub(super) struct UdpForward {
    listener: UdpSocket,
    /// Datagrams go to the first, because nothing tells whether a VM has accepted one.
    pub(super) guests: Vec<SocketAddrV4>,
    /// The most recent sender comes last.
    clients: VecDeque<Client>,
}

struct Client {
    address: SocketAddr,
    guest: SocketAddrV4,
    handle: SocketHandle,
}

impl UdpForward {
    /// Also returns the bound address.
    pub(super) fn bind(
        host_port: u16,
        guests: Vec<SocketAddrV4>,
    ) -> io::Result<(Self, SocketAddr)> {
        let listener = UdpSocket::bind((Ipv4Addr::LOCALHOST, host_port))?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        Ok((Self { listener, guests, clients: VecDeque::new() }, address))
    }

    pub(super) fn interest(&self) -> Interest<'_> {
        Interest { fd: self.listener.as_fd(), read: true, write: false }
    }

    /// Relays the waiting datagrams in both directions. A full queue drops one, as a network may.
    pub(super) fn pump(&mut self, sockets: &mut SocketSet<'static>, port_counter: &mut u16) {
        let Some(&guest) = self.guests.first() else { return };
        let mut datagram = vec![0; UDP_BYTES];
        for _ in 0..UDP_DATAGRAMS {
            let Ok((length, address)) = self.listener.recv_from(&mut datagram) else { break };
            let handle = self.find_socket(address, guest, sockets, port_counter);
            let _ =
                sockets.get_mut::<udp::Socket<'_>>(handle).send_slice(&datagram[..length], guest);
        }
        for client in &self.clients {
            while let Ok((reply, _)) = sockets.get_mut::<udp::Socket<'_>>(client.handle).recv() {
                let _ = self.listener.send_to(reply, client.address);
            }
        }
    }

    /// A client gets a new socket for another VM, because the datagrams for one that is off would block its queue.
    fn find_socket(
        &mut self,
        address: SocketAddr,
        guest: SocketAddrV4,
        sockets: &mut SocketSet<'static>,
        port_counter: &mut u16,
    ) -> SocketHandle {
        let position = self
            .clients
            .iter()
            .position(|client| client.address == address && client.guest == guest);
        let known = position.and_then(|position| self.clients.remove(position));
        let client = known.unwrap_or_else(|| {
            let port = choose_port(sockets, port_counter);
            Client { address, guest, handle: sockets.add(udp_socket(port)) }
        });
        let handle = client.handle;
        self.clients.push_back(client);
        if self.clients.len() > CLIENTS_MAX
            && let Some(oldest) = self.clients.pop_front()
        {
            sockets.remove(oldest.handle);
        }
        handle
    }
}

/// Returns a dynamic port that no UDP socket has, unless all are taken.
fn choose_port(sockets: &SocketSet<'_>, counter: &mut u16) -> u16 {
    let is_used = |port: u16| {
        sockets
            .iter()
            .filter_map(|(_, socket)| udp::Socket::downcast(socket))
            .any(|socket| socket.endpoint().port == port)
    };
    let mut candidates = (FIRST_DYNAMIC_PORT..=u16::MAX).map(|_| {
        *counter = counter.wrapping_add(1);
        FIRST_DYNAMIC_PORT | *counter
    });
    candidates.find(|port| !is_used(*port)).unwrap_or(FIRST_DYNAMIC_PORT)
}
