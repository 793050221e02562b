//! The dropped-packets report of a namespace.
//!
//! A drop belongs to the pod whose firewall dropped it. A packet that this namespace sent and another one rejected is
//! therefore not reported. Peers elsewhere in the cluster are merged into one without an address, so that they cannot
//! be identified or counted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use futures::stream::{self, StreamExt as _};
use ipnet::IpNet;
use jiff::Timestamp;
use podium_store::View;
use podium_types::cidr::AllocatableCidr;
use podium_types::kind::resources;
use podium_types::object::{self, list_at, str_at};
use podium_types::time::parse_time;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::machines::{MachineCommand, MachineStreams};

/// Machines queried concurrently per request. Each takes a connection.
const CONCURRENCY: usize = 32;
/// The ages of drops and the times in a pod's status are both rounded down to seconds.
const ROUNDING_SECONDS: i64 = 2;

/// The addresses that a namespace owns, and those that it must not see.
pub(super) struct Scope {
    pods: BTreeMap<IpAddr, Owner>,
    /// The ranges of all pods, and the addresses of nodes, which host-network pods use.
    cluster_ranges: Vec<IpNet>,
}

/// The pod that has an address.
struct Owner {
    /// `namespace/name`.
    name: String,
    machine: String,
    /// Before this time, the address may have belonged to another pod.
    since: Timestamp,
}

#[derive(Deserialize)]
struct MachineReport {
    drops: Vec<DroppedFlow>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DroppedFlow {
    source: IpAddr,
    destination: IpAddr,
    protocol: String,
    port: u16,
    reason: String,
    packets: u64,
    seconds_ago: u32,
}

/// The visible part of a flow. An end is `None` if it is elsewhere in the cluster.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct VisibleFlow<'a> {
    machine: &'a str,
    source: Option<IpAddr>,
    destination: Option<IpAddr>,
    protocol: String,
    port: u16,
    reason: String,
}

impl Scope {
    /// Collects the addresses of the namespace's pods, and the cluster's address ranges.
    pub(super) fn read(state: &View, namespace: &str, pod_range: Option<AllocatableCidr>) -> Self {
        let pods = super::list(state, &resources::PODS, namespace);
        let mut cluster_ranges: Vec<IpNet> =
            pod_range.and_then(|range| range.to_string().parse().ok()).into_iter().collect();
        for node in super::list(state, &resources::NODES, "") {
            let ranges = list_at(&node, &["spec", "podCIDRs"]).iter();
            cluster_ranges.extend(ranges.filter_map(|range| range.as_str()?.parse::<IpNet>().ok()));
            let addresses = list_at(&node, &["status", "addresses"]).iter();
            cluster_ranges.extend(
                addresses.filter_map(|entry| parse_address(&entry["address"])).map(IpNet::from),
            );
        }
        Self { pods: pods.iter().flat_map(list_addresses).collect(), cluster_ranges }
    }

    /// Builds the report of the namespace's dropped packets: queries the machines that run its pods, and sums the
    /// packets of each redacted flow, keeping the age of its latest drop. `now` is the time before the queries.
    pub(super) async fn report(&self, machines: &dyn MachineStreams, now: Timestamp) -> Value {
        let hosts: BTreeSet<&str> = self.pods.values().map(|pod| pod.machine.as_str()).collect();
        let queries: Vec<_> = hosts.into_iter().map(|host| query(machines, host)).collect();
        let responses: Vec<_> = stream::iter(queries).buffer_unordered(CONCURRENCY).collect().await;
        let mut unresponsive = BTreeMap::new();
        let mut totals = BTreeMap::<VisibleFlow<'_>, (u64, u32)>::new();
        for (machine, flows) in responses {
            let Some(flows) = flows else {
                unresponsive.insert(machine, "the machine did not respond");
                continue;
            };
            for flow in flows {
                let Some(visible) = self.redact(machine, &flow, now) else { continue };
                let (packets, seconds_ago) = totals.entry(visible).or_insert((0, u32::MAX));
                *packets = packets.saturating_add(flow.packets);
                *seconds_ago = flow.seconds_ago.min(*seconds_ago);
            }
        }
        let mut drops = Vec::new();
        for (flow, (packets, seconds_ago)) in totals {
            let VisibleFlow { machine, source, destination, protocol, port, reason } = flow;
            drops.push(json!({
                "machine": machine, "source": source, "destination": destination, "protocol": protocol, "port": port,
                "reason": reason, "packets": packets, "secondsAgo": seconds_ago,
            }));
        }
        let names: BTreeMap<_, _> =
            self.pods.iter().map(|(address, pod)| (address.to_string(), &pod.name)).collect();
        json!({"drops": drops, "silent": unresponsive, "pods": names})
    }

    /// Hides the addresses of a flow that the namespace must not see. Returns `None` if the drop does not belong to the
    /// namespace.
    fn redact<'a>(
        &self,
        machine: &'a str,
        flow: &DroppedFlow,
        now: Timestamp,
    ) -> Option<VisibleFlow<'a>> {
        // The drop belongs to the pod whose traffic was filtered: the sender on egress, the receiver on ingress.
        let protected = match flow.reason.as_str() {
            "egress" | "metadata" => flow.source,
            "ingress" | "closed" | "stranger" => flow.destination,
            // The other reasons protect a node, or concern a forged source address.
            _ => return None,
        };
        let dropped_at = now.as_second().saturating_sub(flow.seconds_ago.into());
        if self.find_owner(protected, dropped_at)?.machine != machine {
            return None;
        }
        let destination = self.reveal(flow.destination, dropped_at);
        Some(VisibleFlow {
            machine,
            source: self.reveal(flow.source, dropped_at),
            destination,
            protocol: flow.protocol.clone(),
            // After a Service's DNAT, this is the backend's port, which the client does not know.
            port: if destination.is_some() { flow.port } else { 0 },
            reason: flow.reason.clone(),
        })
    }

    fn find_owner(&self, address: IpAddr, second: i64) -> Option<&Owner> {
        let pod = self.pods.get(&address)?;
        (pod.since.as_second() <= second.saturating_sub(ROUNDING_SECONDS)).then_some(pod)
    }

    fn reveal(&self, address: IpAddr, second: i64) -> Option<IpAddr> {
        let is_external = !self.cluster_ranges.iter().any(|range| range.contains(&address));
        (is_external || self.find_owner(address, second).is_some()).then_some(address)
    }
}

async fn query<'a>(
    machines: &dyn MachineStreams,
    machine: &'a str,
) -> (&'a str, Option<Vec<DroppedFlow>>) {
    let response = machines.order(machine, MachineCommand::ShowDrops).await;
    let report = response.ok().and_then(|response| MachineReport::deserialize(response).ok());
    (machine, report.map(|report| report.drops))
}

/// Lists the addresses that only this pod uses, each with the time since which it has. A pod that has finished, uses
/// the host network or has no sandbox has none.
fn list_addresses(pod: &Value) -> Vec<(IpAddr, Owner)> {
    let is_finished = matches!(str_at(pod, &["status", "phase"]), Some("Succeeded" | "Failed"));
    if is_finished || object::bool_at(pod, &["spec", "hostNetwork"]) {
        return Vec::new();
    }
    let conditions = list_at(pod, &["status", "conditions"]);
    let sandbox =
        conditions.iter().find(|condition| condition["type"] == "PodReadyToStartContainers");
    if sandbox.is_some_and(|condition| condition["status"] != "True") {
        return Vec::new();
    }
    let since =
        sandbox.map_or(&pod["status"]["startTime"], |condition| &condition["lastTransitionTime"]);
    let since = since.as_str().and_then(parse_time);
    let (Some(since), Some(machine)) = (since, str_at(pod, &["spec", "nodeName"])) else {
        return Vec::new();
    };
    let name = format!("{}/{}", object::namespace(pod), object::name(pod));
    let addresses = list_at(pod, &["status", "podIPs"]).iter();
    addresses
        .filter_map(|entry| parse_address(&entry["ip"]))
        .map(|address| (address, Owner { name: name.clone(), machine: machine.to_owned(), since }))
        .collect()
}

fn parse_address(text: &Value) -> Option<IpAddr> {
    text.as_str()?.parse().ok()
}
