//! Defaulting of pods and pod templates.

use serde_json::{Map, Value, json};

use crate::defaults::{list_items_mut, nonzero, round_quantities, set_default, text};
use crate::object::{child_mut, ensure_map};

use crate::requirements::RequirementKind;

/// Default file mode, `0644`: writable only by the owner.
const VOLUME_MODE: i64 = 0o644;
const TOKEN_SECONDS: i64 = 3600;
const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// Applies the template defaults, plus those that apply only to actual pods.
pub(super) fn set_pod_defaults(object: &mut Value) {
    let spec = child_mut(ensure_map(object), "spec");
    set_spec_defaults(spec);
    set_default(spec, "enableServiceLinks", true);
    // Kubernetes keeps a negative grace period in a template, and makes it one second in a pod.
    if let Some(grace) = spec.get_mut("terminationGracePeriodSeconds")
        && grace.as_i64().is_some_and(i64::is_negative)
    {
        *grace = json!(1);
    }
    let host_network = spec.get("hostNetwork").and_then(Value::as_bool).unwrap_or_default();
    for list in ["initContainers", "containers"] {
        for container in list_items_mut(spec, list) {
            if let Some(Value::Object(resources)) = container.get_mut("resources") {
                default_requests_to_limits(resources);
            }
            if host_network {
                for port in list_items_mut(container, "ports") {
                    let number =
                        port.get("containerPort").and_then(Value::as_i64).unwrap_or_default();
                    nonzero(port, "hostPort", number);
                }
            }
        }
    }
    let status = child_mut(ensure_map(object), "status");
    text(status, "phase", "Pending");
    for list in ["initContainerStatuses", "containerStatuses"] {
        for container in list_items_mut(status, list) {
            round_quantities(container, &["allocatedResources"]);
            if let Some(Value::Object(resources)) = container.get_mut("resources") {
                round_quantities(resources, &["limits", "requests"]);
            }
        }
    }
    default_pod_level_requests(&mut object["spec"]);
}

/// Defaults the pod-level CPU and memory requests of a pod with pod-level limits: to its containers' requests if they
/// have any, and otherwise to the limits.
fn default_pod_level_requests(spec: &mut Value) {
    let mut defaults = RequirementKind::Limits.of_container(spec);
    if defaults.is_empty() {
        return;
    }
    let sums = RequirementKind::Requests.of_containers(spec).into_iter();
    defaults.extend(sums.filter(|(name, _)| name == "cpu" || name == "memory"));
    let requests = child_mut(ensure_map(&mut spec["resources"]), "requests");
    for (name, amount) in defaults {
        requests.entry(name).or_insert_with(|| amount.to_string().into());
    }
}

pub(crate) fn set_template_defaults(template: &mut Map<String, Value>) {
    child_mut(template, "metadata");
    set_spec_defaults(child_mut(template, "spec"));
}

fn set_spec_defaults(spec: &mut Map<String, Value>) {
    text(spec, "dnsPolicy", "ClusterFirst");
    text(spec, "restartPolicy", "Always");
    text(spec, "schedulerName", "default-scheduler");
    set_default(spec, "securityContext", json!({}));
    set_default(spec, "terminationGracePeriodSeconds", 30);
    sync_service_account(spec);
    for list in CONTAINER_LISTS {
        for item in list_items_mut(spec, list) {
            set_container_defaults(item);
        }
    }
    for item in list_items_mut(spec, "volumes") {
        set_volume_defaults(item);
    }
    if let Some(Value::Object(resources)) = spec.get_mut("resources") {
        round_quantities(resources, &["limits", "requests"]);
    }
    round_quantities(spec, &["overhead"]);
}

/// Keeps `serviceAccountName` and its deprecated alias `serviceAccount` in sync.
fn sync_service_account(spec: &mut Map<String, Value>) {
    let named = |field: &str| {
        spec.get(field).filter(|name| name.as_str().is_some_and(|name| !name.is_empty())).cloned()
    };
    if let Some(name) = named("serviceAccountName").or_else(|| named("serviceAccount")) {
        spec.insert("serviceAccountName".to_owned(), name.clone());
        spec.insert("serviceAccount".to_owned(), name);
    }
}

fn set_container_defaults(container: &mut Map<String, Value>) {
    let image = container.get("image").and_then(Value::as_str).unwrap_or_default();
    let policy = pull_policy(image);
    text(container, "imagePullPolicy", policy);
    text(container, "terminationMessagePath", "/dev/termination-log");
    text(container, "terminationMessagePolicy", "File");
    round_quantities(child_mut(container, "resources"), &["limits", "requests"]);
    for port in list_items_mut(container, "ports") {
        text(port, "protocol", "TCP");
    }
    for variable in list_items_mut(container, "env") {
        if let Some(Value::Object(source)) = variable.get_mut("valueFrom") {
            set_reference_defaults(source);
        }
    }
    for field in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(Value::Object(probe)) = container.get_mut(field) {
            set_probe_defaults(probe);
        }
    }
    if let Some(Value::Object(lifecycle)) = container.get_mut("lifecycle") {
        for hook in ["postStart", "preStop"] {
            if let Some(Value::Object(hook)) = lifecycle.get_mut(hook) {
                set_http_get_defaults(hook);
            }
        }
    }
}

/// The default pull policy: Always for an explicit or implied latest tag, and IfNotPresent for any other tag or a
/// digest.
fn pull_policy(image: &str) -> &'static str {
    let (name, digest) =
        image.split_once('@').map_or((image, None), |(name, digest)| (name, Some(digest)));
    let tag = name.rsplit('/').next().and_then(|last| last.split_once(':')).map(|(_, tag)| tag);
    let is_image_id = name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_reference = (1..=255).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-:/[]".contains(&byte));
    match (tag, digest) {
        _ if is_image_id || !is_reference => "IfNotPresent",
        (Some("latest"), _) | (None, None) => "Always",
        _ => "IfNotPresent",
    }
}

fn set_probe_defaults(probe: &mut Map<String, Value>) {
    nonzero(probe, "timeoutSeconds", 1);
    nonzero(probe, "periodSeconds", 10);
    nonzero(probe, "successThreshold", 1);
    nonzero(probe, "failureThreshold", 3);
    set_http_get_defaults(probe);
    if let Some(Value::Object(grpc)) = probe.get_mut("grpc") {
        set_default(grpc, "service", "");
    }
}

fn set_http_get_defaults(handler: &mut Map<String, Value>) {
    if let Some(Value::Object(request)) = handler.get_mut("httpGet") {
        text(request, "path", "/");
        text(request, "scheme", "HTTP");
    }
}

fn set_volume_defaults(volume: &mut Map<String, Value>) {
    if volume.keys().all(|field| field == "name") {
        volume.insert("emptyDir".to_owned(), json!({}));
    }
    for source in ["secret", "configMap", "downwardAPI", "projected"] {
        if let Some(Value::Object(source)) = volume.get_mut(source) {
            set_default(source, "defaultMode", VOLUME_MODE);
        }
    }
    if let Some(Value::Object(image)) = volume.get_mut("image") {
        let policy =
            pull_policy(image.get("reference").and_then(Value::as_str).unwrap_or_default());
        text(image, "pullPolicy", policy);
    }
    if let Some(Value::Object(path)) = volume.get_mut("hostPath") {
        set_default(path, "type", "");
    }
    let claim = volume
        .get_mut("ephemeral")
        .and_then(|ephemeral| ephemeral.pointer_mut("/volumeClaimTemplate/spec"));
    if let Some(Value::Object(claim)) = claim {
        crate::kinds::core::persistent_volume_claim::spec_defaults(claim);
    }
    if let Some(Value::Object(downward)) = volume.get_mut("downwardAPI") {
        set_downward_api_defaults(downward);
    }
    if let Some(Value::Object(projected)) = volume.get_mut("projected") {
        for source in list_items_mut(projected, "sources") {
            if let Some(Value::Object(token)) = source.get_mut("serviceAccountToken") {
                set_default(token, "expirationSeconds", TOKEN_SECONDS);
            }
            if let Some(Value::Object(downward)) = source.get_mut("downwardAPI") {
                set_downward_api_defaults(downward);
            }
        }
    }
}

fn set_downward_api_defaults(downward: &mut Map<String, Value>) {
    for item in list_items_mut(downward, "items") {
        set_reference_defaults(item);
    }
}

/// Defaults the apiVersion of a field reference, and the divisor of a resource reference to whole units.
fn set_reference_defaults(source: &mut Map<String, Value>) {
    if let Some(Value::Object(field)) = source.get_mut("fieldRef") {
        text(field, "apiVersion", "v1");
    }
    if let Some(Value::Object(resource)) = source.get_mut("resourceFieldRef") {
        set_default(resource, "divisor", "0");
    }
}

fn default_requests_to_limits(resources: &mut Map<String, Value>) {
    let Some(Value::Object(limits)) = resources.get("limits").cloned() else { return };
    if limits.is_empty() {
        return;
    }
    let requests = child_mut(resources, "requests");
    for (name, amount) in limits {
        requests.entry(name).or_insert(amount);
    }
}
