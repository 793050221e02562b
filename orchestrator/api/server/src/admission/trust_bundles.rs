//! Admission plugin that requires a ClusterTrustBundle to contain only CA certificates. The permission to write a
//! signer's bundles is checked in `pipeline::signers`.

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

#[derive(Debug, thiserror::Error)]
enum BundleError {
    #[error(transparent)]
    Pem(#[from] pem::PemError),
    #[error("block {0} is not an X.509 certificate")]
    NotACertificate(usize),
    #[error("block {0} is not a CA certificate")]
    NotACa(usize),
}

impl ValidatingPlugin for TrustBundles {
    /// Requires a new or changed ClusterTrustBundle to contain only CA certificates.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        bundle: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let text =
                |bundle| object::str_at(bundle, &["spec", "trustBundle"]).unwrap_or_default();
            // Unchanged bundles are not revalidated, since a later release may be stricter.
            if *review.resource.storage_resource() != resources::CLUSTER_TRUST_BUNDLES
                || review.operation == Operation::Delete
                || review.old.map(text) == Some(text(bundle))
            {
                return Ok(());
            }
            check(text(bundle))
                .map_err(|error| review.invalid(bundle, "spec.trustBundle", &error.to_string()))
        })
    }
}

fn check(bundle: &str) -> Result<(), BundleError> {
    for (index, der) in pem::read(bundle)?.iter().enumerate() {
        let Ok(([], certificate)) = parse_x509_certificate(der) else {
            return Err(BundleError::NotACertificate(index));
        };
        if !certificate.is_ca() {
            return Err(BundleError::NotACa(index));
        }
    }
    Ok(())
}
