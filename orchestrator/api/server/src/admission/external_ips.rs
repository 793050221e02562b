//! Who gives a Service an address in `spec.externalIPs` gets what every pod and node of the cluster sends there (CVE-2020-8554).
//!
//! So that takes a right of its own, which no role for a namespace has: `use` of `externalips.podium.dev`, in the whole cluster, for all
//! addresses or for those in `resourceNames`. What a Service has already, whoever may change it may leave there.

use futures::future::BoxFuture;
use podium_types::kind::resources;
use podium_types::object;
use serde_json::Value;

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::authorization::{Attributes, Decision, Subject};
use crate::status::Status;

/// See the module.
#[derive(Debug)]
pub struct ExternalIps;

impl ValidatingPlugin for ExternalIps {
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        service: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if *review.resource.stored_as() != resources::SERVICES
                || review.operation == Operation::Delete
            {
                return Ok(());
            }
            let had = review.old.map(addresses).unwrap_or_default();
            let added = addresses(service).iter().filter(|address| !had.contains(address));
            for name in added.filter_map(Value::as_str) {
                let resource = review.pipeline.resource_of("podium.dev", "externalips");
                let subject =
                    Subject::Object { resource: &resource, subresource: "", namespace: "", name };
                let request = Attributes { user: review.user, verb: "use", subject, fields: "" };
                if review.pipeline.decide(request).await? != Decision::Allow {
                    let why = format!(
                        "spec.externalIPs: it takes a ClusterRole that lets you `use` the `externalips.podium.dev` named {name:?}"
                    );
                    return Err(Status::forbidden(
                        &review.resource.names,
                        object::name(service),
                        &why,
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
