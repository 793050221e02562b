//! Compares the ports to which Services send with the sockets of the pods, and decides what to report.
//!
//! Each report is a write to the pod. So ports are reported only where they matter: for a Service's endpoints, and for
//! pods that are not ready or have restarted.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use podium_agent::PodInventory;
use podium_store::View;
use podium_types::ObjectKey;
use podium_types::kind::resources::{ENDPOINT_SLICES, PODS};
use podium_types::object::{self, list_at};
use podium_types::problem::{
    Exposure, LISTENING, ListeningPorts, PORT_CLOSED, PodWarning, Transport,
};
use serde_json::Value;

use super::Condition;
use super::sockets::read_listening_ports;

/// Reading a pod's sockets can scan the kernel's whole connection table, so pods take turns.
const PODS_PER_CHECK: usize = 8;
/// A starting program has this many checks to open its ports before the closed ones are reported.
const CONFIRMING_CHECKS: u32 = 3;
/// A longer list is not reported.
const REPORTED_PORTS_MAX: usize = 64;

/// The ports to which each Service sends.
type Targets = BTreeMap<String, BTreeSet<(u16, Transport)>>;

#[derive(Default)]
pub(super) struct PortChecker {
    pods: BTreeMap<ObjectKey, PodState>,
    round: u64,
}

#[derive(Default)]
struct PodState {
    checked_in: u64,
    /// The number of consecutive checks at which the pod may still have been starting.
    doubtful_checks: u32,
    conditions: Vec<Condition>,
}

/// The result of one check of a pod.
struct Observation {
    ports: ListeningPorts,
    targets: Targets,
    is_ready: bool,
}

impl PortChecker {
    /// Reads the sockets of the pods whose turn it is, and returns the current conditions of all pods.
    pub(super) fn check(
        &mut self,
        view: &View,
        node: &str,
        inventory: &PodInventory,
    ) -> Vec<(ObjectKey, Condition)> {
        let processes = inventory.groups.iter().filter_map(|group| {
            Some((ObjectKey::new(PODS, &group.namespace, &group.pod), group.process.as_deref()?))
        });
        let processes: BTreeMap<ObjectKey, &Path> = processes.collect();
        self.pods.retain(|pod, _| processes.contains_key(pod));
        self.round = self.round.saturating_add(1);
        let mut due: Vec<_> = processes.into_iter().collect();
        // New pods come first, then those that await confirmation.
        due.sort_by_key(|(pod, _)| {
            self.pods.get(pod).map(|state| (!state.awaits_confirmation(), state.checked_in))
        });
        for (pod, process) in due.into_iter().take(PODS_PER_CHECK) {
            let observation = observe(view, node, &pod, process);
            let state = self.pods.entry(pod).or_default();
            state.checked_in = self.round;
            state.update(observation.as_ref());
        }
        let conditions = self.pods.iter().flat_map(|(pod, state)| {
            state.conditions.iter().map(|condition| (pod.clone(), condition.clone()))
        });
        conditions.collect()
    }
}

impl PodState {
    fn awaits_confirmation(&self) -> bool {
        (1..CONFIRMING_CHECKS).contains(&self.doubtful_checks)
    }

    /// Derives the pod's conditions from a check; `None` clears them. A doubtful result (the pod is not ready, or a
    /// Service's target port is closed) changes them only once further checks confirm it.
    fn update(&mut self, observation: Option<&Observation>) {
        let Some(observation) = observation else {
            self.doubtful_checks = 0;
            self.conditions.clear();
            return;
        };
        self.doubtful_checks =
            if observation.is_doubtful() { self.doubtful_checks.saturating_add(1) } else { 0 };
        if self.awaits_confirmation() {
            return;
        }
        // Between two runs of a container, the ports of the last one are the better evidence.
        if observation.ports.is_empty() && observation.targets.is_empty() {
            self.conditions.retain(|condition| condition.kind == LISTENING);
            return;
        }
        self.conditions = observation.find_closed_service().into_iter().collect();
        if observation.ports.len() <= REPORTED_PORTS_MAX {
            let message = observation.ports.to_string();
            self.conditions.push(Condition { kind: LISTENING, reason: "Observed", message });
        }
    }
}

impl Observation {
    fn is_closed(&self, port: u16, transport: Transport) -> bool {
        self.ports.find(port, transport).is_some_and(|exposure| exposure != Exposure::Open)
    }

    fn is_doubtful(&self) -> bool {
        let mut targets = self.targets.values().flatten();
        !self.is_ready || targets.any(|(port, transport)| self.is_closed(*port, *transport))
    }

    /// Finds a Service none of whose ports is open. Services often list an optional port, such as one for profiling.
    fn find_closed_service(&self) -> Option<Condition> {
        self.targets.iter().find_map(|(service, ports)| {
            if !ports.iter().all(|(port, transport)| self.is_closed(*port, *transport)) {
                return None;
            }
            let (number, _) = ports.iter().find(|(_, transport)| *transport == Transport::Tcp)?;
            let port = &number.to_string();
            let (reason, warning) = match self.ports.find(*number, Transport::Tcp)? {
                Exposure::LoopbackOnly => {
                    ("LoopbackOnly", PodWarning::LoopbackOnly { service, port })
                }
                _ => ("NotListening", PodWarning::NotListening { service, port }),
            };
            Some(Condition { kind: PORT_CLOSED, reason, message: warning.to_string() })
        })
    }
}

/// Reads a pod's listening ports and the ports that Services send to. Returns `None` if they are not to be reported, or
/// cannot be read.
fn observe(view: &View, node: &str, key: &ObjectKey, process: &Path) -> Option<Observation> {
    let pod: Value = serde_json::from_slice(&view.get(&key.storage_key())?.value).ok()?;
    // Another runtime may have its own network stack, whose sockets the kernel does not list.
    if pod["status"]["phase"] != "Running" || pod["spec"]["runtimeClassName"].is_string() {
        return None;
    }
    let targets = find_targets(view, node, &key.namespace, pod["status"]["podIP"].as_str()?);
    let containers = list_at(&pod, &["status", "containerStatuses"]);
    let is_ready = containers.iter().all(|status| status["ready"] == true);
    let has_restarted = containers.iter().any(|status| status["restartCount"] != 0);
    let conditions = list_at(&pod, &["status", "conditions"]);
    let is_reported = conditions.iter().any(|condition| condition["type"] == LISTENING);
    // A healthy pod that no Service targets needs no port report, but an existing one is kept up to date.
    if targets.is_empty() && is_ready && !has_restarted && !is_reported {
        return None;
    }
    // Fails if the process has just exited.
    let ports = read_listening_ports(process).ok()?;
    Some(Observation { ports, targets, is_ready })
}

/// Returns the ports for which an address is a ready endpoint. Headless Services often list unused ports, and are left
/// out.
fn find_targets(view: &View, node: &str, namespace: &str, address: &str) -> Targets {
    let prefix = ObjectKey::prefix(&ENDPOINT_SLICES, Some(namespace));
    let quoted = format!("{address:?}");
    let texts = view
        .range(&prefix)
        .filter_map(|record| str::from_utf8(&record.value).ok())
        .filter(|text| text.contains(&quoted));
    let mut targets = Targets::new();
    for slice in texts.filter_map(|text| serde_json::from_str::<Value>(text).ok()) {
        let Some(service) = object::label(&slice, "kubernetes.io/service-name") else { continue };
        let endpoints = list_at(&slice, &["endpoints"]);
        if object::label(&slice, "service.kubernetes.io/headless").is_none()
            && endpoints.iter().any(|endpoint| is_serving(endpoint, node, address))
        {
            let ports = list_at(&slice, &["ports"]).iter().filter_map(read_port);
            targets.entry(service.to_owned()).or_default().extend(ports);
        }
    }
    targets
}

fn is_serving(endpoint: &Value, node: &str, address: &str) -> bool {
    endpoint["addresses"][0] == address
        && endpoint["nodeName"] == node
        && endpoint["conditions"]["serving"] != false
        && endpoint["conditions"]["terminating"] != true
}

fn read_port(port: &Value) -> Option<(u16, Transport)> {
    let number = port["port"].as_u64()?.try_into().ok()?;
    Some((number, Transport::parse(port["protocol"].as_str()?)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the messages of the conditions after each of several equal checks.
    fn check(state: &mut PodState, listening: &str, targets: &[u16], times: usize) -> Vec<String> {
        let ports = targets.iter().map(|port| (*port, Transport::Tcp)).collect();
        let observation = Observation {
            ports: ListeningPorts::parse(listening).unwrap(),
            targets: [("web".to_owned(), ports)].into(),
            is_ready: true,
        };
        let mut results = Vec::new();
        for _ in 0..times {
            state.update(Some(&observation));
            let messages: Vec<_> =
                state.conditions.iter().map(|condition| &*condition.message).collect();
            results.push(messages.join("; "));
        }
        results
    }

    #[test]
    fn closed_service_is_reported_after_confirmation_and_cleared_at_once() {
        let mut state = PodState::default();
        let closed = "Service web sends to TCP port 80, on which nothing listens; 8080/TCP";
        assert_eq!(check(&mut state, "8080/TCP", &[80], 3), ["", "", closed]);
        assert_eq!(check(&mut state, "80/TCP", &[80], 1), ["80/TCP"]);
    }

    #[test]
    fn optional_port_does_not_close_a_service() {
        let mut state = PodState::default();
        assert_eq!(check(&mut state, "8080/TCP", &[8008, 8080], 3), ["", "", "8080/TCP"]);
    }
}
