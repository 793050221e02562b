//! Pod status writer (the kubelet's status manager). Sends only the latest status, rate-limits writes, and retries while the API is
//! unavailable.

use std::sync::Arc;
use std::time::Duration;

use podium_types::k8s::api::core::v1::PodStatus;
use tokio::sync::watch;

use crate::host::Host;
use crate::interface::{PodRef, SinkError};

/// Minimum interval between status writes for one pod. The first change is sent immediately, and bursts such as pod startup are coalesced.
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// Initial and maximum backoff while the API is unavailable. A leader election takes seconds.
const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_LONGEST: Duration = Duration::from_secs(5);

/// Updates to send to the API server.
#[derive(Debug, Clone, Default, PartialEq)]
struct PendingStatus {
    /// The latest status and a sequence number, which lets an unchanged status be sent again after the leader has marked the pod not ready.
    status: Option<(u64, PodStatus)>,
    /// Counts the requests to delete the Pod after its final status.
    deletions: u64,
}

/// Handle for submitting one pod's status updates.
pub(crate) struct StatusReporter {
    wanted: watch::Sender<PendingStatus>,
}

impl StatusReporter {
    /// Starts a pod's reporter. `gone` is called if the Pod no longer exists in the API.
    pub(crate) fn start(
        host: Arc<Host>,
        pod: PodRef,
        gone: impl Fn() + Send + Sync + 'static,
    ) -> Self {
        let (sender, receiver) = watch::channel(PendingStatus::default());
        podium_tasks::spawn(run(host, pod, receiver, gone));
        Self { wanted: sender }
    }

    /// Queues this status, replacing any that has not been sent yet.
    pub(crate) fn report(&self, status: PodStatus) {
        self.wanted.send_modify(|wanted| {
            let number = wanted.status.as_ref().map_or(0, |(last, _)| last.wrapping_add(1));
            wanted.status = Some((number, status));
        });
    }

    /// Deletes the Pod object after its last status has been written.
    pub(crate) fn delete(&self) {
        self.wanted.send_modify(|wanted| wanted.deletions = wanted.deletions.saturating_add(1));
    }
}

async fn run(
    host: Arc<Host>,
    pod: PodRef,
    mut wanted: watch::Receiver<PendingStatus>,
    gone: impl Fn(),
) {
    let mut sent = PendingStatus::default();
    let mut delay = RETRY_FIRST;
    loop {
        let next = wanted.borrow_and_update().clone();
        let result =
            if next == sent { None } else { Some(send(&host, &pod, &next, &mut sent).await) };
        match result {
            None => {
                if wanted.changed().await.is_err() {
                    return;
                }
                continue;
            }
            Some(Ok(())) => delay = RETRY_FIRST,
            Some(Err(SinkError::Gone)) => {
                gone();
                return;
            }
            Some(Err(SinkError::Refused(message))) => {
                tracing::error!(pod = %pod, message, "the API server rejected the pod status");
                sent = next;
            }
            Some(Err(SinkError::Unavailable(message))) => {
                tracing::debug!(pod = %pod, message, "cannot write the pod status; will retry");
                tokio::time::sleep(delay).await;
                delay = delay.saturating_mul(2).min(RETRY_LONGEST);
                continue;
            }
        }
        tokio::time::sleep(MIN_WRITE_INTERVAL).await;
    }
}

async fn send(
    host: &Host,
    pod: &PodRef,
    next: &PendingStatus,
    sent: &mut PendingStatus,
) -> Result<(), SinkError> {
    let sink = &host.env.statuses;
    if let Some((_, status)) = next.status.as_ref().filter(|_| next.status != sent.status) {
        sink.write(pod, status).await?;
        sent.status.clone_from(&next.status);
    }
    if next.deletions != sent.deletions {
        sink.delete(pod).await?;
        sent.deletions = next.deletions;
    }
    Ok(())
}
