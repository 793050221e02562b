//! Namespace defaulting, validation and annotations.

use std::num::NonZeroU16;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::GroupResource;
use crate::defaults::text as text_or;
use crate::names;
use crate::object::{self, at, child_mut, ensure_map};
use crate::resource::{Action, Deletion, ResourceDefinition, Rules, Scope, Subresource, Verb};
use crate::schema::{MergeMarker, by};
use crate::selector::Field;
use crate::strategy::keep;
use crate::table::{AGE, Column, NAME, age_cell, name, string, text};
use crate::time::PERIOD_SYNTAX;
use crate::trash;
use crate::validation::{Path, Report, items, metadata};

/// The API resource `namespaces`.
pub const RESOURCE: GroupResource = GroupResource::new("", "namespaces");

/// The annotation that makes a namespace a tenant and sets its fair-share weight relative to other tenants.
pub const WEIGHT: &str = "podium.dev/weight";

/// The annotation of `kube-system` that holds the cluster's eviction delay: seconds from a node's last heartbeat until
/// its pods are evicted.
pub const NODE_EVICTION_SECONDS: &str = "podium.dev/node-eviction-seconds";

/// Parses a value of [`NODE_EVICTION_SECONDS`].
#[must_use]
pub fn parse_eviction_delay(seconds: &str) -> Option<Duration> {
    seconds.parse().ok().filter(|seconds| (5..=3600).contains(seconds)).map(Duration::from_secs)
}

/// The annotation of `kube-system` that gives pods with state longer delays, unless [`NODE_EVICTION_SECONDS`] is set
/// explicitly.
pub const NODE_EVICTION_DEFAULTS: &str = "podium.dev/node-eviction-defaults";
/// The usual value of [`NODE_EVICTION_DEFAULTS`].
pub const STANDARD_DEFAULTS: &str = "standard";
/// The value of [`NODE_EVICTION_DEFAULTS`] under which [`CLOUD_EVICTION_SECONDS`] does not count as explicit.
pub const CLOUD_DEFAULTS: &str = "cloud";
/// The default delay on clouds: twice the 30 s for which they pause a VM during host maintenance, which leaves time to
/// reconnect.
pub const CLOUD_EVICTION_SECONDS: u32 = 60;

/// The times from a node's last heartbeat until its pods are evicted. Each is at least as long as the one before.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct EvictionDelays {
    pub stateless: Duration,
    /// For pods of StatefulSets and Jobs, and pods with persistent volumes. Replicated volumes fail over after it.
    pub stateful: Duration,
    /// For pods that nothing would recreate.
    pub unmanaged: Duration,
    /// For all pods of a node that has not come back since a cold start of the cluster.
    pub cold_start: Duration,
}

impl EvictionDelays {
    #[must_use]
    pub fn uniform(delay: Duration) -> Self {
        Self { stateless: delay, stateful: delay, unmanaged: delay, cold_start: delay }
    }

    /// Reads the annotations of `kube-system`.
    pub fn read<'a>(annotation: impl Fn(&str) -> Option<&'a str>) -> Self {
        const STATEFUL: Duration = Duration::from_secs(30);
        /// Kubernetes' default toleration.
        const FIVE_MINUTES: Duration = Duration::from_secs(300);
        let defaults = annotation(NODE_EVICTION_DEFAULTS);
        let delay = annotation(NODE_EVICTION_SECONDS).and_then(parse_eviction_delay);
        let is_cloud_default = |delay: Duration| {
            defaults == Some(CLOUD_DEFAULTS) && delay.as_secs() == u64::from(CLOUD_EVICTION_SECONDS)
        };
        // An explicit delay applies to all pods. Otherwise some pods get longer ones.
        let uniform = Self::uniform(delay.unwrap_or_default());
        let is_explicit = !delay.is_none_or(is_cloud_default);
        match defaults {
            _ if is_explicit => uniform,
            None => Self { cold_start: FIVE_MINUTES, ..uniform },
            Some(_) => Self {
                stateful: uniform.stateful.max(STATEFUL),
                unmanaged: FIVE_MINUTES,
                cold_start: FIVE_MINUTES,
                ..uniform
            },
        }
    }
}

/// Namespaces do not support deletecollection.
const VERBS: &[Verb] =
    &[Verb::Create, Verb::Delete, Verb::Get, Verb::List, Verb::Patch, Verb::Update, Verb::Watch];
const MERGE: &[MergeMarker] = &[("NamespaceStatus", "conditions", by("type"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    let finalize =
        Subresource { name: "finalize", kind: None, verbs: &[Verb::Update], action: Action::Part };
    ResourceDefinition {
        scope: Scope::Cluster,
        verbs: VERBS,
        subresources: vec![finalize, Subresource::status()],
        deletion: Deletion::Namespace,
        merge_markers: MERGE,
        ..ResourceDefinition::new(RESOURCE, "Namespace", Namespace)
            .short(&["ns"])
            .selectable(vec![Field::path("status.phase")])
    }
}

struct Namespace;

impl Rules for Namespace {
    fn set_defaults(&self, object: &mut Value) {
        let name = object::name(object).to_owned();
        if !name.is_empty() {
            object::set_label(object, "kubernetes.io/metadata.name", Some(&name));
        }
        text_or(child_mut(ensure_map(object), "status"), "phase", "Active");
    }

    fn prepare_create(&self, object: &mut Value) {
        ensure_map(object).insert("status".to_owned(), json!({"phase": "Active"}));
        keep_finalizer(object);
    }

    /// Keeps the stored `spec.finalizers`, which only the `finalize` subresource may change.
    fn prepare_update(&self, new: &mut Value, old: &Value) {
        keep(ensure_map(new), old, "spec");
        keep_finalizer(new);
    }

    fn name_errors(&self, name: &str) -> Vec<String> {
        names::dns_label(name)
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let root = Path::Root;
        let weight = object::annotation(object, WEIGHT);
        if let Some(weight) = weight.filter(|weight| weight.parse::<NonZeroU16>().is_err()) {
            let detail = "must be a whole number between 1 and 65535";
            report.invalid(
                &root.child("metadata").child("annotations").key(WEIGHT),
                weight,
                detail,
            );
        }
        let delay = object::annotation(object, NODE_EVICTION_SECONDS);
        if let Some(delay) = delay.filter(|delay| parse_eviction_delay(delay).is_none()) {
            report.invalid(
                &root.child("metadata").child("annotations").key(NODE_EVICTION_SECONDS),
                delay,
                "must be a whole number between 5 and 3600",
            );
        }
        let retention = object::annotation(object, trash::RETENTION);
        if let Some(retention) = retention.filter(|text| trash::parse_retention(text).is_none()) {
            report.invalid(
                &root.child("metadata").child("annotations").key(trash::RETENTION),
                retention,
                &format!("{PERIOD_SYNTAX}, or off"),
            );
        }
        if let Some(defaults) = object::annotation(object, NODE_EVICTION_DEFAULTS) {
            report.one_of(
                &root.child("metadata").child("annotations").key(NODE_EVICTION_DEFAULTS),
                &defaults.into(),
                &[CLOUD_DEFAULTS, STANDARD_DEFAULTS],
            );
        }
        let path = root.child("spec");
        let path = path.child("finalizers");
        for name in items(at(object, &["spec"]), "finalizers") {
            validate_finalizer(report, &path, name);
        }
    }

    /// Validates the finalizers in an update of `finalize`, or else the phase, which must agree with
    /// `deletionTimestamp`.
    fn validate_subresource(&self, report: &mut Report, part: &str, object: &Value, _: &Value) {
        let report = report.ratcheted();
        if part == "finalize" {
            return report.check_each(
                &Path::Root.child("spec"),
                &object["spec"],
                "finalizers",
                validate_finalizer,
            );
        }
        let (phase, timestamp_state) = match object::deletion_timestamp(object) {
            None => ("Active", "empty"),
            Some(_) => ("Terminating", "not empty"),
        };
        if object["status"]["phase"] != phase {
            report.invalid(
                &Path::Root.child("status.Phase"),
                object["status"]["phase"].clone(),
                &format!("may only be '{phase}' if `deletionTimestamp` is {timestamp_state}"),
            );
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, string("Status", "Phase of the namespace: Active or Terminating."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object), text(object, &["status", "phase"], ""), age_cell(object, now)]
    }
}

/// Adds the finalizer `kubernetes` to a namespace that is not being deleted.
fn keep_finalizer(object: &mut Value) {
    let spec = child_mut(ensure_map(object), "spec");
    let has_finalizer = spec
        .get("finalizers")
        .and_then(Value::as_array)
        .is_some_and(|list| list.iter().any(|name| name == "kubernetes"));
    if !has_finalizer && object::deletion_timestamp(object).is_none() {
        let spec = child_mut(ensure_map(object), "spec");
        match spec.get_mut("finalizers") {
            Some(Value::Array(list)) => list.push("kubernetes".into()),
            _ => {
                spec.insert("finalizers".to_owned(), json!(["kubernetes"]));
            }
        }
    }
}

fn validate_finalizer(report: &mut Report, path: &Path<'_>, name: &Value) {
    report.syntax(path, name, names::qualified_name);
    metadata::validate_finalizer_domain(report.ratcheted(), path, name);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explicit_eviction_delay_overrides_the_defaults() {
        for (defaults, seconds, expected) in [
            (None, None, [0, 0, 0, 300]),
            (None, Some("60"), [60; 4]),
            (Some("standard"), None, [0, 30, 300, 300]),
            (Some("standard"), Some("60"), [60; 4]),
            (Some("cloud"), Some("60"), [60, 60, 300, 300]),
            (Some("cloud"), Some("10"), [10; 4]),
        ] {
            let delays =
                EvictionDelays::read(
                    |key| if key == NODE_EVICTION_SECONDS { seconds } else { defaults },
                );
            let found = [delays.stateless, delays.stateful, delays.unmanaged, delays.cold_start];
            assert_eq!(found.map(|delay| delay.as_secs()), expected, "{defaults:?} {seconds:?}");
        }
    }
}
