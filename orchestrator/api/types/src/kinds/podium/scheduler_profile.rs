//! SchedulerProfile, our own kind: `podium.dev/v1`, cluster-scoped. How the cluster's scheduler places the pods that have its name as
//! their `schedulerName`.
//!
//! Kubernetes has this in a file of its scheduler. Here there are no files, and whichever voter leads has to know it. The fields of an
//! extender are called as they are there, but for its address, which is that of a webhook.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::defaults::{absent, each, text as text_or};
use crate::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use crate::kinds::admissionregistration::matching::{client_config, set_client_defaults};
use crate::object::{child_mut, list_at, map_of};
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::table::{self, AGE, Column, NAME, name, or_none, since_creation, string};
use crate::validation::{Path, Report, entries, items, text};
use crate::{GroupResource, names};

/// `schedulerprofiles.podium.dev`
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "schedulerprofiles");

/// The strategy that fills nodes.
pub const MOST_ALLOCATED: &str = "MostAllocated";
const LEAST_ALLOCATED: &str = "LeastAllocated";
/// They are asked one after the other, about each pod.
const MOST_EXTENDERS: usize = 8;
const HEAVIEST: i64 = 100;
/// As for webhooks.
const LONGEST_CALL: Duration = Duration::from_secs(30);
const VERBS: [&str; 3] = ["filterVerb", "prioritizeVerb", "bindVerb"];

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SchedulerProfile {
    /// Standard metadata.
    pub metadata: ObjectMeta,
    /// How pods are placed.
    pub spec: SchedulerProfileSpec,
}

/// Which of the nodes that fit is the best, and who else is asked.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SchedulerProfileSpec {
    /// [`MOST_ALLOCATED`], or else the emptiest is the best.
    pub strategy: String,
    /// Of the parts of a score.
    pub weights: Weights,
    /// In the order in which they are asked.
    pub extenders: Vec<Extender>,
}

/// How much each part of a node's score counts; none is negative.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Weights {
    /// That no taint asks the pod to stay away.
    pub taints: i64,
    /// What the pod prefers of nodes.
    pub node_affinity: i64,
    /// Which pods it prefers to be near.
    pub pod_affinity: i64,
    /// That few like it are there.
    pub spread: i64,
    /// How empty the node is, or how full.
    pub resources: i64,
    /// That it has the pod's images.
    pub images: i64,
}

/// Much as in Kubernetes: what the node asks for itself counts most, and the company that a pod wants more than the spreading that it
/// gets without asking.
impl Default for Weights {
    fn default() -> Self {
        Self { taints: 3, node_affinity: 2, pod_affinity: 3, spread: 2, resources: 1, images: 1 }
    }
}

/// A server that has a say in where pods run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Extender {
    /// For messages.
    pub name: String,
    /// Where it is, as webhooks say it.
    pub client_config: Value,
    /// Where it says which nodes will do; empty if it does not.
    pub filter_verb: String,
    /// Where it gives them points; empty if it does not.
    pub prioritize_verb: String,
    /// Where it binds pods; empty if it does not.
    pub bind_verb: String,
    /// Of its points.
    pub weight: i64,
    /// Whether a filter that fails lets all nodes pass.
    pub ignorable: bool,
    /// Whether names of nodes are enough for it.
    pub node_cache_capable: bool,
    /// It is asked about pods that request one of these; about all if there are none.
    pub managed_resources: Vec<ManagedResource>,
    /// `5s`
    pub http_timeout: String,
}

/// An extended resource that an extender manages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ManagedResource {
    /// `example.com/gpu`
    pub name: String,
    /// Whether only the extender sees to it that a node has enough.
    pub ignored_by_scheduler: bool,
}

impl Extender {
    /// How long one call may take.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        timeout(&self.http_timeout).unwrap_or(LONGEST_CALL)
    }
}

fn timeout(text: &str) -> Option<Duration> {
    let time = Duration::try_from(text.parse::<SignedDuration>().ok()?).ok()?;
    (!time.is_zero() && time <= LONGEST_CALL).then_some(time)
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        counts_generations: true,
        ..ResourceDefinition::new(RESOURCE, "SchedulerProfile", ProfileRules)
    }
}

struct ProfileRules;

impl Rules for ProfileRules {
    fn set_defaults(&self, object: &mut Value) {
        let spec = child_mut(map_of(object), "spec");
        text_or(spec, "strategy", LEAST_ALLOCATED);
        for extender in each(spec, "extenders") {
            set_client_defaults(extender);
            absent(extender, "weight", 1);
            text_or(extender, "httpTimeout", "5s");
        }
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let (path, spec) = (Path::Root.child("spec"), &object["spec"]);
        let strategies = [LEAST_ALLOCATED, MOST_ALLOCATED];
        report.one_of(&path.child("strategy"), &spec["strategy"], &strategies);
        for (part, value) in entries(spec, "weights") {
            weight(report, &path.child("weights").child(part), value, 0);
        }
        let (path, all) = (path.child("extenders"), items(spec, "extenders"));
        if all.len() > MOST_EXTENDERS {
            return report.too_many(&path, all.len(), MOST_EXTENDERS);
        }
        for (index, it) in all.iter().enumerate() {
            extender(report, &path.index(index), it, &all[..index]);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Strategy", "Whether empty nodes are preferred, or full ones."),
            string("Extenders", "Who is asked about its pods."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let extenders = list_at(object, &["spec", "extenders"]).iter().map(|it| text(it, "name"));
        vec![
            name(object),
            table::text(object, &["spec", "strategy"], ""),
            or_none(&extenders.collect::<Vec<_>>().join(",")).into(),
            since_creation(object, now),
        ]
    }
}

fn weight(report: &mut Report, path: &Path<'_>, value: &Value, least: i64) {
    if let Some(number) = value.as_i64().filter(|it| !(least..=HEAVIEST).contains(it)) {
        report.invalid(path, number, &format!("must be between {least} and {HEAVIEST}, inclusive"));
    }
}

fn extender(report: &mut Report, path: &Path<'_>, it: &Value, before: &[Value]) {
    report.name(&path.child("name"), &it["name"], names::dns_subdomain);
    if before.iter().any(|other| other["name"] == it["name"]) {
        report.duplicate(&path.child("name"), it["name"].clone());
    }
    client_config(report, path, it);
    if VERBS.iter().all(|verb| text(it, verb).is_empty()) {
        report.required(path, &format!("one of {} must be set", VERBS.join(", ")));
    }
    for verb in VERBS.into_iter().filter(|verb| !is_path(text(it, verb))) {
        report.invalid(&path.child(verb), it[verb].clone(), "must be a part of a path");
    }
    let binds = |it: &Value| !text(it, "bindVerb").is_empty();
    if binds(it) && before.iter().any(binds) {
        report.forbidden(&path.child("bindVerb"), "only one extender can implement bind");
    }
    weight(report, &path.child("weight"), &it["weight"], 1);
    if timeout(text(it, "httpTimeout")).is_none() {
        let detail = "must be a duration such as 500ms, of 30s at most";
        report.invalid(&path.child("httpTimeout"), it["httpTimeout"].clone(), detail);
    }
    for (index, resource) in items(it, "managedResources").iter().enumerate() {
        let all = path.child("managedResources");
        report.name(&all.index(index).child("name"), &resource["name"], extended_resource);
    }
}

fn extended_resource(name: &str) -> Vec<String> {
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
    fn what_makes_no_sense_in_an_extender_is_refused_by_its_field() {
        let good = json!({"name": "a", "clientConfig": {"url": "https://a.example/x"}, "bindVerb": "bind"});
        let refused = |extenders: Value| -> Vec<String> {
            let mut object = json!({"metadata": {"name": "p"}, "spec": {"extenders": extenders}});
            ProfileRules.set_defaults(&mut object);
            validation::create(&definition(), &object).into_iter().map(|it| it.field).collect()
        };
        assert_eq!(refused(json!([good])), [""; 0]);
        let twice = ["spec.extenders[1].name", "spec.extenders[1].bindVerb"];
        assert_eq!(refused(json!([good, good])), twice);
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
            assert_eq!(refused(json!([bad])), [format!("spec.extenders[0]{named}")]);
        }
    }
}
