//! Main loop of the guest agent process: drops its privileges, then serves a [`Session`] on stdin and stdout.

use std::io::{self, Write as _};
use std::net::IpAddr;
use std::process::ExitCode;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::sys::socket::SockaddrStorage;
use podium_init::protocol::ShutdownKind;
use podium_link::netlink::{Link, Netlink};
use rustix::buffer::spare_capacity;
use rustix::event::epoll;
use rustix::io::retry_on_intr;
use serde_json::{Value, json};

use super::session::Session;
use super::{EXIT_POWER_OFF, EXIT_REBOOT};
use crate::release::Release;

/// Runs until the host requests a shutdown or the port is unplugged.
pub(crate) fn run() -> ExitCode {
    match serve() {
        Ok(ShutdownKind::PowerOff) => ExitCode::from(EXIT_POWER_OFF),
        Ok(ShutdownKind::Reboot) => ExitCode::from(EXIT_REBOOT),
        Err(error) => {
            podium_init::stderr::write_last_line(&format!("the guest agent failed: {error}"));
            ExitCode::FAILURE
        }
    }
}

/// Drops all privileges, and serves the QEMU guest agent protocol on standard input and output until the hypervisor
/// requests a shutdown.
fn serve() -> io::Result<ShutdownKind> {
    let mut session = Session::new(Release::read().version, interfaces);
    crate::spawn::drop_privileges()?;
    // While no client is connected on the host, a read returns 0 and poll(2) reports a hangup. Only an edge shows the
    // next connection.
    let port = io::stdin();
    let poller = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let edges = epoll::EventFlags::IN | epoll::EventFlags::ET;
    epoll::add(&poller, &port, epoll::EventData::new_u64(0), edges)?;
    let mut buffer = [0u8; 4096];
    loop {
        let count = retry_on_intr(|| rustix::io::read(&port, &mut buffer))?;
        if count == 0 {
            session.reset();
            let mut events = Vec::with_capacity(1);
            retry_on_intr(|| epoll::wait(&poller, spare_capacity(&mut events), None))?;
            continue;
        }
        let mut output = Vec::new();
        let shutdown = session.receive(buffer.get(..count).unwrap_or_default(), &mut output);
        io::stdout().write_all(&output)?;
        if let Some(kind) = shutdown {
            return Ok(kind);
        }
    }
}

/// Lists the machine's own interfaces. Hypervisors show these as the VM's addresses, so those of the pod network are
/// left out.
fn interfaces() -> io::Result<Value> {
    let links =
        Netlink::open().and_then(|mut netlink| netlink.links()).map_err(io::Error::other)?;
    let addresses: Vec<InterfaceAddress> = getifaddrs()?.collect();
    let machine_links =
        links.iter().filter(|link| matches!(link.kind.as_deref(), None | Some("bond" | "vlan")));
    let describe = |link: &Link| {
        let addresses = addresses.iter().filter(|entry| entry.interface_name == link.name);
        let mac = link.mac.unwrap_or_default().map(|byte| format!("{byte:02x}")).join(":");
        let addresses: Value = addresses.filter_map(describe_address).collect();
        json!({"name": link.name, "hardware-address": mac, "ip-addresses": addresses})
    };
    Ok(machine_links.map(describe).collect())
}

fn describe_address(entry: &InterfaceAddress) -> Option<Value> {
    let ip = |address: SockaddrStorage| {
        let v4 = address.as_sockaddr_in().map(|socket| IpAddr::V4(socket.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|socket| IpAddr::V6(socket.ip())))
    };
    let (family, prefix) = match ip(entry.netmask?)? {
        IpAddr::V4(mask) => ("ipv4", mask.to_bits().count_ones()),
        IpAddr::V6(mask) => ("ipv6", mask.to_bits().count_ones()),
    };
    Some(json!({"ip-address": ip(entry.address?)?, "ip-address-type": family, "prefix": prefix}))
}
