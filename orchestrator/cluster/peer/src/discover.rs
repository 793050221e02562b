//! Multicast peer discovery. Every machine announces itself on the local network once per second.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;

use podium_bootstrap::Fingerprint;
use socket2::{Domain, Protocol, SockAddr, SockRef, Socket, Type};
use tokio::net::UdpSocket;

use crate::announce::{
    ADDRESSES_MAX, Announcement, DATAGRAM_BYTES, open, parse_foreign_sender, seal,
};
use crate::peers::Shared;

/// The multicast group for announcements. It is administratively scoped (RFC 2365), so it stays within the site, and a
/// TTL of 1 keeps packets on the local link.
const GROUP: Ipv4Addr = Ipv4Addr::new(239, 255, 64, 44);
/// The announcements before which the group is joined again. A switch port with spanning tree drops the first IGMP
/// reports, and a snooping switch then withholds the group until its next query, up to 125 s later.
const REJOIN_AT: [u32; 6] = [10, 20, 30, 40, 50, 60];

/// Joins the multicast group on every interface that has one of this machine's addresses, and sends announcements from
/// each.
pub(crate) async fn run(shared: Arc<Shared>, port: u16) {
    let mut addresses = shared.addresses.subscribe();
    loop {
        let local_addresses = addresses.borrow_and_update().clone();
        let ended = tokio::select! {
            ended = announce(&shared, &local_addresses, port) => ended,
            changed = addresses.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return,
            },
        };
        if let Err(error) = ended {
            shared.warnings.record(format!("multicast discovery failed: {error}"));
        }
        tokio::time::sleep(shared.pace.hello).await;
    }
}

/// Leaves and joins the group, which makes the kernel send its IGMP reports again.
fn resend_igmp_reports(socket: &UdpSocket, local_addresses: &[IpAddr]) -> io::Result<()> {
    for address in filter_ipv4(local_addresses) {
        // Fails for the second address of an interface.
        let _ = socket.leave_multicast_v4(GROUP, address);
    }
    join(socket, local_addresses)
}

/// Multicasts this machine's announcement at every hello interval, and handles those of others. Returns only on a
/// socket error.
async fn announce(shared: &Shared, local_addresses: &[IpAddr], port: u16) -> io::Result<()> {
    let socket = listen(local_addresses, port)?;
    let mut tick = tokio::time::interval(shared.pace.hello);
    let mut sent = 0u32;
    let mut datagram = vec![0; DATAGRAM_BYTES + 1];
    loop {
        tokio::select! {
            _ = tick.tick() => {
                if REJOIN_AT.contains(&sent) {
                    resend_igmp_reports(&socket, local_addresses)?;
                }
                sent = sent.saturating_add(1);
                send(shared, &socket, local_addresses, port).await;
            }
            received = socket.recv_from(&mut datagram) => {
                let (length, from) = received?;
                handle_datagram(shared, datagram.get(..length).unwrap_or_default(), from.ip(), port);
            }
        }
    }
}

fn handle_datagram(shared: &Shared, datagram: &[u8], from: IpAddr, port: u16) {
    if let Some(announcement) = open(datagram, &shared.tokens.announcement) {
        if announcement.key != shared.me {
            shared.last_announcement.send_replace(Some((from, shared.now())));
        }
        shared.learn(&announcement.addresses, Some(announcement.key));
    } else if let Some(key) = parse_foreign_sender(datagram) {
        handle_foreign(shared, key, SocketAddr::new(from, port));
    }
}

/// Handles an announcement made with a different cluster token. The cause may be another cluster, a misconfigured
/// token, or a token change while one machine was off. If the sender claims to be a disconnected voter, dials it; it
/// must then prove its key.
pub(crate) fn handle_foreign(shared: &Shared, key: Fingerprint, from: SocketAddr) {
    if !shared.services.votes(key) {
        shared.warnings.record_once(format!("{}: announces itself with another token", from.ip()));
    } else if !shared.sessions.has(&key) {
        shared.learn(&[from], None);
    }
}

fn listen(local_addresses: &[IpAddr], port: u16) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.set_multicast_ttl_v4(1)?;
    socket.bind(&SockAddr::from(SocketAddrV4::new(GROUP, port)))?;
    let socket = UdpSocket::from_std(socket.into())?;
    join(&socket, local_addresses)?;
    Ok(socket)
}

fn join(socket: &UdpSocket, local_addresses: &[IpAddr]) -> io::Result<()> {
    for address in filter_ipv4(local_addresses) {
        // Two addresses on one interface cause a duplicate join.
        match socket.join_multicast_v4(GROUP, address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            joined => joined?,
        }
    }
    Ok(())
}

async fn send(shared: &Shared, socket: &UdpSocket, local_addresses: &[IpAddr], port: u16) {
    if !shared.discovery_scope().has(&shared.me) {
        return;
    }
    let addresses = shared.own_addresses().into_iter().take(ADDRESSES_MAX).collect();
    let announcement = Announcement { key: shared.me, addresses };
    let Some(bytes) = seal(&announcement, &shared.tokens.announcement) else { return };
    for address in filter_ipv4(local_addresses) {
        // A link that is down may be up for the next announcement.
        if SockRef::from(socket).set_multicast_if_v4(&address).is_ok() {
            let _ = socket.send_to(&bytes, SocketAddr::from((GROUP, port))).await;
        }
    }
}

fn filter_ipv4(addresses: &[IpAddr]) -> impl Iterator<Item = Ipv4Addr> {
    addresses.iter().filter_map(|address| match address {
        IpAddr::V4(address) => Some(*address),
        IpAddr::V6(_) => None,
    })
}
