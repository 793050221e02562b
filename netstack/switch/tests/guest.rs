//! Switch tests with a smoltcp host in place of a VM.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, SocketAddrV4, TcpListener, TcpStream};
use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant as Clock};

use podium_switch::{
    HOST_ADDRESS, Lease, MacAddress, Outbound, OutsidePort, PortConfig, PortId, Switch,
    SwitchConfig,
};
use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::{dhcpv4, tcp, udp};
use smoltcp::time::Instant;
use smoltcp::wire::{EthernetAddress, IpCidr};

const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 10);
const REMOTE: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(203, 0, 113, 7), 443);
const DEADLINE: Duration = Duration::from_secs(60);

struct Nic(UnixDatagram, std::path::PathBuf);
struct RxFrame(Vec<u8>);
struct TxFrame<'a>(&'a Nic);

impl Device for Nic {
    type RxToken<'a> = RxFrame;
    type TxToken<'a> = TxFrame<'a>;

    fn receive(&mut self, _: Instant) -> Option<(RxFrame, TxFrame<'_>)> {
        let mut frame = vec![0; 2048];
        let length = self.0.recv(&mut frame).ok()?;
        frame.truncate(length);
        Some((RxFrame(frame), TxFrame(self)))
    }

    fn transmit(&mut self, _: Instant) -> Option<TxFrame<'_>> {
        Some(TxFrame(self))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = 1514;
        capabilities
    }
}

impl RxToken for RxFrame {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        read(&self.0)
    }
}

impl TxToken for TxFrame<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, write: F) -> R {
        let mut frame = vec![0; length];
        let result = write(&mut frame);
        // The kernel queues ten frames. Like QEMU, retry while the queue is full. Other errors drop the frame, and TCP
        // retransmits.
        let full = |sent: &std::io::Result<usize>| {
            sent.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
        };
        while full(&self.0.0.send_to(&frame, &self.0.1)) {
            std::thread::yield_now();
        }
        result
    }
}

/// A VM with a DHCP client, on the first port of its own switch.
struct Guest {
    switch: Switch,
    card: Nic,
    interface: Interface,
    sockets: SocketSet<'static>,
    dhcp: SocketHandle,
    started: Clock,
    leased: Option<Ipv4Addr>,
    _folder: tempfile::TempDir,
}

impl Guest {
    fn boot(outside: Vec<OutsidePort>) -> Self {
        Self::boot_with(outside, None)
    }

    /// A VM for which `server` stands in for [`REMOTE`] and the nameserver. Nothing else is reachable.
    fn online(server: SocketAddr) -> Self {
        let stand_ins = Some([(REMOTE.into(), server), (server, server)].into());
        let outbound = Outbound { nameservers: vec![server], stand_ins, ..Outbound::default() };
        Self::boot_with(Vec::new(), Some(outbound))
    }

    fn boot_with(outside: Vec<OutsidePort>, outbound: Option<Outbound>) -> Self {
        let folder = tempfile::tempdir().expect("a folder for the sockets");
        let port = PortConfig {
            mac: MacAddress::of_vm(0),
            address: ADDRESS,
            name: "n1".to_owned(),
            switch_path: folder.path().join("switch.sock"),
            guest_path: folder.path().join("guest.sock"),
        };
        let socket = UnixDatagram::bind(&port.guest_path).expect("bind the card");
        socket.set_nonblocking(true).expect("a non-blocking card");
        let mut card = Nic(socket, port.switch_path.clone());
        let switch = Switch::start(&SwitchConfig {
            gateway: GATEWAY,
            ports: vec![port],
            routing: podium_switch::Routing::default(),
            outside,
            names: vec![("registry.test".to_owned(), GATEWAY)],
            outbound,
            seed: 1,
        })
        .expect("start the switch");
        let config = Config::new(EthernetAddress(MacAddress::of_vm(0).0).into());
        let interface = Interface::new(config, &mut card, Instant::ZERO);
        let mut sockets = SocketSet::new(Vec::new());
        let dhcp = sockets.add(dhcpv4::Socket::new());
        let mut guest = Self {
            switch,
            card,
            interface,
            sockets,
            dhcp,
            started: Clock::now(),
            leased: None,
            _folder: folder,
        };
        guest.until("a lease", |guest| guest.leased.is_some());
        guest
    }

    fn until(&mut self, what: &str, mut done: impl FnMut(&mut Self) -> bool) {
        let deadline = Clock::now() + DEADLINE;
        loop {
            self.turn();
            if done(self) {
                return;
            }
            assert!(Clock::now() < deadline, "no {what} within {DEADLINE:?}");
        }
    }

    fn turn(&mut self) {
        let now = Instant::from_micros(
            i64::try_from(self.started.elapsed().as_micros()).expect("a short test"),
        );
        self.interface.poll(now, &mut self.card, &mut self.sockets);
        if let Some(dhcpv4::Event::Configured(config)) =
            self.sockets.get_mut::<dhcpv4::Socket<'_>>(self.dhcp).poll()
        {
            self.leased = Some(config.address.address());
            self.interface.update_ip_addrs(|addresses| {
                addresses.clear();
                addresses.push(IpCidr::Ipv4(config.address)).expect("room for one address");
            });
            assert_eq!(config.router, Some(GATEWAY));
            self.interface.routes_mut().add_default_ipv4_route(GATEWAY).expect("a route");
        }
        // smoltcp has no descriptor to wait on, so yield to the switch thread.
        std::thread::yield_now();
    }

    fn tcp(&mut self) -> SocketHandle {
        let buffer = || tcp::SocketBuffer::new(vec![0; 65536]);
        self.sockets.add(tcp::Socket::new(buffer(), buffer()))
    }

    fn connect(&mut self, destination: SocketAddrV4) -> SocketHandle {
        let handle = self.tcp();
        let port = 40000 + u16::try_from(self.sockets.iter().count()).expect("few sockets");
        let socket = self.sockets.get_mut::<tcp::Socket<'_>>(handle);
        socket.connect(self.interface.context(), destination, port).expect("connect");
        handle
    }

    fn socket(&mut self, handle: SocketHandle) -> &mut tcp::Socket<'static> {
        self.sockets.get_mut(handle)
    }
}

/// An echo server that answers when its client has finished sending.
fn echo_server() -> OutsidePort {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("listen");
    let target = listener.local_addr().expect("its address");
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.expect("accept");
            let mut bytes = Vec::new();
            stream.read_to_end(&mut bytes).expect("read");
            stream.write_all(&bytes).expect("write");
        }
    });
    OutsidePort { port: 5000, target }
}

#[test]
fn a_vm_gets_its_lease() {
    assert_eq!(Guest::boot(Vec::new()).leased, Some(ADDRESS));
}

#[test]
fn a_vm_reaches_a_named_host_port_and_half_closes() {
    assert_echoes(&mut Guest::boot(vec![echo_server()]), SocketAddrV4::new(GATEWAY, 5000));
}

#[test]
fn outbound_tcp_reaches_remote_servers_the_host_and_the_nameserver() {
    let server = echo_server().target;
    let mut guest = Guest::online(server);
    assert_echoes(&mut guest, REMOTE);
    assert_echoes(&mut guest, SocketAddrV4::new(HOST_ADDRESS, server.port()));
    assert_echoes(&mut guest, SocketAddrV4::new(GATEWAY, 53));
}

#[test]
fn outbound_tcp_accepts_a_burst_of_connections() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("listen");
    let mut guest = Guest::online(listener.local_addr().expect("bound"));
    let handles: Vec<_> = (0..100).map(|_| guest.connect(REMOTE)).collect();
    guest.until("connections", |guest| handles.iter().all(|it| guest.socket(*it).may_send()));
}

#[test]
fn outbound_tcp_to_a_closed_port_is_refused_before_the_handshake() {
    let closed =
        socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).expect("a socket");
    closed.bind(&SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0).into()).expect("bind");
    let mut guest = Guest::online(closed.local_addr().expect("bound").as_socket().expect("IP"));
    let handle = guest.connect(REMOTE);
    guest.until("a reply", |guest| guest.socket(handle).state() != tcp::State::SynSent);
    assert_eq!(guest.socket(handle).state(), tcp::State::Closed);
}

fn established() -> (Guest, SocketHandle, TcpStream) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("listen");
    let mut guest = Guest::online(listener.local_addr().expect("bound"));
    let handle = guest.connect(REMOTE);
    guest.until("a connection", |guest| guest.socket(handle).may_send());
    (guest, handle, listener.accept().expect("accept").0)
}

#[test]
fn outbound_tcp_delivers_data_that_precedes_a_reset() {
    let (mut guest, handle, mut server) = established();
    server.write_all(b"denied").expect("write");
    socket2::SockRef::from(&server).set_linger(Some(Duration::ZERO)).expect("linger");
    drop(server);
    guest.until("the reset", |guest| guest.socket(handle).state() == tcp::State::Closed);
    assert_eq!(guest.socket(handle).recv_queue(), 6);
}

#[test]
fn outbound_tcp_keeps_sending_after_the_server_half_closes() {
    let (mut guest, handle, mut server) = established();
    server.shutdown(Shutdown::Write).expect("shut down");
    guest.until("the FIN", |guest| guest.socket(handle).state() == tcp::State::CloseWait);
    let sent = guest.socket(handle).send_slice(&[7; 60000]).expect("send");
    guest.socket(handle).close();
    guest.until("the last ACK", |guest| guest.socket(handle).state() == tcp::State::Closed);
    assert_eq!(server.read_to_end(&mut Vec::new()).expect("read"), sent);
}

fn assert_echoes(guest: &mut Guest, destination: SocketAddrV4) {
    let handle = guest.connect(destination);
    let sent: Vec<u8> = (0..2_000_000u32).map(|index| (index % 251) as u8).collect();
    let (mut offset, mut received) = (0, Vec::new());
    guest.until("echo", |guest| {
        let socket = guest.socket(handle);
        if socket.can_send() && offset < sent.len() {
            offset += socket.send_slice(&sent[offset..]).expect("send");
            if offset == sent.len() {
                socket.close();
            }
        }
        while socket.can_recv() {
            socket
                .recv(|bytes| {
                    received.extend_from_slice(bytes);
                    (bytes.len(), ())
                })
                .expect("receive");
        }
        received.len() >= sent.len()
    });
    assert!(received == sent, "the echo differs");
}

#[test]
fn unexposed_host_port_is_refused() {
    let mut guest = Guest::boot(vec![echo_server()]);
    let handle = guest.tcp();
    let Guest { interface, sockets, .. } = &mut guest;
    let socket = sockets.get_mut::<tcp::Socket<'_>>(handle);
    socket.connect(interface.context(), (GATEWAY, 22), 40000).expect("connect");
    guest.until("refusal", |guest| guest.socket(handle).state() == tcp::State::Closed);
}

#[test]
fn exposed_port_without_listener_closes_the_connection() {
    let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("listen");
    let target = free.local_addr().expect("its address");
    drop(free);
    let mut guest = Guest::boot(vec![OutsidePort { port: 5000, target }]);
    let handle = guest.tcp();
    let Guest { interface, sockets, .. } = &mut guest;
    let socket = sockets.get_mut::<tcp::Socket<'_>>(handle);
    socket.connect(interface.context(), (GATEWAY, 5000), 40000).expect("connect");
    guest.until("reset", |guest| guest.socket(handle).state() == tcp::State::Closed);
}

#[test]
fn each_client_of_a_udp_forward_gets_its_own_replies() {
    let mut guest = Guest::boot(Vec::new());
    let buffer = || udp::PacketBuffer::new(vec![udp::PacketMetadata::EMPTY; 4], vec![0; 4096]);
    let mut server = udp::Socket::new(buffer(), buffer());
    server.bind(53).expect("bind");
    let handle = guest.sockets.add(server);
    let address =
        guest.switch.forward_udp(0, vec![SocketAddrV4::new(ADDRESS, 53)]).expect("a forward");
    let clients = ["first", "second"].map(|text| {
        std::thread::spawn(move || {
            let socket = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("bind");
            socket.send_to(text.as_bytes(), address).expect("send");
            let mut reply = [0; 16];
            let (length, sender) = socket.recv_from(&mut reply).expect("receive");
            assert_eq!((&reply[..length], sender), (text.as_bytes(), address));
        })
    });
    guest.until("finished clients", |guest| {
        let server = guest.sockets.get_mut::<udp::Socket<'_>>(handle);
        if let Ok((request, sender)) = server.recv().map(|(bytes, sender)| (bytes.to_vec(), sender))
        {
            server.send_slice(&request, sender.endpoint).expect("send");
        }
        clients.iter().all(std::thread::JoinHandle::is_finished)
    });
    for client in clients {
        client.join().expect("the client");
    }
}

#[test]
fn the_host_reaches_a_vm_by_a_forward() {
    let mut guest = Guest::boot(Vec::new());
    let handle = guest.tcp();
    guest.socket(handle).listen(6443).expect("listen");
    let address = guest.switch.forward(0, SocketAddrV4::new(ADDRESS, 6443)).expect("a forward");
    let client = std::thread::spawn(move || {
        let mut stream = TcpStream::connect(address).expect("connect");
        stream.write_all(b"hello").expect("write");
        let mut reply = [0; 5];
        stream.read_exact(&mut reply).expect("read");
        reply
    });
    guest.until("a finished client", |guest| {
        let socket = guest.socket(handle);
        let mut bytes = [0; 16];
        if socket.can_recv() {
            let length = socket.recv_slice(&mut bytes).expect("receive");
            socket.send_slice(&bytes[..length]).expect("send");
        }
        client.is_finished()
    });
    assert_eq!(&client.join().expect("the client"), b"hello");
}

#[test]
fn vm_resolves_local_cluster_names() {
    let mut guest = Guest::boot(Vec::new());
    let buffer = || udp::PacketBuffer::new(vec![udp::PacketMetadata::EMPTY; 4], vec![0; 2048]);
    let mut socket = udp::Socket::new(buffer(), buffer());
    socket.bind(5353).expect("bind");
    let handle = guest.sockets.add(socket);
    let query =
        b"\x00\x01\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x08registry\x04test\x00\x00\x01\x00\x01";
    guest
        .sockets
        .get_mut::<udp::Socket<'_>>(handle)
        .send_slice(query, (GATEWAY, 53))
        .expect("send");
    let mut reply = Vec::new();
    guest.until("a reply", |guest| {
        let socket = guest.sockets.get_mut::<udp::Socket<'_>>(handle);
        if let Ok((bytes, _)) = socket.recv() {
            reply = bytes.to_vec();
        }
        !reply.is_empty()
    });
    assert_eq!(reply[reply.len() - 4..], GATEWAY.octets());
}

#[test]
fn vm_receives_the_configured_time() {
    const DAY: u64 = 86_400;
    let mut guest = Guest::boot(Vec::new());
    guest.switch.set_time(Some(90_000_000)).expect("another time");
    guest.switch.set_skew(MacAddress::of_vm(0), -3_600_000).expect("and its own");
    guest.switch.set_skew(MacAddress::of_vm(1), 600_000).expect("and another machine's");
    let buffer = || udp::PacketBuffer::new(vec![udp::PacketMetadata::EMPTY; 4], vec![0; 1024]);
    let handle = guest.sockets.add(udp::Socket::new(buffer(), buffer()));
    let mut question = [0; 48];
    question[0] = 0b00_100_011;
    let socket = guest.sockets.get_mut::<udp::Socket<'_>>(handle);
    socket.bind(40000).expect("bind");
    socket.send_slice(&question, (GATEWAY, 123)).expect("ask");
    let mut answer = [0; 48];
    guest.until("the time", |guest| {
        guest.sockets.get_mut::<udp::Socket<'_>>(handle).recv_slice(&mut answer).is_ok()
    });
    let seconds = u32::from_be_bytes([answer[40], answer[41], answer[42], answer[43]]);
    let since_1970 = u64::from(seconds) - 2_208_988_800;
    let host = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let ahead = since_1970 - host.expect("after 1970").as_secs();
    assert!((DAY - 60..=DAY + 1).contains(&ahead), "{ahead}");
}

#[test]
fn cut_link_drops_traffic_until_healed() {
    let mut guest = Guest::boot(vec![echo_server()]);
    let cut = podium_switch::LinkCondition { cut: true, ..Default::default() };
    let gateway = guest.switch.gateway_port();
    guest.switch.set_condition(PortId(0), gateway, cut).expect("cut");
    let handle = guest.tcp();
    let Guest { interface, sockets, .. } = &mut guest;
    let socket = sockets.get_mut::<tcp::Socket<'_>>(handle);
    socket.connect(interface.context(), (GATEWAY, 5000), 40000).expect("connect");
    // smoltcp repeats its SYN after 0.7 s and more: the second one leaves while the link is still cut.
    let until = Clock::now() + Duration::from_secs(1);
    guest.until("a second", |_| Clock::now() >= until);
    assert_ne!(guest.socket(handle).state(), tcp::State::Established);
    guest.switch.set_condition(PortId(0), gateway, Default::default()).expect("mend");
    guest.until("a connection", |guest| guest.socket(handle).state() == tcp::State::Established);
}

#[test]
fn port_forward_follows_a_changed_address() {
    let mut guest = Guest::boot(Vec::new());
    let forward = guest.switch.forward(0, SocketAddrV4::new(ADDRESS, 6443)).expect("a forward");
    let elsewhere = Ipv4Addr::new(10, 77, 0, 50);
    let lease = Lease { mac: MacAddress::of_vm(0), address: elsewhere, name: "n1".to_owned() };
    guest.switch.lease(vec![lease]).expect("new leases");
    guest.leased = None;
    let dhcp = guest.dhcp;
    // Simulate a reboot.
    guest.sockets.get_mut::<dhcpv4::Socket<'_>>(dhcp).reset();
    guest.until("a new lease", |guest| guest.leased == Some(elsewhere));
    let handle = guest.tcp();
    guest.socket(handle).listen(6443).expect("listen");
    let client = std::thread::spawn(move || TcpStream::connect(forward).expect("connect"));
    guest.until("a connection", |guest| guest.socket(handle).state() == tcp::State::Established);
    client.join().expect("the client");
}

#[test]
fn capture_records_traffic_between_its_ports() {
    let mut guest = Guest::boot(vec![echo_server()]);
    let gateway = guest.switch.gateway_port();
    let capture = guest.switch.capture([PortId(0), gateway]).expect("a capture");
    let elsewhere = guest.switch.capture([PortId(0)]).expect("a capture");
    let handle = guest.tcp();
    let Guest { interface, sockets, .. } = &mut guest;
    let socket = sockets.get_mut::<tcp::Socket<'_>>(handle);
    socket.connect(interface.context(), (GATEWAY, 5000), 40000).expect("connect");
    guest.until("a connection", |guest| guest.socket(handle).can_send());
    guest.socket(handle).send_slice(b"a marker in clear").expect("send");
    guest.socket(handle).close();
    guest.until("the echo", |guest| guest.socket(handle).can_recv());
    let there = |from: PortId| {
        capture.with(b"marker in clear").iter().filter(|frame| frame.from == from).count()
    };
    assert!(there(PortId(0)) >= 1, "the marker on its way");
    assert!(there(gateway) >= 1, "its echo");
    assert_eq!(capture.missed(), 0);
    assert!(elsewhere.frames().is_empty());
}

#[test]
fn port_forward_skips_unreachable_machines() {
    let mut guest = Guest::boot(Vec::new());
    // The first address is unassigned, and the second has a closed port.
    let silent = SocketAddrV4::new(Ipv4Addr::new(10, 77, 0, 99), 6443);
    let guests = vec![silent, SocketAddrV4::new(ADDRESS, 1), SocketAddrV4::new(ADDRESS, 6443)];
    let forward = guest.switch.forward_to_any(0, guests).expect("a forward");
    let handle = guest.tcp();
    guest.socket(handle).listen(6443).expect("listen");
    let mut stream = TcpStream::connect(forward).expect("connect");
    stream.write_all(b"hello").expect("write");
    guest.until("the greeting", |guest| guest.socket(handle).recv_queue() == 5);
}

#[test]
fn port_forward_closes_when_no_machine_responds() {
    let guest = Guest::boot(Vec::new());
    let silent = |last| SocketAddrV4::new(Ipv4Addr::new(10, 77, 0, last), 6443);
    let guests = vec![silent(98), silent(99)];
    let forward = guest.switch.forward_to_any(0, guests).expect("a forward");
    let mut stream = TcpStream::connect(forward).expect("connect");
    stream.set_read_timeout(Some(Duration::from_secs(60))).expect("a limit");
    assert_eq!(stream.read(&mut [0; 1]).expect("an end"), 0);
}
