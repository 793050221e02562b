//! When the services that the project no longer has are removed. Does no I/O.
//!
//! They serve until the deployment has succeeded, unless they hold something that a new service needs.

use std::path::Path;

use super::objects::Object;
use super::plan::list_mounted_claims;

/// Whether an obsolete workload must be gone before `desired` is created or updated. A task, such as a migration, runs
/// beside the services in any case.
pub(super) fn blocks_workload(obsolete: &Object, desired: &Object, is_task: bool) -> bool {
    if obsolete.name() == desired.name() {
        return true;
    }
    let held_claims = list_mounted_claims([obsolete].into_iter());
    let wanted_claims = list_mounted_claims([desired].into_iter());
    let shares_claim = !held_claims.is_disjoint(&wanted_claims);
    let shares_data = shares_claim
        || list_written_paths(obsolete).any(|path| {
            list_written_paths(desired)
                .any(|other| path.starts_with(other) || other.starts_with(path))
        });
    (shares_data && !is_task) || (uses_host_ports(obsolete) && uses_host_ports(desired))
}

fn list_written_paths(object: &Object) -> impl Iterator<Item = &Path> {
    object
        .as_workload()
        .into_iter()
        .flat_map(|workload| workload.spec.template.list_written_host_paths())
        .map(Path::new)
}

fn uses_host_ports(object: &Object) -> bool {
    object.as_workload().is_some_and(|workload| {
        let pod = &workload.spec.template;
        pod.spec.host_network || pod.container().ports.iter().any(|port| port.host_port.is_some())
    })
}

/// Whether an obsolete object is a Service that is deleted before the others are applied: one that publishes ports of a
/// service that stays, or holds a node port that another is to get.
pub(super) fn blocks_services(obsolete: &Object, desired: &[&Object]) -> bool {
    let Some(obsolete) = obsolete.as_service() else { return false };
    desired.iter().filter_map(|object| object.as_service()).any(|service| {
        let is_of_same_service = !service.metadata.service().is_empty()
            && service.metadata.service() == obsolete.metadata.service();
        is_of_same_service || service.spec.ports.iter().any(|port| obsolete.holds_node_port(port))
    })
}

#[cfg(test)]
mod tests {
    use podium_compose::names;
    use serde_json::{Value, json};

    use super::*;

    fn workload(name: &str, spec: &Value) -> Object {
        let workload = json!({"kind": "Deployment", "metadata": {"name": name}, "spec": {"template": {"spec": spec}}});
        workload.try_into().unwrap()
    }

    fn service(owner: &str, node_port: Option<u16>) -> Object {
        let service = json!({"kind": "Service", "metadata": {"labels": {names::SERVICE: owner}}, "spec": {"ports": [{"nodePort": node_port}]}});
        service.try_into().unwrap()
    }

    #[test]
    fn workload_is_in_the_way_only_with_the_same_name_data_or_host_ports() {
        let secret = json!({"volumes": [{"secret": {}}]});
        let claim = json!({"volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]});
        let host_port = json!({"containers": [{"ports": [{"hostPort": 81}]}]});
        let host_path = json!({"volumes": [{"name": "v", "hostPath": {"path": "/var/db"}}], "containers": [{"volumeMounts": [{"name": "v"}]}]});
        let blocks = |spec: &Value, name, is_task| {
            blocks_workload(&workload("old", spec), &workload(name, spec), is_task)
        };
        assert!(!blocks(&secret, "new", false) && !blocks(&claim, "new", true));
        assert!(
            blocks(&secret, "old", true)
                && blocks(&claim, "new", false)
                && blocks(&host_port, "new", false)
                && blocks(&host_path, "new", false)
        );
    }

    #[test]
    fn service_of_a_removed_workload_stays_unless_its_node_port_is_needed() {
        assert!(!blocks_services(&service("old", None), &[&service("new", None)]));
        assert!(blocks_services(&service("old", None), &[&service("old", None)]));
        assert!(blocks_services(&service("old", Some(30001)), &[&service("new", Some(30001))]));
    }
}
