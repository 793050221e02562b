//! `podium network drops`: lists the packets that node firewalls and NetworkPolicies dropped in the last ten minutes,
//! with reasons.
//!
//! Nodes report addresses. The CLI resolves them to the objects that the user may read. A user who may not query
//! machines gets the API server's report for one namespace instead.

use std::collections::BTreeMap;
use std::path::Path;

use clap::Args;
use podium_client::exit::ExitReason;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::namespace_report;
use super::objects::{MACHINES, Pod, Service, WithJson, list_machines};
use crate::connect::api::escaped;
use crate::connect::{Api, ClusterArgs};
use crate::output;

/// Options of `podium network drops`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Machine names. Defaults to all.
    machines: Vec<String>,
    /// Show only packets from or to pods in this namespace.
    #[arg(long, short)]
    namespace: Option<String>,
    #[command(flatten)]
    all: super::AllNamespaces,
}

struct DropReport {
    drops: Vec<ExplainedFlow>,
    /// The error of each machine that did not report its drops.
    errors: BTreeMap<String, String>,
}

/// A machine's report, or the API server's for one namespace. Only the latter has `pods` and `silent`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ReportedDrops {
    drops: Vec<WithJson<DroppedFlow>>,
    /// Pod names by address.
    pods: BTreeMap<String, String>,
    /// The error of each machine that did not respond.
    silent: BTreeMap<String, String>,
}

/// Dropped packets with the same ends, as a machine reports them.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DroppedFlow {
    /// Only in the report for a namespace.
    machine: String,
    source: String,
    destination: String,
    protocol: String,
    port: u16,
    reason: String,
    packets: u64,
    seconds_ago: u64,
}

#[derive(Serialize)]
struct ExplainedFlow {
    #[serde(flatten)]
    flow: WithJson<DroppedFlow>,
    machine: String,
    from: String,
    to: String,
    why: String,
}

/// Prints the dropped packets, newest first.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.cluster.api(dir)?;
    let DropReport { mut drops, errors } = match read_machines(&api, options) {
        Err(error) if ExitReason::of(&error) == ExitReason::Denied && !options.all.is_set() => {
            read_namespace(&api, options)?
        }
        result => result?,
    };
    drops.sort_by_key(|dropped| dropped.flow.seconds_ago);
    let mut lines: Vec<String> = drops.iter().map(format_line).collect();
    if lines.is_empty() {
        lines.push("Nothing was dropped in the last ten minutes.".to_owned());
    }
    lines.extend(
        errors
            .iter()
            .map(|(machine, error)| format!("cannot read dropped packets from {machine}: {error}")),
    );
    output::print_result(&json!({"drops": drops, "silent": errors}), lines.join("\n"))
}

/// Reads the dropped packets from each selected machine, or from all. A machine's error becomes part of the report,
/// unless it is the only machine or all deny access.
fn read_machines(api: &Api, options: &Options) -> anyhow::Result<DropReport> {
    let mut machines = options.machines.clone();
    if machines.is_empty() {
        machines.extend(list_machines(api)?.into_iter().map(|machine| machine.metadata.name));
    }
    let mut drops = Vec::new();
    let mut errors = Vec::new();
    for machine in &machines {
        match api.read_as::<ReportedDrops>(&format!("{MACHINES}/{}/drops", escaped(machine))) {
            Ok(report) => drops.extend(report.drops.into_iter().map(|flow| (machine, flow))),
            Err(error) if machines.len() == 1 => return Err(error),
            Err(error) => errors.push((machine.clone(), error)),
        }
    }
    let denials = errors.iter().filter(|(_, error)| ExitReason::of(error) == ExitReason::Denied);
    if denials.count() == machines.len()
        && let Some((_, error)) = errors.pop()
    {
        return Err(error);
    }
    let names = if drops.is_empty() { BTreeMap::new() } else { map_addresses(api) };
    let mut drops: Vec<_> =
        drops.into_iter().map(|(machine, flow)| explain(machine.clone(), flow, &names)).collect();
    if let Some(namespace) = &options.namespace {
        let prefix = format!("pod {namespace}/");
        drops.retain(|flow| flow.from.starts_with(&prefix) || flow.to.starts_with(&prefix));
    }
    let errors = errors.into_iter().map(|(machine, error)| (machine, format!("{error:#}")));
    Ok(DropReport { drops, errors: errors.collect() })
}

/// Reads the API server's report for one namespace.
fn read_namespace(api: &Api, options: &Options) -> anyhow::Result<DropReport> {
    let namespace = namespace_report::select_namespace(api, options.namespace.as_deref());
    let report: ReportedDrops = namespace_report::read(api, namespace, "drops")?;
    let mut names: BTreeMap<String, String> =
        report.pods.into_iter().map(|(address, name)| (address, format!("pod {name}"))).collect();
    // The report has no address for such a peer.
    names.insert(String::new(), "elsewhere in the cluster".to_owned());
    let flows = report.drops.into_iter();
    let mut drops: Vec<_> = flows.map(|flow| explain(flow.machine.clone(), flow, &names)).collect();
    let mut errors = report.silent;
    if !options.machines.is_empty() {
        drops.retain(|flow| options.machines.contains(&flow.machine));
        errors.retain(|machine, _| options.machines.contains(machine));
    }
    Ok(DropReport { drops, errors })
}

/// Maps IP addresses to pod, Service and machine names. Objects that cannot be read are left out.
fn map_addresses(api: &Api) -> BTreeMap<String, String> {
    let mut names = BTreeMap::new();
    let pods: Vec<Pod> = api.items_as("/api/v1/pods").unwrap_or_default();
    for pod in pods.into_iter().filter(|pod| !pod.has_terminated()) {
        for address in pod.status.pod_ips {
            names.insert(address.ip, format!("pod {}", pod.metadata.qualified_name()));
        }
    }
    for service in api.items_as::<Service>("/api/v1/services").unwrap_or_default() {
        for address in service.spec.cluster_ips {
            names.insert(address, format!("service {}", service.metadata.qualified_name()));
        }
    }
    // Machines come last, because host-network pods share their addresses.
    for machine in list_machines(api).unwrap_or_default() {
        for entry in machine.status.addresses {
            names.insert(entry.address, format!("machine {}", machine.metadata.name));
        }
    }
    names
}

/// Adds endpoint names and a readable reason to a drop report.
fn explain(
    machine: String,
    flow: WithJson<DroppedFlow>,
    names: &BTreeMap<String, String>,
) -> ExplainedFlow {
    let resolve = |address: &String| names.get(address).unwrap_or(address).clone();
    let explanation = match flow.reason.as_str() {
        "ingress" => "no NetworkPolicy of the server allows it",
        "egress" => "no NetworkPolicy of the client allows it",
        "closed" => "the pod is not yet, or no longer, known to the node",
        "source" => "a pod sent it with a spoofed source address",
        "stranger" => "it came from outside the cluster to an unpublished port",
        "tunnel" => "it was sent to the overlay port by a host that is not a node",
        "copies" => "only nodes may connect to the volume replication port",
        "metadata" => "the namespace is not labelled podium.dev/cloud-metadata=allow",
        other => other,
    };
    ExplainedFlow {
        machine,
        from: resolve(&flow.source),
        to: resolve(&flow.destination),
        why: explanation.to_owned(),
        flow,
    }
}

fn format_line(ExplainedFlow { flow, machine, from, to, why, .. }: &ExplainedFlow) -> String {
    let DroppedFlow { protocol, packets, seconds_ago, .. } = &flow.view;
    let port = if flow.port == 0 { String::new() } else { format!(" {}", flow.port) };
    format!(
        "{machine}: {from} → {to}, {protocol}{port}: {why} ({packets}×, last {seconds_ago} s ago)"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::api::decode;

    #[test]
    fn drop_report_includes_endpoint_names_and_reason() {
        let dropped = json!({"source": "192.0.2.7", "destination": "10.244.0.3", "protocol": "TCP", "port": 5432,
            "reason": "ingress", "packets": 3, "secondsAgo": 12});
        let names = BTreeMap::from([("10.244.0.3".to_owned(), "pod shop/db".to_owned())]);
        assert_eq!(
            format_line(&explain("n1".to_owned(), decode(&dropped).unwrap(), &names)),
            "n1: 192.0.2.7 → pod shop/db, TCP 5432: no NetworkPolicy of the server allows it (3×, last 12 s ago)"
        );
    }
}
