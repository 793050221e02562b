//! Decides whether the class of a controller needs its own address.

use podium_restore::{format_key, workload};
use podium_types::gateway::class::{ADDRESS_POOL, ADDRESSES, SERVICE_TYPE, SOURCE_RANGES};
use podium_types::kind::resources;
use podium_types::{LabelSelector, ObjectKey, object};
use serde_json::Value;

use super::super::protection::is_network_rule;
use super::{Contents, Controller, Settings};
use crate::cluster::objects::list;

/// Words that mark a class, a Gateway or a load balancer as one for a private network.
const PRIVATE_WORDS: [&str; 7] =
    ["internal", "private", "intranet", "lan", "vpn", "tailscale", "tailnet"];
/// The ends of the annotations with which a Service requests an address.
const ADDRESS_REQUESTS: [&str; 4] =
    [ADDRESSES, "/loadbalancerips", "lbipam.cilium.io/ips", "io.cilium/lb-ipam-ips"];

/// Adds the class's address settings, and the network restrictions of the controller that the gateway would lose.
pub(super) fn read(
    controller: &Controller<'_>,
    contents: &Contents,
    class: &str,
    settings: &mut Settings,
) {
    read_services(controller, contents, class, settings);
    read_policies(controller, contents, settings);
    if list(controller.container, "/ports").iter().any(|port| port["hostIP"].is_string()) {
        settings.lost_rules.insert("hostIP".to_owned());
    }
}

fn list_namespace<'a>(
    contents: &'a Contents,
    namespace: &'a str,
) -> impl Iterator<Item = (&'a ObjectKey, &'a Value)> {
    contents.iter_all().filter(move |(key, _)| key.namespace == namespace)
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
    let services = list_namespace(contents, &controller.key.namespace).filter(|(key, service)| {
        key.resource == resources::SERVICES
            && workload::is_selected_by(controller.workload, service)
    });
    let services: Vec<&Value> = services.map(|(_, service)| service).collect();
    let is_exposed = |service: &&&Value| {
        service["spec"]["type"] == "LoadBalancer" || !list(service, "/spec/externalIPs").is_empty()
    };
    let mut annotate =
        |name: &str, value: &str| settings.annotations.insert(name.to_owned(), value.to_owned());
    let load_balancers: Vec<&Value> = services.iter().filter(is_exposed).copied().collect();
    let is_on_nodes = controller.uses_node_ports()
        || services.iter().any(|service| service["spec"]["type"] == "NodePort");
    let has_other_controllers =
        contents.iter_all().filter_map(Controller::read).any(|other| other.key != controller.key);
    let service = load_balancers.first().copied().unwrap_or(&Value::Null);
    let spec = &service["spec"];
    let is_private = has_private_word(class)
        || find_private_annotation(service).is_some()
        || spec["loadBalancerClass"].is_string();
    if let Some(address) = find_annotation(service, &ADDRESS_REQUESTS)
        .or(spec["loadBalancerIP"].as_str())
        .or(spec["externalIPs"][0].as_str())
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
    let ranges_in_spec = list(spec, "/loadBalancerSourceRanges").iter().filter_map(Value::as_str);
    let ranges: Vec<&str> =
        ranges_in_spec.chain(find_annotation(service, &["/load-balancer-source-ranges"])).collect();
    if !ranges.is_empty() {
        annotate(SOURCE_RANGES, &ranges.join(","));
    }
    for service in load_balancers.iter().skip(1) {
        settings
            .lost_features
            .insert(format!("the second address, of service/{}", object::name(service)));
    }
    let ports = list(spec, "/ports");
    if !ports.is_empty() && ports.iter().all(|port| port["port"] != 80) {
        settings.lost_rules.insert("a Service without port 80".to_owned());
    }
}

/// Records the network policies that the gateway cannot honour. Those that protect the controller are lost rules, and
/// those that admit the controller but not the gateway to a backend are lost features.
fn read_policies(controller: &Controller<'_>, contents: &Contents, settings: &mut Settings) {
    let objects_in_namespace = || list_namespace(contents, &controller.key.namespace);
    let third_party_policies = objects_in_namespace().filter(|(key, object)| {
        key.resource != resources::NETWORK_POLICIES && is_network_rule(object)
    });
    settings.lost_rules.extend(third_party_policies.map(|(key, _)| format_key(key)));
    let backend_policies = contents.objects.iter().filter(|(key, policy)| {
        key.resource == resources::NETWORK_POLICIES
            && admits_only_controller(policy, controller, contents)
    });
    settings.lost_features.extend(backend_policies.map(|(key, _)| {
        format!(
            "the backends of {} in {}, until that admits kube-system",
            format_key(key),
            key.namespace
        )
    }));
    let policies = objects_in_namespace().filter(|(key, policy)| {
        key.resource == resources::NETWORK_POLICIES && isolates(policy, controller)
    });
    let policies: Vec<&Value> = policies.map(|(_, policy)| policy).collect();
    if restricts_clients(&policies, controller) {
        settings.lost_rules.extend(
            policies.iter().map(|policy| format!("networkpolicy/{}", object::name(policy))),
        );
    }
}

/// Whether the NetworkPolicies of the controller's pods keep some clients from one of its HTTP ports.
fn restricts_clients(policies: &[&Value], controller: &Controller<'_>) -> bool {
    let is_everyone = |peer: &Value| {
        peer["ipBlock"]["cidr"] == "0.0.0.0/0" && peer["ipBlock"]["except"].is_null()
    };
    let rules = policies.iter().flat_map(|policy| list(policy, "/spec/ingress"));
    let open_rules = rules.filter(|rule| {
        list(rule, "/from").is_empty() || list(rule, "/from").iter().any(is_everyone)
    });
    let is_open = |names: &[&str]| {
        let declared = list(controller.container, "/ports")
            .iter()
            .find(|port| names.iter().any(|name| port["name"] == *name));
        let matches_declared = |port: &Value| {
            declared.is_some_and(|container_port| {
                container_port["name"] == port["port"]
                    || container_port["containerPort"] == port["port"]
            })
        };
        open_rules.clone().any(|rule| {
            list(rule, "/ports").is_empty() || list(rule, "/ports").iter().any(matches_declared)
        })
    };
    !is_open(&["http", "web"]) || !is_open(&["https", "websecure"])
}

/// Whether a policy admits the controller's pods but not the gateway, which policies see as a pod in `kube-system`.
fn admits_only_controller(
    policy: &Value,
    controller: &Controller<'_>,
    contents: &Contents,
) -> bool {
    let matches = |selector: &Value, object: &Value| {
        selector.is_object()
            && LabelSelector::from_object(selector).is_ok_and(|selector| selector.matches(object))
    };
    let admits = |namespace: &str, pod: &Value| {
        let namespace = contents.find(&ObjectKey::of_namespace(namespace)).unwrap_or(&Value::Null);
        let mut peers = list(policy, "/spec/ingress").iter().flat_map(|rule| list(rule, "/from"));
        peers.any(|peer| {
            matches(&peer["namespaceSelector"], namespace)
                && (peer["podSelector"].is_null() || matches(&peer["podSelector"], pod))
        })
    };
    admits(&controller.key.namespace, workload::find_template(controller.workload))
        && !admits(podium_types::namespace::SYSTEM, &Value::Null)
}

fn isolates(policy: &Value, controller: &Controller<'_>) -> bool {
    let selector = LabelSelector::from_object(&policy["spec"]["podSelector"]);
    list(policy, "/spec/policyTypes") != ["Egress"]
        && selector
            .is_ok_and(|selector| selector.matches(workload::find_template(controller.workload)))
}

fn find_annotation<'a>(service: &'a Value, ends: &[&str]) -> Option<&'a str> {
    let is_wanted = |(name, value): &(&str, &str)| {
        !value.is_empty() && ends.iter().any(|end| name.to_ascii_lowercase().ends_with(end))
    };
    object::annotations(service).find(is_wanted).map(|(_, value)| value)
}

pub(crate) fn find_private_annotation(service: &Value) -> Option<&str> {
    if service["spec"]["type"] != "LoadBalancer" {
        return None;
    }
    let is_private = |(name, value): &(&str, &str)| {
        let concerns_address =
            ["load-balancer", "loadbalancer", "tailscale"].iter().any(|part| name.contains(part));
        concerns_address
            && *value != "false"
            && (has_private_word(name) || has_private_word(value) || name.contains("source-ranges"))
    };
    object::annotations(service).find(is_private).map(|(name, _)| name)
}

pub(crate) fn has_private_word(name: &str) -> bool {
    name.to_ascii_lowercase()
        .split(|letter: char| !letter.is_alphanumeric())
        .any(|word| PRIVATE_WORDS.contains(&word))
}
