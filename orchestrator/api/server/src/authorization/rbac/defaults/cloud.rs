//! Default RBAC roles for a cloud-controller-manager that runs each controller under its own ServiceAccount
//! (`--use-service-account-credentials`).

use podium_types::kind::resources;
use podium_types::{GroupResource, namespace};
use serde_json::{Value, json};

use super::{READ, binding, on, role};

/// Returns the default roles and bindings for a cloud-controller-manager.
pub(super) fn objects() -> impl Iterator<Item = (GroupResource, Value)> {
    let change = &["patch", "update"];
    let of_nodes = vec![
        on(&["delete", "get", "list", "patch", "update", "watch"], "", &["nodes"]),
        on(change, "", &["nodes/status"]),
    ];
    let of_services =
        vec![on(READ, "", &["nodes", "services"]), on(change, "", &["services/status"])];
    let both = [("node-controller", of_nodes), ("service-controller", of_services)];
    both.into_iter().flat_map(|(account, mut rules)| {
        let events = |group| on(&["create", "patch", "update"], group, &["events"]);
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
