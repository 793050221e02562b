//! Admission plugin for PodCertificateRequests. Verifies the request's spec and that the issued certificate matches it.
//!
//! Signers trust a request without further lookups. Therefore only a node may create one, it must hold the private key, and the pod must be
//! bound to that node and reference that signer. The node mounts the issued certificate into the pod unchanged, so the certificate must
//! match the key and the timestamps in the status. The signer's permissions are checked in `pipeline::signers`.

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

const REQUEST: &str = "spec.stubPKCS10Request";
const CHAIN: &str = "status.certificateChain";
/// Allowed clock skew between a certificate's start time and now, as in Kubernetes.
const SKEW_SECONDS: u64 = 300;

/// A field path and its validation error.
type FieldError = (&'static str, String);

#[derive(Debug)]
pub struct PodCertificates;

impl ValidatingPlugin for PodCertificates {
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        request: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if *review.resource.stored_as() != resources::POD_CERTIFICATE_REQUESTS {
                return Ok(());
            }
            let checked = match review.operation {
                Operation::Create => {
                    check_requester(review, &request["spec"]).map_err(|why| {
                        Status::forbidden(&review.resource.names, object::name(request), &why)
                    })?;
                    key_of(request).map(drop)
                }
                Operation::Update if review.old.and_then(chain_of).is_none() => {
                    check_issued_certificate(request, review.now.wall)
                }
                Operation::Update | Operation::Delete | Operation::Connect => Ok(()),
            };
            checked.map_err(|(field, why)| review.invalid(request, field, &why))
        })
    }
}

/// Verifies the requesting node and its pod. Nodes on voters are not exempt.
fn check_requester(review: AdmissionRequest<'_>, spec: &Value) -> Result<(), String> {
    let spec_field = |field: &str| spec[field].as_str().unwrap_or_default();
    let node = review.user.name.strip_prefix(NODE_PREFIX).filter(|_| review.user.is_cluster());
    let Some(node) = node.filter(|node| *node == spec_field("nodeName")) else {
        return Err(
            "spec.nodeName: only the named node may request certificates for its pods".into()
        );
    };
    let find = |resource: GroupResource, namespace: &str, what: &str| {
        let (name, uid) = (spec_field(&format!("{what}Name")), spec_field(&format!("{what}UID")));
        let record = review.state.get(&ObjectKey::new(resource, namespace, name).storage_key());
        let found = record.and_then(|record| serde_json::from_slice::<Value>(&record.value).ok());
        let found = found.filter(|found| object::uid(found) == uid);
        found.ok_or_else(|| format!("spec.{what}UID: there is no {what} {name:?} with this uid"))
    };
    find(resources::NODES, "", "node")?;
    let pod = find(resources::PODS, review.namespace, "pod")?;
    if !is_bound_to(&pod, node) {
        return Err(format!("spec.podName: the pod is not bound to node {node:?}"));
    }
    if pod["spec"]["serviceAccountName"] != spec["serviceAccountName"] {
        return Err("spec.serviceAccountName: the pod uses a different service account".into());
    }
    find(resources::SERVICE_ACCOUNTS, review.namespace, "serviceAccount")?;
    let volumes = object::list_at(&pod, &["spec", "volumes"]).iter();
    let mut sources = volumes.flat_map(|it| object::list_at(it, &["projected", "sources"]));
    match sources.any(|it| it["podCertificate"]["signerName"] == spec["signerName"]) {
        true => Ok(()),
        false => Err("spec.signerName: no volume of the pod names this signer".into()),
    }
}

/// Returns the SubjectPublicKeyInfo to be certified.
fn key_of(request: &Value) -> Result<Vec<u8>, FieldError> {
    let text = object::str_at(request, &["spec", "stubPKCS10Request"]).unwrap_or_default();
    let read = CertificateRequest::from_der(&STANDARD.decode(text).unwrap_or_default());
    let key = read.map_err(|error| (REQUEST, error.to_string()))?.key;
    // For other key types, signature verification already accepts only supported keys.
    if let Ok((_, info)) = SubjectPublicKeyInfo::from_der(&key)
        && let Ok(PublicKey::RSA(rsa)) = info.parsed()
        && ![3072, 4096].contains(&rsa.key_size())
    {
        return Err((REQUEST, "an RSA key must have 3072 or 4096 bits".into()));
    }
    Ok(key)
}

fn chain_of(request: &Value) -> Option<&str> {
    object::str_at(request, &["status", "certificateChain"]).filter(|chain| !chain.is_empty())
}

fn check_issued_certificate(request: &Value, now: Timestamp) -> Result<(), FieldError> {
    let Some(chain) = chain_of(request) else { return Ok(()) };
    let blocks = pem::read(chain).map_err(|error| (CHAIN, error.to_string()))?;
    let mut certificates = Vec::new();
    for (index, der) in blocks.iter().enumerate() {
        let Ok(([], certificate)) = parse_x509_certificate(der) else {
            return Err((CHAIN, format!("block {index} is not an X.509 certificate")));
        };
        certificates.push(certificate);
    }
    let Some(leaf) = certificates.first() else {
        return Err((CHAIN, "must hold a certificate".into()));
    };
    if leaf.public_key().raw != key_of(request)? {
        return Err((
            CHAIN,
            "the first certificate does not match the request's public key".into(),
        ));
    }
    let (from, until) = (leaf.validity().not_before, leaf.validity().not_after);
    for (field, name, time) in
        [("status.notBefore", "notBefore", from), ("status.notAfter", "notAfter", until)]
    {
        if time_of(&request["status"][name]).map(Timestamp::as_second) != Some(time.timestamp()) {
            return Err((field, format!("must match the first certificate, {time}")));
        }
    }
    if from.timestamp().abs_diff(now.as_second()) > SKEW_SECONDS {
        return Err(("status.notBefore", format!("must be within {SKEW_SECONDS} seconds of now")));
    }
    Ok(())
}
