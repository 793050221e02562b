//! Pod certificate manager (PodCertificateRequest client). Requests a certificate when a projected volume first needs
//! it, caches it in memory, and renews it at the time that the signer specifies.
//!
//! ```text
//!   volumes::projected ── get ──► Certificates ── one task per source ──► CertificateSource (API)
//!           ▲                          │             request, await the response, sleep until renewal
//!           └──── refresh ◄── watch ───┘ new certificate or error
//! ```
//!
//! A signer can take arbitrarily long, so volumes never wait: they get the current state and are notified of changes.
//! Each certificate has its own private key, which is only ever written to the pod's volume. Renewal times count from
//! the request ([`Deadline`]). A pod keeps its certificate until a replacement arrives, even across a restart of this
//! process, which submits a new request.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use podium_pod_lifecycle::{CommandResult, LifecycleEvent, PodEvent};
use podium_std_ext::MutexExt as _;
use podium_types::Severity;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use crate::credentials::deadline::Deadline;
use crate::interface::{
    CertificateError, CertificateSource, EventSink, PodCertificateParams, PodRef, SignerResponse,
    SubmittedRequest,
};
use crate::pods::Pods;

/// Initial and maximum polling interval for a PodCertificateRequest. Starts short because most signers respond
/// immediately and a pod is waiting.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(10));
/// Initial and maximum backoff for requests that did not reach a signer.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// Retry delay after a signer rejects a request. Renewal starts at least ten minutes before the certificate expires.
const DENIED_RETRY_DELAY: Duration = Duration::from_secs(300);

/// A private key and its certificate chain, in PEM.
#[derive(Clone)]
pub(crate) struct Credential {
    pub(crate) key: String,
    pub(crate) chain: String,
}

/// The reason why no certificate has been issued.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum IssueError {
    #[error("the signer has not responded yet")]
    Pending,
    #[error("cannot submit the request: {0}")]
    Submit(#[source] Arc<CertificateError>),
    #[error("the request was deleted before the signer responded")]
    RequestDeleted,
    #[error("{message}")]
    Refused { verdict: String, message: String },
}

impl IssueError {
    fn event_reason(&self) -> &str {
        match self {
            Self::Refused { verdict, .. } => verdict,
            Self::Pending | Self::Submit(_) | Self::RequestDeleted => "CertificateNotIssued",
        }
    }
}

/// The latest credential of a projected certificate source, or the reason why none has been issued yet.
type LatestCredential = Result<Credential, IssueError>;

/// Identifies a projected source within a pod: volume name and source index.
type SourceKey = (String, usize);

/// The certificate sources of a pod. Dropping a receiver stops its renewal task.
type Sources = BTreeMap<SourceKey, watch::Receiver<LatestCredential>>;

pub(crate) struct Certificates {
    source: Arc<dyn CertificateSource>,
    events: Arc<dyn EventSink>,
    /// Channel for the UIDs of pods whose volumes need a refresh.
    refreshes: mpsc::UnboundedSender<String>,
    /// The certificate sources of each pod, by pod UID.
    by_pod: Mutex<BTreeMap<String, Sources>>,
}

impl Certificates {
    pub(crate) fn new(
        source: Arc<dyn CertificateSource>,
        events: Arc<dyn EventSink>,
        refreshes: mpsc::UnboundedSender<String>,
    ) -> Self {
        Self { source, events, refreshes, by_pod: Mutex::default() }
    }

    /// Returns the latest credential for a pod's source. The first call starts the renewal task.
    pub(crate) fn get(
        &self,
        pod: &PodRef,
        source_key: SourceKey,
        params: PodCertificateParams,
    ) -> LatestCredential {
        let start_renewal = || {
            let (latest, receiver) = watch::channel(Err(IssueError::Pending));
            let renewal = Renewal {
                pod: pod.clone(),
                params,
                source: Arc::clone(&self.source),
                events: Arc::clone(&self.events),
                refreshes: self.refreshes.clone(),
                latest,
            };
            podium_tasks::spawn(async move {
                tokio::select! {
                    () = renewal.latest.closed() => {}
                    () = renewal.run() => {}
                }
            });
            receiver
        };
        let mut credentials_by_pod = self.by_pod();
        let sources = credentials_by_pod.entry(pod.uid.clone()).or_default();
        sources.entry(source_key).or_insert_with(start_renewal).borrow().clone()
    }

    /// Drops the keys of a removed pod and stops their renewal.
    pub(crate) fn forget(&self, uid: &str) {
        self.by_pod().remove(uid);
    }

    fn by_pod(&self) -> MutexGuard<'_, BTreeMap<String, Sources>> {
        // Poisoning is harmless: no lock holder leaves partial updates.
        self.by_pod.lock_unpoisoned()
    }
}

/// Refreshes the volumes of pods whose certificates changed, until `pods` is dropped.
pub(crate) async fn watch(mut refreshes: mpsc::UnboundedReceiver<String>, pods: Weak<Pods>) {
    while let Some(uid) = refreshes.recv().await {
        let Some(pods) = pods.upgrade() else { return };
        let event = CommandResult::Event(PodEvent::ReferencesChanged);
        pods.decide(|node, now, out| node.handle_result(now, &uid, event, out));
    }
}

/// The renewal task of one certificate source.
struct Renewal {
    pod: PodRef,
    params: PodCertificateParams,
    source: Arc<dyn CertificateSource>,
    events: Arc<dyn EventSink>,
    refreshes: mpsc::UnboundedSender<String>,
    latest: watch::Sender<LatestCredential>,
}

impl Renewal {
    /// Obtains the credential and renews it whenever it is due, forever. Failures are retried with backoff.
    async fn run(&self) {
        let (backoff_min, backoff_max) = RETRY_BACKOFF;
        let mut backoff = backoff_min;
        loop {
            match self.obtain().await {
                Ok((credential, renewal_deadline)) => {
                    self.publish(Ok(credential));
                    backoff = backoff_min;
                    renewal_deadline.wait().await;
                }
                Err(error @ IssueError::Refused { .. }) => {
                    self.report_failure(error);
                    sleep(DENIED_RETRY_DELAY).await;
                }
                Err(error) => {
                    self.report_failure(error);
                    sleep(backoff).await;
                    backoff = backoff_max.min(backoff.saturating_mul(2));
                }
            }
        }
    }

    /// Submits a PodCertificateRequest and polls it until the signer responds. Returns the credential and its renewal
    /// deadline.
    async fn obtain(&self) -> Result<(Credential, Deadline), IssueError> {
        let submitted = self.source.request(&self.pod, &self.params).await;
        let SubmittedRequest { name, key } =
            submitted.map_err(|error| IssueError::Submit(Arc::new(error)))?;
        let submitted_at = Deadline::now();
        let (mut interval, interval_max) = POLL_INTERVALS;
        loop {
            sleep(interval).await;
            interval = interval_max.min(interval.saturating_mul(2));
            match self.source.response(&self.pod, &name).await {
                Ok(SignerResponse::Pending) => {}
                Ok(SignerResponse::Issued { chain, refresh_after }) => {
                    return Ok((Credential { key, chain }, submitted_at.plus(refresh_after)));
                }
                Ok(SignerResponse::Refused { verdict, message }) => {
                    return Err(IssueError::Refused { verdict, message });
                }
                Ok(SignerResponse::Gone) => return Err(IssueError::RequestDeleted),
                Err(error) => {
                    tracing::debug!(pod = %self.pod, %error, "cannot read the PodCertificateRequest status");
                }
            }
        }
    }

    fn publish(&self, latest: LatestCredential) {
        drop(self.latest.send_replace(latest));
        // The receiver is only dropped when the agent shuts down.
        let _ = self.refreshes.send(self.pod.uid.clone());
    }

    fn report_failure(&self, error: IssueError) {
        let reason = error.event_reason().to_owned();
        let signer = &self.params.source.signer_name;
        let message = format!("No certificate from the signer {signer:?}: {error}");
        let occurrence =
            LifecycleEvent { severity: Severity::Warning, reason, message, field_path: None };
        self.events.record(&self.pod, &occurrence);
        if self.latest.borrow().is_err() {
            self.publish(Err(error));
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
