//! Admission plugin that requires a ClusterTrustBundle to contain only CA certificates. The permission to write a signer's bundles is
//! checked in `pipeline::signers`.

use futures::future::BoxFuture;
use podium_types::kind::resources;
use podium_types::kinds::certificates::pem;
use podium_types::object;
use serde_json::Value;
use x509_parser::parse_x509_certificate;

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::status::Status;

#[derive(Debug)]
pub struct TrustBundles;

impl ValidatingPlugin for TrustBundles {
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        bundle: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let text = |of| object::str_at(of, &["spec", "trustBundle"]).unwrap_or_default();
            // Unchanged bundles are not revalidated, since a later release may be stricter.
            if *review.resource.stored_as() != resources::CLUSTER_TRUST_BUNDLES
                || review.operation == Operation::Delete
                || review.old.map(text) == Some(text(bundle))
            {
                return Ok(());
            }
            check(text(bundle)).map_err(|why| review.invalid(bundle, "spec.trustBundle", &why))
        })
    }
}

fn check(bundle: &str) -> Result<(), String> {
    for (index, der) in pem::read(bundle).map_err(|error| error.to_string())?.iter().enumerate() {
        let Ok(([], certificate)) = parse_x509_certificate(der) else {
            return Err(format!("block {index} is not an X.509 certificate"));
        };
        if !certificate.is_ca() {
            return Err(format!("block {index} is not a CA certificate"));
        }
    }
    Ok(())
}
