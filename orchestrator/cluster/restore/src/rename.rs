//! Makes a copy under another name, which takes no traffic or volume from its original, and sends it none.

use podium_remedy::remedy;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::kinds::networking::network_policy::DENY_NAMESPACE;
use podium_types::object;
use podium_views::{PodSpec, Reference, ServiceSpec, decode_lossy};
use serde_json::{Value, json};

use crate::observe::Observation;
use crate::rewrite::{ANNOTATIONS, remove_fields};
use crate::{Item, RestoreError, Role, Stage, State, addresses, format_key, helm, workload};

/// The endings of the kinds that claim a hostname or a port, for the built-in gateway and for other controllers.
const ROUTE_KINDS: [&str; 10] = [
    "Ingress",
    "Gateway",
    "ListenerSet",
    "Route",
    "RouteTCP",
    "RouteUDP",
    "VirtualService",
    "VirtualServer",
    "HTTPProxy",
    "DNSEndpoint",
];
/// The endings of the annotations with which a Service requests an address or a DNS name.
const ADDRESS_ANNOTATIONS: [&str; 8] = [
    "podium.dev/addresses",
    "/loadBalancerIPs",
    "/loadbalancerIPs",
    "/allow-shared-ip",
    "/ips",
    "/lb-ipam-ips",
    "/hostname",
    "/internal-hostname",
];

/// Gives the new name to the named object, whose saved version is `saved`, or to the namespace of its contents. The
/// claims from a StatefulSet's templates follow its name.
pub(crate) fn apply(item: &mut Item, named: &ObjectKey, saved: &Value, new_name: &str) {
    let Item { key, object, .. } = item;
    if let Some((template, ordinal)) = workload::split_claim_name(saved, key) {
        object::set_metadata(
            object,
            "name",
            Some(json!(format!("{template}-{new_name}-{ordinal}"))),
        );
        // The copy adopts the claim if its retention policy says so.
        object::set_metadata(object, "ownerReferences", None);
        item.role = Role::Named;
    } else if key == named {
        object::set_metadata(object, "name", Some(json!(new_name)));
        if key.resource == resources::NAMESPACES {
            object::set_label(object, "kubernetes.io/metadata.name", Some(new_name));
        } else if key.resource == resources::STATEFUL_SETS {
            remove_fields(object, "", &["status"]);
        }
    } else if *named == ObjectKey::of_namespace(&key.namespace) {
        object::set_metadata(object, "namespace", Some(json!(new_name)));
        if object::annotation(object, helm::NAMESPACE) == Some(&named.name) {
            object::set_annotation(object, helm::NAMESPACE, Some(new_name));
        }
        if key.resource == resources::ROLE_BINDINGS {
            let subjects =
                object.get_mut("subjects").and_then(Value::as_array_mut).into_iter().flatten();
            subjects.for_each(|subject| rename_subject(subject, &named.name, new_name));
        }
    } else {
        if item.role == Role::Content || item.is_claim() {
            item.state = State::Skipped("it belongs to the original");
        }
        return;
    }
    let kind = object["kind"].as_str().unwrap_or_default();
    if ROUTE_KINDS.iter().any(|ending| kind.ends_with(ending)) {
        item.state = State::Skipped("a copy would take the hostnames or ports of the original");
    } else if helm::is_record(object) {
        item.state = State::Skipped("Helm would use this record to change the original release");
    } else if key.resource == resources::SERVICES {
        isolate_service(item);
    }
}

/// Returns the policy that keeps the copy of a namespace from connecting to its original, as if the original had it.
/// Secrets and configuration files often have addresses that include the namespace.
pub(crate) fn build_barrier(named: &ObjectKey, new_name: &str) -> Option<(ObjectKey, Value)> {
    if named.resource != resources::NAMESPACES || named.name == new_name {
        return None;
    }
    let original = &named.name;
    let key =
        ObjectKey::new(resources::NETWORK_POLICIES, original, format!("isolate-from-{original}"));
    let dns = json!({
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}},
        "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}},
    });
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": key.name, "namespace": original, "uid": key.name, "annotations": {DENY_NAMESPACE: original}},
        "spec": {"podSelector": {}, "policyTypes": ["Egress"], "egress": [{"to": [{"podSelector": {}}, dns]}]},
    });
    Some((key, policy))
}

pub(crate) fn describe_barrier(barrier: &Item, original: &str) -> String {
    let ObjectKey { namespace, name, .. } = barrier.new_key();
    remedy!(
        "it keeps the copy from connecting to the pods of {original}, but not to other namespaces, published addresses or \
         external systems. To let the copy reach its original: `kubectl delete networkpolicy {name} -n {namespace}`",
        original,
        name,
        namespace
    )
    .to_string()
}

/// A binding can also name the ServiceAccounts of a namespace as users or as a group.
fn rename_subject(subject: &mut Value, old: &str, new: &str) {
    let Reference { name, namespace, .. } = decode_lossy(subject);
    if namespace.as_deref() == Some(old) {
        subject["namespace"] = json!(new);
    } else if name == format!("system:serviceaccounts:{old}") {
        subject["name"] = json!(format!("system:serviceaccounts:{new}"));
    } else if let Some(account) = name.strip_prefix(&format!("system:serviceaccount:{old}:")) {
        subject["name"] = json!(format!("system:serviceaccount:{new}:{account}"));
    }
}

/// Removes from a copied Service everything with which it could take an address or a port from the original.
fn isolate_service(item: &mut Item) {
    let service = &mut item.object;
    addresses::release_cluster_ips(service);
    addresses::release_node_ports(service);
    if let Some(annotations) = service.pointer_mut(ANNOTATIONS).and_then(Value::as_object_mut) {
        annotations
            .retain(|name, _| !ADDRESS_ANNOTATIONS.iter().any(|ending| name.ends_with(ending)));
    }
    let service_type = decode_lossy::<ServiceSpec>(&service["spec"]).r#type;
    let is_node_port = service_type == "NodePort";
    // Any address of a pool may be the one that the original gets back, and a pool of node addresses has only one of each
    // port.
    if service_type == "LoadBalancer" {
        service["spec"]["type"] = json!("ClusterIP");
        item.notes.push(
            "its type is ClusterIP, so that it takes no address from the original".to_owned(),
        );
    }
    if !is_node_port {
        remove_fields(service, "/spec", &["externalTrafficPolicy"]);
    }
    remove_fields(
        service,
        "/spec",
        &[
            "externalIPs",
            "loadBalancerIP",
            "loadBalancerClass",
            "loadBalancerSourceRanges",
            "allocateLoadBalancerNodePorts",
        ],
    );
}

/// Keeps the pods of a copied workload from starting if they would share something with the original's.
pub(crate) fn isolate_workload(item: &mut Item, observed: &Observation) {
    if item.stage() != Stage::Workloads
        || item.new_key() == item.key
        || item.state != State::Planned
    {
        return;
    }
    let Some(shared) = find_shared(item, observed) else { return };
    if item.object["spec"]["replicas"].is_number() {
        item.object["spec"]["replicas"] = json!(0);
        item.notes.push(format!(
            "it is scaled to zero, because its pods would share {shared} with the original"
        ));
    } else if [resources::JOBS, resources::CRON_JOBS].contains(&item.key.resource) {
        item.object["spec"]["suspend"] = json!(true);
        item.notes.push(format!(
            "it is suspended, because its pods would share {shared} with the original"
        ));
    } else {
        item.state = State::Failed(RestoreError::SharedWithOriginal(shared));
    }
}

/// Names something that the pods of a copy would share with the original's: a directory, host ports, a claim or a
/// Service.
fn find_shared(item: &Item, observed: &Observation) -> Option<String> {
    let pod: PodSpec = decode_lossy(&workload::find_template(&item.object)["spec"]);
    let mut directories =
        pod.list_written_volumes().flat_map(|volume| volume.host_path.iter().chain(&volume.nfs));
    if let Some(directory) = directories.next() {
        return Some(format!("the directory {}", directory.path));
    }
    if pod.host_network || pod.declared_ports().any(|port| port.host_port.is_some()) {
        return Some("host ports".to_owned());
    }
    if object::namespace(&item.object) != item.key.namespace {
        return None;
    }
    let claim = workload::list_inputs(&item.object)
        .into_iter()
        .find(|key| key.resource == resources::PERSISTENT_VOLUME_CLAIMS);
    let service = observed
        .list(&resources::SERVICES)
        .find(|(_, service)| workload::is_selected_by(&item.object, service));
    claim.as_ref().or(service.map(|(key, _)| key)).map(format_key)
}
