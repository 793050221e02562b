//! `podium machine list`: one row per machine.

use std::collections::BTreeSet;
use std::path::Path;

use podium_client::conditions::is_ready;
use serde_json::{Value, json};

use crate::cluster::objects::{MACHINES, NODES, address, text, votes};
use crate::connect::ClusterArgs;
use crate::output;

pub(super) fn run(dir: &Path, at: &ClusterArgs) -> anyhow::Result<()> {
    let api = at.api(dir)?;
    let (machines, nodes) = (api.items(MACHINES)?, api.items(NODES)?);
    let ready = nodes.iter().filter(|it| is_ready(it)).map(|it| text(it, "/metadata/name"));
    let ready = ready.collect();
    let rows = || machines.iter().map(|machine| row(machine, &ready));
    let values = rows().map(|[name, status, role, address, version, config]| {
        json!({"name": name, "status": status, "role": role, "address": address, "version": version, "config": config})
    });
    let table = output::table(["NAME", "STATUS", "ROLE", "ADDRESS", "VERSION", "CONFIG"], rows());
    output::print_result(&json!({"machines": values.collect::<Value>()}), table)
}

fn row<'a>(machine: &'a Value, ready: &BTreeSet<&str>) -> [&'a str; 6] {
    let (name, spec) = (text(machine, "/metadata/name"), &machine["spec"]);
    let status = if spec["voting"] == "Expelled" {
        "Expelled"
    } else if spec["newcomer"].is_object() && spec["identityKey"].is_null() {
        "Pending"
    } else if ready.contains(name) {
        "Ready"
    } else {
        "NotReady"
    };
    let role = if votes(machine) { "voter" } else { "worker" };
    [
        name,
        status,
        role,
        address(machine),
        text(machine, "/status/version"),
        text(machine, "/status/configDigest"),
    ]
}
