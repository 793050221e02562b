//! Admission plugin for PodCertificateRequests. Verifies the request's spec and that the issued certificate matches it.
//!
//! Signers trust a request without further lookups. Therefore only a node may create one, it must hold the private key,
//! and the pod must be bound to that node and reference that signer. The node mounts the issued certificate into the
//! pod unchanged, so the certificate must match the key and the timestamps in the status. The signer's permissions are
//! checked in `pipeline::signers`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::BoxFuture;
use jiff::Timestamp;
use podium_types::kind::resources;
use podium_types::kinds::certificates::pem;
use podium_types::node_scope::is_bound_to;
use podium_types::time::time_of;
use podium_types::{GroupResource, ObjectKey, object};
use serde_json::Value;
use x509_parser::parse_x509_certificate;
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

use super::{AdmissionRequest, Operation, ValidatingPlugin};
use crate::authentication::NODE_PREFIX;
use crate::authentication::certificate_request::CertificateRequest;
use crate::status::Status;
use crate::stored_objects::lookup;

const REQUEST: &str = "spec.stubPKCS10Request";
const CHAIN: &str = "status.certificateChain";
/// Allowed clock skew between a certificate's start time and now, as in Kubernetes.
const SKEW_SECONDS: u64 = 300;

/// A field that failed validation.
#[derive(Debug, thiserror::Error)]
#[error("{field}: {detail}")]
struct FieldError {
    field: &'static str,
    detail: String,
}

fn invalid(field: &'static str, detail: impl ToString) -> FieldError {
    FieldError { field, detail: detail.to_string() }
}

/// Why the client may not create a request.
#[derive(Debug, thiserror::Error)]
enum RequesterError {
    #[error("spec.nodeName: only the named node may request certificates for its pods")]
    NotTheNode,
    #[error("spec.{field}UID: there is no {field} {name:?} with this uid")]
    UnknownObject { field: &'static str, name: String },
    #[error("spec.podName: the pod is not bound to node {0:?}")]
    PodOnOtherNode(String),
    #[error("spec.serviceAccountName: the pod uses a different service account")]
    OtherServiceAccount,
    #[error("spec.signerName: no volume of the pod names this signer")]
    UndeclaredSigner,
}

#[derive(Debug)]
pub struct PodCertificates;

impl ValidatingPlugin for PodCertificates {
    /// Checks the requester and key of a new PodCertificateRequest, and the certificate when it is first issued.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        request: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if *review.resource.storage_resource() != resources::POD_CERTIFICATE_REQUESTS {
                return Ok(());
            }
            let checked = match review.operation {
                Operation::Create => {
                    check_requester(review, &request["spec"]).map_err(|error| {
                        Status::forbidden(
                            &review.resource.names,
                            object::name(request),
                            &error.to_string(),
                        )
                    })?;
                    key_of(request).map(drop)
                }
                Operation::Update if review.old.and_then(chain_of).is_none() => {
                    check_issued_certificate(request, review.now.wall)
                }
                Operation::Update | Operation::Delete | Operation::Connect => Ok(()),
            };
            checked.map_err(|error| review.invalid(request, error.field, &error.detail))
        })
    }
}

/// Verifies the requesting node and its pod. This also applies to control-plane nodes.
fn check_requester(review: AdmissionRequest<'_>, spec: &Value) -> Result<(), RequesterError> {
    let node = spec["nodeName"].as_str().unwrap_or_default();
    if review.user.name.strip_prefix(NODE_PREFIX) != Some(node) || !review.user.is_cluster() {
        return Err(RequesterError::NotTheNode);
    }
    find_referenced(review, spec, "node", resources::NODES, "")?;
    let pod = find_referenced(review, spec, "pod", resources::PODS, review.namespace)?;
    if !is_bound_to(&pod, node) {
        return Err(RequesterError::PodOnOtherNode(node.to_owned()));
    }
    if pod["spec"]["serviceAccountName"] != spec["serviceAccountName"] {
        return Err(RequesterError::OtherServiceAccount);
    }
    find_referenced(review, spec, "serviceAccount", resources::SERVICE_ACCOUNTS, review.namespace)?;
    let volumes = object::list_at(&pod, &["spec", "volumes"]).iter();
    let mut sources = volumes.flat_map(|volume| object::list_at(volume, &["projected", "sources"]));
    if !sources.any(|source| source["podCertificate"]["signerName"] == spec["signerName"]) {
        return Err(RequesterError::UndeclaredSigner);
    }
    Ok(())
}

/// Returns the object that the spec identifies with a pair of fields: `podName` and `podUID` if `field` is `pod`.
fn find_referenced(
    review: AdmissionRequest<'_>,
    spec: &Value,
    field: &'static str,
    resource: GroupResource,
    namespace: &str,
) -> Result<Value, RequesterError> {
    let name = spec[format!("{field}Name")].as_str().unwrap_or_default();
    let uid = spec[format!("{field}UID")].as_str().unwrap_or_default();
    let stored = lookup(review.state)(&ObjectKey::new(resource, namespace, name));
    let referenced = stored.filter(|stored| object::uid(stored) == uid);
    referenced.ok_or_else(|| RequesterError::UnknownObject { field, name: name.to_owned() })
}

/// Returns the SubjectPublicKeyInfo to be certified.
fn key_of(request: &Value) -> Result<Vec<u8>, FieldError> {
    let text = object::str_at(request, &["spec", "stubPKCS10Request"]).unwrap_or_default();
    // Invalid base64 becomes an empty request, which the parser rejects.
    let der = STANDARD.decode(text).unwrap_or_default();
    let key = CertificateRequest::from_der(&der).map_err(|error| invalid(REQUEST, error))?.key;
    // For other key types, signature verification already accepts only supported keys.
    if let Ok((_, info)) = SubjectPublicKeyInfo::from_der(&key)
        && let Ok(PublicKey::RSA(rsa)) = info.parsed()
        && ![3072, 4096].contains(&rsa.key_size())
    {
        return Err(invalid(REQUEST, "an RSA key must have 3072 or 4096 bits"));
    }
    Ok(key)
}

fn chain_of(request: &Value) -> Option<&str> {
    object::str_at(request, &["status", "certificateChain"]).filter(|chain| !chain.is_empty())
}

/// Checks that the issued chain is for the request's key, and that the status has the leaf certificate's validity
/// period.
fn check_issued_certificate(request: &Value, now: Timestamp) -> Result<(), FieldError> {
    let Some(chain) = chain_of(request) else { return Ok(()) };
    let blocks = pem::read(chain).map_err(|error| invalid(CHAIN, error))?;
    let mut certificates = Vec::new();
    for (index, der) in blocks.iter().enumerate() {
        let Ok(([], certificate)) = parse_x509_certificate(der) else {
            return Err(invalid(CHAIN, format!("block {index} is not an X.509 certificate")));
        };
        certificates.push(certificate);
    }
    let Some(leaf) = certificates.first() else {
        return Err(invalid(CHAIN, "must hold a certificate"));
    };
    if leaf.public_key().raw != key_of(request)? {
        return Err(invalid(
            CHAIN,
            "the first certificate does not match the request's public key",
        ));
    }
    let from = leaf.validity().not_before;
    let until = leaf.validity().not_after;
    for (field, name, time) in
        [("status.notBefore", "notBefore", from), ("status.notAfter", "notAfter", until)]
    {
        if time_of(&request["status"][name]).map(Timestamp::as_second) != Some(time.timestamp()) {
            return Err(invalid(field, format!("must match the first certificate, {time}")));
        }
    }
    if from.timestamp().abs_diff(now.as_second()) > SKEW_SECONDS {
        return Err(invalid(
            "status.notBefore",
            format!("must be within {SKEW_SECONDS} seconds of now"),
        ));
    }
    Ok(())
}
