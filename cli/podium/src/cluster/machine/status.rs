//! `podium machine status`: one machine's report on itself, over a direct connection.

use std::net::SocketAddr;
use std::path::Path;

use clap::Args;
use podium_peer::maintenance::PORT;
use podium_peer::repair::{RepairRequest, RepairStatus};
use serde_json::json;

use super::direct::DirectMachine;
use crate::cluster::socket;
use crate::connect::ClusterArgs;
use crate::connect::admin_credentials::AdminCredentials;
use crate::output;

/// Options of `podium machine status`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Address shown on the machine's console: `10.0.2.11` or `10.0.2.11:6445`.
    #[arg(value_parser = socket::<PORT>)]
    address: SocketAddr,
    /// Fingerprint shown on the machine's console. Needed if the machine does not have your cluster token.
    #[arg(long)]
    fingerprint: Option<String>,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(super) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let credentials = AdminCredentials::find(dir, &options.cluster, None)?;
    let fingerprint = options.fingerprint.clone();
    let machine =
        DirectMachine::new(dir, &options.cluster, options.address, credentials, fingerprint)?;
    let status: RepairStatus = machine.call(&RepairRequest::Status)?;
    let mut value = json!(status);
    value["fingerprint"] = json!(machine.fingerprint());
    output::print_result(&value, describe(&status, machine.fingerprint()))
}

fn describe(status: &RepairStatus, fingerprint: &str) -> String {
    let RepairStatus { name, version, message, .. } = status;
    let state = if status.ready { "ready" } else { "not ready" };
    let mut facts = vec![
        ("role", status.role.clone()),
        ("addresses", status.addresses.join(", ")),
        ("fingerprint", fingerprint.to_owned()),
        ("config", status.config_digest.clone()),
        ("uptime", format!("{} s", status.uptime_seconds)),
        ("previous boot", status.previous_boot.clone()),
    ];
    facts.extend(status.problems.iter().map(|problem| ("problem", problem.clone())));
    let known = facts.into_iter().filter(|(_, value)| !value.is_empty());
    let rows: Vec<Vec<String>> =
        known.map(|(label, value)| vec![label.to_owned(), value]).collect();
    let mut text =
        format!("{name}, Podium {version}, is {state}: {message}\n{}", output::align(&rows));
    if !status.ready {
        text += "\nWith --direct and the address, these work too: podium logs, and podium machine config, apply and reset.";
    }
    text
}
