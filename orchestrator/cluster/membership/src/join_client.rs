//! Client side of joining a cluster: waits until the cluster has registered this machine; see `podium_api::client::JoinRequest`. A machine
//! that is already registered reads its pod CIDR locally, so pod networking starts even if the control plane has no quorum.

use std::time::Duration;

use podium_api::client::SharedClient;
use podium_api::client::{EnrolmentError, JoinRequest};
use podium_link::Cidr;
use podium_store::View;
use tokio::sync::watch;

/// Retry interval while there is no leader.
const RETRY: Duration = Duration::from_millis(200);
/// Retry interval while another machine has the name, which needs operator action.
const NAME_CONFLICT_RETRY: Duration = Duration::from_secs(5);

/// Waits for the machine's pod CIDR and returns it. Reports blocking errors through `trouble`.
pub async fn enrol(
    enrolment: &JoinRequest,
    client: &SharedClient,
    local: impl Fn() -> View,
    trouble: &watch::Sender<Option<String>>,
) -> Cidr {
    loop {
        if let Some(range) = enrolment.settled(&local()).and_then(|range| range.parse().ok()) {
            return range;
        }
        let wait = match attempt(enrolment, client).await {
            Ok(range) => {
                trouble.send_if_modified(|known| known.take().is_some());
                return range;
            }
            Err(EnrolmentError::Refused(refusal)) if refusal.is_transient() => {
                tracing::debug!(%refusal, "cannot register this machine with the cluster; will retry");
                RETRY
            }
            Err(error) => {
                tracing::error!("{error}");
                trouble.send_replace(Some(error.to_string()));
                NAME_CONFLICT_RETRY
            }
        };
        tokio::time::sleep(wait).await;
    }
}

async fn attempt(enrolment: &JoinRequest, client: &SharedClient) -> Result<Cidr, EnrolmentError> {
    let range = enrolment.attempt(client).await?;
    range.parse().map_err(|_| EnrolmentError::NoAddresses(enrolment.name.clone()))
}
