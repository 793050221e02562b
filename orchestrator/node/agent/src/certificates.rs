//! Certificates of pods: asked for when a volume first wants one, kept in memory, and replaced when their signer says.
//!
//! ```text
//!   volumes::projected ── get ──► Certificates ── one task for each source ──► CertificateSource, the API
//!           ▲                          │             request, wait for the answer, wait until the next is due
//!           └──── refresh ◄── watch ───┘ there is a new one, or a reason why not
//! ```
//!
//! A signer takes as long as it likes, so no volume waits for one: it gets what there is, and is told when that changes. Each certificate
//! has a key of its own, which leaves this program only into the pod's volume. Times count from the request ([`Deadline`]). A pod keeps
//! what it has until there is another, also what an earlier run of this program has got; a new run asks anew.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use podium_pod_lifecycle::{CommandResult, LifecycleEvent, PodEvent};
use podium_types::Severity;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use crate::deadline::Deadline;
use crate::interface::{
    CertificateSource, EventSink, PodCertificateParams, PodRef, SignerResponse, SubmittedRequest,
};
use crate::pods::Pods;

/// Between two looks at a request, at first and in the end. Most signers answer at once, and a pod waits for that.
const LOOKS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(10));
/// The same between requests that did not reach a signer.
const TRIES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// Until a signer that has refused is asked again. The next is due ten minutes before a certificate ends, at the latest.
const AFTER_REFUSAL: Duration = Duration::from_secs(300);

/// A key and its certificate, with those of the issuers: PEM.
#[derive(Clone)]
pub(crate) struct Credential {
    pub(crate) key: String,
    pub(crate) chain: String,
}

/// The newest credential of a source; while there has been none, why not.
type LatestCredential = Result<Credential, String>;

/// Which source of a pod: the volume's name, and the place among its sources.
type SourceKey = (String, usize);

/// The sources of a pod. The task of each ends with its receiver.
type Sources = BTreeMap<SourceKey, watch::Receiver<LatestCredential>>;

/// See the module.
pub(crate) struct Certificates {
    source: Arc<dyn CertificateSource>,
    events: Arc<dyn EventSink>,
    /// Takes the uids of pods whose volumes are to look again.
    news: mpsc::UnboundedSender<String>,
    /// By the pod's uid.
    held: Mutex<BTreeMap<String, Sources>>,
}

impl Certificates {
    pub(crate) fn new(
        source: Arc<dyn CertificateSource>,
        events: Arc<dyn EventSink>,
        news: mpsc::UnboundedSender<String>,
    ) -> Self {
        Self { source, events, news, held: Mutex::default() }
    }

    /// What there is for a source of a pod. From the first call on, that is seen to.
    pub(crate) fn get(
        &self,
        pod: &PodRef,
        place: SourceKey,
        wish: PodCertificateParams,
    ) -> LatestCredential {
        let begin = || {
            let (latest, receiver) = watch::channel(Err("it has not answered yet".to_owned()));
            let (source, events) = (Arc::clone(&self.source), Arc::clone(&self.events));
            let (pod, news) = (pod.clone(), self.news.clone());
            let renewal = Renewal { pod, wish, source, events, news, latest };
            tokio::spawn(async move {
                tokio::select! {
                    () = renewal.latest.closed() => {}
                    () = renewal.run() => {}
                }
            });
            receiver
        };
        let mut held = self.held();
        let sources = held.entry(pod.uid.clone()).or_default();
        sources.entry(place).or_insert_with(begin).borrow().clone()
    }

    /// Forgets the keys of a pod that is gone, and asks for no more.
    pub(crate) fn forget(&self, uid: &str) {
        self.held().remove(uid);
    }

    fn held(&self) -> MutexGuard<'_, BTreeMap<String, Sources>> {
        // No holder of the lock can leave it half changed.
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Has the volumes of pods brought up to date that have `news`, as long as there are `pods`.
pub(crate) async fn watch(mut news: mpsc::UnboundedReceiver<String>, pods: Weak<Pods>) {
    while let Some(uid) = news.recv().await {
        let Some(pods) = pods.upgrade() else { return };
        let event = CommandResult::Event(PodEvent::ReferencesChanged);
        pods.decide(|node, now, out| node.hear(now, &uid, event, out));
    }
}

/// What keeps one source supplied.
struct Renewal {
    pod: PodRef,
    wish: PodCertificateParams,
    source: Arc<dyn CertificateSource>,
    events: Arc<dyn EventSink>,
    news: mpsc::UnboundedSender<String>,
    latest: watch::Sender<LatestCredential>,
}

/// Why a request has brought nothing.
enum RequestFailure {
    Refused { verdict: String, message: String },
    Unanswered(String),
}

impl Renewal {
    async fn run(&self) {
        let mut pause = TRIES.0;
        loop {
            match self.obtain().await {
                Ok((credential, due)) => {
                    self.publish(Ok(credential));
                    pause = TRIES.0;
                    due.wait().await;
                }
                Err(RequestFailure::Refused { verdict, message }) => {
                    self.complain(verdict, message);
                    sleep(AFTER_REFUSAL).await;
                }
                Err(RequestFailure::Unanswered(message)) => {
                    self.complain("CertificateNotIssued".to_owned(), message);
                    sleep(pause).await;
                    pause = TRIES.1.min(pause.saturating_mul(2));
                }
            }
        }
    }

    /// A new credential, and when the next is due.
    async fn obtain(&self) -> Result<(Credential, Deadline), RequestFailure> {
        let filed = self.source.request(&self.pod, &self.wish).await;
        let SubmittedRequest { name, key } = filed
            .map_err(|error| RequestFailure::Unanswered(format!("no request is made: {error}")))?;
        let (filed_at, mut pause) = (Deadline::now(), LOOKS.0);
        loop {
            sleep(pause).await;
            pause = LOOKS.1.min(pause.saturating_mul(2));
            match self.source.answer(&self.pod, &name).await {
                Ok(SignerResponse::Pending) => {}
                Ok(SignerResponse::Issued { chain, refresh_after }) => {
                    return Ok((Credential { key, chain }, filed_at.after(refresh_after)));
                }
                Ok(SignerResponse::Refused { verdict, message }) => {
                    return Err(RequestFailure::Refused { verdict, message });
                }
                Ok(SignerResponse::Gone) => {
                    return Err(RequestFailure::Unanswered(
                        "the request went unanswered".to_owned(),
                    ));
                }
                Err(error) => tracing::debug!(pod = %self.pod, %error, "no answer can be read"),
            }
        }
    }

    fn publish(&self, latest: LatestCredential) {
        drop(self.latest.send_replace(latest));
        // Nobody listens only when the agent ends.
        let _ = self.news.send(self.pod.uid.clone());
    }

    fn complain(&self, reason: String, why: String) {
        let signer = &self.wish.source.signer_name;
        let message = format!("No certificate from the signer {signer:?}: {why}");
        let occurrence =
            LifecycleEvent { severity: Severity::Warning, reason, message, field_path: None };
        self.events.record(&self.pod, &occurrence);
        if self.latest.borrow().is_err() {
            self.publish(Err(why));
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
