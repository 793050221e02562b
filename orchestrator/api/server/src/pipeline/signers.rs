//! Signer authorization for certificate requests and ClusterTrustBundles. Approving, signing and attesting need
//! permission on the signer as well as the object.

use podium_types::kind::resources;
use podium_types::kinds::certificates::certificate_signing_request::APPROVAL;
use podium_types::object;
use serde_json::Value;

use super::{Pipeline, Target};
use crate::authentication::User;
use crate::authorization::{Attributes, Decision, Subject};
use crate::status::Status;

impl Pipeline {
    /// Rejects a write that approves, signs or attests if the user lacks that verb on the signer. Other writes are
    /// allowed.
    pub(super) async fn authorize_signer(
        &self,
        user: &User,
        target: &Target<'_>,
        stored: Option<&Value>,
        new: &Value,
    ) -> Result<(), Status> {
        let Some((verb, noun)) = signer_verb(target, stored, new) else { return Ok(()) };
        let signer = object::str_at(stored.unwrap_or(new), &["spec", "signerName"]);
        let Some(signer) = signer.filter(|signer| !signer.is_empty()) else { return Ok(()) };
        let domain = signer.split('/').next().unwrap_or_default();
        let signers = self.resource_of("certificates.k8s.io", "signers");
        for name in [signer, &format!("{domain}/*")] {
            let subject =
                Subject::Object { resource: &signers, subresource: "", namespace: "", name };
            if self.decide(Attributes { user, verb, subject, fields: "" }).await? == Decision::Allow
            {
                return Ok(());
            }
        }
        let detail = format!("user not permitted to {verb} {noun} with signerName {signer:?}");
        Err(Status::forbidden(&target.resource.names, object::name(new), &detail))
    }
}

/// Returns the signer verb that a write needs, and the noun for its message.
fn signer_verb(
    target: &Target<'_>,
    stored: Option<&Value>,
    new: &Value,
) -> Option<(&'static str, &'static str)> {
    let resource = target.resource.storage_resource();
    if *resource == resources::CLUSTER_TRUST_BUNDLES {
        // Controllers without signer permissions manage owners and finalizers. Labels are protected because they select
        // the bundle for pods.
        let protected_paths: [&[&str]; 3] =
            [&["spec"], &["metadata", "labels"], &["metadata", "annotations"]];
        let is_same =
            |old| protected_paths.iter().all(|path| object::at(old, path) == object::at(new, path));
        return (!stored.is_some_and(is_same)).then_some(("attest", "bundles"));
    }
    let requests = [resources::CERTIFICATE_SIGNING_REQUESTS, resources::POD_CERTIFICATE_REQUESTS];
    match target.subresource_name() {
        _ if !requests.contains(resource) => None,
        "" => None,
        APPROVAL => Some(("approve", "requests")),
        _ => Some(("sign", "requests")),
    }
}
