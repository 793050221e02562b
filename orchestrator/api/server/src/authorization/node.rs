//! Node authorizer, as in Kubernetes.
//!
//! A node may:
//! - Read Services and their CIDRs, EndpointSlices, Namespaces, ServiceAccounts, ClusterTrustBundles, StubDomains,
//!   NetworkPolicies, PodRosters, Announcements, BGPPeers, the TelemetryExport, Nodes and Machines.
//! - Read its own pods and, by name, the ConfigMaps, Secrets and ResourceClaims that they reference.
//! - Update its own Node, Machine and Lease.
//! - Update the status of its pods, delete them, and request their tokens and certificates.
//! - Read and delete its own ResourceSlices.
//! - Create Events and increment their counts.
//!
//! [`storage`] covers permissions that derive from its pods' PVCs.
//!
//! Certificates outlive machines and names are reused, so the authenticated machine must still own the node name.
//!
//! The authorizer sees only request attributes. Pod ownership and writable fields are checked by
//! [`crate::admission::NodeRestriction`], which sees the object being written.

pub(crate) mod storage;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_store::View;
use podium_types::canonical::pick;
use podium_types::kind::resources;
use podium_types::kinds::podium::replicated_volume;
use podium_types::node_scope::CLUSTER_WIDE;
use podium_types::selector::FieldSelector;
use podium_types::{ObjectKey, References, Resource, VoterEligibility, namespace, object};
use serde_json::{Value, json};

use crate::authentication::identity;
use crate::stored_objects::lookup;

/// Attributes of a node's request.
#[derive(Clone, Copy)]
pub(super) struct NodeRequest<'a> {
    pub(super) resource: &'a Resource,
    pub(super) subresource: &'a str,
    pub(super) namespace: &'a str,
    /// The object's name. Empty for collections.
    pub(super) name: &'a str,
    /// Field selector of a collection request.
    pub(super) fields: &'a str,
}

/// The reason why the Node authorizer does not allow a request.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Denial {
    /// No rule covers the request. The client is told RBAC's reason instead.
    #[error("no rule of the Node authorizer covers the request")]
    NoRule,
    #[error("there is no machine '{0}' any more")]
    MachineDeleted(String),
    #[error("the machine '{0}' was expelled")]
    MachineExpelled(String),
    #[error("another machine has the name '{0}' now")]
    NameReused(String),
    #[error("node '{0}' may only change its own Node and Machine objects")]
    OtherNode(String),
    #[error("can only access node lease with the same name as the requesting node")]
    OtherLease,
    #[error("can only read resources of this type")]
    ReadOnly,
    #[error("can only read individual objects of this type, by name")]
    NameRequired,
    #[error("no relationship found between node '{0}' and this object")]
    Unrelated(String),
    #[error("can only list/watch {resource} with the field selector spec.nodeName={node}")]
    SelectorRequired { resource: String, node: String },
}

/// Checks that the machine with this UID still owns the node name. Succeeds if the credential has no UID.
pub(super) fn check_owns_name(node: &str, uid: Option<&str>, state: &View) -> Result<(), Denial> {
    let Some(uid) = uid else { return Ok(()) };
    let key = ObjectKey::new(resources::MACHINES, "", node);
    let Some(record) = state.get(&key.storage_key()) else {
        return Err(Denial::MachineDeleted(node.to_owned()));
    };
    let machine: Value = crate::stored::parse(record);
    if object::at(&machine, &["spec", "voting"]) == &json!(VoterEligibility::Expelled) {
        return Err(Denial::MachineExpelled(node.to_owned()));
    }
    let key = object::str_at(&machine, &["spec", "identityKey"]).unwrap_or_default();
    let public_key = STANDARD.decode(key).ok().filter(|key| !key.is_empty());
    if public_key.is_some_and(|key| identity(&key) == uid) {
        return Ok(());
    }
    Err(Denial::NameReused(node.to_owned()))
}

/// Authorizes a node's request, with one rule per resource. Any other object is accessible only if a pod of the node
/// references it or a storage rule allows it.
pub(super) fn authorize(
    node: &str,
    verb: &str,
    request: NodeRequest<'_>,
    state: &View,
) -> Result<(), Denial> {
    let is_read = matches!(verb, "get" | "list" | "watch");
    let is_update = matches!(verb, "update" | "patch");
    let allow_if = |allowed: bool| if allowed { Ok(()) } else { Err(Denial::NoRule) };
    // Console logs and the proxy subresource are for users only.
    let is_object_or_status = matches!(request.subresource, "" | "status");
    let resource = request.resource.storage_resource();
    if [resources::NODES, resources::MACHINES].contains(resource) {
        return match is_update && request.name != node {
            true => Err(Denial::OtherNode(node.to_owned())),
            false => allow_if(is_object_or_status && (is_read || is_update)),
        };
    }
    if *resource == resources::SERVICE_ACCOUNTS {
        // The bound pod is in the request body, so admission checks it.
        let requests_token = (request.subresource, verb) == ("token", "create");
        return allow_if(requests_token || (request.subresource.is_empty() && is_read));
    }
    if CLUSTER_WIDE.contains(resource) {
        return allow_if(is_object_or_status && is_read);
    }
    if *resource == resources::LEASES && request.namespace == namespace::NODE_LEASES {
        return match verb {
            // The name is in the request body, so admission checks it.
            "create" => Ok(()),
            _ if request.name == node => allow_if(is_read || is_update || verb == "delete"),
            _ => Err(Denial::OtherLease),
        };
    }
    if *resource == resources::EVENTS {
        return match verb {
            // A node reads an Event before incrementing its count.
            "get" => allow_event(node, request, state),
            _ => allow_if(verb == "create" || is_update),
        };
    }
    if *resource == resources::PODS {
        return match (request.subresource, verb) {
            ("" | "status", "get") => allow_if_bound_to_node(node, request, state),
            ("", "list" | "watch") => allow_if_selects_node(node, request),
            ("", "delete") | ("status", "update" | "patch") => Ok(()),
            _ => Err(Denial::NoRule),
        };
    }
    if *resource == resources::RESOURCE_CLAIMS && (request.subresource, verb) == ("", "get") {
        return allow_resource_claim(node, request, state);
    }
    if *resource == resources::RESOURCE_SLICES && matches!(verb, "get" | "delete") {
        return allow_if_bound_to_node(node, request, state);
    }
    if *resource == resources::ALLOTMENTS {
        return match (request.subresource, verb) {
            ("", "get") | ("status", "update" | "patch") => {
                allow_if_bound_to_node(node, request, state)
            }
            _ => Err(Denial::NoRule),
        };
    }
    if *resource == resources::REPLICATED_VOLUMES {
        return match (request.subresource, verb) {
            ("", "get") | ("status", "update" | "patch") => allow_volume_node(node, request, state),
            _ => Err(Denial::NoRule),
        };
    }
    if *resource == resources::POD_CERTIFICATE_REQUESTS {
        return match (request.subresource, verb) {
            // The pod is in the request body, so admission checks it.
            ("", "create") => Ok(()),
            ("", "get") => allow_if_bound_to_node(node, request, state),
            ("", "list" | "watch") => allow_if_selects_node(node, request),
            _ => Err(Denial::NoRule),
        };
    }
    let by_reference = match References::may_include(resource) {
        true => allow_referenced(node, is_read, request, state),
        false => Err(Denial::NoRule),
    };
    if by_reference.is_err() && storage::allows(node, verb, request, state) {
        return Ok(());
    }
    by_reference
}

/// Allows reading a single named object while a pod on the node references it.
fn allow_referenced(
    node: &str,
    is_read: bool,
    request: NodeRequest<'_>,
    state: &View,
) -> Result<(), Denial> {
    if !is_read {
        return Err(Denial::ReadOnly);
    }
    match find_single_name(request).as_deref() {
        None => Err(Denial::NameRequired),
        Some(name) if is_referenced(node, NodeRequest { name, ..request }, state) => Ok(()),
        Some(_) => Err(Denial::Unrelated(node.to_owned())),
    }
}

/// Allows reading a ResourceClaim that a pod on the node names or owns. References in a pod's status are ignored,
/// because the node can write them.
fn allow_resource_claim(node: &str, request: NodeRequest<'_>, state: &View) -> Result<(), Denial> {
    let key = ObjectKey::new(resources::RESOURCE_CLAIMS, request.namespace, request.name);
    let claim = lookup(state)(&key).unwrap_or_default();
    let owners = object::list_at(&claim, &["metadata", "ownerReferences"]);
    let prefix = ObjectKey::prefix(&resources::PODS, Some(request.namespace));
    let is_used = state.range(&prefix).filter(|record| is_on(node, &record.value)).any(|record| {
        let pod: Value = crate::stored::parse(record);
        let entries = object::list_at(&pod, &["spec", "resourceClaims"]);
        entries.iter().any(|entry| entry["resourceClaimName"] == request.name)
            || owners.iter().any(|owner| owner["uid"] == object::uid(&pod))
    });
    if is_used { Ok(()) } else { Err(Denial::Unrelated(node.to_owned())) }
}

/// Returns the name of the single requested object, from the path or, as in watches, from the field selector.
fn find_single_name(request: NodeRequest<'_>) -> Option<String> {
    if !request.name.is_empty() {
        return Some(request.name.to_owned());
    }
    let selector = FieldSelector::parse(request.resource, request.fields).ok()?;
    let name = selector.exact("metadata.name").filter(|name| !name.is_empty())?;
    (!request.namespace.is_empty()).then(|| name.to_owned())
}

/// Allows access to a pod, PodCertificateRequest, ResourceSlice or Allotment that is bound to the node.
fn allow_if_bound_to_node(
    node: &str,
    request: NodeRequest<'_>,
    state: &View,
) -> Result<(), Denial> {
    let key = ObjectKey::new(
        request.resource.storage_resource().clone(),
        request.namespace,
        request.name,
    );
    allow_own(node, &key, state)
}

/// Allows access to a ReplicatedVolume that has a replica or a client on the node, or does not exist. Admission rejects
/// the status updates of a client.
fn allow_volume_node(node: &str, request: NodeRequest<'_>, state: &View) -> Result<(), Denial> {
    let key = ObjectKey::new(resources::REPLICATED_VOLUMES, "", request.name);
    let Some(record) = state.get(&key.storage_key()) else { return Ok(()) };
    let volume: Value = crate::stored::parse(record);
    let is_related = replicated_volume::list_nodes(&volume["spec"]).contains(node);
    if is_related { Ok(()) } else { Err(Denial::Unrelated(node.to_owned())) }
}

/// Allows access to an object whose `spec.nodeName` is the node, or that does not exist.
fn allow_own(node: &str, key: &ObjectKey, state: &View) -> Result<(), Denial> {
    let Some(record) = state.get(&key.storage_key()) else { return Ok(()) };
    if is_on(node, &record.value) { Ok(()) } else { Err(Denial::Unrelated(node.to_owned())) }
}

/// Returns true if a stored object's `spec.nodeName` is the node. Parses nothing else, because this runs on every pod
/// status update.
fn is_on(node: &str, stored: &[u8]) -> bool {
    let [spec] = pick(str::from_utf8(stored).unwrap_or_default(), ["spec"]);
    let [name] = pick(spec.unwrap_or_default(), ["nodeName"]);
    name.and_then(|name| serde_json::from_str::<String>(name).ok()).is_some_and(|name| name == node)
}

/// Allows reading Events about the node or its pods. Also allows Events about deleted pods, since those that concern
/// this node came from the node itself.
fn allow_event(node: &str, request: NodeRequest<'_>, state: &View) -> Result<(), Denial> {
    let key = ObjectKey::new(resources::EVENTS, request.namespace, request.name);
    let Some(record) = state.get(&key.storage_key()) else { return Ok(()) };
    let event: Value = crate::stored::parse(record);
    let involved = |field| object::str_at(&event, &["involvedObject", field]).unwrap_or_default();
    match involved("kind") {
        "Node" if involved("name") == node => Ok(()),
        "Pod" => allow_own(
            node,
            &ObjectKey::new(resources::PODS, involved("namespace"), involved("name")),
            state,
        ),
        _ => Err(Denial::Unrelated(node.to_owned())),
    }
}

/// Allows a list or watch that selects only the objects bound to the node.
fn allow_if_selects_node(node: &str, request: NodeRequest<'_>) -> Result<(), Denial> {
    let selector = FieldSelector::parse(request.resource, request.fields);
    if selector.is_ok_and(|selector| selector.exact("spec.nodeName") == Some(node)) {
        return Ok(());
    }
    Err(Denial::SelectorRequired {
        resource: request.resource.names.resource.to_string(),
        node: node.to_owned(),
    })
}

/// Whether a pod on the node names the ConfigMap or Secret.
fn is_referenced(node: &str, request: NodeRequest<'_>, state: &View) -> bool {
    let prefix = ObjectKey::prefix(&resources::PODS, Some(request.namespace));
    state.range(&prefix).filter(|record| is_on(node, &record.value)).any(|record| {
        let Ok(pod) = serde_json::from_slice::<Value>(&record.value) else { return false };
        References::from_pod_spec(&pod["spec"])
            .include(request.resource.storage_resource(), request.name)
    })
}

#[cfg(test)]
mod tests {
    use podium_store::{EphemeralStore, Operation, StoreHandle, Transaction, TransactionId};
    use podium_types::{GroupResource, kinds};

    use super::*;

    /// Test state: pod `p` on n1, which refers to the ConfigMap `seen` and the Secret `key`; pod `q` on n2; and Events
    /// about both pods, about a deleted pod, and about the Nodes n1 and n2.
    fn state() -> View {
        let store = EphemeralStore::default();
        let pod = json!({"spec": {"nodeName": "n1", "volumes": [{"name": "v", "configMap": {"name": "seen"}}],
            "containers": [{"env": [{"valueFrom": {"secretKeyRef": {"name": "key", "key": "k"}}}]}]}});
        let other = json!({"spec": {"nodeName": "n2", "containers": []}});
        let put = |resource: &GroupResource, name: &str, object: &Value| Operation::Put {
            key: ObjectKey::new(resource.clone(), "default", name).storage_key().into(),
            value: object.to_string().into_bytes().into(),
        };
        let mut operations =
            vec![put(&resources::PODS, "p", &pod), put(&resources::PODS, "q", &other)];
        for (name, nodes) in [("own", ["n2", "n1"]), ("other", ["n2", "n3"])] {
            let volume = json!({"spec": {"copies": nodes.map(|it| json!({"nodeName": it}))}});
            let key = ObjectKey::new(resources::REPLICATED_VOLUMES, "", name).storage_key().into();
            operations.push(Operation::Put { key, value: volume.to_string().into_bytes().into() });
        }
        let mounted = json!({"spec": {"export": {"clients": [{"nodeName": "n1"}]}}});
        let key = ObjectKey::new(resources::REPLICATED_VOLUMES, "", "mounted").storage_key().into();
        operations.push(Operation::Put { key, value: mounted.to_string().into_bytes().into() });
        operations.push(put(&resources::RESOURCE_SLICES, "own", &pod));
        operations.push(put(&resources::RESOURCE_SLICES, "other", &other));
        operations.push(put(&resources::ALLOTMENTS, "own", &pod));
        operations.push(put(&resources::ALLOTMENTS, "other", &other));
        for (kind, name) in [
            ("Pod", "p"),
            ("Pod", "q"),
            ("Pod", "gone"),
            ("Node", "n1"),
            ("Node", "n2"),
            ("Lease", "n1"),
        ] {
            let about = json!({"kind": kind, "namespace": "default", "name": name});
            let event = json!({"involvedObject": about});
            operations.push(put(&resources::EVENTS, &format!("{kind}-{name}"), &event));
        }
        let transaction = Transaction { id: TransactionId(1), guards: Vec::new(), operations };
        futures::executor::block_on(store.transact(transaction)).expect("committed");
        store.local()
    }

    /// Looks up the resource of a kind written as `Pod` or `events.k8s.io/Event`.
    fn of(kind: &str) -> &'static Resource {
        let (group, kind) = kind.split_once('/').unwrap_or(("", kind));
        let is = |it: &&std::sync::Arc<Resource>| {
            it.kind.name == kind && (group.is_empty() || it.kind.group == group)
        };
        kinds::served().iter().find(is).expect("served")
    }

    /// Authorizes a node's request. `path` has a form such as `secrets/key`, `pods/p/status` or
    /// `pods?spec.nodeName=n1`.
    fn asks(node: &str, verb: &str, kind: &str, path: &str) -> Result<(), String> {
        let (path, fields) = path.split_once('?').unwrap_or((path, ""));
        let (name, subresource) = path.split_once('/').unwrap_or((path, ""));
        let namespace = match kind {
            "Node" | "Machine" => "",
            "Lease" => namespace::NODE_LEASES,
            _ => "default",
        };
        let request = NodeRequest { resource: of(kind), subresource, namespace, name, fields };
        authorize(node, verb, request, &state()).map_err(|denial| denial.to_string())
    }

    fn ask(verb: &str, kind: &str, path: &str) -> bool {
        asks("n1", verb, kind, path).is_ok()
    }

    #[test]
    fn node_reads_referenced_objects_by_name_only() {
        assert!(ask("get", "ConfigMap", "seen"));
        assert!(!ask("get", "ConfigMap", "other"));
        assert!(ask("get", "Secret", "key"));
        assert!(!ask("get", "Secret", "seen"), "that is a ConfigMap");
        for verb in ["list", "watch"] {
            assert!(!ask(verb, "Secret", ""));
            assert!(!ask(verb, "ConfigMap", ""));
            assert!(ask(verb, "Secret", "?metadata.name=key"));
            for others in
                ["?metadata.name=other", "?metadata.name!=key", "?type=Opaque", "?metadata.name="]
            {
                assert!(!ask(verb, "Secret", others), "{verb} {others}");
            }
            let (resource, subresource, name) = (of("Secret"), "", "");
            let (namespace, fields) = ("", "metadata.name=key,metadata.namespace=default");
            let request = NodeRequest { resource, subresource, namespace, name, fields };
            assert!(authorize("n1", verb, request, &state()).is_err(), "in all namespaces");
        }
        for verb in ["create", "update", "patch", "delete"] {
            assert!(!ask(verb, "Secret", "key"));
        }
        let refused = asks("n2", "get", "Secret", "key").expect_err("it is n1's");
        assert_eq!(refused, "no relationship found between node 'n2' and this object");
    }

    #[test]
    fn only_the_machine_with_the_registered_key_can_act_as_its_node() {
        let store = EphemeralStore::default();
        let put = |name: &str, spec: Value| Operation::Put {
            key: ObjectKey::new(resources::MACHINES, "", name).storage_key().into(),
            value: json!({"spec": spec}).to_string().into_bytes().into(),
        };
        let stolen = json!({"identityKey": "AQI=", "voting": "Expelled"});
        let operations = vec![
            put("n1", json!({"identityKey": "AQI="})),
            put("n2", json!({})),
            put("n4", stolen),
        ];
        let transaction = Transaction { id: TransactionId(1), guards: Vec::new(), operations };
        futures::executor::block_on(store.transact(transaction)).expect("committed");
        let state = store.local();
        let (this, that) = (identity(&[1, 2]), identity(&[3]));
        assert_eq!(this.len(), 64);
        assert_eq!(check_owns_name("n1", Some(&this), &state), Ok(()));
        assert_eq!(check_owns_name("n3", None, &state), Ok(()), "nothing was proven");
        for (node, uid, why) in [
            ("n1", that.as_str(), "another machine has the name 'n1' now"),
            ("n1", "", "another machine has the name 'n1' now"),
            ("n2", &identity(&[]), "another machine has the name 'n2' now"),
            ("n3", &this, "there is no machine 'n3' any more"),
            ("n4", &this, "the machine 'n4' was expelled"),
        ] {
            assert_eq!(
                check_owns_name(node, Some(uid), &state).map_err(|denial| denial.to_string()),
                Err(why.to_owned())
            );
        }
    }

    #[test]
    fn node_updates_its_allotments_but_cannot_create_them() {
        assert!(ask("get", "Allotment", "own") && ask("patch", "Allotment", "own/status"));
        assert!(!ask("get", "Allotment", "other") && !ask("patch", "Allotment", "other/status"));
        for (verb, path) in [("patch", "own"), ("delete", "own"), ("create", ""), ("list", "")] {
            assert!(!ask(verb, "Allotment", path), "{verb} {path}");
        }
    }

    #[test]
    fn node_deletes_only_its_own_resource_slices() {
        assert!(ask("delete", "ResourceSlice", "own"));
        for (verb, path) in
            [("delete", "other"), ("update", "own"), ("create", ""), ("deletecollection", "")]
        {
            assert!(!ask(verb, "ResourceSlice", path), "{verb} {path}");
        }
    }

    #[test]
    fn node_updates_replicated_volumes_that_it_hosts() {
        let ask = |verb, path| ask(verb, "ReplicatedVolume", path);
        assert!(ask("get", "own") && ask("update", "own/status") && ask("get", "mounted"));
        assert!(!ask("get", "other") && !ask("update", "other/status"));
        for (verb, path) in [("update", "own"), ("delete", "own"), ("create", ""), ("list", "")] {
            assert!(!ask(verb, path), "{verb} {path}");
        }
    }

    #[test]
    fn node_reads_its_own_pods() {
        assert!(ask("get", "Pod", "p") && ask("get", "Pod", "p/status"));
        assert!(!ask("get", "Pod", "q"));
        assert!(ask("get", "Pod", "gone"), "the answer is that there is none");
        for verb in ["list", "watch"] {
            assert!(ask(verb, "Pod", "?spec.nodeName=n1,status.phase=Running"));
            for all in ["", "?spec.nodeName=n2", "?spec.nodeName!=n1", "?status.phase=Running"] {
                assert!(!ask(verb, "Pod", all), "{verb} {all}");
            }
        }
    }

    #[test]
    fn node_can_create_and_patch_events_but_read_only_those_about_itself_or_its_pods() {
        for kind in ["Event", "events.k8s.io/Event"] {
            assert!(ask("create", kind, "") && ask("patch", kind, "Pod-p"));
            for about in ["Pod-p", "Pod-gone", "Node-n1", "none"] {
                assert!(ask("get", kind, about), "{about}");
            }
            for about in ["Pod-q", "Node-n2", "Lease-n1"] {
                assert!(!ask("get", kind, about), "{about}");
            }
            assert!(
                !ask("list", kind, "") && !ask("watch", kind, "") && !ask("delete", kind, "Pod-p")
            );
        }
    }

    #[test]
    fn node_cannot_create_or_exec_into_pods() {
        for (verb, path) in [
            ("create", ""),
            ("update", "p"),
            ("patch", "p"),
            ("deletecollection", "?spec.nodeName=n1"),
            ("create", "p/binding"),
            ("create", "p/eviction"),
            ("create", "p/exec"),
            ("get", "p/exec"),
            ("create", "p/attach"),
            ("get", "p/log"),
            ("get", "p/proxy"),
        ] {
            assert!(!ask(verb, "Pod", path), "{verb} {path}");
        }
        assert!(ask("get", "Service", "web") && !ask("get", "Service", "web/proxy"));
        assert!(!ask("get", "Node", "n1/proxy"));
        assert!(!ask("create", "Deployment", ""));
    }

    #[test]
    fn node_can_update_only_its_own_node_machine_and_lease() {
        for kind in ["Node", "Machine"] {
            for path in ["n1", "n1/status"] {
                assert!(ask("patch", kind, path) && ask("update", kind, path));
            }
            for path in ["n2", "n2/status"] {
                assert!(!ask("patch", kind, path) && !ask("update", kind, path));
            }
            assert!(ask("watch", kind, "") && ask("get", kind, "n2"));
            assert!(!ask("create", kind, ""), "a voter makes it, for who joins");
            assert!(!ask("delete", kind, "n1"));
        }
        for (verb, path) in [("get", "n1/log"), ("get", "n2/report"), ("create", "n1/image")] {
            assert!(!ask(verb, "Machine", path), "{verb} {path}");
        }
        assert!(ask("create", "ServiceAccount", "default/token"));
        assert!(!ask("create", "ServiceAccount", "") && !ask("get", "ServiceAccount", "a/token"));
        assert!(ask("update", "Lease", "n1") && ask("create", "Lease", ""));
        assert!(!ask("update", "Lease", "n2") && !ask("list", "Lease", ""));
    }
}
