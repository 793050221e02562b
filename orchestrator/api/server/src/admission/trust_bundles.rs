//! What a ClusterTrustBundle holds are certificates of authorities. Who may write one for a signer is asked by the pipeline.

use futures::future::BoxFuture;
use podium_types::kind::resources;
use podium_types::kinds::certificates::pem;
use podium_types::object;
use serde_json::Value;
use x509_parser::parse_x509_certificate;

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::status::Status;

/// See the module.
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
            // What was taken once stays, whatever a later version makes of it.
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
            return Err(format!("block {index} is no X.509 certificate"));
        };
        if !certificate.is_ca() {
            return Err(format!("block {index} is not the certificate of an authority"));
        }
    }
    Ok(())
}
