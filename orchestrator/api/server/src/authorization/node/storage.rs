//! Node authorizer rules for storage: objects reachable from its pods' PVCs ([`podium_types::node_scope::pvcs`]), and
//! its own CSINode.

use podium_store::View;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::node_scope::{is_bound_to, pvcs};
use serde_json::Value;

use super::{NodeRequest, find_single_name};
use crate::stored_objects::lookup;

/// Returns true if a storage rule allows the request.
pub(super) fn allows(node: &str, verb: &str, request: NodeRequest<'_>, state: &View) -> bool {
    let resource = request.resource.storage_resource();
    let is_read = matches!((request.subresource, verb), ("", "get" | "list" | "watch"));
    if *resource == resources::CSI_NODES {
        // On create, the name is in the request body.
        let is_own = verb == "create" || find_single_name(request).as_deref() == Some(node);
        return request.subresource.is_empty() && is_own && verb != "deletecollection";
    }
    let key =
        || Some(ObjectKey::new(resource.clone(), request.namespace, find_single_name(request)?));
    if *resource == resources::PERSISTENT_VOLUME_CLAIMS {
        let is_status_access =
            matches!((request.subresource, verb), ("status", "get" | "update" | "patch"));
        return (is_read || is_status_access)
            && key().is_some_and(|key| {
                list_claims(node, Some(request.namespace), state).contains(&key)
            });
    }
    if !is_read || !pvcs::may_be_related(resource) {
        return false;
    }
    let depends_on =
        |claim, key: &ObjectKey| pvcs::related_objects(claim, node, &lookup(state)).contains(key);
    let claims = list_claims(node, None, state);
    key().is_some_and(|key| claims.iter().any(|claim| depends_on(claim, &key)))
}

/// Returns the PVCs of a node's pods, in one namespace or in all.
fn list_claims(node: &str, namespace: Option<&str>, state: &View) -> Vec<ObjectKey> {
    let prefix = ObjectKey::prefix(&resources::PODS, namespace);
    let name = format!("\"{node}\"");
    // A substring check avoids parsing the many pods of other nodes.
    let texts = state.range(&prefix).filter_map(|record| std::str::from_utf8(&record.value).ok());
    let pods = texts.filter(|text| text.contains(&name)).map(serde_json::from_str::<Value>);
    pods.flatten()
        .filter(|pod| is_bound_to(pod, node))
        .flat_map(|pod| pvcs::list_keys(&pod))
        .collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use podium_store::{EphemeralStore, Operation, StoreHandle, Transaction, TransactionId};
    use podium_types::storage::attachment_name;
    use podium_types::{GroupResource, kinds};
    use serde_json::json;

    use super::*;

    pub(crate) fn claiming_pod(node: &str, claim: &str) -> Value {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]);
        let devices = json!([{"name": "d", "resourceClaimName": claim}]);
        json!({"metadata": {"namespace": "ns"}, "spec": {"nodeName": node, "volumes": volumes, "resourceClaims": devices}})
    }

    /// Test state: a pod on n1 uses the PVC `data`, which is bound to the volume `disk`. A pod on n2 uses the PVC
    /// `thief`, which names `disk` but is not bound to it.
    pub(crate) fn state() -> View {
        let claim = |uid| json!({"metadata": {"uid": uid}, "spec": {"volumeName": "disk"}});
        let secret = |name| json!({"namespace": "system", "name": name});
        let volume = json!({"metadata": {"name": "disk"}, "spec": {"claimRef": {"uid": "1"}, "csi": {
            "driver": "disks", "volumeHandle": "h",
            "nodeStageSecretRef": secret("stage"), "controllerPublishSecretRef": secret("attach"),
        }}});
        let driver = json!({"spec": {"tokenRequests": [{"audience": "vault"}]}});
        let put = |(resource, namespace, name, object): (GroupResource, &str, &str, Value)| {
            let key = ObjectKey::new(resource, namespace, name).storage_key().into();
            Operation::Put { key, value: object.to_string().into_bytes().into() }
        };
        let operations = [
            (resources::PODS, "ns", "a", claiming_pod("n1", "data")),
            (resources::PODS, "ns", "b", claiming_pod("n2", "thief")),
            (resources::PERSISTENT_VOLUME_CLAIMS, "ns", "data", claim("1")),
            (resources::PERSISTENT_VOLUME_CLAIMS, "ns", "thief", claim("2")),
            (resources::PERSISTENT_VOLUMES, "", "disk", volume),
            (resources::CSI_DRIVERS, "", "disks", driver),
        ];
        let (store, operations) = (EphemeralStore::default(), operations.map(put).to_vec());
        let transaction = Transaction { id: TransactionId(1), guards: Vec::new(), operations };
        futures::executor::block_on(store.transact(transaction)).expect("committed");
        store.local()
    }

    /// Whether the node may make the request. `path` is `namespace/name/subresource`.
    fn may(node: &str, verb: &str, resource: &GroupResource, path: &str) -> bool {
        let mut parts = path.split('/');
        let [namespace, name, subresource] = [(); 3].map(|()| parts.next().unwrap_or_default());
        let resource = kinds::stored(resource).expect("served");
        let request = NodeRequest { resource, subresource, namespace, name, fields: "" };
        super::super::authorize(node, verb, request, &state()).is_ok()
    }

    #[test]
    fn node_reads_only_objects_reachable_from_its_pvcs() {
        let attachment = format!("/{}", attachment_name("disks", "h", "n1"));
        for (resource, path) in [
            (resources::PERSISTENT_VOLUME_CLAIMS, "ns/data"),
            (resources::RESOURCE_CLAIMS, "ns/data"),
            (resources::PERSISTENT_VOLUMES, "/disk"),
            (resources::VOLUME_ATTACHMENTS, attachment.as_str()),
            (resources::SECRETS, "system/stage"),
        ] {
            assert!(may("n1", "get", &resource, path), "{path}");
            assert!(!may("n2", "get", &resource, path), "{path}");
            assert!(!may("n1", "list", &resource, ""), "{path}");
            for verb in ["update", "patch", "delete"] {
                assert!(!may("n1", verb, &resource, path), "{verb} {path}");
            }
        }
        assert!(!may("n1", "get", &resources::SECRETS, "system/attach"), "it is the controller's");
    }

    #[test]
    fn node_writes_its_pvc_status_and_its_csinode() {
        let claims = resources::PERSISTENT_VOLUME_CLAIMS;
        assert!(may("n1", "update", &claims, "ns/data/status"));
        assert!(!may("n2", "update", &claims, "ns/data/status"));
        assert!(!may("n1", "update", &resources::PERSISTENT_VOLUMES, "/disk/status"));
        assert!(may("n1", "create", &resources::CSI_NODES, ""));
        assert!(may("n1", "update", &resources::CSI_NODES, "/n1"));
        assert!(!may("n1", "update", &resources::CSI_NODES, "/n2"));
    }
}
