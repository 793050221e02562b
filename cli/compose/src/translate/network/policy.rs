//! A service's NetworkPolicy.
//!
//! A policy is named after the service's networks and ports, and selects the pods by that name. Old pods therefore keep
//! their own policy during an update, after a failed one and after a rollback.

use podium_types::k8s::api::networking::v1::{
    NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer,
    NetworkPolicyPort, NetworkPolicySpec,
};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::LabelSelector;
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;

use super::{Network, Peers, has_only_internal_networks};
use crate::translate::object::non_empty;
use crate::translate::pod::PodBuilder;
use crate::translate::ports::{ServicePorts, Target};
use crate::translate::{Context, names};

const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// Adds a service's NetworkPolicy. It admits the pods on the service's networks, any client on its published ports, and
/// the gateway on its exposed ones. If all its networks are internal, egress is limited to those pods and the cluster DNS.
pub(super) fn configure(
    context: &Context<'_>,
    networks: &[Network],
    ports: &ServicePorts,
    pod: &mut PodBuilder<'_>,
) {
    let peers = non_empty(networks.iter().flat_map(list_peers).collect());
    let published = ports.published.iter().map(|port| (port.target, port.protocol.clone()));
    let mut ingress = Vec::new();
    if peers.is_some() {
        ingress.push(NetworkPolicyIngressRule { from: peers.clone(), ports: None });
    }
    if let Some(ports) = list_ports(published) {
        ingress.push(NetworkPolicyIngressRule { from: None, ports: Some(ports) });
    }
    if let Some(ports) = list_ports(ports.exposed.iter().cloned()) {
        let gateway = select_system_pods("app.kubernetes.io/name", "podium-gateway");
        ingress.push(NetworkPolicyIngressRule { from: Some(vec![gateway]), ports: Some(ports) });
    }
    let mut spec = NetworkPolicySpec {
        pod_selector: None,
        policy_types: Some(vec!["Ingress".to_owned()]),
        ingress: non_empty(ingress),
        egress: None,
    };
    if has_only_internal_networks(networks) {
        let dns = select_system_pods("k8s-app", "kube-dns");
        spec.policy_types.get_or_insert_default().push("Egress".to_owned());
        spec.egress = peers.map(|peers| {
            vec![NetworkPolicyEgressRule { to: Some([peers, vec![dns]].concat()), ports: None }]
        });
    }
    let workload = pod.name();
    let name = names::hashed(&workload, serde_json::json!([workload, spec]).to_string().as_bytes());
    spec.pod_selector = Some(select(names::POLICY, &name));
    pod.objects.push(
        NetworkPolicy { metadata: context.service_metadata(&name, pod.service), spec: Some(spec) }
            .into(),
    );
    pod.labels.insert(names::POLICY.to_owned(), name);
}

/// Selects a network's pods in the stack's own namespace, and in those of its peers.
fn list_peers(network: &Network) -> Vec<NetworkPolicyPeer> {
    let others = match &network.peers {
        None => Vec::new(),
        Some(Peers::Admitted) => vec![select(&network.label, "true")],
        Some(Peers::Named(stacks)) => {
            stacks.iter().map(|stack| select(NAMESPACE_NAME, stack)).collect()
        }
        Some(Peers::Any) => vec![LabelSelector::default()],
    };
    let namespaces = [None].into_iter().chain(others.into_iter().map(Some));
    let to_peer = |namespace_selector| NetworkPolicyPeer {
        pod_selector: Some(select(&network.label, "true")),
        namespace_selector,
        ip_block: None,
    };
    namespaces.map(to_peer).collect()
}

fn list_ports(targets: impl Iterator<Item = Target>) -> Option<Vec<NetworkPolicyPort>> {
    let to_port = |(port, protocol)| NetworkPolicyPort {
        port: Some(IntOrString::Int(port)),
        protocol: Some(protocol),
        end_port: None,
    };
    non_empty(targets.map(to_port).collect())
}

fn select_system_pods(key: &str, value: &str) -> NetworkPolicyPeer {
    NetworkPolicyPeer {
        pod_selector: Some(select(key, value)),
        namespace_selector: Some(select(NAMESPACE_NAME, "kube-system")),
        ip_block: None,
    }
}

fn select(key: &str, value: &str) -> LabelSelector {
    LabelSelector {
        match_labels: Some([(key.to_owned(), value.to_owned())].into()),
        match_expressions: None,
    }
}
