//! Admission plugin that prevents the deletion of the ServiceCIDR that made the cluster dual-stack. That object also
//! defines the pods' IPv6 range, and IPv6 addresses cannot be taken away from pods again.

use futures::future::BoxFuture;
use podium_types::kind::resources;
use podium_types::kinds::networking::service_cidr;
use podium_types::object;
use serde_json::Value;

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::status::Status;

#[derive(Debug)]
pub struct IpFamilyProtection;

impl ValidatingPlugin for IpFamilyProtection {
    /// Rejects the deletion of the ServiceCIDR that provides the IPv6 pod CIDR.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        range: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if review.operation != Operation::Delete
                || *review.resource.storage_resource() != resources::SERVICE_CIDRS
            {
                return Ok(());
            }
            let Some(pods) = service_cidr::pod_range(range) else { return Ok(()) };
            let detail = format!(
                "this ServiceCIDR provides the pod CIDR {pods}; disabling IPv6 is not supported by Podium yet"
            );
            Err(Status::forbidden(&review.resource.names, object::name(range), &detail))
        })
    }
}
