//! `hostPort` forwarding (the counterpart of the CNI portmap plugin). Each host port is programmed as a service with
//! one endpoint.
//!
//! The scheduler and `podium_pod_lifecycle`'s admission rule out conflicts with other pods and with the machine's own
//! ports before a pod gets an address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use podium_dataplane::{Endpoint, ServiceAddress};
use podium_pod_lifecycle::resources::host_port;
use podium_types::k8s::api::core::v1::{ContainerPort, Pod};
use podium_uplink::informer::InformerEvent;

use super::entries::protocol_of;
use super::port_conflicts::{AddressKind, Owner, Reservation, Reservations};

/// A host port and its target. An unspecified address means all node addresses in the endpoint's IP family.
type Forward = (ServiceAddress, Endpoint);

/// The host ports of this node's pods.
#[derive(Default)]
pub(super) struct HostPorts {
    /// The host ports of each pod that has any, by the pod's store key.
    forwards: BTreeMap<String, Vec<Forward>>,
    touched: BTreeSet<String>,
}

impl HostPorts {
    /// Applies an event from the pod informer.
    pub(super) fn observe_pods(&mut self, node: &str, update: &InformerEvent) {
        match update {
            InformerEvent::All(records) => {
                self.touched.extend(std::mem::take(&mut self.forwards).into_keys());
                for record in records {
                    self.set(node, &record.key, &record.value);
                }
            }
            InformerEvent::Changes(events) => {
                for event in events {
                    let pod = event.record.as_ref().map(|record| &*record.value);
                    self.set(node, &event.key, pod.unwrap_or_default());
                }
            }
        }
    }

    /// Marks all pods as changed. Call when the node's addresses change.
    pub(super) fn touch_all(&mut self) {
        self.touched.extend(self.forwards.keys().cloned());
    }

    /// Updates the address and port reservations of changed pods. Only the node's own addresses can be reserved.
    pub(super) fn update_reservations(
        &mut self,
        addresses: &[IpAddr],
        reservations: &mut Reservations,
    ) {
        for pod in std::mem::take(&mut self.touched) {
            let mut requested = Vec::new();
            for (from, to) in self.forwards.get(&pod).into_iter().flatten() {
                let matching = addresses
                    .iter()
                    .filter(|address| from.address.is_unspecified() || from.address == **address);
                // An IPv4 loopback address is not among the node's addresses, but may be requested explicitly.
                let is_loopback = from.address.is_loopback() && from.address.is_ipv4();
                let loopback = is_loopback.then_some(&from.address);
                let of_family = matching
                    .chain(loopback)
                    .filter(|address| address.is_ipv6() == to.address.is_ipv6());
                requested.extend(of_family.map(|&address| Reservation {
                    address: ServiceAddress { address, ..*from },
                    kind: AddressKind::HostPort,
                    since: None,
                    row: [*to].into_iter().collect(),
                }));
            }
            reservations.set(Owner::Pod(pod), requested);
        }
    }

    fn set(&mut self, node: &str, key: &str, pod: &[u8]) {
        let has_changed = match forwards(node, pod).filter(|ports| !ports.is_empty()) {
            Some(ports) => self.forwards.insert(key.to_owned(), ports.clone()) != Some(ports),
            None => self.forwards.remove(key).is_some(),
        };
        if has_changed {
            self.touched.insert(key.to_owned());
        }
    }
}

/// Returns the host ports of a stored pod, each with the pod address and port to which it leads. Returns `None` unless
/// the pod has a host port and is active in the pod network of `node`.
fn forwards(node: &str, pod: &[u8]) -> Option<Vec<Forward>> {
    // Skip decoding pods without a host port: few have one, and a voter sees the pods of all nodes.
    let text = std::str::from_utf8(pod).ok().filter(|text| text.contains("\"hostPort\""))?;
    let pod: Pod = serde_json::from_str(text).ok()?;
    let spec = pod.spec?;
    let status = pod.status?;
    let has_terminated = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
    if spec.node_name? != node || spec.host_network == Some(true) || has_terminated {
        return None;
    }
    let addresses = status.pod_ips.iter().flatten().map(|pod_ip| &pod_ip.ip).chain(&status.pod_ip);
    let addresses: BTreeSet<IpAddr> =
        addresses.filter_map(|address| address.parse().ok()).collect();
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    Some(
        ports
            .flat_map(|port| addresses.iter().filter_map(move |address| forward(port, *address)))
            .collect(),
    )
}

fn forward(port: &ContainerPort, address: IpAddr) -> Option<Forward> {
    let on_host = host_port(port, false)?;
    let from = ServiceAddress {
        address: on_host.address.parse().ok()?,
        protocol: protocol_of(Some(&on_host.protocol))?,
        port: u16::try_from(on_host.port).ok()?,
    };
    // A hostIP of 0.0.0.0 or :: selects that family; no hostIP selects both.
    let is_named = port.host_ip.as_ref().is_some_and(|named| !named.is_empty());
    let to = Endpoint { address, port: u16::try_from(port.container_port).ok()? };
    (!is_named || from.address.is_ipv6() == address.is_ipv6()).then_some((from, to))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(last: u8, host: &str, protocol: &str) -> String {
        let port =
            json!({"containerPort": 80, "hostPort": 8080, "hostIP": host, "protocol": protocol});
        let spec = json!({"nodeName": "n1", "hostNetwork": false, "containers": [{"name": "c", "ports": [port]}]});
        let addresses =
            json!([{"ip": format!("10.244.0.{last}")}, {"ip": format!("fd00::{last}")}]);
        json!({"metadata": {}, "spec": spec, "status": {"phase": "Running", "podIPs": addresses}})
            .to_string()
    }

    /// Returns the changes, formatted as `address/protocol pod`.
    fn changes(ports: &mut HostPorts, reservations: &mut Reservations) -> Vec<String> {
        ports.update_reservations(
            &["192.0.2.7", "2001:db8::7"].map(|it| it.parse().expect("an address")),
            reservations,
        );
        let rows = reservations.changes().into_iter().map(|(from, row)| {
            let to = row.and_then(|row| row.endpoints.first().copied());
            assert!(from.port == 8080 && to.is_none_or(|to| to.port == 80));
            let to = to.map_or_else(|| "gone".to_owned(), |to| to.address.to_string());
            format!("{}/{} {to}", from.address, from.protocol.number())
        });
        rows.collect()
    }

    #[test]
    fn pods_share_a_host_port_by_address_and_protocol() {
        let (mut ports, mut reservations) = (HostPorts::default(), Reservations::default());
        for (last, host, protocol) in [
            (2, "127.0.0.1", "TCP"),
            (3, "192.0.2.7", "TCP"),
            (4, "", "UDP"),
            (5, "10.96.0.1", "TCP"),
            (6, "::", "SCTP"),
        ] {
            ports.set("n1", &last.to_string(), pod(last, host, protocol).as_bytes());
        }
        let expected = [
            "127.0.0.1/6 10.244.0.2",
            "192.0.2.7/6 10.244.0.3",
            "192.0.2.7/17 10.244.0.4",
            "2001:db8::7/17 fd00::4",
            "2001:db8::7/132 fd00::6",
        ];
        assert_eq!(changes(&mut ports, &mut reservations), expected);
    }

    #[test]
    fn host_port_requires_active_local_pod_without_host_network() {
        let here = pod(2, "0.0.0.0", "TCP");
        let others = [("Running", "Failed"), ("n1", "n2"), ("false", "true"), (here.as_str(), "")];
        let (mut ports, mut reservations) = (HostPorts::default(), Reservations::default());
        let mut told = |pod: &str| {
            ports.set("n1", "web", pod.as_bytes());
            changes(&mut ports, &mut reservations)
        };
        for (word, other) in others {
            assert_eq!(told(&here), ["192.0.2.7/6 10.244.0.2"]);
            assert!(told(&here).is_empty());
            assert_eq!(told(&here.replace(word, other)), ["192.0.2.7/6 gone"], "{other}");
        }
    }
}
