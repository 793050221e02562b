//! Objects that the leader maintains for API aggregation: the `extension-apiserver-authentication` ConfigMap, and a
//! local APIService for each built-in group version.
//!
//! No APIService is created for the built-in `metrics.k8s.io`. Helm refuses to adopt existing objects, so one would
//! block the installation of metrics-server.

use std::collections::BTreeMap;
use std::time::Duration;

use podium_store::View;
use podium_types::kind::resources;
use podium_types::kinds::apiregistration::api_service::{self, LOCAL, is_reserved};
use podium_types::{Now, ObjectKey, Propagation, Step, kinds, namespace, object};
use serde_json::{Value, json};

use super::availability::{self, parse};
use super::discovery::BUILT_IN;
use super::identity::{EXTRA, GROUP, UID, USER};
use super::{Aggregator, FRONT_PROXY, FRONT_PROXY_AUTHORITY, FrontProxy, RETRY_DELAY, prefix};
use crate::authentication::User;
use crate::authentication::client_certificate::AUTHORITY;
use crate::step_executor;

const CONFIG_MAP: &str = "extension-apiserver-authentication";
/// Label of automatically created local APIServices.
const MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";
/// Maximum retry backoff for rejected writes.
const BACKOFF_MAX: Duration = Duration::from_secs(60);

impl Aggregator {
    /// While this voter leads, keeps the ConfigMap and the local APIServices up to date. Never returns.
    pub(super) async fn reconcile_bootstrap_objects(&self, front: &dyn FrontProxy) {
        let store = self.pipeline.store();
        let mut backoff = RETRY_DELAY;
        let config_map = ObjectKey::new(resources::CONFIG_MAPS, namespace::SYSTEM, CONFIG_MAP);
        let config_map_key = config_map.storage_key();
        let api_services = prefix();
        loop {
            let leadership = store.standing();
            if !leadership.leads {
                store.standing_other_than(leadership).await;
                continue;
            }
            let view = store.local();
            let revision = view.revision();
            let mut steps = plan_local_services(&view, self.pipeline.now());
            steps.extend(plan_config_map(&view, &config_map, front));
            drop(view);
            let results =
                step_executor::execute_all(&self.pipeline, &User::system("aggregator"), steps)
                    .await;
            if let Some(status) = results.into_iter().find_map(Result::err) {
                // In a new cluster the namespace may not be there yet.
                tracing::debug!(
                    message = status.message,
                    "cannot write the aggregation layer's ConfigMap and APIServices yet"
                );
                tokio::time::sleep(backoff).await;
                backoff = BACKOFF_MAX.min(backoff.saturating_mul(2));
                continue;
            }
            backoff = RETRY_DELAY;
            tokio::select! {
                () = self.wait_for_change(&api_services, revision) => {}
                () = self.wait_for_change(&config_map_key, revision) => {}
                () = self.wait_for_change(AUTHORITY, revision) => {}
                () = self.wait_for_change(FRONT_PROXY_AUTHORITY, revision) => {}
                _ = store.standing_other_than(leadership) => {}
            }
        }
    }
}

/// Returns the API write that updates the `extension-apiserver-authentication` ConfigMap, if needed. Unrelated keys are
/// kept.
fn plan_config_map(view: &View, key: &ObjectKey, front: &dyn FrontProxy) -> Option<Step> {
    let list = |item: &str| json!([item]).to_string();
    let data = json!({
        "client-ca-file": front.clients_pem(),
        "requestheader-client-ca-file": front.authority_pem(),
        "requestheader-allowed-names": list(FRONT_PROXY),
        "requestheader-username-headers": list(USER),
        "requestheader-uid-headers": list(UID),
        "requestheader-group-headers": list(GROUP),
        "requestheader-extra-headers-prefix": list(EXTRA),
    });
    let Some(record) = view.get(&key.storage_key()) else {
        let metadata = json!({"name": key.name, "namespace": key.namespace});
        let object =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
        return Some(Step::Create { resource: resources::CONFIG_MAPS, object });
    };
    let stored = parse(record);
    let is_current = data.as_object()?.iter().all(|(name, value)| stored["data"][name] == *value);
    let patch = json!({"metadata": {"uid": object::uid(&stored)}, "data": data});
    (!is_current).then(|| Step::Patch { key: key.clone(), subresource: None, patch })
}

/// Returns the API writes that sync local APIServices with this release and mark them all available.
fn plan_local_services(view: &View, now: Now) -> Vec<Step> {
    let built_in =
        kinds::served().iter().map(|resource| (&*resource.kind.group, &*resource.kind.version));
    let mut missing: BTreeMap<String, (&str, &str)> = built_in
        .filter(|(group, version)| is_reserved(group, version))
        .map(|(group, version)| (api_service::key(group, version).name, (group, version)))
        .collect();
    let mut steps = Vec::new();
    for record in view.range(&prefix()) {
        let stored = parse(record);
        let is_built_in = missing.remove(object::name(&stored)).is_some();
        let is_aggregated = !is_built_in && stored["spec"]["service"].is_object();
        if is_aggregated {
            continue;
        }
        // An APIService that a server registered for a version that is no longer built in is deleted.
        let is_obsolete = !is_built_in && object::label(&stored, MANAGED) == Some("onstart");
        if !is_obsolete {
            steps.extend(availability::set_condition(record, LOCAL, now));
        } else if object::deletion_timestamp(&stored).is_none() {
            steps.push(Step::Delete {
                key: object::key_of(api_service::RESOURCE, &stored),
                uid: object::uid(&stored).to_owned(),
                grace_seconds: None,
                propagation: Propagation::Background,
            });
        }
    }
    let create = |(name, (group, version)): (String, (&str, &str))| Step::Create {
        resource: api_service::RESOURCE,
        object: build_local_service(&name, group, version),
    };
    steps.extend(missing.into_iter().map(create));
    steps
}

fn build_local_service(name: &str, group: &str, version: &str) -> Value {
    let mut spec = json!({"version": version, "groupPriorityMinimum": BUILT_IN.group, "versionPriority": BUILT_IN.version});
    if !group.is_empty() {
        spec["group"] = group.into();
    }
    json!({
        "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
        "metadata": {"name": name, "labels": {MANAGED: "onstart"}}, "spec": spec,
    })
}
