//! Reads the traffic counters of the interfaces in a network namespace (proc_net(5)), for pod and node statistics.

use std::fs::read_to_string;

use podium_types::kinds::metrics::summary::Network;

/// Reads the traffic counters of a process's main interface: that of its first route, which is the default route if one
/// exists.
pub(super) fn main(process: &str) -> Option<Network> {
    let read = |file| read_to_string(format!("/proc/{process}/net/{file}")).ok();
    let routes = read("route")?;
    let links = read("dev")?;
    let name = routes.lines().nth(1)?.split_whitespace().next()?;
    let line =
        links.lines().find_map(|line| line.trim_start().strip_prefix(name)?.strip_prefix(':'))?;
    let column = |index| line.split_whitespace().nth(index)?.parse().ok();
    Some(Network {
        name: name.to_owned(),
        rx_bytes: column(0)?,
        rx_errors: column(2)?,
        tx_bytes: column(8)?,
        tx_errors: column(10)?,
    })
}
