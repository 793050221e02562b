//! Default objects that ship in the OS image and are stored like any other object: the bundled CRDs (such as the
//! Gateway API), the IngressClass and the GatewayClass.
//!
//! Podium manages a bundled CRD until a user changes its spec. Until then, an OS image with a newer edition of the CRD
//! ([`EDITION`]) upgrades it; it is never downgraded. Podium's field manager ([`IMAGE_MANAGER`]) never causes
//! server-side apply conflicts, so users can apply the upstream CRDs over the bundled ones.
//!
//! The bundled schemas omit descriptions and CEL rules, so an unused CRD takes little memory and starts no CEL worker
//! process.

use podium_store::View;
use podium_types::gateway::{CLASS, CONTROLLER, GATEWAY_CLASSES, GROUP};
use podium_types::kind::resources;
use podium_types::kinds::networking::ingress_class::{DEFAULT_ANNOTATION, find_default};
use podium_types::{ObjectKey, object};
use serde_json::{Value, json};

use crate::authentication::User;
use crate::patch::IMAGE_MANAGER;
use crate::pipeline::{Pipeline, Target, WriteOptions};
use crate::status::Status;

/// The CRDs bundled with Podium: one JSON list per API group.
const DEFINITIONS: &[&str] = &[
    include_str!("builtin_objects/gateway.networking.k8s.io.json"),
    include_str!("builtin_objects/snapshot.storage.k8s.io.json"),
];

/// Annotation with the edition number of a bundled CRD, used to detect an outdated one.
const EDITION: &str = "podium.dev/shipped";
/// Annotation with the CRD's `metadata.generation` at the time Podium last wrote it.
const WRITTEN_GENERATION: &str = "podium.dev/shipped-generation";

/// Returns true if creating the object may require a bundled CRD.
#[must_use]
pub fn is_needed_by(object: &Value) -> bool {
    let api_version = object["apiVersion"].as_str().unwrap_or_default();
    let Some((group, _)) = api_version.split_once('/') else { return false };
    // A CRD's name ends with its group, which has a dot.
    let name_suffix = format!(".{group}\"");
    group.contains('.') && DEFINITIONS.iter().any(|file| file.contains(&name_suffix))
}

/// Creates missing objects and upgrades outdated ones. Idempotent.
///
/// # Errors
/// Returns the first write error, after attempting all writes.
pub async fn ensure(pipeline: &Pipeline) -> Result<(), Status> {
    let pipeline = &pipeline.without_dynamic_admission();
    let state = pipeline.store().read().await.map_err(|error| Status::from_store(&error))?;
    let mut outcome = Ok(());
    for file in DEFINITIONS {
        for definition in serde_json::from_str::<Vec<Value>>(file).map_err(Status::internal)? {
            let key = object::key_of(resources::CUSTOM_RESOURCE_DEFINITIONS, &definition);
            let written = match read(&state, &key).map(|stored| plan_write(definition, stored)) {
                Ok(Some(crd)) => write(pipeline, &key, crd).await,
                Ok(None) => Ok(()),
                Err(status) => Err(status),
            };
            outcome = outcome.and(written);
        }
    }
    for (key, class) in classes(&state) {
        if state.get(&key.storage_key()).is_none() {
            outcome = outcome.and(write(pipeline, &key, class).await);
        }
    }
    outcome
}

/// Returns a stored object with its resourceVersion, without which a CRD cannot be updated.
fn read(state: &View, key: &ObjectKey) -> Result<Option<Value>, Status> {
    let Some(record) = state.get(&key.storage_key()) else { return Ok(None) };
    let mut stored = serde_json::from_slice(&record.value).map_err(Status::internal)?;
    object::set_resource_version(&mut stored, Some(record.mod_revision.0));
    Ok(Some(stored))
}

/// Returns the CRD to write: the bundled one if none is stored, or an upgrade of a stored one that is older and that no
/// user has changed.
fn plan_write(mut bundled: Value, stored: Option<Value>) -> Option<Value> {
    let read_number = |crd: &Value, name| object::annotation(crd, name)?.parse::<i64>().ok();
    let Some(mut stored) = stored else {
        object::set_annotation(&mut bundled, WRITTEN_GENERATION, Some("1"));
        return Some(bundled);
    };
    let generation = object::generation(&stored);
    // A CRD without this annotation was not installed by Podium.
    let written_generation = read_number(&stored, WRITTEN_GENERATION)?;
    let is_changed_by_user = generation > written_generation;
    let is_up_to_date = read_number(&stored, EDITION) >= read_number(&bundled, EDITION);
    if is_changed_by_user || is_up_to_date || object::deletion_timestamp(&stored).is_some() {
        return None;
    }
    for (name, value) in object::annotations(&bundled) {
        object::set_annotation(&mut stored, name, Some(value));
    }
    object::set_annotation(
        &mut stored,
        WRITTEN_GENERATION,
        Some(&generation.saturating_add(1).to_string()),
    );
    stored["spec"] = bundled["spec"].take();
    Some(stored)
}

/// Returns the built-in IngressClass and GatewayClass. The IngressClass is marked as default unless the cluster already
/// has a default.
fn classes(state: &View) -> [(ObjectKey, Value); 2] {
    let prefix = ObjectKey::prefix(&resources::INGRESS_CLASSES, None);
    let others =
        state.range(&prefix).filter_map(|record| serde_json::from_slice(&record.value).ok());
    let is_default = find_default(&others.collect::<Vec<Value>>()).is_none().to_string();
    let for_ingresses = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "IngressClass",
        "metadata": {"name": CLASS, "annotations": {DEFAULT_ANNOTATION: is_default}},
        "spec": {"controller": CONTROLLER},
    });
    let for_gateways = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "GatewayClass",
        "metadata": {"name": CLASS}, "spec": {"controllerName": CONTROLLER},
    });
    [
        (ObjectKey::new(resources::INGRESS_CLASSES, "", CLASS), for_ingresses),
        (ObjectKey::new(GATEWAY_CLASSES, "", CLASS), for_gateways),
    ]
}

/// Creates the object, or updates it if it has a UID.
async fn write(pipeline: &Pipeline, key: &ObjectKey, object: Value) -> Result<(), Status> {
    let user = User::system("bootstrap");
    let target = pipeline.target(key)?;
    let options = WriteOptions { manager: IMAGE_MANAGER.to_owned(), ..WriteOptions::default() };
    let written = if object::uid(&object).is_empty() {
        pipeline.create(&user, &Target { name: "", ..target }, object.into(), &options).await
    } else {
        pipeline.update(&user, &target, object.into(), &options).await
    };
    match written {
        Err(status) if !status.is_already_exists() => Err(status),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edition(number: &str) -> Value {
        json!({"metadata": {"annotations": {EDITION: number}}, "spec": {"of": number}})
    }

    fn stored(written: Option<Value>, generation: i64) -> Option<Value> {
        let mut object = written.expect("something is written");
        object["metadata"]["generation"] = generation.into();
        Some(object)
    }

    #[test]
    fn newer_image_upgrades_unmodified_crds() {
        let first = stored(plan_write(edition("1"), None), 1);
        assert_eq!(plan_write(edition("1"), first.clone()), None);
        let second = stored(plan_write(edition("2"), first), 2);
        assert_eq!(second.as_ref().map(|it| &it["spec"]), Some(&json!({"of": "2"})));
        assert_eq!(plan_write(edition("1"), second.clone()), None, "an older image leads again");
        assert!(plan_write(edition("3"), second.clone()).is_some());
        assert_eq!(plan_write(edition("3"), stored(second, 3)), None, "a user has changed it");
        assert_eq!(plan_write(edition("3"), Some(json!({"metadata": {"generation": 1}}))), None);
    }

    #[test]
    fn bundled_crds_have_no_cel_rules() {
        assert!(DEFINITIONS.iter().all(|file| !file.contains("x-kubernetes-validations")));
        assert!(is_needed_by(&json!({"apiVersion": "gateway.networking.k8s.io/v1"})));
        assert!(!is_needed_by(&json!({"apiVersion": "apps/v1"})));
    }
}
