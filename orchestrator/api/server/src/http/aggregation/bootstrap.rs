//! Objects that the leader maintains for API aggregation: the `extension-apiserver-authentication` ConfigMap, and a local APIService for
//! each built-in group version.
//!
//! No APIService is created for the built-in `metrics.k8s.io`. Helm refuses to adopt existing objects, so one would block the installation
//! of metrics-server.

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
    pub(super) async fn keep_fixtures(&self, front: &dyn FrontProxy) {
        let (store, mut pause) = (self.pipeline.store(), RETRY_DELAY);
        let config_map = ObjectKey::new(resources::CONFIG_MAPS, namespace::SYSTEM, CONFIG_MAP);
        let (stored, all) = (config_map.storage_key(), prefix());
        loop {
            let standing = store.standing();
            if !standing.leads {
                store.standing_other_than(standing).await;
                continue;
            }
            let view = store.local();
            let seen = view.revision();
            let mut steps = local_services(&view, self.pipeline.now());
            steps.extend(authentication(&view, &config_map, front));
            drop(view);
            let made =
                step_executor::make_all(&self.pipeline, &User::system("aggregator"), steps).await;
            if let Some(status) = made.into_iter().find_map(Result::err) {
                // In a new cluster the namespace may not be there yet.
                tracing::debug!(
                    message = status.message,
                    "cannot write the aggregation layer's ConfigMap and APIServices yet"
                );
                tokio::time::sleep(pause).await;
                pause = BACKOFF_MAX.min(pause.saturating_mul(2));
                continue;
            }
            pause = RETRY_DELAY;
            tokio::select! {
                () = self.changed(&all, seen) => {}
                () = self.changed(&stored, seen) => {}
                () = self.changed(AUTHORITY, seen) => {}
                () = self.changed(FRONT_PROXY_AUTHORITY, seen) => {}
                _ = store.standing_other_than(standing) => {}
            }
        }
    }
}

/// Returns the step that brings the ConfigMap up to date. Other keys are kept.
fn authentication(view: &View, key: &ObjectKey, front: &dyn FrontProxy) -> Option<Step> {
    let list = |one: &str| json!([one]).to_string();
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
    let present = parse(record);
    let is_true = data.as_object()?.iter().all(|(name, value)| present["data"][name] == *value);
    let patch = json!({"metadata": {"uid": object::uid(&present)}, "data": data});
    (!is_true).then(|| Step::Patch { key: key.clone(), subresource: None, patch })
}

/// Returns the steps that sync local APIServices with this release and mark them all available.
fn local_services(view: &View, now: Now) -> Vec<Step> {
    let built_in = kinds::served().iter().map(|it| (&*it.kind.group, &*it.kind.version));
    let mut missing: BTreeMap<String, (&str, &str)> = built_in
        .filter(|(group, version)| is_reserved(group, version))
        .map(|(group, version)| (api_service::key(group, version).name, (group, version)))
        .collect();
    let mut steps = Vec::new();
    for record in view.range(&prefix()) {
        let present = parse(record);
        let is_built_in = missing.remove(object::name(&present)).is_some();
        if !is_built_in && present["spec"]["service"].is_object() {
            continue;
        }
        if is_built_in || object::label(&present, MANAGED) != Some("onstart") {
            steps.extend(availability::set_condition(record, LOCAL, now));
        } else if object::deletion_timestamp(&present).is_none() {
            steps.push(Step::Delete {
                key: object::key_of(api_service::RESOURCE, &present),
                uid: object::uid(&present).to_owned(),
                grace_seconds: None,
                propagation: Propagation::Background,
            });
        }
    }
    let create = |(name, (group, version)): (String, (&str, &str))| Step::Create {
        resource: api_service::RESOURCE,
        object: local_service(&name, group, version),
    };
    steps.extend(missing.into_iter().map(create));
    steps
}

fn local_service(name: &str, group: &str, version: &str) -> Value {
    let mut spec = json!({"version": version, "groupPriorityMinimum": BUILT_IN.0, "versionPriority": BUILT_IN.1});
    if !group.is_empty() {
        spec["group"] = group.into();
    }
    json!({
        "apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService",
        "metadata": {"name": name, "labels": {MANAGED: "onstart"}}, "spec": spec,
    })
}
