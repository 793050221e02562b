//! `podium local forward`: opens a port of the host while a local cluster runs.

use std::net::SocketAddr;
use std::path::Path;

use clap::Args;
use podium_client::exit::ExitReason;
use podium_local_cluster::cluster::port_forward::{PortForward, Target};
use podium_local_cluster::layout::Layout;
use serde_json::json;

use crate::output;
use crate::rig::NameArgs;
use crate::rig::control::{self, Event, OpenPort, Request};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The port on 127.0.0.1, or 0 for a free one; optionally a machine or a LoadBalancer's address; and the port there.
    #[arg(value_name = "PORT:[MACHINE|ADDRESS:]PORT[/udp]")]
    ports: PortForward,
    #[command(flatten)]
    name: NameArgs,
}

pub(super) fn run(dir: &Path, Options { ports, name }: &Options) -> anyhow::Result<()> {
    let port = open(&Layout::new(dir, &name.name)?, *ports)?;
    output::print_result(&json!(port), port.address.to_string())
}

/// Returns the address on this host that leads to a TCP port of a machine of a local cluster, to whose network the host
/// has no route. Returns `None` if the cluster is not up, or has no machine with this address.
pub(crate) fn open_to_machine(
    rig: &Layout,
    address: SocketAddr,
) -> anyhow::Result<Option<SocketAddr>> {
    let machines = match control::status(rig) {
        Ok(status) => status.machines,
        Err(error) if ExitReason::of(&error) == ExitReason::Unreachable => return Ok(None),
        Err(error) => return Err(error),
    };
    let Some(machine) = machines.iter().find(|machine| machine.address == address.ip()) else {
        return Ok(None);
    };
    let target = Target::Address(machine.address);
    let ports = PortForward { host: 0, target, port: address.port(), is_udp: false };
    Ok(Some(open(rig, ports)?.address))
}

fn open(rig: &Layout, ports: PortForward) -> anyhow::Result<OpenPort> {
    match control::send_request(rig, &Request::Forward(ports))? {
        Event::Forwarded(port) => Ok(port),
        other => Err(control::unexpected(&other)),
    }
}
