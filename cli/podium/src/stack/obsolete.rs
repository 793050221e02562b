//! When the services that the project no longer has are removed. Does no I/O.
//!
//! They serve until the deployment has succeeded, unless they hold something that a new service needs.

use podium_compose::names;
use serde_json::Value;

use super::namespace::{kind_of, label, name_of};
use super::plan::list_mounted_claims;
use crate::cluster::objects::list;

/// Whether an obsolete workload must be gone before `desired` is created or updated. A task, such as a migration, runs
/// beside the services in any case.
pub(super) fn blocks_workload(obsolete: &Value, desired: &Value, is_task: bool) -> bool {
    if name_of(obsolete) == name_of(desired) {
        return true;
    }
    let held_claims = list_mounted_claims([obsolete].into_iter());
    let wanted_claims = list_mounted_claims([desired].into_iter());
    let shares_claim = held_claims.intersection(&wanted_claims).any(|claim| !claim.is_empty());
    (shares_claim && !is_task) || (uses_host_ports(obsolete) && uses_host_ports(desired))
}

fn uses_host_ports(workload: &Value) -> bool {
    let spec = &workload["spec"]["template"]["spec"];
    spec["hostNetwork"] == true
        || list(spec, "/containers/0/ports").iter().any(|port| port["hostPort"].is_number())
}

/// Whether an obsolete object is a Service that is deleted before the others are applied: one that publishes ports of a
/// service that stays, or holds a node port that another is to get.
pub(super) fn blocks_services(obsolete: &Value, desired: &[&Value]) -> bool {
    kind_of(obsolete) == "Service"
        && desired.iter().filter(|object| kind_of(object) == "Service").any(|service| {
            label(service, names::SERVICE) == label(obsolete, names::SERVICE)
                || list(service, "/spec/ports").iter().any(|port| holds_node_port(obsolete, port))
        })
}

/// Whether a Service has the node port that `port` asks for.
pub(super) fn holds_node_port(service: &Value, port: &Value) -> bool {
    port["nodePort"].is_number()
        && list(service, "/spec/ports").iter().any(|held| held["nodePort"] == port["nodePort"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn workload(name: &str, spec: &Value) -> Value {
        json!({"metadata": {"name": name}, "spec": {"template": {"spec": spec}}})
    }

    #[test]
    fn workload_is_in_the_way_only_with_the_same_name_claim_or_host_ports() {
        let secret = json!({"volumes": [{"secret": {}}]});
        let claim = json!({"volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]});
        let host_port = json!({"containers": [{"ports": [{"hostPort": 81}]}]});
        let blocks = |spec: &Value, name, is_task| {
            blocks_workload(&workload("old", spec), &workload(name, spec), is_task)
        };
        assert!(!blocks(&secret, "new", false) && !blocks(&claim, "new", true));
        assert!(
            blocks(&secret, "old", true)
                && blocks(&claim, "new", false)
                && blocks(&host_port, "new", false)
        );
    }

    #[test]
    fn service_of_a_removed_workload_stays_unless_its_node_port_is_needed() {
        let service = |owner: &str, node_port: Option<u16>| json!({"kind": "Service", "metadata": {"labels": {names::SERVICE: owner}}, "spec": {"ports": [{"nodePort": node_port}]}});
        assert!(!blocks_services(&service("old", None), &[&service("new", None)]));
        assert!(blocks_services(&service("old", None), &[&service("old", None)]));
        assert!(blocks_services(&service("old", Some(30001)), &[&service("new", Some(30001))]));
    }
}
