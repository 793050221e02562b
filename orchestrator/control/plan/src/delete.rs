//! `podium plan delete`: deletes objects in the simulation.

use std::sync::Arc;

use futures::executor::block_on;
use podium_api::pipeline::{DeleteOptions, Target};
use podium_api::{Resource, Status, User};
use podium_diagnostics::Reason;
use podium_diagnostics::plan::ManifestReference;
use podium_types::{ObjectKey, object};

use crate::findings::describe;
use crate::simulation::Simulation;

/// Deletes `objects`, each given as `KIND/NAME`, and those of `manifests`. Reports rejections, and deletions that do
/// not finish.
pub(crate) fn run(
    simulation: &mut Simulation<'_>,
    user: &User,
    namespace: &str,
    objects: &[String],
    manifests: &[ManifestReference],
) -> Result<(), Status> {
    let resources = simulation.fork.pipeline.resources();
    let mut deleted = Vec::new();
    for (index, argument) in objects.iter().enumerate() {
        let invalid = |problem: &str| {
            Status::bad_request(format!("objects[{index}]: {argument:?} {problem}"))
        };
        let (kind, name) = argument.split_once('/').ok_or_else(|| invalid("is not KIND/NAME"))?;
        let resource = resources
            .all()
            .find(|resource| resource.definition.names.matches(kind))
            .ok_or_else(|| invalid("has an unknown kind"))?;
        deleted.extend(delete_one(simulation, user, resource, namespace, name)?);
    }
    for manifest in manifests {
        let ManifestReference { api_version, kind, name, .. } = manifest;
        let namespace = manifest.namespace.as_deref().unwrap_or(namespace);
        let resource = resources.all().find(|resource| {
            resource.kind.name == *kind && resource.kind.api_version() == *api_version
        });
        match resource.map(|resource| delete_one(simulation, user, resource, namespace, name)) {
            Some(Ok(object)) => deleted.extend(object),
            Some(Err(status)) if !status.is_not_found() => return Err(status),
            // kubectl also goes on with the other objects.
            Some(Err(_)) | None => {
                let message = "does not exist".to_owned();
                simulation.findings.warn("NotFound", format!("{kind} {name}"), message);
            }
        }
    }
    simulation.converge(&mut |_| {})?;
    crate::operators::finish_deletions(simulation)?;
    for (object, key) in deleted {
        if object::deletion_timestamp(&simulation.fork.get(&key)).is_some() {
            simulation.findings.warn(
                Reason::FinalizerWaits.as_str(),
                object,
                "stays Terminating until its finalizers are removed".to_owned(),
            );
        }
    }
    Ok(())
}

/// Returns the object's description and key, or `None` if the API server has refused to delete it.
fn delete_one(
    simulation: &mut Simulation<'_>,
    user: &User,
    resource: &Arc<Resource>,
    namespace: &str,
    name: &str,
) -> Result<Option<(String, ObjectKey)>, Status> {
    let namespace = if resource.namespaced() { namespace } else { "" };
    let key = ObjectKey::new(resource.storage_resource().clone(), namespace, name);
    simulation.note_change(&resource.kind.name, &key)?;
    let object = describe(&resource.kind.name, &key);
    let target = Target { name, ..Target::collection(Arc::clone(resource), namespace) };
    // As kubectl does. The API's default orphans the pods of some kinds.
    let options = DeleteOptions {
        propagation: Some(podium_types::Propagation::Background),
        ..DeleteOptions::default()
    };
    match block_on(simulation.fork.pipeline.delete(user, &target, &options)) {
        Ok(result) => {
            simulation.findings.add_api_warnings(&object, result.warnings);
            Ok(Some((object, key)))
        }
        Err(status) if status.is_not_found() => Err(status),
        Err(status) => {
            let message = format!("cannot be deleted: {}", status.message);
            simulation.findings.block("Rejected", object, message);
            Ok(None)
        }
    }
}
