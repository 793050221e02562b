//! Client side of joining a cluster: waits until the cluster has registered this machine; see
//! `podium_api::client::JoinRequest`. A machine that is already registered reads its pod CIDR locally, so pod
//! networking starts even if the control plane has no quorum.

use std::time::Duration;

use podium_api::client::SharedClient;
use podium_api::client::{JoinRequest, JoinRequestError};
use podium_link::Cidr;
use podium_store::View;
use tokio::sync::watch;

/// Retry interval while there is no leader.
const RETRY: Duration = Duration::from_millis(200);
/// Retry interval while another machine has this machine's name. Only an operator can resolve that.
const NAME_CONFLICT_RETRY: Duration = Duration::from_secs(5);

/// Waits for the machine's pod CIDR and returns it. Reports blocking errors through `problem`.
pub async fn enrol(
    request: &JoinRequest,
    client: &SharedClient,
    local: impl Fn() -> View,
    problem: &watch::Sender<Option<String>>,
) -> Cidr {
    loop {
        if let Some(range) = request.settled(&local()).and_then(|range| range.parse().ok()) {
            return range;
        }
        let wait = match attempt(request, client).await {
            Ok(range) => {
                problem.send_if_modified(|current| current.take().is_some());
                return range;
            }
            Err(JoinRequestError::Refused(refusal)) if refusal.is_transient() => {
                tracing::debug!(%refusal, "cannot register this machine with the cluster; will retry");
                RETRY
            }
            Err(error) => {
                tracing::error!("{error}");
                problem.send_replace(Some(error.to_string()));
                NAME_CONFLICT_RETRY
            }
        };
        tokio::time::sleep(wait).await;
    }
}

async fn attempt(request: &JoinRequest, client: &SharedClient) -> Result<Cidr, JoinRequestError> {
    let range = request.attempt(client).await?;
    range.parse().map_err(|_| JoinRequestError::NoAddresses(request.name.clone()))
}
