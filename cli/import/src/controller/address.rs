//! Decides whether the class of a controller needs its own address.

use podium_restore::{format_key, workload};
use podium_types::gateway::address::has_private_word;
use podium_types::gateway::class::{ADDRESS_POOL, ADDRESSES, SERVICE_TYPE, SOURCE_RANGES};
use podium_types::kind::resources;
use podium_types::{GroupResource, ObjectKey, object};
use podium_views::{Container, Decode, NetworkPolicy, Peer, PolicyPort, PortRef, Service, decode};
use serde_json::Value;

use super::{Contents, Controller, Settings};
use crate::findings::describe_undecodable;
use crate::protection::is_network_rule;

/// The ends of the annotations with which a Service requests an address.
const ADDRESS_REQUESTS: [&str; 4] =
    [ADDRESSES, "/loadbalancerips", "lbipam.cilium.io/ips", "io.cilium/lb-ipam-ips"];

/// Adds the class's address settings, and the network restrictions of the controller that the gateway would lose.
pub(super) fn read(
    controller: &Controller<'_>,
    container: &Container,
    contents: &Contents,
    class: &str,
    settings: &mut Settings,
) {
    read_services(controller, contents, class, settings);
    read_policies(controller, container, contents, settings);
    if container.ports.iter().any(|port| port.host_ip.is_some()) {
        settings.lost_rules.insert("hostIP".to_owned());
    }
}

fn list_namespace<'a>(
    contents: &'a Contents,
    namespace: &'a str,
) -> impl Iterator<Item = (&'a ObjectKey, &'a Value)> {
    contents.iter_all().filter(move |(key, _)| key.namespace == namespace)
}

/// Decodes the objects of one resource in the controller's namespace. One that cannot be decoded may restrict access to
/// the controller, and is recorded as a lost rule.
fn decode_in_namespace<T: Decode + Default>(
    resource: &GroupResource,
    controller: &Controller<'_>,
    contents: &Contents,
    settings: &mut Settings,
) -> Vec<T> {
    let mut decoded = Vec::new();
    let objects = list_namespace(contents, &controller.key.namespace);
    for (key, object) in objects.filter(|(key, _)| key.resource == *resource) {
        match decode(object) {
            Ok(view) => decoded.push(view),
            Err(error) => {
                settings.lost_rules.insert(describe_undecodable(&format_key(key), &error));
            }
        }
    }
    decoded
}

/// Translates the Services in front of the controller into annotations of the class: the address, the address pool or
/// the Service type, and the source ranges. Only the first load balancer is translated; further ones are recorded as
/// lost.
fn read_services(
    controller: &Controller<'_>,
    contents: &Contents,
    class: &str,
    settings: &mut Settings,
) {
    let mut services: Vec<Service> =
        decode_in_namespace(&resources::SERVICES, controller, contents, settings);
    services.retain(|service| selects(service, workload::find_template(controller.workload)));
    let is_exposed = |service: &&Service| {
        service.spec.r#type == "LoadBalancer" || !service.spec.external_ips.is_empty()
    };
    let mut annotate =
        |name: &str, value: &str| settings.annotations.insert(name.to_owned(), value.to_owned());
    let load_balancers: Vec<&Service> = services.iter().filter(is_exposed).collect();
    let is_on_nodes = controller.uses_node_ports()
        || services.iter().any(|service| service.spec.r#type == "NodePort");
    let has_other_controllers =
        contents.iter_all().filter_map(Controller::read).any(|other| other.key != controller.key);
    let no_service = Service::default();
    let service = load_balancers.first().copied().unwrap_or(&no_service);
    let spec = &service.spec;
    let is_private = has_private_word(class)
        || find_private_annotation(service).is_some()
        || spec.load_balancer_class.is_some();
    if let Some(address) = find_annotation(service, &ADDRESS_REQUESTS)
        .or(spec.load_balancer_ip.as_deref())
        .or(spec.external_ips.first().map(String::as_str))
    {
        annotate(ADDRESSES, address);
    } else if let Some(pool) = find_annotation(service, &["/address-pool"]) {
        annotate(ADDRESS_POOL, pool);
    } else if load_balancers.is_empty() && !services.is_empty() && !is_on_nodes {
        annotate(SERVICE_TYPE, "ClusterIP");
    } else if is_private || has_other_controllers {
        // Only the administrator knows which addresses are private.
        annotate(ADDRESS_POOL, class);
    }
    let ranges_in_spec = spec.load_balancer_source_ranges.iter().map(String::as_str);
    let ranges: Vec<&str> =
        ranges_in_spec.chain(find_annotation(service, &["/load-balancer-source-ranges"])).collect();
    if !ranges.is_empty() {
        annotate(SOURCE_RANGES, &ranges.join(","));
    }
    for service in load_balancers.iter().skip(1) {
        settings
            .lost_features
            .insert(format!("the second address, of service/{}", service.metadata.name));
    }
    if !spec.ports.is_empty() && spec.ports.iter().all(|port| port.port != 80) {
        settings.lost_rules.insert("a Service without port 80".to_owned());
    }
}

fn selects(service: &Service, pod: &Value) -> bool {
    let selector = &service.spec.selector;
    !selector.is_empty()
        && selector.iter().all(|(name, value)| object::label(pod, name) == Some(value))
}

/// Records the network policies that the gateway cannot honour. Those that protect the controller are lost rules, and
/// those that admit the controller but not the gateway to a backend are lost features.
fn read_policies(
    controller: &Controller<'_>,
    container: &Container,
    contents: &Contents,
    settings: &mut Settings,
) {
    let third_party_policies =
        list_namespace(contents, &controller.key.namespace).filter(|(key, object)| {
            key.resource != resources::NETWORK_POLICIES && is_network_rule(object)
        });
    settings.lost_rules.extend(third_party_policies.map(|(key, _)| format_key(key)));
    let imported_policies =
        contents.objects.iter().filter(|(key, _)| key.resource == resources::NETWORK_POLICIES);
    for (key, policy) in imported_policies {
        let backends = format!("the backends of {} in {}", format_key(key), key.namespace);
        settings.lost_features.extend(match decode(policy) {
            Ok(policy) => admits_only_controller(&policy, controller, contents)
                .then(|| format!("{backends}, until that admits kube-system")),
            Err(error) => Some(describe_undecodable(&backends, &error)),
        });
    }
    let mut policies: Vec<NetworkPolicy> =
        decode_in_namespace(&resources::NETWORK_POLICIES, controller, contents, settings);
    policies.retain(|policy| isolates(policy, controller));
    if restricts_clients(&policies, container) {
        settings.lost_rules.extend(
            policies.iter().map(|policy| format!("networkpolicy/{}", policy.metadata.name)),
        );
    }
}

/// Whether the NetworkPolicies of the controller's pods keep some clients from one of its HTTP ports.
fn restricts_clients(policies: &[NetworkPolicy], container: &Container) -> bool {
    let is_everyone =
        |peer: &Peer| peer.ip_block.cidr == "0.0.0.0/0" && peer.ip_block.except.is_none();
    let rules = policies.iter().flat_map(|policy| &policy.spec.ingress);
    let open_rules = rules.filter(|rule| rule.from.is_empty() || rule.from.iter().any(is_everyone));
    let is_open = |names: &[&str]| {
        let mut ports = container.ports.iter();
        let declared =
            ports.find(|port| port.name.as_deref().is_some_and(|name| names.contains(&name)));
        let matches_declared = |port: &PolicyPort| match (&port.port, declared) {
            (PortRef::Number(number), Some(declared)) => *number == declared.container_port,
            (PortRef::Name(name), Some(declared)) => declared.name.as_ref() == Some(name),
            (PortRef::Unset, _) | (_, None) => false,
        };
        open_rules.clone().any(|rule| {
            rule.ports.is_empty()
                || rule.ports.iter().filter(|port| port.is_tcp()).any(matches_declared)
        })
    };
    !is_open(&["http", "web"]) || !is_open(&["https", "websecure"])
}

/// Whether a policy admits the controller's pods but not the gateway, which policies see as a pod in `kube-system`.
fn admits_only_controller(
    policy: &NetworkPolicy,
    controller: &Controller<'_>,
    contents: &Contents,
) -> bool {
    let admits = |namespace: &str, pod: &Value| {
        let namespace = contents.find(&ObjectKey::of_namespace(namespace)).unwrap_or(&Value::Null);
        let mut peers = policy.spec.ingress.iter().flat_map(|rule| &rule.from);
        peers.any(|peer| {
            peer.namespace_selector.as_ref().is_some_and(|selector| selector.0.matches(namespace))
                && peer.pod_selector.as_ref().is_none_or(|selector| selector.0.matches(pod))
        })
    };
    admits(&controller.key.namespace, workload::find_template(controller.workload))
        && !admits(podium_types::namespace::SYSTEM, &Value::Null)
}

fn isolates(policy: &NetworkPolicy, controller: &Controller<'_>) -> bool {
    policy.spec.policy_types != ["Egress"]
        && policy.spec.pod_selector.0.matches(workload::find_template(controller.workload))
}

fn find_annotation<'a>(service: &'a Service, ends: &[&str]) -> Option<&'a str> {
    let is_wanted = |(name, value): &(&String, &String)| {
        !value.is_empty() && ends.iter().any(|end| name.to_ascii_lowercase().ends_with(end))
    };
    service.metadata.annotations.iter().find(is_wanted).map(|(_, value)| value.as_str())
}

pub(crate) fn find_private_annotation(service: &Service) -> Option<&str> {
    if service.spec.r#type != "LoadBalancer" {
        return None;
    }
    let is_private = |(name, value): &(&String, &String)| {
        let concerns_address =
            ["load-balancer", "loadbalancer", "tailscale"].iter().any(|part| name.contains(part));
        concerns_address
            && *value != "false"
            && (has_private_word(name) || has_private_word(value) || name.contains("source-ranges"))
    };
    service.metadata.annotations.iter().find(is_private).map(|(name, _)| name.as_str())
}
