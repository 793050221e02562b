//! HTTP endpoint for recovery from the loss of Raft quorum (`podium recover`). Reports the cluster's state while there is no leader, and
//! lets an administrator restart the cluster without the lost control-plane machines.
//!
//! The `node` daemon implements both operations. The endpoint is authorized like any non-resource URL, which limits it to administrators.

use futures::future::BoxFuture;
use http::Method;
use serde_json::Value;

use crate::http::RequestContext;
use crate::http::response::{self, Reply};
use crate::status::Status;

/// Handler for recovery requests.
pub trait Recovery: Send + Sync {
    /// Returns the endpoint's path, which is outside the Kubernetes API.
    fn path(&self) -> &'static str;

    /// Returns the query parameter that lists the lost voters.
    fn parameter(&self) -> &'static str;

    /// Reports the cluster's state.
    fn survey(&self) -> BoxFuture<'_, Value>;

    /// Recovers the cluster without the `lost` voters.
    fn recover(&self, lost: String) -> BoxFuture<'_, Result<Value, Status>>;
}

/// Handles an authorized recovery request.
pub(in crate::http) async fn answer(
    recovery: &dyn Recovery,
    context: &RequestContext<'_>,
) -> Result<Reply, Status> {
    match *context.method {
        Method::GET => Ok(response::json(&recovery.survey().await)),
        Method::POST => {
            let lost = context.query.get(recovery.parameter()).unwrap_or_default().to_owned();
            Ok(response::json(&recovery.recover(lost).await?))
        }
        _ => Err(Status::method_not_allowed_on_path()),
    }
}
