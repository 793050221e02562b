//! `podium local forward`: opens a port of the host while a local cluster runs.

use std::path::Path;

use clap::Args;
use podium_local_cluster::cluster::port_forward::PortForward;
use podium_local_cluster::layout::Layout;
use serde_json::json;

use crate::output;
use crate::rig::NameArgs;
use crate::rig::control::{self, Event, Request};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The port on 127.0.0.1, or 0 for a free one; optionally a machine or a LoadBalancer's address; and the port there.
    #[arg(value_name = "PORT:[MACHINE|ADDRESS:]PORT[/udp]")]
    ports: PortForward,
    #[command(flatten)]
    name: NameArgs,
}

pub(super) fn run(dir: &Path, Options { ports, name }: &Options) -> anyhow::Result<()> {
    match control::send_request(&Layout::new(dir, &name.name)?, &Request::Forward(*ports))? {
        Event::Forwarded(port) => output::print_result(&json!(port), port.address.to_string()),
        other => Err(control::unexpected(&other)),
    }
}
