//! Pod status writer (the kubelet's status manager). Sends only the latest status, rate-limits writes, and retries
//! while the API is unavailable.

use std::sync::Arc;
use std::time::Duration;

use podium_types::k8s::api::core::v1::PodStatus;
use tokio::sync::watch;

use crate::host::Host;
use crate::interface::{PodRef, SinkError};

/// Minimum interval between status writes for one pod. The first change is sent immediately, and bursts such as pod
/// startup are coalesced.
const MIN_WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// Initial and maximum backoff while the API is unavailable. A leader election takes seconds.
const RETRY_FIRST: Duration = Duration::from_millis(200);
const RETRY_LONGEST: Duration = Duration::from_secs(5);

/// Updates to send to the API server.
#[derive(Debug, Clone, Default, PartialEq)]
struct PendingStatus {
    /// The latest status and a sequence number, which lets an unchanged status be sent again after the leader has
    /// marked the pod not ready.
    status: Option<(u64, PodStatus)>,
    /// Counts the requests to delete the Pod after its final status.
    deletions: u64,
}

/// Handle for submitting one pod's status updates.
pub(crate) struct StatusReporter {
    pending: watch::Sender<PendingStatus>,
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
        Self { pending: sender }
    }

    /// Queues this status, replacing any that has not been sent yet.
    pub(crate) fn report(&self, status: PodStatus) {
        self.pending.send_modify(|wanted| {
            let number = wanted.status.as_ref().map_or(0, |(last, _)| last.wrapping_add(1));
            wanted.status = Some((number, status));
        });
    }

    /// Deletes the Pod object after its last status has been written.
    pub(crate) fn delete(&self) {
        self.pending.send_modify(|wanted| wanted.deletions = wanted.deletions.saturating_add(1));
    }
}

/// Sends each change of `pending` to the API, with backoff while that is unavailable. If the Pod no longer exists,
/// calls `on_gone` and returns.
async fn run(
    host: Arc<Host>,
    pod: PodRef,
    mut pending: watch::Receiver<PendingStatus>,
    on_gone: impl Fn(),
) {
    let mut sent = PendingStatus::default();
    let mut delay = RETRY_FIRST;
    loop {
        let next = pending.borrow_and_update().clone();
        if next == sent {
            if pending.changed().await.is_err() {
                return;
            }
            continue;
        }
        match send(&host, &pod, &next, &mut sent).await {
            Ok(()) => delay = RETRY_FIRST,
            Err(SinkError::Gone) => {
                on_gone();
                return;
            }
            Err(SinkError::Refused(message)) => {
                tracing::error!(pod = %pod, message, "the API server rejected the pod status");
                sent = next;
            }
            Err(SinkError::Unavailable(message)) => {
                tracing::debug!(pod = %pod, message, "cannot write the pod status; will retry");
                tokio::time::sleep(delay).await;
                delay = delay.saturating_mul(2).min(RETRY_LONGEST);
                continue;
            }
        }
        tokio::time::sleep(MIN_WRITE_INTERVAL).await;
    }
}

/// Writes the status and then deletes the Pod, each only if `next` differs from `sent` in it. Records each success in
/// `sent`.
async fn send(
    host: &Host,
    pod: &PodRef,
    next: &PendingStatus,
    sent: &mut PendingStatus,
) -> Result<(), SinkError> {
    let sink = &host.env.statuses;
    if next.status != sent.status
        && let Some((_, status)) = &next.status
    {
        sink.write(pod, status).await?;
        sent.status.clone_from(&next.status);
    }
    if next.deletions != sent.deletions {
        sink.delete(pod).await?;
        sent.deletions = next.deletions;
    }
    Ok(())
}
