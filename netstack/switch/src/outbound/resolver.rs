//! DNS forwarder for names outside the rig. Each query blocks a thread of its own, never the switch.
//!
//! Queries leave from the host, so a stub resolver on its loopback interface (127.0.0.53) works. Nothing is forwarded
//! to a metadata address. If the host has no other nameserver, as on Google Cloud, the host itself looks up A records
//! with `getaddrinfo`.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, Socket, Type};

use super::packet::UDP_PAYLOAD_BYTES_MAX;
use super::{DNS_PORT, HOST_ADDRESS, Outbound, is_metadata, udp};
use crate::dns::{self, NO_ERROR, NO_SUCH_NAME, REFUSED, SERVER_FAILURE, TYPE_A, TYPE_AAAA};

/// Bounds threads and file descriptors while the nameservers are silent.
const QUERIES_MAX: usize = 128;
/// The wait before the next server is asked as well; shorter than clients' timeouts.
const FAILOVER_DELAY: Duration = Duration::from_secs(1);
/// The default of resolv.conf(5).
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Resolver {
    nameservers: Vec<SocketAddr>,
    host_resolved: Vec<String>,
    /// VMs with an IPv6 default route would prefer addresses that the relay cannot reach.
    hides_ipv6: bool,
}

impl Resolver {
    pub(super) fn new(outbound: &Outbound, hides_ipv6: bool) -> Self {
        let Outbound { nameservers, host_resolved, .. } = outbound.clone();
        Self { nameservers, host_resolved, hides_ipv6 }
    }

    /// The upstream servers. The host's are read every time, because they change with its network or VPN.
    pub(super) fn servers(&self) -> Vec<SocketAddr> {
        let mut servers = self.nameservers.clone();
        if servers.is_empty() {
            servers =
                parse_nameservers(&std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default());
        }
        servers.retain(|server| !is_metadata(server.ip()));
        servers
    }

    /// Starts resolving, and returns a non-blocking datagram socket on which the response arrives.
    pub(super) fn start(self: &Arc<Self>, query: Vec<u8>) -> io::Result<Socket> {
        if Arc::strong_count(self) > QUERIES_MAX {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let (sender, receiver) = Socket::pair(Domain::UNIX, Type::DGRAM, None)?;
        [&sender, &receiver].into_iter().try_for_each(|socket| socket.set_nonblocking(true))?;
        let resolver = Arc::clone(self);
        std::thread::Builder::new().name("dns".to_owned()).spawn(move || {
            let failure = || dns::response(&query, SERVER_FAILURE, &[]);
            resolver.resolve(&query).or_else(failure).map(|response| sender.send(&response))
        })?;
        Ok(receiver)
    }

    fn resolve(&self, query: &[u8]) -> Option<Vec<u8>> {
        let dns::Question { name, kind, .. } = dns::question(query)?;
        let servers = self.servers();
        let uses_host = servers.is_empty() || self.host_resolved.contains(&name);
        if uses_host && kind == TYPE_A {
            look_up_on_host(query, &name)
        } else if uses_host || (self.hides_ipv6 && kind == TYPE_AAAA) {
            dns::response(query, NO_ERROR, &[])
        } else {
            forward(query, &servers)
        }
    }
}

/// Skips lines with other settings or an invalid address, as the C library does.
fn parse_nameservers(resolv_conf: &str) -> Vec<SocketAddr> {
    resolv_conf.lines().filter_map(parse_nameserver_line).collect()
}

fn parse_nameserver_line(line: &str) -> Option<SocketAddr> {
    let mut words = line.split(['#', ';']).next()?.split_whitespace();
    if words.next()? != "nameserver" {
        return None;
    }
    Some(SocketAddr::new(words.next()?.parse().ok()?, DNS_PORT))
}

fn look_up_on_host(query: &[u8], name: &str) -> Option<Vec<u8>> {
    let hints = AddrInfoHints { socktype: SockType::Stream.into(), ..AddrInfoHints::default() };
    let found = match dns_lookup::getaddrinfo(Some(name), None, Some(hints)) {
        Ok(found) => found.flatten().map(|address| address.sockaddr),
        Err(error) if matches!(error.kind(), LookupErrorKind::NoName) => {
            return dns::response(query, NO_SUCH_NAME, &[]);
        }
        Err(_) => return None,
    };
    let reachable = found.filter_map(|socket_address| match socket_address.ip() {
        address if address.is_loopback() => Some(HOST_ADDRESS),
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    });
    // Eight records fit a 512-byte response with any name.
    let mut addresses: Vec<_> = reachable.take(8).collect();
    addresses.dedup();
    dns::response(query, NO_ERROR, &addresses)
}

/// Asks the servers in order. A late response from an earlier server still counts.
fn forward(query: &[u8], servers: &[SocketAddr]) -> Option<Vec<u8>> {
    let mut pending = Vec::new();
    for server in servers {
        pending.extend(udp::connect(*server).ok().filter(|socket| socket.send(query).is_ok()));
        if let Some(response) = wait_for_response(query, &mut pending, FAILOVER_DELAY) {
            return Some(response);
        }
    }
    wait_for_response(query, &mut pending, TIMEOUT - FAILOVER_DELAY)
}

/// Waits for a usable response, and removes the sockets of servers that have failed.
fn wait_for_response(
    query: &[u8],
    pending: &mut Vec<UdpSocket>,
    timeout: Duration,
) -> Option<Vec<u8>> {
    let deadline = Instant::now() + timeout;
    let mut buffer = vec![0; UDP_PAYLOAD_BYTES_MAX];
    while !pending.is_empty() {
        let remaining =
            Timespec::try_from(deadline.checked_duration_since(Instant::now())?).ok()?;
        let mut fds: Vec<_> =
            pending.iter().map(|socket| PollFd::new(socket, PollFlags::IN)).collect();
        // After an interruption no socket is ready, and the loop waits again.
        let _ = poll(&mut fds, Some(&remaining));
        let Some(ready) = fds.iter().position(|fd| !fd.revents().is_empty()) else { continue };
        let length = pending.remove(ready).recv(&mut buffer).unwrap_or(0);
        // Accept a response with the query's ID (the first two bytes), unless its response code reports a failure.
        if let response @ [high, low, _, flags, ..] = &buffer[..length]
            && query.starts_with(&[*high, *low])
            && ![SERVER_FAILURE, REFUSED].contains(&(flags & 0x0f))
        {
            return Some(response.to_vec());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolv_conf_yields_loopback_and_ipv6_servers_but_no_metadata_address() {
        let text = "# nameserver 10.0.0.1\nsearch corp\nnameserver 127.0.0.53 # stub\nnameserver\n\
                    nameserver 169.254.169.254\nnameserver fe80::1%eth0\nnameserver\t2001:db8::1\n";
        let outbound = Outbound { nameservers: parse_nameservers(text), ..Outbound::default() };
        let servers = Resolver::new(&outbound, false).servers();
        assert_eq!(format!("{servers:?}"), "[127.0.0.53:53, [2001:db8::1]:53]");
    }
}
