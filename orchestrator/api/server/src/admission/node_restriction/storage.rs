//! NodeRestriction rules for storage: a node may report volume expansion and its CSI drivers.

use podium_store::View;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::node_scope::pvcs;
use podium_types::object::{self, list_at, str_at};
use serde_json::Value;

use super::{NodeWriteError, check_unchanged};
use crate::stored_objects::lookup;

/// PVC status fields that node-side expansion changes.
const EXPANSION_FIELDS: [&str; 4] =
    ["capacity", "conditions", "allocatedResources", "allocatedResourceStatuses"];

/// Checks a PVC update. The authorizer has already limited it to the status of a PVC used by one of the node's pods.
pub(super) fn check_claim(old: Option<&Value>, new: &Value) -> Result<(), NodeWriteError> {
    let Some(old) = old else { return Err(NodeWriteError::Creation("PersistentVolumeClaims")) };
    for field in ["labels", "annotations", "finalizers", "ownerReferences"] {
        check_unchanged(old, new, &["metadata", field], field)?;
    }
    let statuses = [old, new].into_iter().filter_map(|claim| claim["status"].as_object());
    let mut other_fields = statuses
        .flat_map(|status| status.keys())
        .filter(|field| !EXPANSION_FIELDS.contains(&field.as_str()));
    other_fields.try_for_each(|field| check_unchanged(old, new, &["status", field], field))
}

/// Rejects a node's attempt to list additional volumes as attached, which would keep all other nodes from using them.
pub(super) fn check_attached(old: &Value, new: &Value) -> Result<(), NodeWriteError> {
    let attached = |node| list_at(node, &["status", "volumesAttached"]);
    if attached(new).iter().all(|volume| attached(old).contains(volume)) {
        return Ok(());
    }
    Err(NodeWriteError::VolumeAttached)
}

/// Allows a node to set its hostname label only to its own name. Local volumes select their node by this label, so with
/// another node's value a node would receive that node's pods and their Secrets.
pub(super) fn check_hostname(old: &Value, new: &Value) -> Result<(), NodeWriteError> {
    let [before, after] = [old, new].map(|node| object::label(node, "kubernetes.io/hostname"));
    if after == before || after.is_none_or(|name| name == object::name(old)) {
        return Ok(());
    }
    Err(NodeWriteError::OtherHostname)
}

/// Checks a node's write to a CSINode. A node may write only its own, and its Node must be the only owner.
pub(super) fn check_drivers(
    node: &str,
    old: Option<&Value>,
    new: &Value,
) -> Result<(), NodeWriteError> {
    if object::name(old.unwrap_or(new)) != node {
        return Err(NodeWriteError::OtherName("CSINode"));
    }
    if object::owner_references(new).any(|owner| (owner.kind, owner.name) != ("Node", node)) {
        return Err(NodeWriteError::OtherOwner);
    }
    Ok(())
}

/// Whether the CSIDriver of one of a pod's volumes asks for tokens of this audience.
pub(super) fn driver_wants_token(pod: &Value, audience: &str, state: &View) -> bool {
    let get = lookup(state);
    let inline_sources =
        list_at(pod, &["spec", "volumes"]).iter().map(|volume| volume["csi"].clone());
    let claimed_sources = pvcs::list_keys(pod)
        .into_iter()
        .filter_map(|claim| Some(pvcs::volume_of(&get(&claim)?, &get)?["spec"]["csi"].clone()));
    let find_driver = |source: Value| {
        get(&ObjectKey::new(resources::CSI_DRIVERS, "", source["driver"].as_str()?))
    };
    inline_sources.chain(claimed_sources).filter_map(find_driver).any(|driver| {
        let mut token_requests = list_at(&driver, &["spec", "tokenRequests"]).iter();
        token_requests.any(|request| str_at(request, &["audience"]).unwrap_or_default() == audience)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::authorization::node::storage::tests::{claiming_pod, state};

    fn as_text(result: Result<(), NodeWriteError>) -> Result<(), String> {
        result.map_err(|error| error.to_string())
    }

    #[test]
    fn node_may_update_only_pvc_expansion_status() {
        let claim = |status: Value| json!({"metadata": {"name": "c"}, "status": status});
        let pending = json!([{"type": "FileSystemResizePending"}]);
        let old = claim(json!({"phase": "Bound", "conditions": pending}));
        let grown = claim(json!({"phase": "Bound", "capacity": {"storage": "2Gi"}}));
        assert_eq!(as_text(check_claim(Some(&old), &grown)), Ok(()));
        let refused = Err("is not allowed to modify phase".to_owned());
        assert_eq!(as_text(check_claim(Some(&old), &claim(json!({"phase": "Lost"})))), refused);
        assert_eq!(as_text(check_claim(Some(&old), &claim(json!({})))), refused);
        let mut owned = grown;
        owned["metadata"]["ownerReferences"] = json!([{"uid": "of something that is gone"}]);
        assert!(check_claim(Some(&old), &owned).is_err());
    }

    #[test]
    fn node_cannot_mark_volumes_attached() {
        let (with, without) = (json!({"status": {"volumesAttached": [{"name": "v"}]}}), json!({}));
        assert_eq!(as_text(check_attached(&with, &with)), Ok(()));
        assert!(check_attached(&without, &with).is_err());
    }

    #[test]
    fn node_cannot_use_another_nodes_hostname_label() {
        let n1 = |host: &str| json!({"metadata": {"name": "n1", "labels": {"kubernetes.io/hostname": host}}});
        assert!(check_hostname(&n1("n1"), &n1("n2")).is_err());
        assert_eq!(as_text(check_hostname(&n1("n2"), &n1("n2"))), Ok(()));
        assert_eq!(as_text(check_hostname(&n1("n2"), &n1("n1"))), Ok(()));
    }

    #[test]
    fn node_may_write_only_its_own_csinode() {
        let of = |name: &str, owner: &str| {
            let owners = json!([{"kind": "Node", "name": owner}]);
            json!({"metadata": {"name": name, "ownerReferences": owners}})
        };
        assert_eq!(as_text(check_drivers("n1", None, &of("n1", "n1"))), Ok(()));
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
