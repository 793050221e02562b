//! ResourceQuota usage evaluation: which quotas match an object, and how much of each resource it uses.

mod scopes;

pub use scopes::is_in_scope;

use serde_json::Value;

use crate::kinds::resources;
use crate::object::{at, i64_at, list_at, str_at};
use crate::quantity::{self, Quantity};
use crate::requirements::{RequirementKind, ResourceAmounts, effective_spec};
use crate::{GroupResource, ObjectKey, storage};

/// Resources that every container must specify if a quota limits them.
const REQUIRED_PER_CONTAINER: [(&str, RequirementKind, &str); 6] = [
    ("cpu", RequirementKind::Requests, "cpu"),
    ("limits.cpu", RequirementKind::Limits, "cpu"),
    ("limits.memory", RequirementKind::Limits, "memory"),
    ("memory", RequirementKind::Requests, "memory"),
    ("requests.cpu", RequirementKind::Requests, "cpu"),
    ("requests.memory", RequirementKind::Requests, "memory"),
];
/// Resources whose object count can also be limited by their unprefixed name.
const PLAIN_NAMES: [&str; 7] = [
    "configmaps",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "resourcequotas",
    "secrets",
    "services",
];

/// The text between the StorageClass name and the resource name in a per-class quota key.
const OF_CLASS: &str = ".storageclass.storage.k8s.io/";
const DEVICES: &str = ".deviceclass.resource.k8s.io/devices";
/// The most devices that one allocation can hold, which a request for all devices is charged.
const ALLOCATION_MAX: i64 = 32;

/// Returns the usage that an object adds to a ResourceQuota with this spec.
#[must_use]
pub fn charged(spec: &Value, resource: &GroupResource, object: &Value) -> ResourceAmounts {
    if !is_in_scope(spec, resource, object) {
        return ResourceAmounts::new();
    }
    let hard = at(spec, &["hard"]);
    let mut charged = usage(resource, object);
    charged.retain(|name, _| hard.get(name).is_some());
    charged
}

/// Whether a quota with these limits tracks objects of a resource.
#[must_use]
pub fn concerns(hard: &ResourceAmounts, resource: &GroupResource) -> bool {
    if *resource == resources::PODS {
        return true;
    }
    let is_claim_quota = |name: &String| name == "requests.storage" || name.contains(OF_CLASS);
    if *resource == resources::PERSISTENT_VOLUME_CLAIMS && hard.keys().any(is_claim_quota) {
        return true;
    }
    if *resource == resources::RESOURCE_CLAIMS && hard.keys().any(|name| name.ends_with(DEVICES)) {
        return true;
    }
    let count_name = format!("count/{resource}");
    let plain_name = resource.group.is_empty().then_some(&*resource.resource);
    // `services.nodeports` belongs to `services`.
    hard.keys().any(|name| *name == count_name || name.split('.').next() == plain_name)
}

/// Whether an update can change the object's quota usage.
#[must_use]
pub fn may_differ(resource: &GroupResource, old: &Value, new: &Value) -> bool {
    if *resource == resources::PERSISTENT_VOLUME_CLAIMS {
        return claim_usage(old) != claim_usage(new)
            || scopes::attributes_classes(old) != scopes::attributes_classes(new);
    }
    let depends_on_spec = *resource == resources::PODS || *resource == resources::SERVICES;
    depends_on_spec
        && (effective_spec(old) != effective_spec(new) || is_finished(old) != is_finished(new))
}

/// An object's usage, under every name by which a quota can limit it.
fn usage(resource: &GroupResource, object: &Value) -> ResourceAmounts {
    let one = Quantity::from_value(1);
    let mut usage = ResourceAmounts::from([(format!("count/{resource}"), one)]);
    if *resource == resources::PODS {
        if !is_finished(object) {
            usage.extend(pod_usage(&effective_spec(object)));
        }
        return usage;
    }
    if resource.group.is_empty() && PLAIN_NAMES.contains(&&*resource.resource) {
        usage.insert(resource.resource.to_string(), one);
    }
    if *resource == resources::PERSISTENT_VOLUME_CLAIMS {
        usage.extend(claim_usage(object));
    }
    if *resource == resources::RESOURCE_CLAIMS {
        usage.extend(count_devices(object));
    }
    if *resource == resources::SERVICES {
        let allocates_node_ports = object["spec"]["allocateLoadBalancerNodePorts"] != false;
        let ports = list_at(object, &["spec", "ports"])
            .iter()
            .filter(|port| allocates_node_ports || port["nodePort"].as_i64() > Some(0))
            .count();
        let ports = Quantity::from_value(i64::try_from(ports).unwrap_or(i64::MAX));
        let is_load_balancer = str_at(object, &["spec", "type"]) == Some("LoadBalancer");

        if is_load_balancer {
            usage.insert("services.loadbalancers".to_owned(), one);
        }
        if str_at(object, &["spec", "type"]) == Some("NodePort") || is_load_balancer {
            usage.insert("services.nodeports".to_owned(), ports);
        }
    }
    usage
}

/// A PVC's usage. After a request is lowered, the size that the driver may already have allocated is still charged.
fn claim_usage(claim: &Value) -> ResourceAmounts {
    let allocated = quantity::from_value(at(claim, &["status", "allocatedResources", "storage"]));
    let size = storage::requested(claim).max(allocated.unwrap_or(Quantity::ZERO));
    let size = if size.is_integer() { size } else { Quantity::from_value(size.value()) };
    let mut usage = ResourceAmounts::from([("requests.storage".to_owned(), size)]);
    let class = storage::class_of(claim);
    if !class.is_empty() {
        usage.insert(format!("{class}{OF_CLASS}requests.storage"), size);
        usage.insert(format!("{class}{OF_CLASS}persistentvolumeclaims"), Quantity::from_value(1));
    }
    usage
}

/// The usage of a non-terminal pod with this spec.
fn pod_usage(spec: &Value) -> ResourceAmounts {
    let mut usage = ResourceAmounts::from([("pods".to_owned(), Quantity::from_value(1))]);
    for (name, amount) in RequirementKind::Requests.of_pod(spec) {
        let standard = ["cpu", "memory", "ephemeral-storage"].contains(&name.as_str());
        if standard || name.starts_with("hugepages-") {
            usage.insert(name.clone(), amount);
        }
        usage.insert(format!("requests.{name}"), amount);
    }
    for (name, amount) in RequirementKind::Limits.of_pod(spec) {
        if ["cpu", "memory", "ephemeral-storage"].contains(&name.as_str()) {
            usage.insert(format!("limits.{name}"), amount);
        }
    }
    usage
}

/// Whether a pod is in a terminal phase.
fn is_finished(pod: &Value) -> bool {
    matches!(str_at(pod, &["status", "phase"]), Some("Failed" | "Succeeded"))
}

/// Lists the requests and limits that a quota requires but containers omit: `cpu for: a,b; memory for: b`.
#[must_use]
pub fn unspecified(limited: &ResourceAmounts, spec: &Value) -> Option<String> {
    let has_pod_resources = [RequirementKind::Requests, RequirementKind::Limits]
        .iter()
        .any(|kind| !kind.of_container(spec).is_empty());
    if has_pod_resources {
        return None;
    }
    let containers =
        || list_at(spec, &["initContainers"]).iter().chain(list_at(spec, &["containers"]));
    let list_lacking = |kind: RequirementKind, name: &str| {
        let has_amount = |owner: &Value| kind.of_container(owner).contains_key(name);
        let lacking = containers().filter(|container| !has_amount(container));
        let mut names: Vec<&str> =
            lacking.filter_map(|container| str_at(container, &["name"])).collect();
        names.sort_unstable();
        names.join(",")
    };
    let missing = REQUIRED_PER_CONTAINER.iter().filter(|(limit, ..)| limited.contains_key(*limit));
    let missing = missing.map(|(limit, kind, name)| (limit, list_lacking(*kind, name)));
    let missing: Vec<String> = missing
        .filter(|(_, containers)| !containers.is_empty())
        .map(|(limit, containers)| format!("{limit} for: {containers}"))
        .collect();
    (!missing.is_empty()).then(|| missing.join("; "))
}

/// Formats quantities for quota messages: `a=1,b=2`.
#[must_use]
pub fn list(amounts: &ResourceAmounts) -> String {
    let pairs = amounts.iter().map(|(name, amount)| format!("{name}={amount}"));
    pairs.collect::<Vec<_>>().join(",")
}

/// The storage key prefix of a namespace's quotas.
#[must_use]
pub fn prefix(namespace: &str) -> String {
    ObjectKey::prefix(&resources::RESOURCE_QUOTAS, Some(namespace))
}

/// Returns the devices of each class that a ResourceClaim can be allocated at most.
fn count_devices(claim: &Value) -> ResourceAmounts {
    let mut total = ResourceAmounts::new();
    for request in list_at(claim, &["spec", "devices", "requests"]) {
        let mut largest = ResourceAmounts::new();
        for alternative in
            list_at(request, &["firstAvailable"]).iter().chain(request.get("exactly"))
        {
            let count = if alternative["allocationMode"] == "All" {
                ALLOCATION_MAX
            } else {
                i64_at(alternative, &["count"]).unwrap_or(1)
            };
            let class = str_at(alternative, &["deviceClassName"]).unwrap_or_default();
            let entry = largest.entry(format!("{class}{DEVICES}")).or_default();
            *entry = Quantity::from_value(count).max(*entry);
        }
        crate::requirements::add(&mut total, largest);
    }
    total
}

/// Returns whether a quota's stored usage of `resource` may be too low, because release 0.2.0 did not count all of it.
#[must_use]
pub fn needs_recount(spec: &Value, resource: &GroupResource) -> bool {
    let mut limits = spec["hard"].as_object().into_iter().flatten().map(|(name, _)| name);
    *resource == resources::RESOURCE_CLAIMS && limits.any(|name| name.ends_with(DEVICES))
        || *resource == resources::SERVICES && !spec["hard"]["services.nodeports"].is_null()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{is_in_scope, list, unspecified, usage};
    use crate::kinds::resources;
    use crate::requirements::amounts;

    fn pod(spec: &Value) -> Value {
        json!({"metadata": {"name": "p"}, "spec": spec})
    }

    #[test]
    fn pod_usage_is_counted_under_every_resource_name() {
        let container = json!({"name": "c", "resources": {
            "requests": {"cpu": "100m", "example.com/gpu": "1"}, "limits": {"cpu": "200m"},
        }});
        let mut pod = pod(&json!({"containers": [container]}));
        assert_eq!(
            list(&usage(&resources::PODS, &pod)),
            "count/pods=1,cpu=100m,limits.cpu=200m,pods=1,requests.cpu=100m,requests.example.com/gpu=1"
        );
        pod["status"] = json!({"phase": "Succeeded"});
        assert_eq!(list(&usage(&resources::PODS, &pod)), "count/pods=1");
    }

    #[test]
    fn other_objects_are_counted_by_their_resource() {
        let service = json!({"spec": {"type": "LoadBalancer", "ports": [{}, {}]}});
        assert_eq!(
            list(&usage(&resources::SERVICES, &service)),
            "count/services=1,services=1,services.loadbalancers=1,services.nodeports=2"
        );
        let deployment = usage(&resources::DEPLOYMENTS, &json!({}));
        assert_eq!(list(&deployment), "count/deployments.apps=1");
    }

    #[test]
    fn scoped_quota_counts_only_pods_in_all_its_scopes() {
        let best_effort = pod(&json!({"containers": [{}]}));
        let important = pod(&json!({"containers": [{}], "priorityClassName": "high"}));
        let scoped = json!({"scopes": ["BestEffort", "NotTerminating"]});
        assert!(is_in_scope(&scoped, &resources::PODS, &best_effort));
        assert!(!is_in_scope(&scoped, &resources::SECRETS, &json!({})));
        let selected = json!({"scopeSelector": {"matchExpressions": [
            {"scopeName": "PriorityClass", "operator": "In", "values": ["high"]},
        ]}});
        assert!(is_in_scope(&selected, &resources::PODS, &important));
        assert!(!is_in_scope(&selected, &resources::PODS, &best_effort));
        assert!(is_in_scope(&json!({}), &resources::SECRETS, &json!({})));
    }

    #[test]
    fn quota_requires_every_container_to_set_limited_resources() {
        let hard = amounts(&json!({"limits.cpu": "1", "requests.cpu": "1", "pods": "2"}));
        let specified =
            json!({"resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "1"}}, "name": "a"});
        assert_eq!(unspecified(&hard, &json!({"containers": [specified]})), None);
        assert_eq!(
            unspecified(&hard, &json!({"containers": [specified, {"name": "c"}, {"name": "b"}]}))
                .as_deref(),
            Some("limits.cpu for: b,c; requests.cpu for: b,c")
        );
    }
}
