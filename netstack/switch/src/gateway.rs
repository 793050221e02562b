//! The virtual LAN's gateway, comparable to QEMU's user-mode network: DHCP, DNS and SNTP servers, and port forwarding
//! between VMs and the host.
//!
//! It is a smoltcp interface over two frame queues. [`Gateway::turn`] does all non-blocking work; the caller waits for
//! the descriptors and timeout that the gateway reports.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::socket::{tcp, udp};
use smoltcp::time::Instant;
use smoltcp::wire::{EthernetAddress, IpAddress, IpCidr, IpEndpoint, IpListenEndpoint};

use crate::dns::{self, Answer};
use crate::flow::Flow;
use crate::gateway::device::QueueDevice;
use crate::gateway::udp_forward::UdpForward;
use crate::outbound::Relay;
use crate::{MacAddress, OutsidePort, SwitchConfig, dhcp, router, sntp};

pub(crate) mod device;
mod udp_forward;

/// Bytes in flight per connection and direction: enough for an emulated guest, small enough for hundreds of
/// connections.
const TCP_BUFFER_BYTES: usize = 128 * 1024;
/// smoltcp has no accept queue: a connection needs a socket that listens already, and a pull opens several at once.
const LISTENERS_PER_PORT: usize = 8;
const UDP_DATAGRAMS: usize = 64;
const UDP_BYTES: usize = 64 * 1024;
/// The connect timeout before the next VM is tried. An emulated VM on a busy host accepts within a second.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// The connect timeout when there is no other VM. It is needed because smoltcp sends one ARP request per second, so
/// attempts to reach a stopped VM starve the others.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const KEEP_ALIVE: Duration = Duration::from_secs(20);
/// The TCP timeout, longer than any pause from which a VM recovers by itself.
const TCP_TIMEOUT: Duration = Duration::from_secs(120);
/// The first of the dynamic ports of RFC 6335, which end at 65535.
const FIRST_DYNAMIC_PORT: u16 = 49152;
/// The gateway's locally administered MAC address, which no VM uses.
pub(crate) const MAC: EthernetAddress = EthernetAddress([0x52, 0x54, 0x00, 0x70, 0xff, 0xff]);

/// A file descriptor and the poll events to wait for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Interest<'a> {
    pub(crate) fd: BorrowedFd<'a>,
    pub(crate) read: bool,
    pub(crate) write: bool,
}

#[derive(Debug)]
struct OutsideListener {
    port: OutsidePort,
    listening: Vec<SocketHandle>,
}

/// A port forward from the host to any of `guests`.
#[derive(Debug)]
struct Forward {
    listener: TcpListener,
    /// The VM that last accepted a connection comes first.
    guests: Vec<SocketAddrV4>,
}

/// A host connection that no VM has accepted yet.
#[derive(Debug)]
struct PendingConnection {
    handle: SocketHandle,
    host: TcpStream,
    /// Index of its [`Forward`].
    forward: usize,
    guest: SocketAddrV4,
    /// The VMs to try next.
    fallbacks: VecDeque<SocketAddrV4>,
    started_at: Instant,
    timeout: Duration,
}

pub(crate) struct Gateway {
    interface: Interface,
    sockets: SocketSet<'static>,
    device: QueueDevice,
    dhcp: dhcp::Server,
    dhcp_socket: SocketHandle,
    names: Vec<(String, Ipv4Addr)>,
    dns_socket: SocketHandle,
    time_socket: SocketHandle,
    /// The offset of the served time from the host's; `None` disables SNTP replies.
    time_offset_milliseconds: Option<i64>,
    /// Additional time offsets for individual machines.
    skews_milliseconds: BTreeMap<MacAddress, i64>,
    dns_enabled: bool,
    relay: Option<Relay>,
    outside: Vec<OutsideListener>,
    forwards: Vec<Forward>,
    udp_forwards: Vec<UdpForward>,
    pending: Vec<PendingConnection>,
    flows: Vec<Flow>,
    /// Closed sockets, kept for one more poll to send their last segment or reset.
    closing: Vec<SocketHandle>,
    port_counter: u16,
}

impl Gateway {
    pub(crate) fn new(config: &SwitchConfig) -> Self {
        let mut device = QueueDevice::default();
        let mut settings = Config::new(MAC.into());
        settings.random_seed = config.seed;
        let mut interface = Interface::new(settings, &mut device, Instant::ZERO);
        interface.update_ip_addrs(|addresses| {
            addresses
                .push(IpCidr::new(IpAddress::Ipv4(config.gateway), 24))
                .expect("an empty list takes one address");
        });
        let is_routed = router::has_subnets(config);
        if is_routed {
            let routes = interface.routes_mut();
            routes
                .add_default_ipv4_route(router::router_address(config.gateway))
                .expect("the first route");
        }
        let mut sockets = SocketSet::new(Vec::new());
        let dhcp_socket = sockets.add(udp_socket(67));
        let dns_socket = sockets.add(udp_socket(53));
        let time_socket = sockets.add(udp_socket(sntp::PORT));
        let leases = config
            .ports
            .iter()
            .map(|port| dhcp::Lease {
                mac: port.mac,
                address: port.address,
                name: port.name.clone(),
            })
            .collect();
        // Randomize ports, so that new connections do not collide with those a restored VM had with a previous gateway.
        let [first, second, ..] = config.seed.to_le_bytes();
        let outside = config
            .outside
            .iter()
            .map(|port| OutsideListener { port: *port, listening: Vec::new() });
        Self {
            interface,
            outside: outside.collect(),
            sockets,
            device,
            dhcp: dhcp::Server::new(config.gateway, is_routed, config.routing.mtu, leases),
            dhcp_socket,
            names: config.names.clone(),
            dns_socket,
            time_socket,
            time_offset_milliseconds: Some(0),
            skews_milliseconds: BTreeMap::new(),
            dns_enabled: true,
            relay: Relay::new(config),
            forwards: Vec::new(),
            udp_forwards: Vec::new(),
            pending: Vec::new(),
            flows: Vec::new(),
            closing: Vec::new(),
            port_counter: u16::from_le_bytes([first, second]),
        }
    }

    /// Forwards `host_port` on 127.0.0.1 (0 for any free port) to the first of `guests` that accepts.
    pub(crate) fn forward(
        &mut self,
        host_port: u16,
        guests: Vec<SocketAddrV4>,
    ) -> io::Result<SocketAddr> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, host_port))?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        self.forwards.push(Forward { listener, guests });
        Ok(address)
    }

    /// Like [`Self::forward`], for UDP.
    pub(crate) fn forward_udp(
        &mut self,
        host_port: u16,
        guests: Vec<SocketAddrV4>,
    ) -> io::Result<SocketAddr> {
        let (forward, address) = UdpForward::bind(host_port, guests)?;
        self.udp_forwards.push(forward);
        Ok(address)
    }

    pub(crate) fn try_last(&mut self, address: std::net::Ipv4Addr) {
        let of_udp = self.udp_forwards.iter_mut().map(|forward| &mut forward.guests);
        for guests in self.forwards.iter_mut().map(|forward| &mut forward.guests).chain(of_udp) {
            guests.sort_by_key(|guest| *guest.ip() == address);
        }
    }

    /// Replaces the leases. Port forwards follow their machines.
    pub(crate) fn replace_leases(&mut self, leases: Vec<dhcp::Lease>) {
        let of_udp = self.udp_forwards.iter_mut().flat_map(|forward| &mut forward.guests);
        for guest in self.forwards.iter_mut().flat_map(|forward| &mut forward.guests).chain(of_udp)
        {
            let old_lease = self.dhcp.leases().iter().find(|lease| lease.address == *guest.ip());
            let new_lease =
                old_lease.and_then(|old| leases.iter().find(|lease| lease.mac == old.mac));
            if let Some(new_lease) = new_lease {
                guest.set_ip(new_lease.address);
            }
        }
        self.dhcp.replace_leases(leases);
    }

    /// Sets the offset of the served time; `None` disables SNTP replies.
    pub(crate) fn set_time(&mut self, offset_milliseconds: Option<i64>) {
        self.time_offset_milliseconds = offset_milliseconds;
    }

    /// Sets an additional time offset for one machine.
    pub(crate) fn set_skew(&mut self, machine: MacAddress, milliseconds: i64) {
        self.skews_milliseconds.insert(machine, milliseconds);
    }

    /// Enables or disables DNS replies.
    pub(crate) fn set_dns_enabled(&mut self, is_enabled: bool) {
        self.dns_enabled = is_enabled;
    }

    /// Accepts a frame from the switch.
    pub(crate) fn receive(&mut self, now: Duration, mut frame: Vec<u8>) {
        if let Some(relay) = &mut self.relay
            && relay.receive(instant(now), &frame, self.dns_enabled)
        {
            return;
        }
        if let Some(own_address) = self.interface.ipv4_addr() {
            device::rewrite_gratuitous_arp(&mut frame, own_address);
        }
        self.device.arriving.push_back(frame);
    }

    /// Does all non-blocking work and appends outgoing frames to `frames`.
    pub(crate) fn turn(&mut self, now: Duration, frames: &mut Vec<Vec<u8>>) {
        let now = instant(now);
        self.accept_from_host(now);
        self.replenish_listeners();
        self.interface.poll(now, &mut self.device, &mut self.sockets);
        self.advance_pending(now);
        self.serve_dhcp();
        self.serve_dns();
        self.serve_sntp();
        self.accept_from_guests();
        for forward in &mut self.udp_forwards {
            forward.pump(&mut self.sockets, &mut self.port_counter);
        }
        self.flows.retain_mut(|flow| {
            let is_open = flow.pump(self.sockets.get_mut(flow.handle));
            if !is_open {
                self.closing.push(flow.handle);
            }
            is_open
        });
        self.interface.poll(now, &mut self.device, &mut self.sockets);
        for handle in self.closing.drain(..) {
            self.sockets.remove(handle);
        }
        frames.append(&mut self.device.leaving);
        if let Some(relay) = &mut self.relay {
            relay.turn(now, frames);
        }
    }

    /// The time until the next timer expires.
    pub(crate) fn idle_for(&mut self, now: Duration) -> Option<Duration> {
        let now = instant(now);
        let stack_delay: Option<Duration> =
            self.interface.poll_delay(now, &self.sockets).map(Into::into);
        let connect_delays = self
            .pending
            .iter()
            .map(|pending| pending.timeout.saturating_sub((now - pending.started_at).into()));
        let relay_delay = self.relay.as_mut().and_then(|relay| relay.idle_for(now));
        connect_delays.chain(stack_delay).chain(relay_delay).min()
    }

    pub(crate) fn interests(&self) -> Vec<Interest<'_>> {
        let listeners = self.forwards.iter().map(|forward| Interest {
            fd: forward.listener.as_fd(),
            read: true,
            write: false,
        });
        let flows = self.flows.iter().map(|flow| flow.interest(&self.sockets));
        let listeners = listeners.chain(self.udp_forwards.iter().map(UdpForward::interest));
        listeners.chain(flows).chain(self.relay.iter().flat_map(Relay::interests)).collect()
    }

    fn serve_dhcp(&mut self) {
        let socket = self.sockets.get_mut::<udp::Socket<'_>>(self.dhcp_socket);
        while let Ok((request, _)) = socket.recv() {
            if let Some(reply) = self.dhcp.answer(request) {
                // A full queue drops the reply, and the client retries.
                let _ = socket.send_slice(&reply, (Ipv4Addr::BROADCAST, 68));
            }
        }
    }

    fn serve_sntp(&mut self) {
        let socket = self.sockets.get_mut::<udp::Socket<'_>>(self.time_socket);
        while let Ok((request, from)) = socket.recv() {
            let Some(offset) = self.time_offset_milliseconds else { continue };
            let mut leases = self.dhcp.leases().iter();
            let client = leases.find(|lease| IpAddress::Ipv4(lease.address) == from.endpoint.addr);
            let skew =
                client.and_then(|lease| self.skews_milliseconds.get(&lease.mac)).unwrap_or(&0);
            let now = sntp::time(offset.saturating_add(*skew));
            if let Some(reply) = sntp::answer(request, now) {
                let _ = socket.send_slice(&reply, from.endpoint);
            }
        }
    }

    fn serve_dns(&mut self) {
        let socket = self.sockets.get_mut::<udp::Socket<'_>>(self.dns_socket);
        while let Ok((query, from)) = socket.recv() {
            if !self.dns_enabled {
                continue;
            }
            let reply = match dns::answer(query, &self.names) {
                Answer::Reply(reply) => Some(reply),
                Answer::Nothing => None,
                Answer::Elsewhere => dns::nxdomain(query),
            };
            if let Some(reply) = reply {
                let _ = socket.send_slice(&reply, from.endpoint);
            }
        }
    }

    /// Replenishes the listening sockets of each exposed host port, enough for the connections between two polls.
    fn replenish_listeners(&mut self) {
        let address = self.dhcp.gateway;
        for outside in &mut self.outside {
            while outside.listening.len() < LISTENERS_PER_PORT {
                let mut socket = tcp_socket();
                let endpoint =
                    IpListenEndpoint { addr: Some(address.into()), port: outside.port.port };
                if socket.listen(endpoint).is_err() {
                    break;
                }
                outside.listening.push(self.sockets.add(socket));
            }
        }
    }

    /// Connects each TCP connection that a VM has established with the gateway to the host port behind that listener,
    /// and stops tracking its socket as a listening one.
    fn accept_from_guests(&mut self) {
        for outside in &mut self.outside {
            outside.listening.retain(|handle| {
                let socket = self.sockets.get_mut::<tcp::Socket<'_>>(*handle);
                if matches!(socket.state(), tcp::State::Listen | tcp::State::SynReceived) {
                    return true;
                }
                match connect_host(outside.port.target) {
                    Ok(host) => self.flows.push(Flow::new(*handle, host)),
                    // The host port is closed, so send the VM a reset.
                    Err(_) => {
                        socket.abort();
                        self.closing.push(*handle);
                    }
                }
                false
            });
        }
    }

    fn accept_from_host(&mut self, now: Instant) {
        for index in 0..self.forwards.len() {
            while let Ok((host, _)) = self.forwards[index].listener.accept() {
                if host.set_nonblocking(true).is_err() {
                    continue;
                }
                let _ = host.set_nodelay(true);
                let guests = self.forwards[index].guests.iter().copied().collect();
                self.connect_to_next(now, host, index, guests);
            }
        }
    }

    /// Connects to the first of `guests`, or closes the host connection if none is left.
    fn connect_to_next(
        &mut self,
        now: Instant,
        host: TcpStream,
        forward: usize,
        mut guests: VecDeque<SocketAddrV4>,
    ) {
        let Some(guest) = guests.pop_front() else { return };
        let handles = self.flows.iter().map(|flow| flow.handle);
        let handles: Vec<_> =
            handles.chain(self.pending.iter().map(|connection| connection.handle)).collect();
        let Some(port) = free_port(&handles, &self.sockets, &mut self.port_counter) else { return };
        let mut socket = tcp_socket();
        if socket.connect(self.interface.context(), IpEndpoint::from(guest), port).is_ok() {
            let handle = self.sockets.add(socket);
            let is_only_guest =
                self.forwards.get(forward).is_some_and(|forward| forward.guests.len() == 1);
            let timeout = if is_only_guest { CONNECT_TIMEOUT } else { FAILOVER_TIMEOUT };
            self.pending.push(PendingConnection {
                handle,
                host,
                forward,
                guest,
                fallbacks: guests,
                started_at: now,
                timeout,
            });
        }
    }

    /// Starts relaying accepted connections, and tries the next VM after a refusal or timeout.
    fn advance_pending(&mut self, now: Instant) {
        for connection in std::mem::take(&mut self.pending) {
            let socket = self.sockets.get_mut::<tcp::Socket<'_>>(connection.handle);
            let has_timed_out = now - connection.started_at >= connection.timeout.into();
            match socket.state() {
                tcp::State::SynSent if !has_timed_out => self.pending.push(connection),
                tcp::State::SynSent | tcp::State::Closed => {
                    socket.abort();
                    self.closing.push(connection.handle);
                    self.connect_to_next(
                        now,
                        connection.host,
                        connection.forward,
                        connection.fallbacks,
                    );
                }
                _ => {
                    if let Some(forward) = self.forwards.get_mut(connection.forward) {
                        // Move the VM that answered to the front, so that the next connection tries it first.
                        forward.guests.sort_by_key(|guest| *guest != connection.guest);
                    }
                    self.flows.push(Flow::new(connection.handle, connection.host));
                }
            }
        }
    }
}

fn instant(now: Duration) -> Instant {
    Instant::from_micros(i64::try_from(now.as_micros()).unwrap_or(i64::MAX))
}

fn udp_socket(port: u16) -> udp::Socket<'static> {
    let buffer = || {
        udp::PacketBuffer::new(vec![udp::PacketMetadata::EMPTY; UDP_DATAGRAMS], vec![0; UDP_BYTES])
    };
    let mut socket = udp::Socket::new(buffer(), buffer());
    socket.bind(port).expect("a new socket binds to a fixed port");
    socket
}

pub(crate) fn tcp_socket() -> tcp::Socket<'static> {
    let buffer = || tcp::SocketBuffer::new(vec![0; TCP_BUFFER_BYTES]);
    let mut socket = tcp::Socket::new(buffer(), buffer());
    // Interactive streams (exec, watch) matter more here than a full segment.
    socket.set_nagle_enabled(false);
    // Detect a powered-off VM, so that host clients do not wait forever.
    socket.set_keep_alive(Some(KEEP_ALIVE.into()));
    socket.set_timeout(Some(TCP_TIMEOUT.into()));
    socket
}

fn connect_host(target: SocketAddr) -> io::Result<TcpStream> {
    // The target is a local port, so this succeeds or fails immediately.
    let host = TcpStream::connect_timeout(&target, Duration::from_secs(1))?;
    host.set_nonblocking(true)?;
    host.set_nodelay(true)?;
    Ok(host)
}

/// A dynamic port that none of `handles` uses.
fn free_port(handles: &[SocketHandle], sockets: &SocketSet<'_>, counter: &mut u16) -> Option<u16> {
    let is_used = |port: u16| {
        handles.iter().any(|handle| {
            let local = sockets.get::<tcp::Socket<'_>>(*handle).local_endpoint();
            local.is_some_and(|local| local.port == port)
        })
    };
    (0..=u16::MAX - FIRST_DYNAMIC_PORT).find_map(|_| {
        *counter = counter.wrapping_add(1);
        let port = FIRST_DYNAMIC_PORT | *counter;
        (!is_used(port)).then_some(port)
    })
}
