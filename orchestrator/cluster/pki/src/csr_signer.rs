//! CertificateSigningRequest (CSR) signer (the counterpart of kube-controller-manager's csrsigning controller). It runs
//! on the leader.
//!
//! ```text
//!  CertificateSigningRequest ── approved, for this signer ──► validate ──► status.certificate, or the condition Failed
//! ```
//!
//! It signs for `kubernetes.io/kube-apiserver-client`. Nodes obtain certificates with their identity keys
//! ([`crate::node_credential`]), so requests for the two kubelet signers fail, and no CSR can grant node or
//! administrator identity. Requests for other signers are ignored.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::BoxFuture;
use podium_api::authentication::certificate_request::{
    CLIENT_SIGNER, CertificateRequest, RequestError,
};
use podium_api::{Pipeline, User, authentication, step_executor};
use podium_node_common::quarantine;
use podium_store::Record;
use podium_types::kind::resources;
use podium_types::kinds::certificates::certificate_signing_request::{APPROVED, DENIED, FAILED};
use podium_types::{ObjectKey, Step, object};
use podium_uplink::informer::{Informer, InformerEvent};
use serde_json::{Value, json};
use time::OffsetDateTime;

use crate::ca::{CLIENT_LIFETIME, CertificateAuthority, ClientCertRequest};

/// The CSR signer names for kubelet certificates.
const NODE_SIGNERS: [&str; 2] =
    ["kubernetes.io/kube-apiserver-client-kubelet", "kubernetes.io/kubelet-serving"];
/// Delay before a full resync after a failed status write.
const RETRY: Duration = Duration::from_secs(2);

pub struct Signer {
    pub pipeline: Pipeline,
    pub authority: Arc<CertificateAuthority>,
}

/// The action to take for a CSR.
enum SignDecision {
    /// Ignore the CSR, because it is unapproved, already finished or for another signer.
    Leave,
    /// Sign this certificate.
    Sign(Box<ClientCertRequest>),
    /// Mark the request Failed with this reason.
    Fail(String),
}

/// The reason why an approved CSR is not signed.
#[derive(Debug, thiserror::Error)]
enum InvalidCsr {
    #[error("invalid usage for client certificate: {0}")]
    UnknownUsage(String),
    #[error("missing required usage for client certificate: client auth")]
    MissingUsage,
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("the group {0} is reserved and cannot be granted through a certificate request")]
    ReservedGroup(String),
}

/// Runs the signer whenever this member is the leader. Never returns.
pub fn run(signer: Signer) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let store = Arc::clone(signer.pipeline.store());
        loop {
            let leader_state = store.standing();
            if !leader_state.leads {
                store.standing_other_than(leader_state).await;
                continue;
            }
            let prefix = ObjectKey::prefix(&resources::CERTIFICATE_SIGNING_REQUESTS, None);
            let mut requests = Informer::new(Arc::clone(&store), prefix);
            loop {
                let event = tokio::select! {
                    event = requests.next() => event,
                    _ = store.standing_other_than(leader_state) => break,
                };
                if !signer.reconcile_all(&event).await {
                    tokio::time::sleep(RETRY).await;
                    break;
                }
            }
        }
    })
}

impl Signer {
    /// Reconciles the changed requests. Returns whether all writes are done.
    async fn reconcile_all(&self, changes: &InformerEvent) -> bool {
        let records: Vec<&Arc<Record>> = match changes {
            InformerEvent::All(records) => records.iter().collect(),
            InformerEvent::Changes(events) => {
                events.iter().filter_map(|event| event.record.as_ref()).collect()
            }
        };
        let mut is_done = true;
        for record in records {
            is_done &= self.reconcile(record).await;
        }
        is_done
    }

    /// Signs an approved CertificateSigningRequest, or marks it as failed. Returns false if the status update must be
    /// retried.
    async fn reconcile(&self, record: &Record) -> bool {
        let Some(key) = ObjectKey::parse(&record.key) else { return true };
        // A record that cannot be parsed has no approval, so `evaluate` ignores it.
        let mut request: Value = serde_json::from_slice(&record.value).unwrap_or_default();
        let sign = || match evaluate(&request, OffsetDateTime::now_utc()) {
            SignDecision::Leave => None,
            SignDecision::Fail(reason) => Some(Err(reason)),
            SignDecision::Sign(client) => {
                Some(self.authority.sign_client(&client).map_err(|error| format!("{error:#}")))
            }
        };
        // A request that makes the signer panic is skipped, like one that needs no signature.
        let Some(signed) = quarantine::attempt("certificate-signer", key.clone(), sign).flatten()
        else {
            return true;
        };
        let status = object::child_mut(object::ensure_map(&mut request), "status");
        match signed {
            Ok(certificate) => {
                status.insert("certificate".to_owned(), json!(STANDARD.encode(certificate)));
            }
            Err(message) => {
                let failed = json!({
                    "type": FAILED, "status": "True", "reason": "SignerValidationFailure", "message": message,
                });
                if let Value::Array(conditions) =
                    status.entry("conditions").or_insert_with(|| json!([]))
                {
                    conditions.push(failed);
                }
            }
        }
        object::set_resource_version(&mut request, Some(record.mod_revision.0));
        let name = key.name.clone();
        let step = Step::Update { key, subresource: Some("status"), object: request };
        let user = User::system("controller:certificate-signer");
        match step_executor::execute_and_report(&self.pipeline, &user, "certificate-signer", step)
            .await
        {
            Ok(_) => true,
            // The request changed or was deleted, which the watch will report.
            Err(status) if [404, 409].contains(&status.code) => true,
            Err(status) if status.code < 500 && status.code != 429 => {
                let message = status.message;
                tracing::error!(
                    name,
                    message,
                    "the API rejected the CertificateSigningRequest status update"
                );
                true
            }
            Err(status) => {
                tracing::warn!(
                    name,
                    message = status.message,
                    "cannot update the CertificateSigningRequest status, retrying"
                );
                false
            }
        }
    }
}

fn evaluate(request: &Value, now: OffsetDateTime) -> SignDecision {
    let has_condition = |kind: &str| {
        let conditions = object::list_at(request, &["status", "conditions"]);
        conditions
            .iter()
            .any(|condition| condition["type"] == kind && condition["status"] == "True")
    };
    let certificate = object::str_at(request, &["status", "certificate"]).unwrap_or_default();
    if !has_condition(APPROVED)
        || has_condition(DENIED)
        || has_condition(FAILED)
        || !certificate.is_empty()
    {
        return SignDecision::Leave;
    }
    let signer = object::str_at(request, &["spec", "signerName"]).unwrap_or_default();
    if NODE_SIGNERS.contains(&signer) {
        let reason = "kubelet signers are not supported: Podium nodes obtain certificates with their identity keys";
        return SignDecision::Fail(reason.to_owned());
    }
    if signer != CLIENT_SIGNER {
        return SignDecision::Leave;
    }
    match validate(request, now) {
        Ok(client) => SignDecision::Sign(Box::new(client)),
        Err(error) => SignDecision::Fail(error.to_string()),
    }
}

fn validate(object: &Value, now: OffsetDateTime) -> Result<ClientCertRequest, InvalidCsr> {
    let usages = object::list_at(object, &["spec", "usages"]).iter().filter_map(Value::as_str);
    let usages: Vec<&str> = usages.collect();
    let allowed = ["client auth", "digital signature", "key encipherment"];
    if let Some(&usage) = usages.iter().find(|usage| !allowed.contains(usage)) {
        return Err(InvalidCsr::UnknownUsage(usage.to_owned()));
    }
    if !usages.contains(&"client auth") {
        return Err(InvalidCsr::MissingUsage);
    }
    let text = object::str_at(object, &["spec", "request"]).unwrap_or_default();
    let request = CertificateRequest::read(text)?;
    // User certificates are tied to Person objects, so that deleting the object revokes them.
    let reserved = [
        authentication::MASTERS,
        authentication::NODES,
        authentication::INTERNAL,
        authentication::person::PEOPLE,
    ];
    let is_reserved = |group: &String| reserved.contains(&group.as_str());
    if let Some(group) = request.organizations().iter().find(|group| is_reserved(group)) {
        return Err(InvalidCsr::ReservedGroup(group.clone()));
    }
    let seconds = object::i64_at(object, &["spec", "expirationSeconds"]);
    let lifetime = seconds
        .map_or(CLIENT_LIFETIME, |seconds| time::Duration::seconds(seconds).min(CLIENT_LIFETIME));
    let enciphers_keys = usages.contains(&"key encipherment");
    Ok(ClientCertRequest { request, enciphers_keys, until: now.saturating_add(lifetime) })
}

#[cfg(test)]
mod tests;
