//! Published ports that the host firewall of every machine closes to all outside clients.

use podium_types::kind::resources;
use podium_types::object::{self, list_at};
use podium_types::problem::{PORT_RULES, PortRule};
use serde_json::Value;

use crate::Reason;
use crate::namespace::ObjectCache;
use crate::trouble::Finding;

pub(crate) fn check_service(cache: &ObjectCache<'_>, service: &Value) -> Option<Finding> {
    let field = match service["spec"]["type"].as_str()? {
        "NodePort" => "nodePort",
        "LoadBalancer" => "port",
        _ => return None,
    };
    list_at(service, &["spec", "ports"]).iter().find_map(|port| {
        check_port(
            cache,
            port["protocol"].as_str().unwrap_or("TCP"),
            port[field].as_u64()?.try_into().ok()?,
        )
    })
}

pub(crate) fn check_ingress(cache: &ObjectCache<'_>, ingress: &Value) -> Option<Finding> {
    check_port(cache, "TCP", if list_at(ingress, &["spec", "tls"]).is_empty() { 80 } else { 443 })
}

fn check_port(cache: &ObjectCache<'_>, protocol: &str, port: u16) -> Option<Finding> {
    let is_closed = |rules: &Vec<PortRule>| {
        let mut matching = rules
            .iter()
            .filter(|rule| {
                rule.ports.contains(&port) && rule.protocols.iter().any(|name| name == protocol)
            })
            .peekable();
        matching.peek().is_some() && matching.all(|rule| !rule.open)
    };
    let firewalls = cache.firewalls.get_or_init(|| list_firewalls(cache));
    if firewalls.is_empty() || !firewalls.iter().all(is_closed) {
        return None;
    }
    Some(Finding::new(
        Reason::FirewallBlocks,
        format!("the host firewall of every machine drops {protocol} port {port}"),
        "Add a rule for the port to cluster.firewall.rules with `podium machine patch --all`",
    ))
}

/// Lists each node's rules, or nothing if any node has none.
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
