//! Warns of the connections between workloads and Services that changed NetworkPolicies no longer allow.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use podium_controllers::pod::Pod;
use podium_diagnostics::Reason;
use podium_network_policy::{ConnectionEnd, Identity, Policy, Protocol, evaluate};
use podium_store::View;
use podium_types::ObjectKey;
use podium_types::k8s::api::core::v1::Service;
use podium_types::kind::resources::{NAMESPACES, NETWORK_POLICIES};
use podium_types::object::list_at;
use serde_json::Value;

use crate::findings::describe;
use crate::report::workload_of;
use crate::simulation::Simulation;

/// The most workloads that are compared. Those of the changed namespaces come first.
const WORKLOADS_MAX: usize = 200;
const NAMED_CLIENTS_MAX: usize = 5;

/// One pod that stands for its workload.
struct Sample {
    workload: String,
    end: ConnectionEnd,
    /// The ports to which each Service sends.
    services: BTreeMap<String, Vec<(Protocol, u16)>>,
}

/// Warns of each Service that some workload could reach under the old NetworkPolicies, and cannot under the new ones.
pub(crate) fn warn_of_lost_connections(simulation: &mut Simulation<'_>) {
    let before = read_policies(&simulation.snapshot.view);
    let after = read_policies(&simulation.fork.view());
    if before == after {
        return;
    }
    let [before, after] =
        [before, after].map(|policies| Vec::from_iter(policies.iter().map(Policy::parse)));
    let samples = list_samples(simulation);
    let mut lost = BTreeMap::<&str, BTreeSet<&str>>::new();
    for server in &samples {
        for (service, ports) in &server.services {
            let clients = samples.iter().filter(|client| client.workload != server.workload);
            for client in clients {
                let passes = |policies: &[Policy], (protocol, port): (Protocol, u16)| {
                    evaluate(policies, &client.end, &server.end, protocol, port).passes()
                };
                if ports.iter().any(|port| passes(&before, *port) && !passes(&after, *port)) {
                    lost.entry(service).or_default().insert(&client.workload);
                }
            }
        }
    }
    for (service, clients) in lost {
        let named: Vec<&str> = clients.iter().copied().take(NAMED_CLIENTS_MAX).collect();
        let more = if clients.len() > named.len() { " and others" } else { "" };
        let message = format!("can no longer be reached by {}{more}", named.join(", "));
        simulation.findings.warn(Reason::TrafficDenied.as_str(), service.to_owned(), message);
    }
}

fn read_policies(view: &View) -> Vec<Value> {
    let prefix = ObjectKey::prefix(&NETWORK_POLICIES, None);
    view.range(&prefix).filter_map(|record| serde_json::from_slice(&record.value).ok()).collect()
}

/// Picks one active pod of each workload in the plan's scope, up to [`WORKLOADS_MAX`].
fn list_samples(simulation: &Simulation<'_>) -> Vec<Sample> {
    let cache = simulation.driver.cache();
    let mut pods = BTreeMap::new();
    for (key, pod) in cache.all::<Pod>() {
        if pod.active() && simulation.scope.includes(&key.namespace) {
            // `false` sorts first, which puts the changed namespaces before the others.
            let is_unchanged = !simulation.changed_namespaces.contains(&key.namespace);
            pods.entry((is_unchanged, workload_of(cache, key))).or_insert(pod);
        }
    }
    let pods = pods.into_iter().take(WORKLOADS_MAX).zip(1..);
    pods.map(|(((_, workload), pod), number)| read_sample(simulation, workload, pod, number))
        .collect()
}

/// Reads a pod's identity and the Service ports that lead to it. `number` is unique among the samples.
fn read_sample(simulation: &Simulation<'_>, workload: String, pod: &Pod, number: u8) -> Sample {
    let stored = simulation.fork.get(&pod.key);
    let namespace = simulation.fork.get(&ObjectKey::new(NAMESPACES, "", &pod.key.namespace));
    // A simulated pod has no address. This one is from a range that is reserved for documentation.
    let address = stored["status"]["podIP"].as_str().and_then(|address| address.parse().ok());
    let address = address.unwrap_or(IpAddr::V4(Ipv4Addr::new(192, 0, 2, number)));
    let identity = Identity::from_pod(&stored);
    let mut services = BTreeMap::new();
    for (key, _) in
        simulation.driver.cache().selecting::<Service>(&pod.key.namespace, &pod.pod_class.labels)
    {
        let service = simulation.fork.get(key);
        let ports = list_at(&service, &["spec", "ports"]).iter();
        let targets = ports.filter_map(|port| podium_diagnostics::find_target(port, &identity));
        services.insert(describe("Service", key), targets.collect());
    }
    Sample { workload, end: ConnectionEnd::pod(&stored, &namespace, address), services }
}
