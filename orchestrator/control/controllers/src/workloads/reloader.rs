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
        let namespace = &change.key.namespace;
        let all = cache
            .restarted_on_config_change::<Deployment>(namespace)
            .chain(cache.restarted_on_config_change::<StatefulSet>(namespace));
        all.chain(cache.restarted_on_config_change::<DaemonSet>(namespace))
            .filter_map(key)
            .collect()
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
    let is_enabled = annotation(metadata, ROLL_ON_CHANGE) == Some("true") && !object.terminating();
    is_enabled.then_some((metadata, template))
}

/// Records the hashes of a workload's ConfigMaps and Secrets, and restarts its pods if one has changed. `None` if there
/// is nothing to write.
fn plan(cache: &Cache, workload: &Object) -> Option<Plan> {
    let (metadata, template) = opted_in(workload)?;
    let recorded_hashes =
        annotation(metadata, SEEN).and_then(|text| serde_json::from_str(text).ok());
    let recorded_hashes: BTreeMap<String, String> = recorded_hashes.unwrap_or_default();
    let mut spec = json!(template.spec);
    // Containers do not read image pull secrets.
    spec.as_object_mut()?.remove("imagePullSecrets");
    let mut current_hashes = BTreeMap::new();
    // The revision and name of the changed object that was written last.
    let mut latest_change = None;
    for (resource, name) in References::from_pod_spec(&spec).iter() {
        let qualified_name = format!("{resource}/{name}");
        let used = cache.object(&ObjectKey::new(resource, &workload.key.namespace, name));
        let Some(hash) =
            used.and_then(fingerprint).or_else(|| recorded_hashes.get(&qualified_name).cloned())
        else {
            continue;
        };
        if recorded_hashes.get(&qualified_name).is_some_and(|before| *before != hash) {
            latest_change =
                latest_change.max(used.map(|used| (used.revision, qualified_name.clone())));
        }
        current_hashes.insert(qualified_name, hash);
    }
    if current_hashes == recorded_hashes {
        return None;
    }
    let mut patch = json!({"metadata": {
        "uid": workload.uid(), "resourceVersion": workload.revision.to_string(),
        "annotations": {SEEN: json!(current_hashes).to_string()},
    }});
    let step = |patch| Step::Patch { key: (*workload.key).clone(), subresource: None, patch };
    let Some((revision, qualified_name)) = latest_change else {
        return Some(Plan::from_steps(vec![step(patch)]));
    };
    patch["spec"]["template"]["metadata"]["annotations"][ROLLED] = revision.to_string().into();
    let message = format!("Replacing the pods: {qualified_name} has changed");
    let mut plan = Plan::nothing();
    plan.push_with_event(
        step(patch),
        workload.build_event(COMPONENT, Severity::Normal, "ConfigurationChanged", message),
    );
    Some(plan)
}

fn fingerprint(object: &Object) -> Option<String> {
    // Salt with the Secret's UID, so that a user who can read only the workload cannot brute-force the contents.
    let salt = if object.key.resource == resources::SECRETS { object.uid() } else { "" };
    let mut hash = derived::digest(&[salt, object.view.values()?.digest()]);
    hash.truncate(12);
    Some(hash)
}
