//! Test helpers for network namespaces that represent machines and pods.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::time::Duration;

use podium_link::Cidr;
use podium_link::netlink::{Netlink, Route};
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space};

/// A generous timeout, because the host may be busy.
pub(crate) const LIMIT: Duration = Duration::from_secs(30);

/// A network namespace, kept alive by a file descriptor.
pub(crate) struct Namespace(File);

impl Namespace {
    pub(crate) fn new() -> Self {
        let made = std::thread::spawn(|| {
            #[allow(deprecated)]
            rustix::thread::unshare(UnshareFlags::NEWNET)
                .expect("a network namespace (root is needed)");
            let mut netlink = Netlink::open().expect("rtnetlink");
            let lo = netlink.link("lo").expect("links").expect("lo");
            netlink.set_up(lo.index, true).expect("lo up");
            Self(File::open("/proc/thread-self/ns/net").expect("the namespace's file"))
        });
        made.join().expect("the namespace's thread")
    }

    pub(crate) fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    /// Runs `work` on a thread in this namespace.
    pub(crate) fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let inside = scope.spawn(|| {
                move_into_link_name_space(self.0.as_fd(), Some(LinkNameSpaceType::Network))
                    .expect("enter");
                work()
            });
            inside.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Adds a route to `destination` through a gateway.
    pub(crate) fn route(&self, destination: Cidr, link: &str, gateway: IpAddr) {
        self.run(|| {
            let mut netlink = Netlink::open().expect("rtnetlink");
            let route = Route {
                destination,
                gateway: Some(gateway),
                link: netlink.link(link).expect("links").expect(link).index,
                preferred_source: None,
                metric: 0,
                onlink: false,
            };
            netlink.replace_route(&route).expect("a route");
        });
    }

    /// A server that answers every connection, of either family, with `name` and the client's address.
    pub(crate) fn serve(&self, port: u16, name: &'static str) {
        let listener =
            self.run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).expect("listen"));
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.expect("accept");
                let client = stream.peer_addr().expect("the client").ip().to_canonical();
                // The client may already have disconnected.
                let _ = write!(stream, "{name} {client}");
            }
        });
    }

    pub(crate) fn ask(
        &self,
        address: impl Into<IpAddr>,
        port: u16,
    ) -> std::io::Result<(String, IpAddr)> {
        let server = SocketAddr::new(address.into(), port);
        self.run(|| {
            let mut stream = TcpStream::connect_timeout(&server, LIMIT)?;
            stream.set_read_timeout(Some(LIMIT))?;
            let mut answer = String::new();
            stream.read_to_string(&mut answer)?;
            let (name, client) = answer.split_once(' ').expect("a name and an address");
            Ok((name.to_owned(), client.parse().expect("an address")))
        })
    }
}

pub(crate) fn cidr(text: &str) -> Cidr {
    text.parse().expect(text)
}

/// Enables IP forwarding in the calling thread's namespace, as PID 1 does on a machine.
pub(crate) fn route_packets() {
    for name in ["ipv4/conf/all/rp_filter", "ipv4/conf/default/rp_filter"] {
        write_setting(name, "0");
    }
    for name in ["ipv4/ip_forward", "ipv6/conf/all/forwarding"] {
        write_setting(name, "1");
    }
}

/// Writes a sysctl in the calling thread's network namespace.
pub(crate) fn write_setting(name: &str, value: &str) {
    std::fs::write(format!("/proc/sys/net/{name}"), value).expect(name);
}
