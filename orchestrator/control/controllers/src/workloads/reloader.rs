//! Config reloader: restarts an opted-in workload when a ConfigMap or Secret that its pods use changes.
//!
//! The workload stores a hash of each ConfigMap and Secret that it uses. When one changes, a single write updates the
//! hash and annotates the pod template, like `kubectl rollout restart`. Each change therefore causes exactly one
//! rollout, even if the leader changes. A ConfigMap or Secret that is missing, or is seen for the first time, triggers
//! no rollout.

use std::collections::BTreeMap;

use podium_types::feature_annotations::ROLL_ON_CHANGE;
use podium_types::k8s::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use podium_types::k8s::api::core::v1::PodTemplateSpec;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use podium_types::kind::resources;
use podium_types::names::derived;
use podium_types::{Now, ObjectKey, References, Severity, Step};
use serde_json::json;

use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::{Object, TypedView};
use crate::plan::Plan;
use crate::workload::annotation;

const COMPONENT: &str = "reloader";
/// The workload annotation that holds the hashes of the ConfigMaps and Secrets that its pods use, as JSON.
pub(crate) const SEEN: &str = "podium.dev/configuration-seen";
/// Pod template annotation with the revision of the change that triggered the last rollout.
const ROLLED: &str = "podium.dev/configuration-revision";

#[derive(Debug, Clone, Copy, Default)]
pub struct Reloader;

impl Controller for Reloader {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let key = |object: &Object| opted_in(object).map(|_| (*object.key).clone());
        if !References::may_include(&change.key.resource) {
            return change.after.iter().filter_map(key).collect();
        }
        let here = &change.key.namespace;
        let all = cache.rolling::<Deployment>(here).chain(cache.rolling::<StatefulSet>(here));
        all.chain(cache.rolling::<DaemonSet>(here)).filter_map(key).collect()
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        cache.object(key).and_then(|object| plan(cache, object)).unwrap_or_default()
    }
}

/// The metadata and pod template of a workload that has opted in.
pub(crate) fn opted_in(object: &Object) -> Option<(&ObjectMeta, &PodTemplateSpec)> {
    let (metadata, template) = match &object.view {
        TypedView::Deployment(deployment) => (&deployment.metadata, &deployment.spec.template),
        TypedView::StatefulSet(set) => (&set.metadata, &set.spec.template),
        TypedView::DaemonSet(set) => (&set.metadata, &set.spec.template),
        _ => return None,
    };
    let asks = annotation(metadata, ROLL_ON_CHANGE) == Some("true") && !object.terminating();
    asks.then_some((metadata, template))
}

fn plan(cache: &Cache, workload: &Object) -> Option<Plan> {
    let (metadata, template) = opted_in(workload)?;
    let seen = annotation(metadata, SEEN).and_then(|text| serde_json::from_str(text).ok());
    let seen: BTreeMap<String, String> = seen.unwrap_or_default();
    let mut spec = json!(template.spec);
    // Containers do not read image pull secrets.
    spec.as_object_mut()?.remove("imagePullSecrets");
    let (mut present, mut changed) = (BTreeMap::new(), None);
    for (resource, name) in References::of(&spec).each() {
        let called = format!("{resource}/{name}");
        let used = cache.object(&ObjectKey::new(resource, &workload.key.namespace, name));
        let Some(print) = used.and_then(fingerprint).or_else(|| seen.get(&called).cloned()) else {
            continue;
        };
        if seen.get(&called).is_some_and(|before| *before != print) {
            changed = changed.max(used.map(|used| (used.revision, called.clone())));
        }
        present.insert(called, print);
    }
    if present == seen {
        return None;
    }
    let mut patch = json!({"metadata": {
        "uid": workload.uid(), "resourceVersion": workload.revision.to_string(),
        "annotations": {SEEN: json!(present).to_string()},
    }});
    let step = |patch| Step::Patch { key: (*workload.key).clone(), subresource: None, patch };
    let Some((revision, called)) = changed else { return Some(Plan::of(vec![step(patch)])) };
    patch["spec"]["template"]["metadata"]["annotations"][ROLLED] = revision.to_string().into();
    let (mut plan, message) =
        (Plan::nothing(), format!("Replacing the pods: {called} has changed"));
    plan.push_with_event(
        step(patch),
        workload.notice(COMPONENT, Severity::Normal, "ConfigurationChanged", message),
    );
    Some(plan)
}

fn fingerprint(object: &Object) -> Option<String> {
    // Salt with the Secret's UID, so that a user who can read only the workload cannot brute-force the contents.
    let salt = if object.key.resource == resources::SECRETS { object.uid() } else { "" };
    let mut print = derived::digest(&[salt, object.view.values()?.digest()]);
    print.truncate(12);
    Some(print)
}
