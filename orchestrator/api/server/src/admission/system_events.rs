//! Admission plugin that reserves the Events from which `podium why` reports panics and refused writes for the
//! cluster's own components.

use futures::future::BoxFuture;
use podium_types::event_record::reserved_prefix;
use podium_types::kind::resources;
use podium_types::object;
use serde_json::Value;

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::authentication::MASTERS;
use crate::status::Status;

#[derive(Debug)]
pub(super) struct SystemEvents;

impl ValidatingPlugin for SystemEvents {
    /// Lets only the cluster's components and administrators write Events with a reserved reason.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        event: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let is_reserved =
                |event: &Value| event["reason"].as_str().and_then(reserved_prefix).is_some();
            let writes_reserved = *review.resource.storage_resource() == resources::EVENTS
                && review.operation != Operation::Delete
                && (is_reserved(event) || review.old.is_some_and(is_reserved));
            if !writes_reserved || review.user.is_cluster() || review.user.is_in_group(MASTERS) {
                return Ok(());
            }
            let message = "reason: this reason is reserved for the cluster's components";
            Err(Status::forbidden(&review.resource.names, object::name(event), message))
        })
    }
}
