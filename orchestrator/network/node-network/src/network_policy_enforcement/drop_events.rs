//! Records Events about the local pods whose connections a NetworkPolicy drops. `podium why` reads them.
//!
//! An Event does not name the peer, which may belong to another namespace.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use podium_api::client::SharedClient;
use podium_api::host_traits::Clock;
use podium_dataplane::network_policy::{self, DropReason, DroppedFlow};
use podium_node_common::events;
use podium_store::{StoreHandle, View};
use podium_types::kind::resources::{NETWORK_POLICIES, PODS};
use podium_types::object::{self, list_at};
use podium_types::problem::{CONNECTION_DROPPED, DroppedConnection};
use podium_types::{EventRecord, ObjectKey, Regarding, Severity};
use serde_json::Value;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// A pod gets at most one Event for each direction in this time.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// Limits the writes of one node during a port scan.
const EVENTS_PER_POLL: usize = 10;

/// Polls the firewall for dropped connections, and records them as Events on this node's pods. Never returns.
pub async fn run(
    store: Arc<dyn StoreHandle>,
    node: String,
    client: SharedClient,
    clock: Arc<dyn Clock>,
) {
    let mut reported = ReportedPods::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if store.local().range(&ObjectKey::prefix(&NETWORK_POLICIES, None)).next().is_none() {
            continue;
        }
        // The next poll tries again.
        let Ok(Ok(drops)) = podium_tasks::spawn_blocking(network_policy::drops).await else {
            continue;
        };
        let due = reported.select_due(&drops.recent, Instant::now());
        if due.is_empty() {
            continue;
        }
        let view = store.local();
        let node = node.clone();
        let build_events = move || {
            Vec::from_iter(due.into_iter().filter_map(|drop| drop.into_event(&view, &node)))
        };
        for event in podium_tasks::spawn_blocking(build_events).await.unwrap_or_default() {
            events::record(&client, &*clock, &event).await;
        }
    }
}

/// Dropped packets, as the pod whose policies dropped them sees them.
#[derive(Debug, PartialEq, Eq)]
struct PodDrop {
    address: IpAddr,
    message: String,
}

/// The time of the last Event, by the pod's address and the direction.
#[derive(Default)]
struct ReportedPods(BTreeMap<(IpAddr, DropReason), Instant>);

impl ReportedPods {
    /// Returns the drops that need an Event now, and counts them as reported.
    fn select_due(&mut self, flows: &[DroppedFlow], now: Instant) -> Vec<PodDrop> {
        self.0.retain(|_, time| now.duration_since(*time) < REPEAT_INTERVAL);
        let mut due = Vec::new();
        for flow in flows.iter().filter(|flow| flow.ago <= POLL_INTERVAL) {
            let Some(drop) = PodDrop::from_flow(flow) else { continue };
            if due.len() < EVENTS_PER_POLL && !self.0.contains_key(&(drop.address, flow.reason)) {
                self.0.insert((drop.address, flow.reason), now);
                due.push(drop);
            }
        }
        due
    }
}

impl PodDrop {
    /// Attributes a dropped flow to the pod whose policy dropped it. Returns `None` for other protocols and reasons.
    fn from_flow(flow: &DroppedFlow) -> Option<Self> {
        let protocol = match flow.protocol {
            6 => "TCP",
            17 => "UDP",
            _ => return None,
        };
        let port = &flow.port.to_string();
        let (address, message) = match flow.reason {
            DropReason::Egress => (flow.source, DroppedConnection::Egress { protocol, port }),
            DropReason::Ingress => {
                (flow.destination, DroppedConnection::Ingress { protocol, port })
            }
            _ => return None,
        };
        Some(Self { address, message: message.to_string() })
    }

    /// Builds the Event for the pod on `node` that has the address, if there is one.
    fn into_event(self, view: &View, node: &str) -> Option<EventRecord> {
        let pod = find_pod(view, node, self.address)?;
        Some(EventRecord {
            regarding: Regarding {
                key: object::key_of(PODS, &pod),
                api_version: "v1".to_owned(),
                kind: "Pod".to_owned(),
                uid: object::uid(&pod).to_owned(),
                resource_version: String::new(),
                field_path: String::new(),
            },
            severity: Severity::Warning,
            reason: CONNECTION_DROPPED.to_owned(),
            message: self.message,
            action: "",
            component: "kubelet",
        })
    }
}

/// Finds the active pod on `node` that has this address in the pod network. Only pods whose JSON contains the address
/// are decoded.
fn find_pod(view: &View, node: &str, address: IpAddr) -> Option<Value> {
    let address = address.to_string();
    let quoted = format!("{address:?}");
    let prefix = ObjectKey::prefix(&PODS, None);
    let texts = view.range(&prefix).filter_map(|record| str::from_utf8(&record.value).ok());
    let mut pods = texts
        .filter(|text| text.contains(&quoted))
        .filter_map(|text| serde_json::from_str::<Value>(text).ok());
    pods.find(|pod| {
        pod["spec"]["nodeName"] == node
            && pod["spec"]["hostNetwork"] != true
            && matches!(pod["status"]["phase"].as_str(), Some("Pending" | "Running"))
            && list_at(pod, &["status", "podIPs"]).iter().any(|entry| entry["ip"] == address)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_gets_one_event_per_direction_and_minute() {
        let flow = |reason, port, seconds_ago| DroppedFlow {
            source: [10, 244, 0, 2].into(),
            destination: [10, 244, 0, 3].into(),
            protocol: 6,
            port,
            reason,
            packets: 1,
            ago: Duration::from_secs(seconds_ago),
        };
        let flows = [
            flow(DropReason::Egress, 8080, 1),
            flow(DropReason::Egress, 443, 2),
            flow(DropReason::Metadata, 80, 2),
            flow(DropReason::Ingress, 22, 300),
        ];
        let message = "The pod's egress policies drop its connections to TCP port 8080".to_owned();
        let expected = [PodDrop { address: flows[0].source, message }];
        let start = Instant::now();
        let mut reported = ReportedPods::default();
        assert_eq!(reported.select_due(&flows, start), expected);
        assert_eq!(reported.select_due(&flows, start + POLL_INTERVAL), []);
        assert_eq!(reported.select_due(&flows, start + REPEAT_INTERVAL), expected);
    }
}
