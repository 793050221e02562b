//! NodeRestriction rules for storage: a node may report volume expansion and its CSI drivers.

use podium_store::View;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::node_scope::pvcs;
use podium_types::object::{self, list_at, str_at};
use serde_json::Value;

use super::unchanged;
use crate::stored_objects::lookup;

/// PVC status fields that node-side expansion changes.
const EXPANSION_FIELDS: [&str; 4] =
    ["capacity", "conditions", "allocatedResources", "allocatedResourceStatuses"];

/// Checks a PVC update. The authorizer has already limited it to the status of a PVC used by one of the node's pods.
pub(super) fn check_claim(old: Option<&Value>, new: &Value) -> Result<(), String> {
    let Some(old) = old else { return Err("can not create PersistentVolumeClaims".into()) };
    for field in ["labels", "annotations", "finalizers", "ownerReferences"] {
        unchanged(old, new, &["metadata", field], field)?;
    }
    let statuses = [old, new].into_iter().filter_map(|claim| claim["status"].as_object());
    let mut others =
        statuses.flat_map(|it| it.keys()).filter(|it| !EXPANSION_FIELDS.contains(&it.as_str()));
    others.try_for_each(|field| unchanged(old, new, &["status", field], field))
}

/// A node may not list additional volumes as attached, since that would block all other nodes from them.
pub(super) fn check_attached(old: &Value, new: &Value) -> Result<(), String> {
    let attached = |node| list_at(node, &["status", "volumesAttached"]);
    if attached(new).iter().all(|volume| attached(old).contains(volume)) {
        return Ok(());
    }
    Err("is not allowed to add to status.volumesAttached".into())
}

/// Local volumes select their node by the hostname label. With another node's value, a node would receive that node's pods and their
/// Secrets.
pub(super) fn check_hostname(old: &Value, new: &Value) -> Result<(), String> {
    let [before, after] = [old, new].map(|node| object::label(node, "kubernetes.io/hostname"));
    if after == before || after.is_none_or(|name| name == object::name(old)) {
        return Ok(());
    }
    Err("can only have its own name in the label kubernetes.io/hostname".into())
}

/// A node may write only its own CSINode, with only its Node as the owner.
pub(super) fn check_drivers(node: &str, old: Option<&Value>, new: &Value) -> Result<(), String> {
    if object::name(old.unwrap_or(new)) != node {
        return Err("can only access CSINode with the same name as the requesting node".into());
    }
    if object::owner_references(new).any(|owner| (owner.kind, owner.name) != ("Node", node)) {
        return Err("can only name its Node as the owner of its CSINode".into());
    }
    Ok(())
}

/// Whether the CSIDriver of one of a pod's volumes asks for tokens of this audience.
pub(super) fn driver_wants_token(pod: &Value, audience: &str, state: &View) -> bool {
    let get = lookup(state);
    let own = list_at(pod, &["spec", "volumes"]).iter().map(|volume| volume["csi"].clone());
    let claimed = pvcs::of(pod)
        .into_iter()
        .filter_map(|claim| Some(pvcs::volume_of(&get(&claim)?, &get)?["spec"]["csi"].clone()));
    let driver = |source: Value| {
        get(&ObjectKey::new(resources::CSI_DRIVERS, "", source["driver"].as_str()?))
    };
    own.chain(claimed).filter_map(driver).any(|driver| {
        let mut token_requests = list_at(&driver, &["spec", "tokenRequests"]).iter();
        token_requests.any(|wish| str_at(wish, &["audience"]).unwrap_or_default() == audience)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::authorization::node::storage::tests::{claiming_pod, state};

    #[test]
    fn node_may_update_only_pvc_expansion_status() {
        let claim = |status: Value| json!({"metadata": {"name": "c"}, "status": status});
        let pending = json!([{"type": "FileSystemResizePending"}]);
        let old = claim(json!({"phase": "Bound", "conditions": pending}));
        let grown = claim(json!({"phase": "Bound", "capacity": {"storage": "2Gi"}}));
        assert_eq!(check_claim(Some(&old), &grown), Ok(()));
        let refused = Err("is not allowed to modify phase".to_owned());
        assert_eq!(check_claim(Some(&old), &claim(json!({"phase": "Lost"}))), refused);
        assert_eq!(check_claim(Some(&old), &claim(json!({}))), refused);
        let mut owned = grown;
        owned["metadata"]["ownerReferences"] = json!([{"uid": "of something that is gone"}]);
        assert!(check_claim(Some(&old), &owned).is_err());
    }

    #[test]
    fn node_cannot_mark_volumes_attached() {
        let (with, without) = (json!({"status": {"volumesAttached": [{"name": "v"}]}}), json!({}));
        assert_eq!(check_attached(&with, &with), Ok(()));
        assert!(check_attached(&without, &with).is_err());
    }

    #[test]
    fn node_cannot_use_another_nodes_hostname_label() {
        let n1 = |host: &str| json!({"metadata": {"name": "n1", "labels": {"kubernetes.io/hostname": host}}});
        assert!(check_hostname(&n1("n1"), &n1("n2")).is_err());
        assert_eq!(check_hostname(&n1("n2"), &n1("n2")), Ok(()));
        assert_eq!(check_hostname(&n1("n2"), &n1("n1")), Ok(()));
    }

    #[test]
    fn node_may_write_only_its_own_csinode() {
        let of = |name: &str, owner: &str| {
            let owners = json!([{"kind": "Node", "name": owner}]);
            json!({"metadata": {"name": name, "ownerReferences": owners}})
        };
        assert_eq!(check_drivers("n1", None, &of("n1", "n1")), Ok(()));
        assert!(check_drivers("n1", None, &of("n2", "n1")).is_err());
        assert!(check_drivers("n1", None, &of("n1", "n2")).is_err());
    }

    #[test]
    fn token_audience_must_be_requested_by_the_pods_csi_driver() {
        let state = state();
        assert!(driver_wants_token(&claiming_pod("n1", "data"), "vault", &state));
        assert!(!driver_wants_token(&claiming_pod("n1", "data"), "", &state));
        assert!(!driver_wants_token(&claiming_pod("n2", "thief"), "vault", &state));
        let inline = json!({"spec": {"volumes": [{"csi": {"driver": "disks"}}]}});
        assert!(driver_wants_token(&inline, "vault", &state));
    }
}
