//! `podium machine list`: one row per machine.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::{Value, json};

use crate::cluster::objects::{Machine, Node, list_machines, list_nodes};
use crate::connect::ClusterArgs;
use crate::output;

pub(super) fn run(dir: &Path, cluster: &ClusterArgs) -> anyhow::Result<()> {
    let api = cluster.api(dir)?;
    let machines = list_machines(&api)?;
    let nodes = list_nodes(&api)?;
    let ready_nodes = nodes.iter().filter(|node| node.is_ready()).map(Node::name).collect();
    let rows = || machines.iter().map(|machine| to_row(machine, &ready_nodes));
    let values = rows().map(|[name, status, role, address, version, config]| {
        json!({"name": name, "status": status, "role": role, "address": address, "version": version, "config": config})
    });
    let table = output::table(["NAME", "STATUS", "ROLE", "ADDRESS", "VERSION", "CONFIG"], rows());
    output::print_result(&json!({"machines": values.collect::<Value>()}), table)
}

fn to_row<'a>(machine: &'a Machine, ready_nodes: &BTreeSet<&str>) -> [&'a str; 6] {
    let status = if machine.is_expelled() {
        "Expelled"
    } else if machine.is_pending_approval() {
        "Pending"
    } else if ready_nodes.contains(machine.name()) {
        "Ready"
    } else {
        "NotReady"
    };
    [
        machine.name(),
        status,
        machine.role(),
        machine.address(),
        &machine.status.version,
        &machine.status.config_digest,
    ]
}
