//! Later stages of `podium network trace`, which traces a pod's connection to a Service without sending packets:
//! endpoint selection, NetworkPolicies and node health.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use podium_network_policy::allow_list::{LIMIT_REMEDY, Omission};
use podium_network_policy::{
    ConnectionEnd, Direction, GatewayPort, Policy, PolicyDecision, Protocol, Verdict, evaluate,
};
use podium_remedy::{Remedy, remedy};
use podium_types::backends::{self, Backend, NodeTopology, SelectionReason, ZONE_LABEL};
use podium_types::k8s::api::core::v1::ServicePort;
use podium_types::k8s::api::discovery::v1::EndpointSlice;
use podium_types::kinds::core::node::BEHIND_NAT;
use podium_types::namespace::DEFAULT;
use podium_types::object;

use super::limits::apply_limits;
use super::{Outcome, PathTrace, Stage, format_names};
use crate::objects::Pod;

/// An endpoint that receives connections.
struct Server<'a> {
    address: SocketAddr,
    /// Empty if the endpoint is not on a node.
    node: String,
    pod: Option<&'a Pod>,
}

/// The client's end of a connection.
#[derive(Clone, Copy)]
struct Source {
    address: IpAddr,
    protocol: Protocol,
}

/// A problem with a node's network.
struct NodeFault {
    blocks_all_traffic: bool,
    message: String,
}

impl Server<'_> {
    fn is_on_host_network(&self) -> bool {
        self.pod.is_some_and(|pod| pod.spec.host_network)
    }

    fn name(&self) -> String {
        self.pod.map_or_else(
            || self.address.to_string(),
            |pod| format!("pod/{} at {}", pod.name(), self.address),
        )
    }
}

impl<'a> PathTrace<'a> {
    /// Traces the connections from `address` to one port, through endpoint selection, policies and nodes.
    pub(super) fn check_endpoints(&mut self, port: &ServicePort, address: IpAddr) {
        let mut servers = if self.is_api() {
            self.select_api_endpoint(port, address)
        } else {
            self.select_endpoints(port, address)
        };
        let Some(protocol) = Protocol::named(port.protocol.as_deref().unwrap_or("TCP")) else {
            return;
        };
        for stage in [Stage::Egress, Stage::Ingress] {
            if !servers.is_empty() {
                servers = self.check_policies(stage, servers, Source { address, protocol });
            }
        }
        if !servers.is_empty() {
            self.check_nodes(&servers);
        }
    }

    /// Returns at most one endpoint of the Service `kubernetes`, to evaluate policies against. The API is reachable if
    /// they allow any of its endpoints, so an allowed one is preferred.
    fn select_api_endpoint(&mut self, port: &ServicePort, from: IpAddr) -> Vec<Server<'a>> {
        let node = self.client_node();
        self.record_pass(
            Stage::Endpoints,
            format!("{node} serves the API locally; policies must allow one of its endpoints"),
        );
        let slices = self.slices();
        let endpoints = backends::for_port(slices.iter(), port, from.is_ipv6()).into_iter();
        let servers = endpoints.map(|endpoint| Server {
            address: SocketAddr::new(endpoint.address, endpoint.port),
            node: node.to_owned(),
            pod: None,
        });
        let source = Source { address: from, protocol: Protocol::Tcp };
        let server =
            servers.min_by_key(|server| !self.evaluate(&self.policies, server, source).passes());
        if server.is_none() {
            self.record_unknown(Stage::Egress, "the Service publishes no endpoint".to_owned());
        }
        server.into_iter().collect()
    }

    fn slices(&self) -> Vec<EndpointSlice> {
        self.inputs.slices.iter().filter_map(|slice| object::from_value(slice).ok()).collect()
    }

    /// Returns the endpoints to which the client's node sends connections, and records why it selects them.
    fn select_endpoints(&mut self, port: &ServicePort, from: IpAddr) -> Vec<Server<'a>> {
        let service = &self.objects.service;
        let node = self.client_node();
        let slices = self.slices();
        let endpoints = backends::for_port(slices.iter(), port, from.is_ipv6());
        let policy = if service.is_headless() {
            None
        } else {
            service.spec.internal_traffic_policy.as_deref()
        };
        let zone = self.node(node).and_then(|node| node.metadata.label(ZONE_LABEL));
        let (selected, reason) = if service.is_headless() {
            (endpoints.iter().copied().filter(Backend::is_ready).collect(), SelectionReason::Ready)
        } else {
            backends::select(&endpoints, policy, NodeTopology { node, zone })
        };
        let servers: Vec<Server<'a>> =
            selected.iter().map(|backend| self.to_server(backend)).collect();
        if servers.is_empty() {
            self.record_no_endpoint(&endpoints);
            return servers;
        }
        let state = match reason {
            SelectionReason::Terminating => {
                "terminating, but no other endpoint is ready".to_owned()
            }
            _ if policy == Some("Local") => {
                format!("ready on {node}, as its internalTrafficPolicy is Local")
            }
            SelectionReason::Ready => "ready".to_owned(),
            SelectionReason::SameNode => format!("ready, and preferred on {node}"),
            SelectionReason::SameZone => {
                format!("ready, and preferred in the zone {}", zone.unwrap_or_default())
            }
        };
        let message = format!(
            "{} of {} ({state}): {}",
            servers.len(),
            endpoints.len(),
            format_servers(&servers)
        );
        self.record_pass(Stage::Endpoints, message);
        servers
    }

    /// Records why the client's node selects none of the Service's `endpoints`.
    fn record_no_endpoint(&mut self, endpoints: &[Backend<'_>]) {
        let node = self.client_node();
        let ready = endpoints.iter().filter(|endpoint| endpoint.is_ready()).count();
        if ready > 0 {
            let message = format!(
                "none of its {ready} ready endpoints is on {node}, and its internalTrafficPolicy is Local"
            );
            let next = remedy!(
                "Run one of the Service's pods on {node}, or set internalTrafficPolicy to Cluster",
                node
            );
            self.record(Stage::Endpoints, Outcome::Ends, message, next);
            return;
        }
        let message = if endpoints.is_empty() {
            "the Service has no endpoints".to_owned()
        } else {
            format!("none of its {} endpoints is ready", endpoints.len())
        };
        let service = &self.objects.service;
        let next = remedy!(
            "Run `podium why service/{name} -n {namespace}`",
            name = service.name(),
            namespace = service.namespace()
        );
        self.record(Stage::Endpoints, Outcome::Ends, message, next);
    }

    /// Finds the pod behind an endpoint, by its address and by its name if the endpoint has one.
    fn to_server(&self, backend: &Backend<'_>) -> Server<'a> {
        let pod_name =
            backend.endpoint.target_ref.as_ref().and_then(|target| target.name.as_deref());
        let pod = self.objects.service_pods.iter().find(|pod| {
            !pod.has_terminated()
                && pod_name.is_none_or(|name| pod.name() == name)
                && pod.addresses().any(|address| address == backend.address)
        });
        let node = backend.endpoint.node_name.clone().unwrap_or_default();
        Server { address: SocketAddr::new(backend.address, backend.port), node, pod }
    }

    /// Evaluates `policies` for a connection from the client to one endpoint.
    fn evaluate(&self, policies: &[Policy], server: &Server<'_>, source: Source) -> Verdict {
        let client = &self.objects.client;
        let mut source_address = source.address;
        if client.spec.host_network {
            // Policies do not apply between a node and its own pods. Other nodes see its address in the pod network.
            if server.node == self.client_node() {
                return Verdict { egress: PolicyDecision::Open, ingress: PolicyDecision::Open };
            }
            source_address =
                self.client_node_address(source.address.is_ipv6()).unwrap_or(source.address);
        }
        let from = self.to_connection_end(client, source_address);
        let to = match server.pod {
            Some(pod) => self.to_connection_end(pod, server.address.ip()),
            None => self.to_server_without_pod(server.address),
        };
        evaluate(policies, &from, &to, source.protocol, server.address.port())
    }

    fn to_server_without_pod(&self, address: SocketAddr) -> ConnectionEnd {
        let service = &self.objects.service;
        let mut gateway_ports = GatewayPort::list_own(&service.json).into_iter();
        let Some(port) = gateway_ports.find(|port| port.target == Some(address.port())) else {
            return ConnectionEnd::address(address.ip());
        };
        let entries = self
            .objects
            .nodes
            .iter()
            .flat_map(|node| object::list_at(&node.json, &["status", "addresses"]));
        let machines =
            entries.filter_map(|entry| entry["address"].as_str()?.parse().ok()).collect();
        ConnectionEnd::gateway(&self.namespace(service.namespace()), address.ip(), port, machines)
    }

    fn to_connection_end(&self, pod: &Pod, address: IpAddr) -> ConnectionEnd {
        ConnectionEnd::pod(&pod.json, &self.namespace(pod.namespace()), address)
    }

    /// Evaluates the egress or ingress policies for each endpoint, and records the outcome. Returns the endpoints that
    /// they allow.
    fn check_policies(
        &mut self,
        stage: Stage,
        servers: Vec<Server<'a>>,
        source: Source,
    ) -> Vec<Server<'a>> {
        if self.inputs.policies.is_none() {
            let message = "you are not allowed to read the NetworkPolicies of both namespaces";
            self.record_unknown(stage, message.to_owned());
            return servers;
        }
        let mut passing = Vec::new();
        let mut denied = Vec::new();
        let mut allowing_policies = Vec::new();
        let mut denying_policies = Vec::new();
        let mut omitted_rule = None;
        for server in servers {
            let verdict = self.evaluate(&self.policies, &server, source);
            match if stage == Stage::Egress { verdict.egress } else { verdict.ingress } {
                PolicyDecision::Open => passing.push(server),
                PolicyDecision::Allowed(policy) => {
                    omitted_rule = omitted_rule
                        .or_else(|| self.find_omission(stage, &server, source, &policy));
                    allowing_policies.push(policy);
                    passing.push(server);
                }
                PolicyDecision::Denied(policies) => {
                    denying_policies.extend(policies);
                    denied.push(server);
                }
            }
        }
        for policies in [&mut allowing_policies, &mut denying_policies] {
            policies.sort();
            policies.dedup();
        }
        if let Some(omission) = &omitted_rule {
            let message = format!(
                "networkpolicy {} allows it, but is not fully applied: {omission}",
                omission.policy
            );
            self.record(stage, Outcome::Partly, message, LIMIT_REMEDY.into());
        }
        if !denied.is_empty() {
            let (message, next) = self.describe_denial(stage, &denying_policies, &denied);
            self.record(
                stage,
                if passing.is_empty() { Outcome::Ends } else { Outcome::Partly },
                message,
                next,
            );
        } else if allowing_policies.is_empty() {
            self.record_pass(stage, "no policy restricts this traffic".to_owned());
        } else if omitted_rule.is_none() {
            self.record_pass(
                stage,
                format!("networkpolicy {} allows it", format_names(&allowing_policies)),
            );
        }
        passing
    }

    /// A node omits rules that exceed its limits. If that blocks a connection which `policy` allows, returns the
    /// omission. Returns `None` if the rules that the node applies allow the connection.
    fn find_omission(
        &self,
        stage: Stage,
        server: &Server<'_>,
        source: Source,
        policy: &str,
    ) -> Option<Omission> {
        let objects = self.objects;
        let (direction, pod, others) = match stage {
            // The limits do not apply to the rule for the API.
            Stage::Egress if self.is_api() => return None,
            Stage::Egress => (Direction::Egress, &objects.client, &objects.client_neighbors),
            _ => (Direction::Ingress, server.pod?, &objects.service_pods),
        };
        let (applied, omissions) = apply_limits(&self.policies, pod, others);
        let verdict = self.evaluate(&applied, server, source);
        let decision =
            if direction == Direction::Egress { verdict.egress } else { verdict.ingress };
        if !matches!(decision, PolicyDecision::Denied(_)) {
            return None;
        }
        omissions
            .into_iter()
            .find(|omission| omission.direction == direction && omission.policy == policy)
    }

    fn is_api(&self) -> bool {
        let service = &self.objects.service;
        service.namespace() == DEFAULT && service.name() == "kubernetes"
    }

    /// Returns the message and the remedy for connections that `policies` drop.
    fn describe_denial(
        &self,
        stage: Stage,
        policies: &[String],
        denied: &[Server<'_>],
    ) -> (String, Remedy) {
        let client = &self.objects.client;
        let port = denied.first().map_or(0, |server| server.address.port());
        let (namespace, rule) = if stage == Stage::Egress {
            (client.namespace(), "egress to the Service's pods".to_owned())
        } else {
            (self.objects.service.namespace(), format!("ingress from pod/{}", client.name()))
        };
        let message = format!(
            "networkpolicy {} in {namespace} drops traffic to {}",
            format_names(policies),
            format_servers(denied)
        );
        let mut barriers =
            self.policies.iter().filter(|policy| policy.denied_namespace().is_some());
        if let Some(barrier) =
            barriers.find(|policy| policy.namespace == namespace && policies.contains(&policy.name))
        {
            let next = remedy!(
                "That policy keeps a copy from reaching its original. To allow that, delete networkpolicy/{name} in {namespace}",
                name = barrier.name,
                namespace
            );
            return (message, next);
        }
        let next = remedy!(
            "Add a rule in {namespace} for {rule} on port {port}; policies match the endpoint's port, not the Service's",
            namespace,
            rule,
            port
        );
        (message, next)
    }

    /// Checks the network path from the client's node to the nodes of the endpoints.
    fn check_nodes(&mut self, servers: &[Server<'_>]) {
        let client_node = self.client_node();
        let mut server_counts: BTreeMap<&str, usize> = BTreeMap::new();
        for server in servers {
            *server_counts.entry(&server.node).or_default() += 1;
        }
        let has_external_servers = server_counts.remove("").is_some();
        if has_external_servers {
            let message = format!(
                "endpoints that are not on a node are reached through the routing table of {client_node}"
            );
            self.record_pass(Stage::Node, message);
        }
        if server_counts.remove(client_node).is_some() {
            let message = format!("traffic to endpoints on {client_node} stays on that machine");
            self.record_pass(Stage::Node, message);
        }
        if server_counts.is_empty() {
            return;
        }
        if self.inputs.nodes.is_none() {
            self.record_unknown(Stage::Node, "you are not allowed to read nodes".to_owned());
            return;
        }
        // A fault of the client's node affects the endpoints on all other nodes.
        let remote_count = server_counts.values().sum::<usize>();
        let mut healthy_nodes = Vec::new();
        for (node, affected) in [(client_node, remote_count)].into_iter().chain(server_counts) {
            if let Some(NodeFault { blocks_all_traffic, message }) = self.find_fault(node) {
                let outcome = if blocks_all_traffic && affected == servers.len() {
                    Outcome::Ends
                } else {
                    Outcome::Partly
                };
                self.record(
                    Stage::Node,
                    outcome,
                    message,
                    remedy!("Run `podium why node/{node}`", node),
                );
            } else if node != client_node {
                healthy_nodes.push(node);
            }
        }
        self.check_nat(servers, healthy_nodes);
    }

    /// Records which of these healthy nodes the client's node reaches, and for which NAT makes that uncertain.
    fn check_nat(&mut self, servers: &[Server<'_>], nodes: Vec<&str>) {
        let client_node = self.client_node();
        let (both_behind_nat, others): (Vec<&str>, Vec<&str>) = nodes
            .into_iter()
            .partition(|node| self.is_behind_nat(client_node) && self.is_behind_nat(node));
        let (host_behind_nat, reachable): (Vec<&str>, Vec<&str>) =
            others.into_iter().partition(|node| {
                self.is_behind_nat(node)
                    && servers
                        .iter()
                        .any(|server| server.node == *node && server.is_on_host_network())
            });
        if !host_behind_nat.is_empty() {
            let message = format!(
                "hostNetwork pods behind NAT, on {}, are reachable only if the Machine's annotation \
                 podium.dev/proven-addresses has their address",
                format_names(&host_behind_nat)
            );
            self.record_unknown(Stage::Node, message);
        }
        if !both_behind_nat.is_empty() {
            let message = format!(
                "{client_node} and {} are behind NAT, and can reach each other only if they share the NAT gateway",
                format_names(&both_behind_nat)
            );
            self.record_unknown(Stage::Node, message);
        }
        if !reachable.is_empty() {
            let message = format!(
                "the tunnel or route from {client_node} leads to ready nodes: {}",
                format_names(&reachable)
            );
            self.record_pass(Stage::Node, message);
        }
    }

    fn is_behind_nat(&self, node: &str) -> bool {
        self.node(node).is_some_and(|node| node.metadata.label(BEHIND_NAT) == Some("true"))
    }

    /// Returns a node's most severe network problem, if any.
    fn find_fault(&self, name: &str) -> Option<NodeFault> {
        let total = |message| Some(NodeFault { blocks_all_traffic: true, message });
        let partial = |message| Some(NodeFault { blocks_all_traffic: false, message });
        let Some(node) = self.node(name) else {
            return total(format!("there is no node {name}"));
        };
        let conditions = &node.status.conditions;
        let ready = conditions.ready();
        if ready.is_unknown() {
            total(format!("{name} is unreachable: {}", ready.message))
        } else if let Some(condition) = conditions.find_true("NetworkUnavailable") {
            total(format!("the pod network of {name} is unavailable: {}", condition.message))
        } else if let Some(condition) = conditions.find_true("MTUTooLarge") {
            partial(format!(
                "large packets to or from node {name} may be dropped: {}",
                condition.message
            ))
        } else if !ready.is_true() {
            partial(format!("{name} is not ready: {}", ready.message))
        } else {
            None
        }
    }
}

fn format_servers(servers: &[Server<'_>]) -> String {
    format_names(&servers.iter().map(Server::name).collect::<Vec<_>>())
}
