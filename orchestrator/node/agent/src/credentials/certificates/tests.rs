use super::*;
use crate::interface::{BoxFuture, CertificateError};

/// A fake signer that gives the same response to every request and records Events.
#[derive(Default)]
struct Signer(Mutex<SignerState>);

#[derive(Default)]
struct SignerState {
    /// The response to every request. `None` simulates an unavailable API.
    answer: Option<SignerResponse>,
    requests: usize,
    reasons: Vec<String>,
}

impl Signer {
    fn state(&self) -> MutexGuard<'_, SignerState> {
        self.0.lock().expect("a lock")
    }
}

fn down() -> CertificateError {
    CertificateError("no voter answers".to_owned())
}

impl CertificateSource for Signer {
    fn request<'a>(
        &'a self,
        _: &'a PodRef,
        _: &'a PodCertificateParams,
    ) -> BoxFuture<'a, Result<SubmittedRequest, CertificateError>> {
        let mut state = self.state();
        state.requests += usize::from(state.answer.is_some());
        let filed = SubmittedRequest { name: "r".to_owned(), key: state.requests.to_string() };
        Box::pin(std::future::ready(state.answer.as_ref().map(|_| filed).ok_or_else(down)))
    }

    fn response<'a>(
        &'a self,
        _: &'a PodRef,
        _: &'a str,
    ) -> BoxFuture<'a, Result<SignerResponse, CertificateError>> {
        Box::pin(std::future::ready(self.state().answer.clone().ok_or_else(down)))
    }
}

impl EventSink for Signer {
    fn record(&self, _: &PodRef, occurrence: &LifecycleEvent) {
        self.state().reasons.push(occurrence.reason.clone());
    }
}

/// A certificate manager for tests whose pods request no certificates.
pub(crate) fn none() -> Arc<Certificates> {
    Arc::new(Fixture::new().certificates)
}

struct Fixture {
    signer: Arc<Signer>,
    certificates: Certificates,
    refresh_rx: mpsc::UnboundedReceiver<String>,
}

impl Fixture {
    fn new() -> Self {
        let (signer, (refresh_tx, refresh_rx)) =
            (Arc::new(Signer::default()), mpsc::unbounded_channel());
        let certificates = Certificates::new(signer.clone(), signer.clone(), refresh_tx);
        Self { signer, certificates, refresh_rx }
    }

    /// Returns the pod's key after the signer has given this response for `seconds`. The paused clock advances only
    /// when all tasks are idle.
    async fn after(&self, answer: Option<SignerResponse>, seconds: u64) -> Result<String, String> {
        let pod = PodRef { uid: "u".to_owned(), ..PodRef::default() };
        let get =
            || self.certificates.get(&pod, ("v".to_owned(), 0), PodCertificateParams::default());
        self.signer.state().answer = answer;
        drop(get());
        sleep(Duration::from_secs(seconds)).await;
        get().map(|credential| credential.key).map_err(|error| error.to_string())
    }
}

fn issued() -> Option<SignerResponse> {
    Some(SignerResponse::Issued { chain: String::new(), refresh_after: Duration::from_secs(3000) })
}

fn denied() -> Option<SignerResponse> {
    Some(SignerResponse::Refused { verdict: "Denied".to_owned(), message: "not you".to_owned() })
}

#[tokio::test(start_paused = true)]
async fn certificate_is_renewed_on_time_and_kept_until_replaced() {
    let mut fixture = Fixture::new();
    assert!(fixture.after(Some(SignerResponse::Pending), 100).await.is_err());
    assert!(fixture.after(None, 100).await.is_err(), "the request is not given up for that");
    assert_eq!(fixture.after(issued(), 2799).await.as_deref(), Ok("1"));
    assert_eq!((fixture.refresh_rx.try_recv().as_deref(), fixture.refresh_rx.len()), (Ok("u"), 0));
    assert_eq!(fixture.after(issued(), 2).await.as_deref(), Ok("2"));
    assert_eq!(fixture.after(denied(), 3001).await.as_deref(), Ok("2"));
    assert_eq!(fixture.signer.state().reasons, ["Denied"]);
    assert_eq!(fixture.after(issued(), 300).await.as_deref(), Ok("4"));
    fixture.certificates.forget("u");
    sleep(Duration::from_secs(10_000)).await;
    assert_eq!(fixture.signer.state().requests, 4, "none for a pod that is gone");
}

#[tokio::test(start_paused = true)]
async fn failed_certificate_request_is_reported_and_retried() {
    let fixture = Fixture::new();
    let why = fixture.after(None, 10).await.expect_err("none");
    assert_eq!(why, "cannot submit the request: no voter answers");
    assert_eq!(
        fixture.signer.state().reasons,
        ["CertificateNotIssued"; 4],
        "after 0, 1, 3 and 7 s"
    );
    let why = fixture.after(Some(SignerResponse::Gone), 10).await.expect_err("none");
    assert_eq!(why, "the request was deleted before the signer responded");
    assert_eq!(fixture.after(denied(), 300).await, Err("not you".to_owned()));
    assert_eq!(fixture.after(issued(), 60).await.as_deref(), Ok("3"));
}
