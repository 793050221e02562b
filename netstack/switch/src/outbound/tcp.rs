//! An outbound TCP connection.
//!
//! The VM's SYN is held until the host has connected, so the VM sees a refusal or an unreachable host as it would on a
//! real network. Then a smoltcp interface that has the destination's address terminates the VM's side.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd as _;
use std::time::Duration;

use rustix::io::Errno;
use smoltcp::iface::{Config, Interface, SocketSet};
use smoltcp::socket::tcp;
use smoltcp::time::Instant;
use smoltcp::wire::{
    ArpOperation, ArpPacket, ArpRepr, EthernetProtocol, Icmpv4DstUnreachable, IpCidr,
};
use socket2::{Domain, Socket, TcpKeepalive, Type};

use super::packet::Packet;
use crate::flow::Flow;
use crate::gateway::device::QueueDevice;
use crate::gateway::{Interest, MAC, tcp_socket};

/// Leaves time for five retransmissions of the SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// The VM's keepalives end here, so the host sends its own. Cloud NATs drop a flow after as little as four idle
/// minutes.
const KEEPALIVE: Duration = Duration::from_secs(60);

pub(super) struct Connection {
    syn: Packet,
    state: State,
}

enum State {
    Connecting { host: TcpStream, fallbacks: std::vec::IntoIter<SocketAddr>, deadline: Instant },
    Open(Box<Stack>),
}

struct Stack {
    interface: Interface,
    sockets: SocketSet<'static>,
    device: QueueDevice,
    flow: Flow,
}

impl Connection {
    /// Starts connecting to the first of `targets`. An empty list counts as a refusal.
    pub(super) fn open(now: Instant, syn: &Packet, targets: Vec<SocketAddr>) -> io::Result<Self> {
        let mut fallbacks = targets.into_iter();
        let host = connect(fallbacks.next().ok_or(ErrorKind::ConnectionRefused)?)
            .or_else(|error| fallbacks.find_map(|target| connect(target).ok()).ok_or(error))?;
        let state = State::Connecting { host, fallbacks, deadline: now + CONNECT_TIMEOUT.into() };
        Ok(Self { syn: syn.clone(), state })
    }

    /// Returns `false` for the SYN of a new connection that reuses this one's ports.
    pub(super) fn owns(&self, packet: &Packet) -> bool {
        packet
            .initial_sequence()
            .is_none_or(|sequence| Some(sequence) == self.syn.initial_sequence())
    }

    pub(super) fn receive(&mut self, packet: Packet) {
        if let State::Open(stack) = &mut self.state {
            stack.device.arriving.push_back(packet.frame);
        }
    }

    /// Advances the connection. Returns `false` once it has ended.
    pub(super) fn poll(&mut self, now: Instant, frames: &mut Vec<Vec<u8>>) -> bool {
        if let Err(error) = self.finish_connecting(now) {
            frames.extend(rejection(&self.syn, &error));
            return false;
        }
        let State::Open(stack) = &mut self.state else { return true };
        let Stack { interface, sockets, device, flow } = &mut **stack;
        // Supply the previous hop's MAC address, so that the stack need not send an ARP request.
        device.arriving.push_front(arp_reply(&self.syn));
        interface.poll(now, device, sockets);
        let socket = sockets.get_mut::<tcp::Socket<'_>>(flow.handle);
        // A reset during the handshake returns the socket to LISTEN.
        let is_alive = !socket.is_listening() && flow.pump(socket);
        interface.poll(now, device, sockets);
        frames.append(&mut device.leaving);
        is_alive
    }

    pub(super) fn deadline(&mut self, now: Instant) -> Option<Instant> {
        match &mut self.state {
            State::Connecting { deadline, .. } => Some(*deadline),
            State::Open(stack) => stack.interface.poll_at(now, &stack.sockets),
        }
    }

    pub(super) fn interest(&self) -> Interest<'_> {
        match &self.state {
            State::Connecting { host, .. } => {
                Interest { fd: host.as_fd(), read: false, write: true }
            }
            State::Open(stack) => stack.flow.interest(&stack.sockets),
        }
    }

    fn finish_connecting(&mut self, now: Instant) -> io::Result<()> {
        let State::Connecting { host, fallbacks, deadline } = &mut self.state else {
            return Ok(());
        };
        if host.peer_addr().is_ok() {
            self.state = State::Open(Box::new(Stack::accept(now, &self.syn, host.try_clone()?)?));
        } else if let Some(error) = host.take_error()? {
            *host = fallbacks.find_map(|target| connect(target).ok()).ok_or(error)?;
        } else if now >= *deadline {
            return Err(ErrorKind::TimedOut.into());
        }
        Ok(())
    }
}

impl Stack {
    fn accept(now: Instant, syn: &Packet, host: TcpStream) -> io::Result<Self> {
        let mut device = QueueDevice::default();
        let mut config = Config::new(MAC.into());
        config.random_seed = now.total_micros().unsigned_abs();
        let mut interface = Interface::new(config, &mut device, now);
        interface.update_ip_addrs(|addresses| {
            // With a prefix length of 0 the VM is on-link, whatever the destination is.
            addresses.extend([IpCidr::new((*syn.destination.ip()).into(), 0)]);
        });
        let mut socket = tcp_socket();
        // The socket is dropped when it enters TIME-WAIT, which would lose a delayed final ACK.
        socket.set_ack_delay(None);
        socket.listen(syn.destination.port()).map_err(io::Error::other)?;
        let mut sockets = SocketSet::new(Vec::new());
        let flow = Flow::new(sockets.add(socket), host);
        device.arriving.push_back(syn.frame.clone());
        Ok(Self { interface, sockets, device, flow })
    }
}

/// The frames that report a failed connection attempt to the VM.
pub(super) fn rejection(syn: &Packet, error: &io::Error) -> Vec<Vec<u8>> {
    match error.kind() {
        ErrorKind::NetworkUnreachable => syn.unreachable(Icmpv4DstUnreachable::NetUnreachable),
        ErrorKind::HostUnreachable | ErrorKind::TimedOut => {
            syn.unreachable(Icmpv4DstUnreachable::HostUnreachable)
        }
        _ => syn.reset(),
    }
}

fn connect(target: SocketAddr) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(target), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
    match socket.connect(&target.into()) {
        Err(error) if Errno::from_io_error(&error) != Some(Errno::INPROGRESS) => Err(error),
        _ => Ok(socket.into()),
    }
}

/// A frame that keeps the VM in smoltcp's neighbour cache, which has no static entries. The interface must never send
/// an ARP request, because its address is not on the LAN.
fn arp_reply(syn: &Packet) -> Vec<u8> {
    let arp = ArpRepr::EthernetIpv4 {
        operation: ArpOperation::Reply,
        source_hardware_addr: syn.previous_hop,
        source_protocol_addr: *syn.source.ip(),
        target_hardware_addr: MAC,
        target_protocol_addr: *syn.destination.ip(),
    };
    let mut packet = vec![0; arp.buffer_len()];
    arp.emit(&mut ArpPacket::new_unchecked(&mut packet));
    let ethertype = u16::from(EthernetProtocol::Arp).to_be_bytes();
    [&MAC.0[..], &syn.previous_hop.0, &ethertype, &packet].concat()
}
