//! What a node may say about volumes: that it has grown one, and which drivers it has.

use podium_store::View;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::node_scope::pvcs;
use podium_types::object::{self, list_at, str_at};
use serde_json::Value;

use super::unchanged;
use crate::stored_objects::lookup;

/// The fields of a claim's status that growing changes on a node.
const GROWTH: [&str; 4] =
    ["capacity", "conditions", "allocatedResources", "allocatedResourceStatuses"];

/// The authorizer has let through the status alone, of a claim of one of the node's pods.
pub(super) fn check_claim(old: Option<&Value>, new: &Value) -> Result<(), String> {
    let Some(old) = old else { return Err("can not create claims".into()) };
    for field in ["labels", "annotations", "finalizers", "ownerReferences"] {
        unchanged(old, new, &["metadata", field], field)?;
    }
    let statuses = [old, new].into_iter().filter_map(|claim| claim["status"].as_object());
    let mut others = statuses.flat_map(|it| it.keys()).filter(|it| !GROWTH.contains(&it.as_str()));
    others.try_for_each(|field| unchanged(old, new, &["status", field], field))
}

/// A volume that a node lists as attached is kept from all others.
pub(super) fn check_attached(old: &Value, new: &Value) -> Result<(), String> {
    let attached = |node| list_at(node, &["status", "volumesAttached"]);
    if attached(new).iter().all(|volume| attached(old).contains(volume)) {
        return Ok(());
    }
    Err("is not allowed to say which volumes it may open".into())
}

/// Volumes of a machine's disks name it by this label. With another's, a node would be given that one's pods, and their Secrets.
pub(super) fn check_hostname(old: &Value, new: &Value) -> Result<(), String> {
    let [before, after] = [old, new].map(|node| object::label(node, "kubernetes.io/hostname"));
    if after == before || after.is_none_or(|name| name == object::name(old)) {
        return Ok(());
    }
    Err("can only have its own name in the label kubernetes.io/hostname".into())
}

/// A CSINode that it writes is its own, and goes with nothing but its Node.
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
        let mut wishes = list_at(&driver, &["spec", "tokenRequests"]).iter();
        wishes.any(|wish| str_at(wish, &["audience"]).unwrap_or_default() == audience)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::authorization::node::storage::tests::{claiming_pod, state};

    #[test]
    fn a_node_says_of_a_claim_only_that_it_has_grown() {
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
    fn a_node_takes_no_volume_by_itself() {
        let (with, without) = (json!({"status": {"volumesAttached": [{"name": "v"}]}}), json!({}));
        assert_eq!(check_attached(&with, &with), Ok(()));
        assert!(check_attached(&without, &with).is_err());
    }

    #[test]
    fn a_node_does_not_pass_for_the_machine_of_another_s_volumes() {
        let n1 = |host: &str| json!({"metadata": {"name": "n1", "labels": {"kubernetes.io/hostname": host}}});
        assert!(check_hostname(&n1("n1"), &n1("n2")).is_err());
        assert_eq!(check_hostname(&n1("n2"), &n1("n2")), Ok(()));
        assert_eq!(check_hostname(&n1("n2"), &n1("n1")), Ok(()));
    }

    #[test]
    fn a_node_lists_its_own_drivers_alone() {
        let of = |name: &str, owner: &str| {
            let owners = json!([{"kind": "Node", "name": owner}]);
            json!({"metadata": {"name": name, "ownerReferences": owners}})
        };
        assert_eq!(check_drivers("n1", None, &of("n1", "n1")), Ok(()));
        assert!(check_drivers("n1", None, &of("n2", "n1")).is_err());
        assert!(check_drivers("n1", None, &of("n1", "n2")).is_err());
    }

    #[test]
    fn tokens_are_given_for_the_drivers_of_a_pods_volumes_as_they_ask() {
        let state = state();
        assert!(driver_wants_token(&claiming_pod("n1", "data"), "vault", &state));
        assert!(!driver_wants_token(&claiming_pod("n1", "data"), "", &state));
        assert!(!driver_wants_token(&claiming_pod("n2", "thief"), "vault", &state));
        let inline = json!({"spec": {"volumes": [{"csi": {"driver": "disks"}}]}});
        assert!(driver_wants_token(&inline, "vault", &state));
    }
}
