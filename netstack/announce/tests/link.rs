//! ARP and NDP tests against the kernel: two machines and a client, each a network namespace on one bridge. Needs root.

#[allow(dead_code, reason = "the data path's own tests use the rest")]
#[path = "../../dataplane/tests/kernel/namespace.rs"]
mod namespace;

use std::net::{IpAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd as _;
use std::process::Command;
use std::time::{Duration, Instant};

use podium_announce::layer2::{AnnouncedAddresses, RECONCILE_INTERVAL, Responder, SINK};
use podium_announce::quorum_contact::QuorumContact;
use podium_link::netlink::{Netlink, OnLink};

use self::namespace::{LIMIT, Namespace, write_setting};

/// How long to wait before concluding that no reply will come. The kernel delivers replies during the system call that
/// sends the probe.
const NO_ANSWER: Duration = Duration::from_millis(300);
const ADDRESSES: [&str; 2] = ["192.0.2.200", "fd00::200"];

impl Namespace {
    fn ip(&self, words: &str) -> String {
        let output = self.run(|| Command::new("ip").args(words.split(' ')).output()).expect("ip");
        assert!(output.status.success(), "ip {words}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Creates a namespace with `eth0` on this namespace's bridge. Its IP and MAC addresses end in `number`.
    fn attach(&self, number: u8) -> Self {
        let host = Self::new();
        host.run(|| {
            for (name, value) in [
                ("ipv4/ip_forward", "1"),
                ("ipv6/conf/all/forwarding", "1"),
                ("ipv6/conf/default/accept_dad", "0"),
            ] {
                write_setting(name, value);
            }
        });
        let place = format!("/proc/{}/fd/{}", std::process::id(), host.as_fd().as_raw_fd());
        self.ip(&format!(
            "link add name p{number} up master lan type veth peer name eth0 netns {place}"
        ));
        host.ip(&format!("link set eth0 up address 02:00:00:00:00:0{number}"));
        host.ip(&format!("address add 192.0.2.{number}/24 dev eth0"));
        host.ip(&format!("address add fd00::{number}/64 dev eth0 nodad"));
        until("the link works", || {
            host.ip("-6 address show dev eth0 scope link").contains("fe80")
                && self.ip(&format!("-d link show dev p{number}")).contains("state forwarding")
        });
        host
    }

    /// The number of the machine that the neighbour cache holds for `address`.
    fn cached_owner(&self, address: &str) -> Option<u8> {
        let entry = self.ip(&format!("neighbour show {address}"));
        entry.split_once("lladdr 02:00:00:00:00:0")?.1[..1].parse().ok()
    }

    /// Resolves `address` again and returns the number of the machine that replied.
    fn resolve_owner(&self, address: &str) -> Option<u8> {
        self.run(|| {
            let mut netlink = Netlink::open().expect("rtnetlink");
            let link = netlink.link("eth0").expect("links").expect("eth0").index;
            netlink.probe(OnLink { address: parsed(address), link }).expect("asked");
        });
        let asked = Instant::now();
        until("time passes", || {
            self.cached_owner(address).is_some() || asked.elapsed() > NO_ANSWER
        });
        self.cached_owner(address)
    }
}

struct Machine {
    namespace: Namespace,
    responder: Responder,
    now: Duration,
}

impl Machine {
    fn new(namespace: Namespace) -> Self {
        let responder = namespace.run(|| Responder::open(|it| it.name == "eth0")).expect("opened");
        Self { namespace, responder, now: Duration::ZERO }
    }

    fn look(&mut self, addresses: &[&str], contact: QuorumContact) -> Vec<String> {
        let answered = addresses.iter().copied().map(parsed).collect();
        let announced = AnnouncedAddresses { answered, ..AnnouncedAddresses::default() };
        self.now += RECONCILE_INTERVAL;
        // Some kernels lack dummy interfaces. An empty bridge also drops packets, and the responder reuses it.
        if !addresses.is_empty() && !self.namespace.ip("link").contains(SINK) {
            self.namespace.ip(&format!("link add name {SINK} type bridge"));
        }
        let networks =
            self.namespace.run(|| self.responder.reconcile(&announced, contact, self.now));
        networks.expect("the kernel takes it").iter().map(ToString::to_string).collect()
    }
}

fn parsed(address: &str) -> IpAddr {
    address.parse().expect("an address")
}

#[track_caller]
fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < LIMIT, "not within {LIMIT:?}: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Creates the bridge, machines 1 and 2, and the client.
fn lan() -> (Namespace, Machine, Machine, Namespace) {
    let lan = Namespace::new();
    lan.ip("link add name lan up type bridge mcast_snooping 0");
    let [one, two, client] = [1, 2, 3].map(|number| lan.attach(number));
    (lan, Machine::new(one), Machine::new(two), client)
}

#[test]
fn address_is_announced_on_its_subnet_and_takeover_updates_client_caches() {
    let (_lan, mut one, mut two, client) = lan();
    let networks =
        one.look(&[ADDRESSES[0], ADDRESSES[1], "198.51.100.1"], QuorumContact::Confirmed);
    assert_eq!(networks, ["192.0.2.0/24", "fd00::/64"]);
    assert_eq!(ADDRESSES.map(|it| client.resolve_owner(it)), [Some(1); 2]);
    assert_eq!(client.resolve_owner("198.51.100.1"), None, "it is of another network");
    one.look(&[], QuorumContact::Confirmed);
    assert!(!one.namespace.ip("link").contains(SINK));
    assert_eq!(one.namespace.ip("neighbour show proxy"), "");
    until("the client is told", || {
        two.look(&ADDRESSES, QuorumContact::Confirmed);
        ADDRESSES.map(|it| client.cached_owner(it)) == [Some(2); 2]
    });
}

#[test]
fn non_service_traffic_is_neither_delivered_nor_forwarded() {
    let (_lan, mut one, _two, client) = lan();
    let listener = one.namespace.run(|| TcpListener::bind("[::]:7")).expect("a port");
    one.look(&ADDRESSES, QuorumContact::Confirmed);
    let port = listener.local_addr().expect("its address").port();
    let connects = |address, limit| {
        client.run(|| TcpStream::connect_timeout(&(parsed(address), port).into(), limit)).is_ok()
    };
    assert!(connects("192.0.2.1", LIMIT) && connects("fd00::1", LIMIT));
    for address in ADDRESSES {
        assert!(!connects(address, NO_ANSWER));
        assert_eq!(client.cached_owner(address), Some(1));
        assert!(one.namespace.ip(&format!("route get {address}")).contains(SINK));
    }
}

#[test]
fn announcements_survive_restart_and_link_flap() {
    let (_lan, mut one, _two, client) = lan();
    one.look(&ADDRESSES, QuorumContact::Confirmed);
    let mut one = Machine::new(one.namespace);
    assert_eq!(ADDRESSES.map(|it| client.resolve_owner(it)), [Some(1); 2]);
    one.look(&ADDRESSES[..1], QuorumContact::Confirmed);
    assert_eq!(ADDRESSES.map(|it| client.resolve_owner(it)), [Some(1), None]);
    one.namespace.ip("link set eth0 down");
    assert_eq!(one.look(&ADDRESSES[..1], QuorumContact::Confirmed), [""; 0]);
    one.namespace.ip("link set eth0 up");
    until("it answers again", || {
        one.look(&ADDRESSES[..1], QuorumContact::Confirmed);
        client.resolve_owner(ADDRESSES[0]) == Some(1)
    });
}

#[test]
fn isolated_node_pauses_then_resumes_only_unclaimed_addresses() {
    let (_lan, mut one, mut two, client) = lan();
    one.look(&ADDRESSES, QuorumContact::Confirmed);
    one.look(&ADDRESSES, QuorumContact::Paused);
    assert_eq!(ADDRESSES.map(|it| client.resolve_owner(it)), [None; 2]);
    one.look(&ADDRESSES, QuorumContact::Isolated);
    assert_eq!(ADDRESSES.map(|it| client.resolve_owner(it)), [Some(1); 2]);
    two.look(&ADDRESSES, QuorumContact::Confirmed);
    until("it gives way", || {
        one.look(&ADDRESSES, QuorumContact::Isolated);
        one.namespace.ip("neighbour show proxy").is_empty()
    });
    assert_eq!(ADDRESSES.map(|it| client.resolve_owner(it)), [Some(2); 2]);
}
