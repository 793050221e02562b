//! Finds NetworkPolicies that drop traffic which the namespace's own objects need, or that exceed a node's limits. The
//! nodes' policy evaluator gives the verdicts.
//!
//! A policy that may be intended is listed, and becomes a warning once a node reports that it has dropped a connection.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use podium_network_policy::allow_list::{LIMIT_REMEDY, find_omissions};
use podium_network_policy::{
    ConnectionEnd, Direction, Identity, Peer, Policy, PolicyDecision, Protocol, Rule, evaluate,
    labels_of,
};
use podium_remedy::remedy;
use podium_types::kind::resources::{
    NAMESPACES, NETWORK_POLICIES, NODES, PODS, REPLICA_SETS, SERVICES,
};
use podium_types::namespace::SYSTEM;
use podium_types::object;
use podium_types::problem::{CONNECTION_DROPPED, DroppedConnection};
use podium_views::{PortRef, ServicePort, decode_lossy};
use serde_json::Value;

use crate::namespace::NamespaceView;
use crate::objects::{Pod, Service};
use crate::summary::ObjectSummary;
use crate::trouble::{Finding, ObjectRef, Severity, Trouble, quote};
use crate::{Reason, service};

/// The most nodes whose rules are computed for a namespace that may exceed the limits. Those with the most pods come
/// first.
const CHECKED_NODES_MAX: usize = 64;
/// Stands for the address of an object that has none yet. It matches only the range of all addresses.
const NO_ADDRESS: Ipv4Addr = Ipv4Addr::UNSPECIFIED;

/// Diagnoses the named NetworkPolicy. The result is empty if it does not exist.
pub(crate) fn diagnose_one(view: &NamespaceView<'_>, name: &str) -> Vec<Trouble> {
    let mut troubles = check_limits(view);
    troubles.extend(check_dns(view));
    troubles.retain(|trouble| trouble.subject.name == name);
    if view.get(NETWORK_POLICIES, name).is_some() {
        let subject = view.object_ref("NetworkPolicy", name);
        troubles
            .push(subject.report_healthy(&remedy!(
                "has no known problem; `podium network trace POD SERVICE -n {namespace}` checks a connection",
                namespace = view.name
            )));
    }
    troubles
}

/// Lists the policies that a node does not fully apply.
pub(crate) fn check_limits(view: &NamespaceView<'_>) -> Vec<Trouble> {
    let policies = read_policies(view);
    if policies.is_empty() {
        return Vec::new();
    }
    let mut nodes: Vec<_> = list_pods_by_node(view).into_iter().collect();
    // What fits on one node also fits when it is spread over several.
    let all_pods = nodes.iter().flat_map(|(_, pods)| pods.values()).map(|(_, identity)| identity);
    if find_omissions(policies, all_pods).iter().all(Vec::is_empty) {
        return Vec::new();
    }
    nodes.sort_by_key(|(_, pods)| std::cmp::Reverse(pods.len()));
    let mut troubles = BTreeMap::new();
    for (node, pods) in nodes.iter().take(CHECKED_NODES_MAX) {
        let omissions = find_omissions(policies, pods.values().map(|(_, identity)| identity));
        for ((pod, _), omissions) in pods.values().zip(omissions) {
            for omission in omissions {
                troubles.entry(omission.policy.clone()).or_insert_with(|| {
                    let subject = view.object_ref("NetworkPolicy", &omission.policy);
                    let finding =
                        Finding::new(Reason::PolicyLimit, omission.to_string(), LIMIT_REMEDY);
                    let trouble = finding.into_trouble(
                        &subject,
                        &format!("{subject} is not fully applied to pod {pod} on {node}"),
                    );
                    // The policy may have another diagnosis under its plain name.
                    Trouble { name: format!("{}:policylimit", trouble.name), ..trouble }
                });
            }
        }
    }
    troubles.into_values().collect()
}

/// The name and identity of each pod, by its UID.
type NodePods<'a> = BTreeMap<&'a str, (&'a str, Identity)>;

/// Groups the pods that use the pod network by their node's name.
fn list_pods_by_node<'a>(view: &NamespaceView<'a>) -> BTreeMap<&'a str, NodePods<'a>> {
    let mut nodes = BTreeMap::<_, NodePods<'_>>::new();
    for ((owner_kind, _), pods) in view.pods() {
        // One controller's pods have the same ports, so only the first is parsed.
        let mut shared_ports = None;
        for pod in pods.iter().filter(|pod| pod.is_attached()) {
            let ports =
                shared_ports.take().unwrap_or_else(|| Identity::from_pod(&pod.parse_full()).ports);
            if !owner_kind.is_empty() {
                shared_ports = Some(ports.clone());
            }
            let identity = Identity { ports, ..identify(view.name, pod) };
            nodes
                .entry(pod.spec.node_name)
                .or_default()
                .insert(pod.metadata.uid, (pod.name(), identity));
        }
    }
    nodes
}

/// Returns a pod's identity, without its named ports.
fn identify(namespace: &str, pod: &ObjectSummary<'_>) -> Identity {
    let labels =
        pod.metadata.labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    Identity { namespace: namespace.to_owned(), labels: labels.collect(), ..Identity::default() }
}

/// Lists the policies that keep pods from resolving names.
pub(crate) fn check_dns(view: &NamespaceView<'_>) -> Vec<Trouble> {
    let policies = read_policies(view);
    if policies.is_empty() {
        return Vec::new();
    }
    let dns_service = view.cache.get(SERVICES, SYSTEM, "kube-dns").map(Service::from);
    let dns_address = dns_service
        .and_then(|service| service.spec.cluster_ip.parse().ok())
        .unwrap_or(NO_ADDRESS.into());
    let system = read_namespace(view, SYSTEM);
    let mut troubles = Vec::<Trouble>::new();
    for pod in sample_pods(view).filter(|pod| pod.spec.dns_policy == "ClusterFirst") {
        let client = match pod.status.pod_ip.parse().ok() {
            Some(IpAddr::V4(address)) => address,
            Some(IpAddr::V6(_)) | None => NO_ADDRESS,
        };
        let server = ConnectionEnd::dns(&system, dns_address, client);
        let PolicyDecision::Denied(names) =
            evaluate(policies, &to_endpoint(view, &pod), &server, Protocol::Udp, 53).egress
        else {
            continue;
        };
        let subject = view.object_ref("NetworkPolicy", names.first().map_or("", String::as_str));
        let next = "Add an egress rule for UDP and TCP port 53 to the pods `k8s-app: kube-dns` in kube-system";
        let mut finding = Finding::new(
            Reason::TrafficDenied,
            format!("pod {} cannot resolve any name", pod.name()),
            next,
        );
        let (_, egress_rules) =
            find_rules(policies, &Identity::from_pod(&pod.json), Direction::Egress);
        // A policy that allows no egress at all may block DNS on purpose.
        if egress_rules.is_empty() {
            finding = judge_by_drops(view, &pod, finding, Direction::Egress, &[53]);
        }
        let workload = find_workload(view, &pod);
        if let Some(earlier) = troubles.iter_mut().find(|trouble| trouble.subject == subject) {
            if !earlier.also_affects.contains(&workload) {
                earlier.also_affects.push(workload);
            }
        } else {
            let trouble = finding.into_trouble(&subject, &format!("{subject} blocks DNS queries"));
            troubles.push(Trouble { also_affects: vec![workload], ..trouble });
        }
    }
    troubles
}

/// Returns the workload that runs a pod, or the pod itself.
fn find_workload(view: &NamespaceView<'_>, pod: &Pod) -> ObjectRef {
    let Some(owner) = pod.metadata.controller() else { return view.object_ref("Pod", pod.name()) };
    let replica_set = view.get(REPLICA_SETS, owner.name).filter(|_| owner.kind == "ReplicaSet");
    let top = replica_set.as_ref().and_then(object::controller_of).unwrap_or(owner);
    view.object_ref(top.kind, top.name)
}

/// Reports a Service to whose pod no client can connect.
pub(crate) fn check_service(
    view: &NamespaceView<'_>,
    service: &Service,
    pod: &Pod,
) -> Option<Finding> {
    let identity = Identity::from_pod(&pod.json);
    let (policy_names, mut rules) = find_rules(read_policies(view), &identity, Direction::Ingress);
    let ports: Vec<_> =
        service.spec.ports.iter().filter_map(|port| resolve_target(port, &identity)).collect();
    if policy_names.is_empty() || pod.spec.host_network {
        return None;
    }
    let (_, first_port) = ports.first()?;
    rules.retain(|rule| {
        ports.iter().any(|(protocol, port)| rule.has_port(*protocol, *port, Some(&identity)))
    });
    if rules.is_empty() {
        let because = format!(
            "NetworkPolicy {policy_names} allows no connections to its pods' port {first_port}"
        );
        return Some(Finding::new(
            Reason::TrafficDenied,
            because,
            "Add an ingress rule for that port; policies match the pod's port, not the Service's",
        ));
    }
    let numbers: Vec<u16> = ports.iter().map(|(_, number)| *number).collect();
    let (because, next) = if may_have_client(view, &rules) {
        let next = "Set the Service's externalTrafficPolicy to Local, which keeps the addresses of clients";
        (check_masquerading(view, service, pod, &rules)?, next)
    } else {
        let next = "Check the labels in `from`. A podSelector alone means this namespace; one entry with both \
            selectors requires both";
        ("allows connections only from selectors that match no pod", next)
    };
    let finding = Finding::new(
        Reason::TrafficDenied,
        format!("NetworkPolicy {policy_names} {because}"),
        next,
    );
    Some(judge_by_drops(view, pod, finding, Direction::Ingress, &numbers))
}

/// Lowers a finding to Waiting, unless the pod's node has reported a dropped connection to one of `ports`.
fn judge_by_drops(
    view: &NamespaceView<'_>,
    pod: &Pod,
    finding: Finding,
    direction: Direction,
    ports: &[u16],
) -> Finding {
    let drop = view.latest_event_where(&pod.json, CONNECTION_DROPPED, |event| {
        let port = match (direction, DroppedConnection::find(&event.message)) {
            (Direction::Egress, Some(DroppedConnection::Egress { port, .. }))
            | (Direction::Ingress, Some(DroppedConnection::Ingress { port, .. })) => port,
            _ => return false,
        };
        port.parse().is_ok_and(|port| ports.contains(&port))
    });
    match drop {
        Some(drop) => {
            let cause = format!("{}, and connections have been dropped", finding.cause);
            Finding { cause, ..finding }.since(drop.first)
        }
        None => finding.with_severity(Severity::Waiting),
    }
}

/// Describes an `ipBlock` for outside clients that sees only a node's address, because that node forwards their
/// connections to the pod.
fn check_masquerading(
    view: &NamespaceView<'_>,
    service: &Service,
    pod: &Pod,
    rules: &[&Rule],
) -> Option<&'static str> {
    let is_published = matches!(service.spec.r#type.as_str(), "LoadBalancer" | "NodePort");
    let has_blocks = rules.iter().any(|rule| rule.peers.is_some() && admits_addresses(rule));
    let is_open = rules.iter().any(|rule| rule.peers.is_none());
    if !is_published || service.spec.external_traffic_policy == "Local" || !has_blocks || is_open {
        return None;
    }
    let other_node =
        view.cache.objects(&NODES, None).find(|node| object::name(node) != pod.spec.node_name)?;
    let pod_range: podium_types::cidr::AllocatableCidr =
        object::str_at(&other_node, &["spec", "podCIDR"])?.parse().ok()?;
    Some(if rules.iter().any(|rule| rule.has_peer(pod_range.first(), None)) {
        "admits every client that connects through another node, because its ipBlock has that node's address"
    } else {
        "drops the clients that connect through another node, because its ipBlock sees only that node's address"
    })
}

/// Whether a policy restricts a pod's traffic.
pub(crate) fn is_isolated(view: &NamespaceView<'_>, pod: &Pod) -> bool {
    let identity = Identity::from_pod(&pod.json);
    let selects = |policy: &Policy| {
        [Direction::Ingress, Direction::Egress]
            .into_iter()
            .any(|direction| policy.rules_for(&identity, direction).is_some())
    };
    read_policies(view).iter().any(selects)
}

/// Reports a backend to which the gateway cannot connect. `port` is the number of the Service's port.
pub(crate) fn check_gateway(
    view: &NamespaceView<'_>,
    service: &Service,
    port: u16,
) -> Option<Finding> {
    let policies = read_policies(view);
    if policies.is_empty() {
        return None;
    }
    let pod = service::find_pod(view, service.name())?;
    let service_port = service.find_port(&PortRef::Number(port))?;
    let (protocol, target) = resolve_target(service_port, &Identity::from_pod(&pod.json))?;
    let node = view.node(&pod.spec.node_name)?;
    let pod_range: podium_types::cidr::AllocatableCidr = node.spec.pod_cidr.parse().ok()?;
    let gateway = ConnectionEnd::part_of_node(
        Identity::gateway(),
        &read_namespace(view, SYSTEM),
        pod_range.base(),
    );
    let PolicyDecision::Denied(names) =
        evaluate(policies, &gateway, &to_endpoint(view, &pod), protocol, target).ingress
    else {
        return None;
    };
    let because = format!(
        "NetworkPolicy {} drops the gateway's connections to Service {}",
        quote(&names.join(", ")),
        service.name()
    );
    let next = remedy!(
        "Add an ingress rule for port {target} from the pods `app.kubernetes.io/name: podium-gateway` in kube-system",
        target
    );
    let closed_to_all =
        check_service(view, service, &pod).filter(|finding| finding.severity == Severity::Warning);
    // If no client at all can connect, that is the more useful diagnosis.
    closed_to_all.or(Some(Finding::new(Reason::TrafficDenied, because, next)))
}

/// Whether a rule admits an address range or an existing pod. True if the user may not know.
fn may_have_client(view: &NamespaceView<'_>, rules: &[&Rule]) -> bool {
    if rules.iter().any(|rule| admits_addresses(rule))
        || !view.cache.context.has_cluster_access
        || !view.cache.try_charge_search()
    {
        return true;
    }
    view.cache.objects(&NAMESPACES, None).any(|namespace| {
        let name = object::name(&namespace);
        let labels = labels_of(&namespace);
        let gateway = (name == SYSTEM).then(Identity::gateway);
        let mut clients =
            view.cache.summaries(&PODS, Some(name)).map(|pod| identify(name, &pod)).chain(gateway);
        clients.any(|client| {
            rules.iter().any(|rule| rule.has_peer(NO_ADDRESS.into(), Some((&client, &labels))))
        })
    })
}

fn admits_addresses(rule: &Rule) -> bool {
    rule.peers.as_ref().is_none_or(|peers| peers.iter().any(|peer| matches!(peer, Peer::Block(_))))
}

/// Returns the names of the policies that select a pod, and their rules.
fn find_rules<'a>(
    policies: &'a [Policy],
    pod: &Identity,
    direction: Direction,
) -> (String, Vec<&'a Rule>) {
    let selecting = policies
        .iter()
        .filter_map(|policy| Some((policy.name.as_str(), policy.rules_for(pod, direction)?)));
    let (names, rules): (Vec<_>, Vec<_>) = selecting.unzip();
    (quote(&names.join(", ")), rules.into_iter().flatten().collect())
}

/// Resolves a port of a Service to the port of one of its pods.
#[must_use]
pub fn find_target(port: &Value, pod: &Identity) -> Option<(Protocol, u16)> {
    resolve_target(&decode_lossy(port), pod)
}

fn resolve_target(port: &ServicePort, pod: &Identity) -> Option<(Protocol, u16)> {
    let protocol = Protocol::named(&port.protocol)?;
    let number = match &port.target_port {
        PortRef::Number(number) => *number,
        PortRef::Name(name) => pod.ports.iter().find(|declared| declared.name == *name)?.port,
        PortRef::Unset => return None,
    };
    Some((protocol, number))
}

/// Returns one active pod of each controller, and every active pod without one.
fn sample_pods(view: &NamespaceView<'_>) -> impl Iterator<Item = Pod> {
    let samples = view.pods().iter().flat_map(|((kind, _), pods)| {
        pods.iter().filter(|pod| pod.is_active()).take(if kind.is_empty() { usize::MAX } else { 1 })
    });
    samples.map_while(|pod| view.parse_within_budget(pod))
}

fn read_policies<'a>(view: &'a NamespaceView<'_>) -> &'a [Policy] {
    view.policies.get_or_init(|| {
        view.cache
            .objects(&NETWORK_POLICIES, Some(view.name))
            .map(|policy| Policy::parse(&policy))
            .collect()
    })
}

fn read_namespace(view: &NamespaceView<'_>, name: &str) -> Value {
    view.get_cluster_scoped(NAMESPACES, name).unwrap_or_default()
}

fn to_endpoint(view: &NamespaceView<'_>, pod: &Pod) -> ConnectionEnd {
    let address = pod.status.pod_ip.parse().unwrap_or(NO_ADDRESS.into());
    ConnectionEnd::pod(&pod.json, &read_namespace(view, view.name), address)
}
