//! Event handlers for the network process's reports: address changes and clock offsets.

use std::fs;
use std::net::IpAddr;

use podium_init::protocol::{Event, NetworkStatus};

use crate::console::{info, warn};
use crate::init::Init;
use crate::network::Report;
use crate::settings::clock;

pub(super) fn handle_reports(init: &mut Init) {
    for report in init.network.reports() {
        match report {
            Report::Network { status, hostname } => handle_network_status(init, status, hostname),
            Report::Time { server, offset_milliseconds, asked_at } => {
                if asked_at >= init.settings.clock_set_at {
                    correct_clock(init, server, offset_milliseconds);
                }
            }
            Report::Warning(text) => warn(&format!("network: {text}")),
        }
    }
}

/// Stores and broadcasts a new network status, and updates `resolv.conf`. Updates the hostname, because DHCP or a
/// new NIC may have supplied one.
fn handle_network_status(init: &mut Init, status: NetworkStatus, dhcp_hostname: Option<String>) {
    if status.address() != init.network.status.address() {
        match status.address() {
            Some(address) => {
                info(&format!("address {address} on {}", format_addressed_links(&status)));
            }
            // The screen shows a missing address for as long as that lasts, and a warning for ever.
            None => info("the machine has no address any more"),
        }
    }
    write_resolv_conf(&status);
    if let Some(name) = dhcp_hostname {
        init.settings.record_dhcp_hostname(&name);
    }
    let configured = init.config.get().and_then(|config| config.machine.hostname.as_deref());
    if let Err(error) = init.settings.update_hostname(configured) {
        warn(&format!("cannot set the hostname: {error}"));
    }
    init.network.status = status.clone();
    init.pin_nics();
    init.broadcast(&Event::Network(status));
}

/// Corrects the clock by the offset from an NTP server, or from the hypervisor if `server` is `None`. Logs and
/// broadcasts only the first synchronization and later steps.
fn correct_clock(init: &mut Init, server: Option<IpAddr>, offset_milliseconds: i64) {
    let source = server.map_or("the hypervisor".to_owned(), |server| server.to_string());
    let build_time = init.release.built;
    let was_synchronized = init.settings.was_synchronized;
    let Some(status) = clock::correct(server, offset_milliseconds, build_time, was_synchronized)
    else {
        warn(&format!(
            "ignoring the time from {source}: its offset of {offset_milliseconds} ms cannot be applied"
        ));
        return;
    };
    init.settings.was_synchronized = true;
    match status.stepped_milliseconds {
        0 if was_synchronized => return,
        0 => info(&format!("the clock is right, by the time from {source}")),
        step => info(&format!("clock set from {source}, it was off by {step} ms")),
    }
    if status.stepped_milliseconds != 0 {
        init.settings.clock_set_at = clock::monotonic();
    }
    init.settings.clock = status.clone();
    init.broadcast(&Event::ClockSet(status));
}

fn format_addressed_links(status: &NetworkStatus) -> String {
    let names: Vec<&str> = status
        .links
        .iter()
        .filter(|link| !link.addresses.is_empty())
        .map(|link| link.name.as_str())
        .collect();
    names.join(", ")
}

/// Writes the file that `/etc/resolv.conf` links to, for processes that resolve DNS names themselves. Resolvers read at
/// most three servers.
fn write_resolv_conf(status: &NetworkStatus) {
    let mut text = String::new();
    for server in status.nameservers.iter().take(3) {
        text.push_str(&format!("nameserver {server}\n"));
    }
    if let Some(domain) = &status.domain {
        text.push_str(&format!("search {domain}\n"));
    }
    let _ = fs::create_dir_all("/run/podium");
    let partial = "/run/podium/resolv.conf.partial";
    if fs::write(partial, text).is_ok() {
        let _ = fs::rename(partial, "/run/podium/resolv.conf");
    }
}
