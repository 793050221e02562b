//! NodePort allocator for the range 30000 to 32767.
//!
//! A port number belongs to one Service across all protocols. Service ports with the same number and different
//! protocols share a node port, as DNS requires. The health check node port comes from the same range and is never
//! shared.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::kinds::core::service::needs_health_port;
use podium_types::object;
use podium_types::validation::Cause;
use serde_json::{Value, json};

use super::allocation::invalid;

const FIRST: u16 = 30_000;
const LAST: u16 = 32_767;
/// First node port that is preferred for automatic allocation. Lower ports are kept for explicit requests, and
/// allocated last.
const FIRST_DYNAMIC: u16 = 30_086;

const HEALTH_PORT: &str = "healthCheckNodePort";
const FULL: &str = "failed to allocate a nodePort: range is full";

const PORTS: &str = "/claims/node-port/";

pub(super) fn key(port: u64) -> String {
    format!("{PORTS}{port}")
}

/// Whether the Service's type allows node ports.
fn allows_node_ports(spec: &Value) -> bool {
    matches!(object::str_at(spec, &["type"]), Some("NodePort" | "LoadBalancer"))
}

/// Returns a Service's node ports.
pub(super) fn list_node_ports(spec: &Value) -> impl Iterator<Item = u64> {
    let ports = if allows_node_ports(spec) { object::list_at(spec, &["ports"]) } else { &[] };
    let health_port = if needs_health_port(spec) { spec[HEALTH_PORT].as_u64() } else { None };
    ports.iter().map(read_node_port).chain(health_port).filter(|node_port| *node_port > 0)
}

/// Returns a Service port's `nodePort`, or 0 if it has none.
fn read_node_port(port: &Value) -> u64 {
    port.get("nodePort").and_then(Value::as_u64).unwrap_or_default()
}

/// Allocates missing node ports and validates specified ones. `is_free` tests that no other Service has a port.
pub(super) fn assign(spec: &mut Value, random: u128, is_free: impl Fn(u16) -> bool) -> Vec<Cause> {
    let mut causes = assign_service_ports(spec, random, &is_free);
    if needs_health_port(spec) {
        causes.extend(assign_health_port(spec, random, &is_free));
    }
    causes
}

/// Allocates or validates the health check node port, which must differ from the Service's other node ports.
fn assign_health_port(
    spec: &mut Value,
    random: u128,
    is_free: impl Fn(u16) -> bool,
) -> Option<Cause> {
    let field = format!("spec.{HEALTH_PORT}");
    let taken: BTreeSet<u64> =
        object::list_at(spec, &["ports"]).iter().map(read_node_port).collect();
    let is_free = |port: u16| !taken.contains(&u64::from(port)) && is_free(port);
    let requested = &spec[HEALTH_PORT];
    if !requested.is_null() && requested != 0 {
        let reason = check_requested(requested.as_u64().unwrap_or_default(), is_free)?;
        return Some(invalid(&field, requested, &reason));
    }
    let Some(node_port) = list_candidates(random).find(|port| is_free(*port)) else {
        return Some(invalid(&field, &Value::Null, FULL));
    };
    object::ensure_map(spec).insert(HEALTH_PORT.to_owned(), json!(node_port));
    None
}

/// Allocates a node port for each Service port that lacks one, and validates the others. Service ports with the same
/// number share one.
fn assign_service_ports(
    spec: &mut Value,
    random: u128,
    is_free: impl Fn(u16) -> bool,
) -> Vec<Cause> {
    let mut causes = Vec::new();
    if !allows_node_ports(spec) {
        return causes;
    }
    let should_allocate = spec.get("allocateLoadBalancerNodePorts") != Some(&json!(false));
    let mut taken: BTreeSet<u64> = list_node_ports(spec).collect();
    let Some(ports) = spec.get_mut("ports").and_then(Value::as_array_mut) else { return causes };
    let mut node_port_by_service_port: BTreeMap<u64, u64> = BTreeMap::new();
    for port in ports.iter().filter(|port| read_node_port(port) > 0) {
        node_port_by_service_port.entry(read_service_port(port)).or_insert(read_node_port(port));
    }
    for (index, port) in ports.iter_mut().enumerate() {
        let field = format!("spec.ports[{index}].nodePort");
        let requested = read_node_port(port);
        if requested > 0 {
            if let Some(reason) = check_requested(requested, &is_free) {
                causes.push(invalid(&field, &json!(requested), &reason));
            }
            continue;
        }
        if !should_allocate {
            continue;
        }
        let shared = node_port_by_service_port.get(&read_service_port(port)).copied();
        let is_available =
            |candidate: &u16| !taken.contains(&u64::from(*candidate)) && is_free(*candidate);
        let Some(node_port) =
            shared.or_else(|| list_candidates(random).find(is_available).map(u64::from))
        else {
            causes.push(invalid(&field, &Value::Null, FULL));
            break;
        };
        taken.insert(node_port);
        node_port_by_service_port.insert(read_service_port(port), node_port);
        object::ensure_map(port).insert("nodePort".to_owned(), json!(node_port));
    }
    causes
}

fn read_service_port(port: &Value) -> u64 {
    port.get("port").and_then(Value::as_u64).unwrap_or_default()
}

/// Returns all node port numbers in the order in which allocation tries them.
#[allow(clippy::arithmetic_side_effects, reason = "the offset is within the constant range")]
fn list_candidates(random: u128) -> impl Iterator<Item = u16> {
    let start = FIRST_DYNAMIC + (random % u128::from(LAST - FIRST_DYNAMIC + 1)) as u16;
    (start..=LAST).chain(FIRST_DYNAMIC..start).chain(FIRST..FIRST_DYNAMIC)
}

/// Returns why a requested node port cannot be used, if it cannot.
fn check_requested(requested: u64, is_free: impl Fn(u16) -> bool) -> Option<String> {
    match u16::try_from(requested) {
        Ok(port @ FIRST..=LAST) if is_free(port) => None,
        Ok(FIRST..=LAST) => Some("provided port is already allocated".to_owned()),
        _ => Some(format!(
            "provided port is not in the valid range. The range of valid ports is {FIRST}-{LAST}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(kind: &str, ports: Value) -> Value {
        json!({"type": kind, "ports": ports})
    }

    #[test]
    fn each_port_gets_a_distinct_node_port() {
        let mut spec = service("NodePort", json!([{"port": 80}, {"port": 81}, {"port": 82}]));
        assert!(assign(&mut spec, 2681, |port| port != 32_767).is_empty());
        let list_candidates: Vec<u64> = list_node_ports(&spec).collect();
        assert_eq!(list_candidates, [30_086, 30_087, 30_088]);
        assert!(assign(&mut spec, 7, |_| true).is_empty());
        assert_eq!(list_node_ports(&spec).collect::<Vec<_>>(), list_candidates, "they stay");
    }

    #[test]
    fn tcp_and_udp_entries_of_one_service_port_share_a_node_port() {
        let ports = json!([{"port": 53, "protocol": "UDP"}, {"port": 53, "protocol": "TCP", "nodePort": 30_053}]);
        let mut spec = service("NodePort", ports);
        assert!(assign(&mut spec, 0, |_| true).is_empty());
        assert_eq!(list_node_ports(&spec).collect::<Vec<_>>(), [30_053, 30_053]);
    }

    #[test]
    fn explicit_ports_are_validated_and_static_band_is_used_last() {
        let message = |number: u64, free: bool| {
            let mut spec = service("NodePort", json!([{"port": 80, "nodePort": number}]));
            assign(&mut spec, 0, |_| free)
                .pop()
                .map(|cause| format!("{}: {}", cause.field, cause.message))
        };
        assert_eq!(message(30_000, true), None);
        assert_eq!(
            message(30_000, false).as_deref(),
            Some(
                "spec.ports[0].nodePort: Invalid value: 30000: provided port is already allocated"
            )
        );
        assert!(message(80, true).is_some_and(|message| message.ends_with("30000-32767")));
        assert!(message(99_999, true).is_some_and(|message| message.ends_with("30000-32767")));
        let mut spec = service("NodePort", json!([{"port": 80}]));
        assert!(assign(&mut spec, 5, |port| port < FIRST_DYNAMIC).is_empty());
        assert_eq!(list_node_ports(&spec).collect::<Vec<_>>(), [30_000]);
        let mut spec = service("NodePort", json!([{"port": 80}]));
        assert!(assign(&mut spec, 5, |_| false)[0].message.contains("range is full"));
    }

    #[test]
    fn load_balancer_with_local_traffic_policy_gets_its_own_health_check_node_port() {
        let mut spec = service("LoadBalancer", json!([{"port": 80}]));
        spec["externalTrafficPolicy"] = json!("Local");
        for _ in 0..2 {
            assert!(assign(&mut spec, 0, |_| true).is_empty());
            assert_eq!(list_node_ports(&spec).collect::<Vec<_>>(), [30_086, 30_087]);
        }
        for refused in [30_086, 30_500, 80, -1] {
            spec[HEALTH_PORT] = json!(refused);
            let causes = assign(&mut spec, 0, |port| port != 30_500);
            assert_eq!(causes[0].field, "spec.healthCheckNodePort");
        }
    }

    #[test]
    fn node_ports_depend_on_the_service_type() {
        let mut balanced = service("LoadBalancer", json!([{"port": 80}]));
        balanced["allocateLoadBalancerNodePorts"] = json!(false);
        for mut spec in [service("ClusterIP", json!([{"port": 80}])), balanced] {
            assert!(assign(&mut spec, 0, |_| true).is_empty());
            assert_eq!(list_node_ports(&spec).count(), 0);
        }
    }
}
