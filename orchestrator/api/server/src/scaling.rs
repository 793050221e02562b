//! Resolution of a HorizontalPodAutoscaler's scale target to its resource and `scale` subresource.

use std::sync::Arc;

use podium_types::kinds::autoscaling::metric_query::{ObjectRef, Scale};
use podium_types::{Resource, object};

use crate::authentication::User;
use crate::pipeline::{Pipeline, ReadOptions, Target};
use crate::status::Status;

/// Returns the autoscaler controller's user.
pub(crate) fn user() -> User {
    User::system("controller:horizontal-pod-autoscaler")
}

/// Maps a kind to its resource.
pub(crate) fn resource_of(
    pipeline: &Pipeline,
    reference: &ObjectRef,
) -> Result<Arc<Resource>, String> {
    let resources = pipeline.resources();
    let ObjectRef { group, kind, .. } = reference;
    let mut matching = resources
        .all()
        .filter(|resource| resource.kind.group == *group && resource.kind.name == *kind);
    matching
        .next()
        .cloned()
        .ok_or_else(|| format!("no matches for kind {kind:?} in group {group:?}"))
}

/// Returns the scale of a namespaced object.
///
/// # Errors
/// Returns a message for the autoscaler's condition.
pub async fn scale_of(
    pipeline: &Pipeline,
    namespace: &str,
    reference: &ObjectRef,
) -> Result<Scale, String> {
    let resource = resource_of(pipeline, reference)?;
    // An autoscaler and its creator's permissions are limited to one namespace.
    if !resource.namespaced() || resource.subresource("scale").is_none() {
        return Err(format!(
            "cannot scale {}: the resource is not namespaced or has no scale subresource",
            resource.names
        ));
    }
    let stored_as = resource.storage_resource().clone();
    let target = Target { name: &reference.name, ..Target::collection(resource, namespace) };
    let user = user();
    let options = ReadOptions::default();
    let read = async {
        // Read the object first, so that the scale is valid as long as its generation is unchanged.
        let workload = pipeline.get(&user, &target, &options).await?.value();
        let scale = pipeline.get(&user, &target.clone().part("scale")?, &options).await?.value();
        Ok::<_, Status>((workload, scale))
    };
    let (workload, scale) = read.await.map_err(|status| status.message)?;
    let replicas = object::i64_at(&scale, &["spec", "replicas"]).unwrap_or_default();
    Ok(Scale {
        key: object::key_of(stored_as, &workload),
        uid: object::uid(&workload).to_owned(),
        generation: object::i64_at(&workload, &["metadata", "generation"]),
        replicas: i32::try_from(replicas.max(0)).unwrap_or(i32::MAX),
        selector: object::str_at(&scale, &["status", "selector"]).unwrap_or_default().to_owned(),
    })
}
