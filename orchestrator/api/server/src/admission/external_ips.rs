//! Admission plugin that restricts a Service's `spec.externalIPs`, which can intercept traffic from every pod and node
//! (CVE-2020-8554).
//!
//! Adding an address requires the cluster-wide permission `use` on `externalips.podium.dev`, for all addresses or those
//! in `resourceNames`. No namespaced role grants it. Any user who can update the Service may keep its existing
//! addresses.

use futures::future::BoxFuture;
use podium_types::kind::resources;
use podium_types::object;
use serde_json::Value;

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::authorization::{Attributes, Decision, Subject};
use crate::status::Status;

#[derive(Debug)]
pub struct ExternalIps;

impl ValidatingPlugin for ExternalIps {
    /// Requires the permission `use` for each external IP that is added to a Service.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        service: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if *review.resource.storage_resource() != resources::SERVICES
                || review.operation == Operation::Delete
            {
                return Ok(());
            }
            let old_addresses = review.old.map(addresses).unwrap_or_default();
            let added =
                addresses(service).iter().filter(|address| !old_addresses.contains(address));
            for name in added.filter_map(Value::as_str) {
                let resource = review.pipeline.resource_of("podium.dev", "externalips");
                let subject =
                    Subject::Object { resource: &resource, subresource: "", namespace: "", name };
                let request = Attributes { user: review.user, verb: "use", subject, fields: "" };
                if review.pipeline.decide(request).await? != Decision::Allow {
                    let detail = format!(
                        "spec.externalIPs: requires a ClusterRole that lets you `use` the `externalips.podium.dev` \
                         named {name:?}"
                    );
                    return Err(Status::forbidden(
                        &review.resource.names,
                        object::name(service),
                        &detail,
                    ));
                }
            }
            Ok(())
        })
    }
}

fn addresses(service: &Value) -> &[Value] {
    object::list_at(service, &["spec", "externalIPs"])
}
