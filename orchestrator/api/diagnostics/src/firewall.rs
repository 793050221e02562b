//! Published ports that the host firewall of every machine closes to all outside clients.

use podium_types::kind::resources;
use podium_types::object;
use podium_types::problem::{PORT_RULES, PortRule};
use serde_json::Value;

use crate::Reason;
use crate::namespace::ObjectCache;
use crate::objects::{RoutingObject, Service};
use crate::trouble::Finding;

/// Reports the first published port of a NodePort or LoadBalancer Service that every firewall drops.
pub(crate) fn check_service(cache: &ObjectCache<'_>, service: &Service) -> Option<Finding> {
    service.spec.ports.iter().find_map(|port| {
        let published = match service.spec.r#type.as_str() {
            "NodePort" => port.node_port?,
            "LoadBalancer" => port.port,
            _ => return None,
        };
        check_port(cache, port.protocol_or_tcp(), published)
    })
}

pub(crate) fn check_ingress(cache: &ObjectCache<'_>, ingress: &RoutingObject) -> Option<Finding> {
    check_port(cache, "TCP", if ingress.spec.ingress.tls.is_empty() { 80 } else { 443 })
}

fn check_port(cache: &ObjectCache<'_>, protocol: &str, port: u16) -> Option<Finding> {
    let firewalls = cache.firewalls.get_or_init(|| list_firewalls(cache));
    if firewalls.is_empty() || !firewalls.iter().all(|rules| is_closed(rules, protocol, port)) {
        return None;
    }
    Some(Finding::new(
        Reason::FirewallBlocks,
        format!("the host firewall of every machine drops {protocol} port {port}"),
        "Add a rule for the port to cluster.firewall.rules with `podium machine patch --all -f FILE`. A patch replaces \
         the list, so repeat the existing rules in it",
    ))
}

/// Lists each node's rules. If any node's are absent or unreadable, its ports may be open, so the list is empty.
fn list_firewalls(cache: &ObjectCache<'_>) -> Vec<Vec<PortRule>> {
    let read_rules =
        |node: Value| serde_json::from_str(object::annotation(&node, PORT_RULES)?).ok();
    let mut firewalls = cache
        .objects(&resources::NODES, None)
        .map(read_rules)
        .collect::<Option<Vec<_>>>()
        .unwrap_or_default();
    firewalls.dedup();
    firewalls
}

/// Whether some rules match the port, and none of them has a source.
fn is_closed(rules: &[PortRule], protocol: &str, port: u16) -> bool {
    let mut matching = rules
        .iter()
        .filter(|rule| {
            rule.ports.contains(&port) && rule.protocols.iter().any(|name| name == protocol)
        })
        .peekable();
    matching.peek().is_some() && matching.all(|rule| !rule.open)
}
