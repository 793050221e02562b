//! Admission plugin that keeps new pods of a [paused](podium_types::pause) namespace from being scheduled.

use futures::future::{BoxFuture, FutureExt as _, ready};
use podium_types::kind::resources;
use podium_types::{ObjectKey, object, pause};
use serde_json::Value;

use super::{AdmissionRequest, MutatingPlugin};
use crate::authentication::MASTERS;
use crate::status::Status;
use crate::stored::parse;

/// An administrator's own pods are exempt, so that the restored data can be inspected.
#[derive(Debug)]
pub(super) struct PausedNamespaces;

impl MutatingPlugin for PausedNamespaces {
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        pod: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        ready(add_gate(review, pod)).boxed()
    }
}

/// Adds a scheduling gate to a new pod in a paused namespace. Rejects a pod with a `nodeName`, which would bypass the
/// scheduler. Administrators are exempt.
fn add_gate(review: AdmissionRequest<'_>, pod: &mut Value) -> Result<(), Status> {
    if !review.creates(&resources::PODS) || review.user.is_in_group(MASTERS) {
        return Ok(());
    }
    let namespace = review.state.get(&ObjectKey::of_namespace(review.namespace).storage_key());
    // The search avoids parsing almost every Namespace.
    let namespace = namespace
        .filter(|record| memchr::memmem::find(&record.value, pause::NAME.as_bytes()).is_some());
    if namespace.is_none_or(|record| object::label(&parse(record), pause::NAME).is_none()) {
        return Ok(());
    }
    if !pod["spec"]["nodeName"].is_null() {
        let reason =
            "spec.nodeName is set, and the namespace is paused until `podium cluster resume`";
        return Err(Status::forbidden(&resources::PODS, object::name(pod), reason));
    }
    pause::pause(&resources::PODS, pod);
    Ok(())
}
