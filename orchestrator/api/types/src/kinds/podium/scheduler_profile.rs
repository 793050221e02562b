//! SchedulerProfile (`podium.dev/v1`, cluster-scoped): scheduler settings for the pods whose `schedulerName` is the
//! profile's name (the counterpart of KubeSchedulerConfiguration).
//!
//! It is an API object rather than a file, because Podium has no component config files and the scheduler may run on
//! any control-plane machine. Extender fields have their Kubernetes names, except that the address is given as for a
//! webhook.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::defaults::{list_items_mut, set_default, text as text_or};
use crate::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use crate::kinds::admissionregistration::matching::{set_client_defaults, validate_client_config};
use crate::object::{child_mut, ensure_map, list_at};
use crate::resource::{ResourceDefinition, Rules, Scope, SystemWrites};
use crate::table::{self, AGE, Column, NAME, age_cell, name, or_none, string};
use crate::validation::{Path, Report, entries, items, text};
use crate::{GroupResource, names};

/// The API resource `schedulerprofiles.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "schedulerprofiles");

/// The bin-packing strategy.
pub const MOST_ALLOCATED: &str = "MostAllocated";
const LEAST_ALLOCATED: &str = "LeastAllocated";
/// Maximum number of scheduler extenders, which are called sequentially for each pod.
const EXTENDERS_MAX: usize = 8;
const WEIGHT_MAX: i64 = 100;
/// Maximum timeout of an extender call, the same as for webhooks.
const TIMEOUT_MAX: Duration = Duration::from_secs(30);
const VERBS: [&str; 3] = ["filterVerb", "prioritizeVerb", "bindVerb"];

/// A named scheduler configuration.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SchedulerProfile {
    pub metadata: ObjectMeta,
    pub spec: SchedulerProfileSpec,
}

/// Node scoring and extender settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SchedulerProfileSpec {
    /// The scoring strategy. [`MOST_ALLOCATED`] prefers the most allocated node, and any other value the least
    /// allocated.
    pub strategy: String,
    pub weights: Weights,
    /// The scheduler extenders, in the order in which they are called.
    pub extenders: Vec<Extender>,
}

/// The non-negative weight of each component of a node's score.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Weights {
    /// The weight for having no untolerated PreferNoSchedule taints.
    pub taints: i64,
    /// The weight of preferred node affinity.
    pub node_affinity: i64,
    /// The weight of preferred inter-pod affinity.
    pub pod_affinity: i64,
    /// The weight of spreading similar pods.
    pub spread: i64,
    /// The weight of the node's resource allocation.
    pub resources: i64,
    /// The weight for already having the pod's images.
    pub images: i64,
}

/// The default scoring weights, similar to Kubernetes': taints weigh most, and explicit pod affinity outweighs default
/// spreading.
impl Default for Weights {
    fn default() -> Self {
        Self { taints: 3, node_affinity: 2, pod_affinity: 3, spread: 2, resources: 1, images: 1 }
    }
}

/// A scheduler extender.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Extender {
    /// The name used in messages.
    pub name: String,
    /// Connection settings, in webhook format.
    pub client_config: Value,
    /// The verb of the filter call, or empty to skip it.
    pub filter_verb: String,
    /// The verb of the scoring call, or empty to skip it.
    pub prioritize_verb: String,
    /// The verb of the bind call, or empty to skip it.
    pub bind_verb: String,
    /// The weight of the extender's scores.
    pub weight: i64,
    /// Whether all nodes pass when the filter call fails.
    pub ignorable: bool,
    /// Whether the extender receives only node names.
    pub node_cache_capable: bool,
    /// The extender is called only for pods that request one of these. Empty means all pods.
    pub managed_resources: Vec<ManagedResource>,
    /// The timeout of one call, such as `5s`.
    pub http_timeout: String,
}

/// An extended resource that an extender manages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ManagedResource {
    /// The resource's name, such as `example.com/gpu`.
    pub name: String,
    /// Whether only the extender checks node capacity for this resource.
    pub ignored_by_scheduler: bool,
}

impl Extender {
    /// The timeout of one call to the extender.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        parse_timeout(&self.http_timeout).unwrap_or(TIMEOUT_MAX)
    }
}

fn parse_timeout(text: &str) -> Option<Duration> {
    let time = Duration::try_from(text.parse::<SignedDuration>().ok()?).ok()?;
    (!time.is_zero() && time <= TIMEOUT_MAX).then_some(time)
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        has_generation: true,
        system_writes: Some(SystemWrites::Admitted),
        ..ResourceDefinition::new(RESOURCE, "SchedulerProfile", ProfileRules)
    }
}

struct ProfileRules;

impl Rules for ProfileRules {
    fn set_defaults(&self, object: &mut Value) {
        let spec = child_mut(ensure_map(object), "spec");
        text_or(spec, "strategy", LEAST_ALLOCATED);
        for extender in list_items_mut(spec, "extenders") {
            set_client_defaults(extender);
            set_default(extender, "weight", 1);
            text_or(extender, "httpTimeout", "5s");
        }
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = &object["spec"];
        let strategies = [LEAST_ALLOCATED, MOST_ALLOCATED];
        report.one_of(&path.child("strategy"), &spec["strategy"], &strategies);
        for (component, value) in entries(spec, "weights") {
            validate_weight(report, &path.child("weights").child(component), value, 0);
        }
        let path = path.child("extenders");
        let extenders = items(spec, "extenders");
        if extenders.len() > EXTENDERS_MAX {
            return report.too_many(&path, extenders.len(), EXTENDERS_MAX);
        }
        for (index, extender) in extenders.iter().enumerate() {
            validate_extender(report, &path.index(index), extender, &extenders[..index]);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Strategy", "Node scoring strategy."),
            string("Extenders", "Scheduler extenders of the profile."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let extenders =
            list_at(object, &["spec", "extenders"]).iter().map(|extender| text(extender, "name"));
        vec![
            name(object),
            table::text(object, &["spec", "strategy"], ""),
            or_none(&extenders.collect::<Vec<_>>().join(",")).into(),
            age_cell(object, now),
        ]
    }
}

fn validate_weight(report: &mut Report, path: &Path<'_>, value: &Value, min: i64) {
    if let Some(number) = value.as_i64().filter(|number| !(min..=WEIGHT_MAX).contains(number)) {
        report.invalid(path, number, &format!("must be between {min} and {WEIGHT_MAX}, inclusive"));
    }
}

/// Validates an extender. `earlier` are the extenders before it in the list.
fn validate_extender(report: &mut Report, path: &Path<'_>, extender: &Value, earlier: &[Value]) {
    report.name(&path.child("name"), &extender["name"], names::dns_subdomain);
    if earlier.iter().any(|other| other["name"] == extender["name"]) {
        report.duplicate(&path.child("name"), extender["name"].clone());
    }
    validate_client_config(report, path, extender);
    if VERBS.iter().all(|verb| text(extender, verb).is_empty()) {
        report.required(path, &format!("one of {} must be set", VERBS.join(", ")));
    }
    for verb in VERBS.into_iter().filter(|verb| !is_path(text(extender, verb))) {
        report.invalid(&path.child(verb), extender[verb].clone(), "must be part of a URL path");
    }
    let binds = |extender: &Value| !text(extender, "bindVerb").is_empty();
    if binds(extender) && earlier.iter().any(binds) {
        report.forbidden(&path.child("bindVerb"), "only one extender can implement bind");
    }
    validate_weight(report, &path.child("weight"), &extender["weight"], 1);
    if parse_timeout(text(extender, "httpTimeout")).is_none() {
        let detail = "must be a duration of at most 30s, such as 500ms";
        report.invalid(&path.child("httpTimeout"), extender["httpTimeout"].clone(), detail);
    }
    for (index, resource) in items(extender, "managedResources").iter().enumerate() {
        let list = path.child("managedResources");
        report.name(&list.index(index).child("name"), &resource["name"], check_extended_resource);
    }
}

fn check_extended_resource(name: &str) -> Vec<String> {
    if name.contains('/') && !name.contains("kubernetes.io/") {
        return names::qualified_name(name);
    }
    vec!["must be the name of an extended resource, such as example.com/gpu".to_owned()]
}

fn is_path(text: &str) -> bool {
    text.chars().all(|letter| letter.is_ascii_alphanumeric() || "/-_.".contains(letter))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::validation;

    #[test]
    fn extender_validation_names_the_invalid_field() {
        let good = json!({"name": "a", "clientConfig": {"url": "https://a.example/x"}, "bindVerb": "bind"});
        let invalid_fields = |extenders: Value| -> Vec<String> {
            let mut object = json!({"metadata": {"name": "p"}, "spec": {"extenders": extenders}});
            ProfileRules.set_defaults(&mut object);
            validation::create(&definition(), &object).into_iter().map(|it| it.field).collect()
        };
        assert_eq!(invalid_fields(json!([good])), [""; 0]);
        let twice = ["spec.extenders[1].name", "spec.extenders[1].bindVerb"];
        assert_eq!(invalid_fields(json!([good, good])), twice);
        for (field, value, named) in [
            ("clientConfig", json!({"url": "http://a.example"}), ".clientConfig.url"),
            ("clientConfig", json!({}), ".clientConfig"),
            ("clientConfig", json!({"service": {"name": "s"}}), ".clientConfig.service.namespace"),
            ("bindVerb", json!(""), ""),
            ("filterVerb", json!("a?b"), ".filterVerb"),
            ("weight", json!(0), ".weight"),
            ("httpTimeout", json!("31s"), ".httpTimeout"),
            ("managedResources", json!([{"name": "cpu"}]), ".managedResources[0].name"),
        ] {
            let mut bad = good.clone();
            bad[field] = value;
            assert_eq!(invalid_fields(json!([bad])), [format!("spec.extenders[0]{named}")]);
        }
    }
}
