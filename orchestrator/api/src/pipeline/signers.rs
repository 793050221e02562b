//! Who may decide on requests for certificates: whoever may write them, and use their signer.

use podium_types::kind::resources;
use podium_types::kinds::certificates::certificate_signing_request::APPROVAL;
use podium_types::object;
use serde_json::Value;

use super::{Pipeline, Target};
use crate::auth::{Attributes, Decision, Subject, User};
use crate::status::Status;

impl Pipeline {
    /// Refuses to approve a request, or to sign it, for a signer that the user may not speak for. Everything else it lets pass.
    pub(super) async fn authorize_signer(
        &self,
        user: &User,
        target: &Target<'_>,
        stored: &Value,
    ) -> Result<(), Status> {
        let verb = match target.part_name() {
            _ if *target.resource.stored_as() != resources::CERTIFICATE_SIGNING_REQUESTS => {
                return Ok(());
            }
            "" => return Ok(()),
            APPROVAL => "approve",
            _ => "sign",
        };
        let signer = object::str_at(stored, &["spec", "signerName"]).unwrap_or_default();
        let domain = signer.split('/').next().unwrap_or_default();
        let signers = self.resource_of("certificates.k8s.io", "signers");
        for name in [signer, &format!("{domain}/*")] {
            let (resource, subresource, namespace) = (&*signers, "", "");
            let subject = Subject::Object { resource, subresource, namespace, name };
            if self.decide(Attributes { user, verb, subject, fields: "" }).await? == Decision::Allow
            {
                return Ok(());
            }
        }
        let why = format!("user not permitted to {verb} requests with signerName {signer:?}");
        Err(Status::forbidden(&target.resource.names, target.name, &why))
    }
}
