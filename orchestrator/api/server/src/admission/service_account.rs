//! ServiceAccount admission plugin. Defaults a pod's ServiceAccount to `default`, and adds the API access volume and
//! the account's image pull secrets.
//!
//! The projected volume holds a token, the CA certificate and the pod's namespace, and is mounted in each container at
//! the standard path. It is skipped if the pod or account opts out, or if the path already has a mount. The node
//! fetches and renews the token.

use futures::future::BoxFuture;
use podium_store::View;
use podium_types::kind::resources;
use podium_types::kinds::core::service_account::DEFAULT;
use podium_types::{ObjectKey, object};
use serde_json::{Map, Value, json};

use super::{AdmissionRequest, MutatingPlugin};
use crate::authentication::tokens::{self, POD_SECONDS};
use crate::status::Status;

/// Path where in-cluster clients expect their token.
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Name prefix that identifies an existing API access volume, as in a copied pod.
const VOLUME_PREFIX: &str = "kube-api-access-";
/// Name of the injected API access volume. It has no random suffix, so that pods from one template stay identical.
const VOLUME: &str = "kube-api-access-token";

#[derive(Debug)]
pub struct ServiceAccounts;

impl MutatingPlugin for ServiceAccounts {
    /// Defaults a new pod's ServiceAccount, and adds the account's token volume and image pull secrets.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        pod: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if !review.creates(&resources::PODS) {
                return Ok(());
            }
            let name = default_account_name(pod);
            let account = match account(review.state, review.namespace, &name) {
                Some(account) => account,
                // The default account is created a few milliseconds after its namespace.
                None if name == DEFAULT => Value::Null,
                None => {
                    let detail = format!(
                        "error looking up service account {}/{name}: serviceaccount {name:?} not found",
                        review.namespace
                    );
                    let pods = &review.resource.names;
                    return Err(Status::forbidden(pods, object::name(pod), &detail));
                }
            };
            let automount =
                |object| object::at(object, &["automountServiceAccountToken"]).as_bool();
            let should_mount = automount(&pod["spec"]).or(automount(&account)).unwrap_or(true);
            let spec = object::child_mut(object::ensure_map(pod), "spec");
            if should_mount && tokens::are_enabled(review.state) {
                mount_token_volume(spec);
            }
            let secrets = object::list_at(&account, &["imagePullSecrets"]);
            let pod_secrets = spec.get("imagePullSecrets").and_then(Value::as_array);
            if pod_secrets.is_none_or(Vec::is_empty) && !secrets.is_empty() {
                spec.insert("imagePullSecrets".to_owned(), secrets.into());
            }
            Ok(())
        })
    }
}

fn default_account_name(pod: &mut Value) -> String {
    let named = |field| object::str_at(pod, &["spec", field]).filter(|name| !name.is_empty());
    // `serviceAccount` is the deprecated alias.
    let name = named("serviceAccountName").or_else(|| named("serviceAccount"));
    let name = name.unwrap_or(DEFAULT).to_owned();
    let spec = object::child_mut(object::ensure_map(pod), "spec");
    for field in ["serviceAccountName", "serviceAccount"] {
        spec.insert(field.to_owned(), json!(name));
    }
    name
}

fn account(state: &View, namespace: &str, name: &str) -> Option<Value> {
    let key = ObjectKey::new(resources::SERVICE_ACCOUNTS, namespace, name);
    serde_json::from_slice(&state.get(&key.storage_key())?.value).ok()
}

/// Mounts the API access volume in each container that has no mount at its path, and adds the volume if needed.
fn mount_token_volume(spec: &mut Map<String, Value>) {
    let volumes = spec.get("volumes").and_then(Value::as_array).into_iter().flatten();
    let mut names = volumes.filter_map(|volume| object::str_at(volume, &["name"]));
    let existing_name = names.find(|name| name.starts_with(VOLUME_PREFIX)).map(str::to_owned);
    let name = existing_name.as_deref().unwrap_or(VOLUME);
    let mut is_mounted = false;
    for list in ["initContainers", "containers"] {
        for container in spec.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            let mounts = object::list_at(container, &["volumeMounts"]);
            if mounts.iter().any(|mount| mount["mountPath"] == MOUNT_PATH) {
                continue;
            }
            let mount = json!({"name": name, "readOnly": true, "mountPath": MOUNT_PATH});
            push(object::ensure_map(container), "volumeMounts", mount);
            is_mounted = true;
        }
    }
    if is_mounted && existing_name.is_none() {
        push(spec, "volumes", volume());
    }
}

fn push(map: &mut Map<String, Value>, field: &str, item: Value) {
    let list = map.entry(field).or_insert_with(|| json!([]));
    if let Some(list) = list.as_array_mut() {
        list.push(item);
    }
}

/// Returns the API access volume with all defaults filled in, because defaulting runs before this plugin.
fn volume() -> Value {
    let namespace = json!({"apiVersion": "v1", "fieldPath": "metadata.namespace"});
    json!({
        "name": VOLUME,
        "projected": {
            "defaultMode": 0o644,
            "sources": [
                {"serviceAccountToken": {"path": "token", "expirationSeconds": POD_SECONDS}},
                {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
                {"downwardAPI": {"items": [{"path": "namespace", "fieldRef": namespace}]}},
            ],
        },
    })
}
