//! Default RBAC roles for a cloud-controller-manager that runs each controller under its own ServiceAccount
//! (`--use-service-account-credentials`).

use podium_types::kind::resources;
use podium_types::{GroupResource, namespace};
use serde_json::{Value, json};

use super::{READ, allow, binding, role};

/// Returns the default roles and bindings for a cloud-controller-manager.
pub(super) fn objects() -> impl Iterator<Item = (GroupResource, Value)> {
    let change = &["patch", "update"];
    let node_rules = vec![
        allow(&["delete", "get", "list", "patch", "update", "watch"], "", &["nodes"]),
        allow(change, "", &["nodes/status"]),
    ];
    let service_rules =
        vec![allow(READ, "", &["nodes", "services"]), allow(change, "", &["services/status"])];
    let controllers = [("node-controller", node_rules), ("service-controller", service_rules)];
    controllers.into_iter().flat_map(|(account, mut rules)| {
        let events = |group| allow(&["create", "patch", "update"], group, &["events"]);
        rules.extend(["", "events.k8s.io"].map(events));
        let name = format!("system:controller:{account}");
        let subject =
            json!({"kind": "ServiceAccount", "namespace": namespace::SYSTEM, "name": account});
        [
            (resources::CLUSTER_ROLES, role(&name, rules)),
            (resources::CLUSTER_ROLE_BINDINGS, binding(&name, vec![subject])),
        ]
    })
}
