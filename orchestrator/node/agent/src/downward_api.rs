//! The downward API: resolves `fieldRef` and `resourceFieldRef` to the values of a pod's fields and its containers'
//! resources.

use std::collections::BTreeMap;
use std::net::IpAddr;

use podium_types::k8s::api::core::v1::{
    Container, ObjectFieldSelector, Pod, ResourceFieldSelector,
};
use podium_types::quantity::Quantity;

/// A downward API reference that cannot be resolved.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DownwardApiError {
    #[error("unsupported fieldPath: {0}")]
    UnsupportedField(String),
    #[error("unsupported container resource: {0}")]
    UnsupportedResource(String),
    #[error("container {0} not found")]
    ContainerNotFound(String),
    #[error("downwardAPI item {path} has neither fieldRef nor resourceFieldRef")]
    NoSelector { path: String },
}

/// Downward API inputs that are not in the Pod object.
#[derive(Debug, Clone, Default)]
pub(crate) struct FieldInputs {
    pub(crate) node_name: String,
    pub(crate) host_addresses: Vec<IpAddr>,
    pub(crate) pod_addresses: Vec<IpAddr>,
    /// Defaults for unset limits: the node's allocatable CPU in millicores and memory in bytes.
    pub(crate) allocatable: (i64, i64),
}

/// Resolves a `fieldRef`.
pub(crate) fn field(
    pod: &Pod,
    selector: &ObjectFieldSelector,
    facts: &FieldInputs,
) -> Result<String, DownwardApiError> {
    let path = selector.field_path.as_str();
    let metadata = &pod.metadata;
    let text = |value: &Option<String>| value.clone().unwrap_or_default();
    let list = |addresses: &[IpAddr]| {
        addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    };
    let first =
        |addresses: &[IpAddr]| addresses.first().map(ToString::to_string).unwrap_or_default();
    if let Some((map, key)) = subscript(path) {
        let entries = match map {
            "metadata.labels" => metadata.labels.as_ref(),
            "metadata.annotations" => metadata.annotations.as_ref(),
            _ => return Err(DownwardApiError::UnsupportedField(path.to_owned())),
        };
        return Ok(entries.and_then(|entries| entries.get(key)).cloned().unwrap_or_default());
    }
    Ok(match path {
        "metadata.name" => text(&metadata.name),
        "metadata.namespace" => text(&metadata.namespace),
        "metadata.uid" => text(&metadata.uid),
        "metadata.labels" => lines(metadata.labels.as_ref()),
        "metadata.annotations" => lines(metadata.annotations.as_ref()),
        "spec.nodeName" => facts.node_name.clone(),
        "spec.serviceAccountName" => {
            pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone()).unwrap_or_default()
        }
        "status.hostIP" => first(&facts.host_addresses),
        "status.hostIPs" => list(&facts.host_addresses),
        "status.podIP" => first(&facts.pod_addresses),
        "status.podIPs" => list(&facts.pod_addresses),
        _ => return Err(DownwardApiError::UnsupportedField(path.to_owned())),
    })
}

/// Resolves a `resourceFieldRef`: the container's request or limit, divided by the divisor and rounded up.
pub(crate) fn resource(
    pod: &Pod,
    container: &Container,
    selector: &ResourceFieldSelector,
    facts: &FieldInputs,
) -> Result<String, DownwardApiError> {
    let resources = container.resources.as_ref();
    let limits = resources.and_then(|resources| resources.limits.as_ref());
    let requests = resources.and_then(|resources| resources.requests.as_ref());
    let (container_list, name) = match selector.resource.split_once('.') {
        Some(("limits", name)) => (limits, name),
        Some(("requests", name)) => (requests.or(limits), name),
        Some(_) | None => {
            return Err(DownwardApiError::UnsupportedResource(selector.resource.clone()));
        }
    };
    let pod_limits = pod.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.limits.as_ref());
    // A pod-level limit stands in for a missing container limit.
    let lists =
        [container_list, if selector.resource.starts_with("limits.") { pod_limits } else { None }];
    let amount = lists.into_iter().find_map(|list| Quantity::parse(&list?.get(name)?.0).ok());
    // Without any limit, the node's allocatable amount applies.
    let (allocatable_cpu_milli, allocatable_memory_bytes) = facts.allocatable;
    let milli_amount = match amount {
        Some(amount) => i128::from(amount.milli_value()),
        None if selector.resource.starts_with("requests.") => 0,
        None if name == "cpu" => i128::from(allocatable_cpu_milli),
        None if name == "memory" => i128::from(allocatable_memory_bytes).saturating_mul(1000),
        None => 0,
    };
    let divisor = selector.divisor.as_ref().and_then(|divisor| Quantity::parse(&divisor.0).ok());
    let divisor = match divisor.filter(|divisor| !divisor.is_zero()) {
        Some(divisor) => i128::from(divisor.milli_value()),
        None => 1000,
    };
    let (quotient, remainder) =
        (milli_amount.div_euclid(divisor), milli_amount.rem_euclid(divisor));
    Ok(quotient.saturating_add(i128::from(remainder > 0)).to_string())
}

/// Splits `name['key']` into the name and the key.
fn subscript(path: &str) -> Option<(&str, &str)> {
    let (name, rest) = path.split_once("['")?;
    Some((name, rest.strip_suffix("']")?))
}

/// Formats a map with one line per entry and quoted values.
fn lines(map: Option<&BTreeMap<String, String>>) -> String {
    let lines: Vec<_> =
        map.into_iter().flatten().map(|(key, value)| format!("{key}={value:?}")).collect();
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::{FieldInputs, field, resource};
    use podium_types::k8s::api::core::v1::{
        Container, ObjectFieldSelector, Pod, ResourceFieldSelector,
    };
    use serde_json::json;

    fn facts() -> FieldInputs {
        FieldInputs {
            node_name: "n1".to_owned(),
            host_addresses: vec!["10.0.2.15".parse().expect("an address")],
            pod_addresses: vec!["10.244.0.7".parse().expect("an address")],
            allocatable: (1900, 512 << 20),
        }
    }

    #[test]
    fn field_ref_resolves_pod_fields_by_path() {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"name": "p", "namespace": "ns", "uid": "u", "labels": {"app": "redis", "b": "x\"y"},
                "annotations": {"example.com/a": "1"}},
            "spec": {"containers": [], "serviceAccountName": "sa"}
        }))
        .expect("a pod");
        let cases = [
            ("metadata.name", "p"),
            ("metadata.namespace", "ns"),
            ("metadata.uid", "u"),
            ("metadata.labels['app']", "redis"),
            ("metadata.annotations['example.com/a']", "1"),
            ("metadata.labels['none']", ""),
            ("metadata.labels", "app=\"redis\"\nb=\"x\\\"y\""),
            ("spec.nodeName", "n1"),
            ("spec.serviceAccountName", "sa"),
            ("status.podIP", "10.244.0.7"),
            ("status.hostIP", "10.0.2.15"),
        ];
        for (path, expected) in cases {
            let selector = ObjectFieldSelector {
                field_path: path.to_owned(),
                ..ObjectFieldSelector::default()
            };
            assert_eq!(field(&pod, &selector, &facts()).as_deref(), Ok(expected), "{path}");
        }
        let selector = ObjectFieldSelector {
            field_path: "spec.x".to_owned(),
            ..ObjectFieldSelector::default()
        };
        assert_eq!(
            field(&pod, &selector, &facts()).map_err(|error| error.to_string()),
            Err("unsupported fieldPath: spec.x".to_owned())
        );
    }

    #[test]
    fn resource_field_ref_defaults_to_the_pod_level_limit() {
        let pod = json!({"spec": {"containers": [], "resources": {"limits": {"memory": "1Ki"}}}});
        let pod = serde_json::from_value(pod).expect("a pod");
        let selector =
            serde_json::from_value(json!({"resource": "limits.memory"})).expect("a selector");
        assert_eq!(
            resource(&pod, &Container::default(), &selector, &facts()).as_deref(),
            Ok("1024")
        );
    }

    #[test]
    fn resource_field_ref_rounds_up_and_defaults_to_allocatable() {
        let container: Container = serde_json::from_value(json!({
            "name": "c", "resources": {"limits": {"cpu": "1500m", "memory": "64Mi"}, "requests": {"cpu": "250m"}}
        }))
        .expect("a container");
        let bare = Container::default();
        let cases = [
            (&container, "limits.cpu", "", "2"),
            (&container, "limits.cpu", "1m", "1500"),
            (&container, "limits.memory", "1Mi", "64"),
            (&container, "limits.memory", "", "67108864"),
            (&container, "requests.cpu", "1m", "250"),
            (&bare, "limits.cpu", "1m", "1900"),
            (&bare, "limits.memory", "1Mi", "512"),
            (&bare, "requests.cpu", "", "0"),
        ];
        for (container, name, divisor, expected) in cases {
            let mut selector = ResourceFieldSelector {
                resource: name.to_owned(),
                ..ResourceFieldSelector::default()
            };
            if !divisor.is_empty() {
                selector.divisor =
                    Some(podium_types::k8s::apimachinery::pkg::api::resource::Quantity(
                        divisor.to_owned(),
                    ));
            }
            assert_eq!(
                resource(&Pod::default(), container, &selector, &facts()).as_deref(),
                Ok(expected),
                "{name} / {divisor}"
            );
        }
    }
}
