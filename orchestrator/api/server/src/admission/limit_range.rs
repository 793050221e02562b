//! LimitRanger admission plugin. Applies a namespace's default requests and limits to pods, and enforces its
//! LimitRanges on pods and PersistentVolumeClaims.

use futures::future::BoxFuture;
use podium_store::View;
use podium_types::kind::resources;
use podium_types::kinds::core::pod::RESIZE;
use podium_types::problem::WriteRejection;
use podium_types::quantity::Quantity;
use podium_types::requirements::{RequirementKind, ResourceAmounts, amounts};
use podium_types::{ObjectKey, object, storage};
use serde_json::{Map, Value};

use super::{AdmissionRequest, MutatingPlugin, ValidatingPlugin};
use crate::status::Status;

/// Pod annotation that lists the applied defaults.
const ANNOTATION: &str = "kubernetes.io/limit-ranger";
const CONTAINERS: [(&str, &str); 2] =
    [("containers", "container"), ("initContainers", "init container")];

#[derive(Debug)]
pub struct LimitRanger;

impl MutatingPlugin for LimitRanger {
    /// Applies the namespace's default requests and limits to a new pod, and lists them in an annotation.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        pod: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if review.creates(&resources::PODS) {
                let limits = read_limits(review.state, review.namespace);
                let container_limits = limits.iter().filter(|limit| limit["type"] == "Container");
                let changes: Vec<String> =
                    container_limits.flat_map(|limit| apply_defaults(pod, limit)).collect();
                if !changes.is_empty() {
                    let note = format!("LimitRanger plugin set: {}", changes.join("; "));
                    object::set_annotation(pod, ANNOTATION, Some(&note));
                }
            }
            Ok(())
        })
    }
}

impl ValidatingPlugin for LimitRanger {
    /// Rejects a new or resized pod or PVC that violates a LimitRange of its namespace.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        incoming: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let resource = review.resource.storage_resource();
            let is_resized = |old| storage::requested(old) != storage::requested(incoming);
            let check = if *resource == resources::PODS
                && (review.is_creation() || review.subresource == RESIZE)
            {
                check_pod
            } else if *resource == resources::PERSISTENT_VOLUME_CLAIMS
                && (review.is_creation() || review.old.is_some_and(is_resized))
            {
                check_claim
            } else {
                return Ok(());
            };
            let limits = read_limits(review.state, review.namespace);
            let violations: Vec<String> =
                limits.iter().flat_map(|limit| check(incoming, limit)).collect();
            let detail = match violations.as_slice() {
                [] => return Ok(()),
                [only] => only.clone(),
                many => format!("[{}]", many.join(", ")),
            };
            Err(Status::forbidden(&review.resource.names, object::name(incoming), &detail))
        })
    }
}

/// The items of all LimitRanges of a namespace.
fn read_limits(state: &View, namespace: &str) -> Vec<Value> {
    let prefix = ObjectKey::prefix(&resources::LIMIT_RANGES, Some(namespace));
    let ranges = state.range(&prefix);
    let ranges = ranges.filter_map(|record| serde_json::from_slice::<Value>(&record.value).ok());
    ranges.flat_map(|range| object::list_at(&range, &["spec", "limits"]).to_vec()).collect()
}

/// Applies default requests and limits to containers and returns a description of each change.
fn apply_defaults(pod: &mut Value, limit: &Value) -> Vec<String> {
    let mut changes = Vec::new();
    let spec = object::child_mut(object::ensure_map(pod), "spec");
    for (list, container_noun) in CONTAINERS {
        let containers = spec.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
        for container in containers.filter_map(Value::as_object_mut) {
            let name = container.get("name").and_then(Value::as_str).unwrap_or_default().to_owned();
            let resources = object::child_mut(container, "resources");
            for (bound, default_field, bound_noun) in
                [("requests", "defaultRequest", "request"), ("limits", "default", "limit")]
            {
                let filled = fill_missing(resources, bound, &limit[default_field]);
                if !filled.is_empty() {
                    changes.push(format!(
                        "{} {bound_noun} for {container_noun} {name}",
                        filled.join(", ")
                    ));
                }
            }
        }
    }
    changes
}

/// Sets missing quantities and returns their resource names.
fn fill_missing(resources: &mut Map<String, Value>, bound: &str, defaults: &Value) -> Vec<String> {
    let mut filled = Vec::new();
    for (name, amount) in defaults.as_object().into_iter().flatten() {
        let amounts = object::child_mut(resources, bound);
        if !amounts.contains_key(name) {
            amounts.insert(name.clone(), amount.clone());
            filled.push(name.clone());
        }
    }
    filled
}

/// Returns a pod's violations of one LimitRange item.
fn check_pod(pod: &Value, limit: &Value) -> Vec<String> {
    let spec = object::at(pod, &["spec"]);
    match limit["type"].as_str() {
        Some(scope @ "Pod") => {
            let requests = RequirementKind::Requests.of_pod_without_overhead(spec);
            let limits = RequirementKind::Limits.of_pod_without_overhead(spec);
            Requirements { scope, requests: &requests, limits: &limits }.check(limit)
        }
        Some(scope @ "Container") => {
            let mut violations = Vec::new();
            for container in CONTAINERS.iter().flat_map(|(list, _)| object::list_at(spec, &[list]))
            {
                let requests = RequirementKind::Requests.of_container(container);
                let limits = RequirementKind::Limits.of_container(container);
                violations.extend(
                    Requirements { scope, requests: &requests, limits: &limits }.check(limit),
                );
            }
            violations
        }
        _ => Vec::new(),
    }
}

/// Returns a PVC's violations of one LimitRange item. The PVC's request also counts as its limit.
fn check_claim(claim: &Value, limit: &Value) -> Vec<String> {
    const SCOPE: &str = "PersistentVolumeClaim";
    let requested = amounts(object::at(claim, &["spec", "resources", "requests"]));
    if limit["type"] != SCOPE {
        return Vec::new();
    }
    Requirements { scope: SCOPE, requests: &requested, limits: &requested }.check(limit)
}

/// The resource requests and limits of one pod, container or PVC.
struct Requirements<'a> {
    /// The LimitRange item type that applies: `Pod`, `Container` or `PersistentVolumeClaim`.
    scope: &'a str,
    requests: &'a ResourceAmounts,
    limits: &'a ResourceAmounts,
}

impl Requirements<'_> {
    /// Returns the violations of one LimitRange item. Each message states the rule, and then how it is broken.
    fn check(&self, item: &Value) -> Vec<String> {
        let scope = self.scope;
        let mut violations = Vec::new();
        for (name, minimum) in amounts(&item["min"]) {
            if let Some(breach) = self.check_minimum(&name, minimum) {
                let rule = WriteRejection::LimitRange { scope, limit: &minimum.to_string() };
                violations.push(format!("minimum {name}{rule}{breach}"));
            }
        }
        for (name, maximum) in amounts(&item["max"]) {
            if let Some(breach) = self.check_maximum(&name, maximum) {
                let rule = WriteRejection::LimitRange { scope, limit: &maximum.to_string() };
                violations.push(format!("maximum {name}{rule}{breach}"));
            }
        }
        for (name, maximum) in amounts(&item["maxLimitRequestRatio"]) {
            if let Some(breach) = self.check_ratio(&name, maximum) {
                let rule = WriteRejection::LimitRatio { scope, limit: &maximum.to_string() };
                violations.push(format!("{name}{rule}{breach}"));
            }
        }
        violations
    }

    fn check_minimum(&self, resource: &str, minimum: Quantity) -> Option<String> {
        match (self.requests.get(resource), self.limits.get(resource)) {
            (None, _) => Some(".  No request is specified".to_owned()),
            (Some(request), _) if *request < minimum => Some(format!(", but request is {request}")),
            (_, Some(limit)) if *limit < minimum => Some(format!(", but limit is {limit}")),
            _ => None,
        }
    }

    fn check_maximum(&self, resource: &str, maximum: Quantity) -> Option<String> {
        match (self.requests.get(resource), self.limits.get(resource)) {
            (_, None) => Some(".  No limit is specified".to_owned()),
            (_, Some(limit)) if *limit > maximum => Some(format!(", but limit is {limit}")),
            (Some(request), _) if *request > maximum => Some(format!(", but request is {request}")),
            _ => None,
        }
    }

    fn check_ratio(&self, resource: &str, maximum: Quantity) -> Option<String> {
        let nonzero = |amounts: &ResourceAmounts| {
            amounts.get(resource).copied().filter(|amount| !amount.is_zero())
        };
        match (nonzero(self.requests), nonzero(self.limits)) {
            (None, _) => Some(", but no request is specified or request is 0".to_owned()),
            (_, None) => Some(", but no limit is specified or limit is 0".to_owned()),
            (Some(request), Some(limit)) => {
                let ratio = ratio(limit, request);
                (ratio > to_float(maximum)).then(|| format!(", but provided ratio is {ratio:.6}"))
            }
        }
    }
}

#[allow(
    clippy::cast_precision_loss,
    reason = "the ratio is approximate; quantities are far below 2^53"
)]
fn ratio(limit: Quantity, request: Quantity) -> f64 {
    limit.milli_value() as f64 / request.milli_value().max(1) as f64
}

fn to_float(quantity: Quantity) -> f64 {
    ratio(quantity, Quantity::from_value(1))
}
