//! Simulates `kubectl apply` for `podium plan`. Writes each object to a private copy of the store, through the normal
//! API request pipeline and with the requesting user's permissions.

use std::sync::Arc;

use futures::executor::block_on;
use podium_api::patch::Patch;
use podium_api::pipeline::{FieldValidation, WriteOptions};
use podium_api::{Resource, Status, Target, User};
use podium_types::kind::resources::{SECRETS, SERVICES};
use podium_types::problem::WriteRejection;
use podium_types::{ObjectKey, object};
use serde_json::Value;

use crate::findings::{Endpoints, describe, read_endpoints};
use crate::fork::Fork;
use crate::simulation::Simulation;

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Applies the manifests in order, and runs the simulation to its end. `namespace` is their default.
pub(crate) fn run(
    simulation: &mut Simulation<'_>,
    user: &User,
    namespace: &str,
    objects: &[Value],
) -> Result<(), Status> {
    for (index, manifest) in objects.iter().enumerate() {
        let version = read_required(manifest, index, &["apiVersion"])?;
        let kind = read_required(manifest, index, &["kind"])?;
        let name = read_required(manifest, index, &["metadata", "name"])?;
        let resources = simulation.fork.pipeline.resources();
        let mut versions = resources.all().filter(|resource| resource.kind.name == kind).peekable();
        let first_version = versions.peek().copied();
        let Some(resource) = versions.find(|resource| resource.kind.api_version() == version)
        else {
            let advice = match first_version {
                Some(served) => format!("use {}", served.kind.api_version()),
                None => "install its CRD first".to_owned(),
            };
            let message = format!("is rejected: API version {version} has no such kind; {advice}");
            simulation.findings.block("Rejected", format!("{kind} {name}"), message);
            continue;
        };
        let namespace = match object::namespace(manifest) {
            _ if !resource.namespaced() => "",
            "" => namespace,
            explicit => explicit,
        };
        let key = ObjectKey::new(resource.storage_resource().clone(), namespace, name);
        apply_one(simulation, user, resource, key, manifest)?;
    }
    simulation.converge(&mut |_| {})
}

/// Returns a string field of the request's manifest number `index`, which must not be empty.
fn read_required<'a>(manifest: &'a Value, index: usize, path: &[&str]) -> Result<&'a str, Status> {
    let value = object::str_at(manifest, path).filter(|value| !value.is_empty());
    value.ok_or_else(|| {
        Status::bad_request(format!("objects[{index}].{}: a string is required", path.join(".")))
    })
}

/// Writes one object, records the API server's answer as a finding, and lets the controllers react.
fn apply_one(
    simulation: &mut Simulation<'_>,
    user: &User,
    resource: &Arc<Resource>,
    key: ObjectKey,
    manifest: &Value,
) -> Result<(), Status> {
    simulation.note_change(&resource.kind.name, &key)?;
    let object = describe(&resource.kind.name, &key);
    let findings = &mut simulation.findings;
    match write(&simulation.fork, user, resource, &key, manifest) {
        Ok(warnings) => findings.add_api_warnings(&object, warnings),
        Err(status) if needs_conversion_webhook(resource, &status) => {
            findings.unknowns.insert(format!("{object} cannot be simulated: {}", status.message));
        }
        Err(status) => {
            let message = match extract_unknown_fields(&status.message) {
                Some(fields) => fields.to_owned(),
                None if key.resource == SECRETS => redact(&status),
                None => status.message,
            };
            findings.block(rejection_reason(&message), object, format!("is rejected: {message}"));
        }
    }
    // Later objects may depend on the controllers: a CRD must be established, and a namespace needs its ServiceAccount.
    simulation.run_controllers()?;
    let is_up = |node: &str| simulation.nodes.is_up(node);
    if key.resource == SERVICES
        && read_endpoints(simulation.driver.cache(), &key, &is_up) == Endpoints::Empty
    {
        simulation.findings.interrupted_services.insert(key);
    }
    Ok(())
}

/// Whether a write has failed as it does for want of a conversion webhook, which a plan never calls.
pub(crate) fn needs_conversion_webhook(resource: &Resource, error: &Status) -> bool {
    error.code == 500 && resource.definition.custom.is_some()
}

/// Returns the field errors in a strict decoding error. That of a patch quotes the whole object before them, and has no
/// causes.
fn extract_unknown_fields(message: &str) -> Option<&str> {
    message.rsplit_once("strict decoding error: ").map(|(_object, fields)| fields)
}

/// Classifies an API error by the message that Kubernetes' ResourceQuota admission plugin uses.
pub(crate) fn rejection_reason(message: &str) -> &'static str {
    if matches!(
        WriteRejection::find(message),
        Some(WriteRejection::QuotaExceeded { .. } | WriteRejection::QuotaUnspecified { .. })
    ) {
        "Quota"
    } else {
        "Rejected"
    }
}

/// Describes an error by its reason and field paths only, because the message can quote a Secret's values.
pub(crate) fn redact(status: &Status) -> String {
    let fields = status.details.causes.iter().map(|(_, _, field)| field.as_str());
    [status.reason].into_iter().chain(fields).collect::<Vec<_>>().join(" ")
}

/// Patches an object that client-side apply manages, and uses server-side apply for any other. Returns the warnings.
fn write(
    fork: &Fork,
    user: &User,
    resource: &Arc<Resource>,
    key: &ObjectKey,
    manifest: &Value,
) -> Result<Vec<String>, Status> {
    let target =
        Target { name: &key.name, ..Target::collection(Arc::clone(resource), &key.namespace) };
    let options = WriteOptions {
        manager: "kubectl".to_owned(),
        field_validation: FieldValidation::Strict,
        ..WriteOptions::default()
    };
    let mut manifest = manifest.clone();
    object::set_metadata(
        &mut manifest,
        "namespace",
        resource.namespaced().then(|| key.namespace.clone().into()),
    );
    // An unreadable record cannot tell which fields to remove, so the object is treated as having none.
    let previous = object::annotation(&fork.get(key), LAST_APPLIED)
        .and_then(|json| serde_json::from_str(json).ok());
    let Some(previous) = previous else {
        let force_conflicts = true;
        return block_on(fork.pipeline.apply(
            user,
            &target,
            manifest.into(),
            force_conflicts,
            &options,
        ))
        .map(|(result, _)| result.warnings);
    };
    // kubectl always records an `annotations` map, and never removes it as a whole.
    object::child_mut(object::metadata_mut(&mut manifest), "annotations");
    // A JSON merge patch replaces lists, which also removes items and their fields.
    let replaces_lists =
        mark_removed_fields(&previous, &mut manifest) || resource.definition.custom.is_some();
    let patch = if replaces_lists { Patch::Merge(manifest) } else { Patch::Strategic(manifest) };
    block_on(fork.pipeline.patch(user, &target, &patch, &options)).map(|result| result.warnings)
}

/// Sets the fields that `previous` has and `patch` lacks to null in `patch`, except inside lists. Returns whether any
/// list differs in more than container images.
fn mark_removed_fields(previous: &Value, patch: &mut Value) -> bool {
    match (previous, patch) {
        (Value::Object(previous), Value::Object(patch)) => {
            let mut has_changed_list = false;
            for (name, value) in previous {
                has_changed_list |=
                    mark_removed_fields(value, patch.entry(name).or_insert(Value::Null));
            }
            has_changed_list
        }
        (Value::Array(previous), Value::Array(patch)) => {
            // A Pod's containers must be merged, since admission has added immutable mounts to them.
            previous.iter().map(without_image).ne(patch.iter().map(without_image))
        }
        _ => false,
    }
}

fn without_image(list_item: &Value) -> Value {
    let mut list_item = list_item.clone();
    if let Some(fields) = list_item.as_object_mut() {
        fields.remove("image");
    }
    list_item
}
