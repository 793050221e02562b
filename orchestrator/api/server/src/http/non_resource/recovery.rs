//! HTTP endpoint for recovery from the loss of Raft quorum (`podium recover`). Reports the cluster's state while there
//! is no leader, and lets an administrator restart the cluster without the lost control-plane machines.
//!
//! The `node` daemon implements both operations. The endpoint is authorized like any non-resource URL, which limits it
//! to administrators.

use futures::future::BoxFuture;
use http::Method;
use serde_json::Value;

use crate::http::RequestContext;
use crate::http::Server;
use crate::http::response::{self, Reply};
use crate::machines::MachineCommand;
use crate::status::Status;

/// Handler for requests to recover a cluster that has lost its Raft quorum.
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

/// Handles an authorized quorum recovery request. GET reports the state of the quorum; POST recovers without the `lost`
/// voters that the query names. With the parameter `machine`, that voter handles the request, because a load balancer
/// avoids a diverged one.
pub(in crate::http) async fn serve(
    server: &Server,
    recovery: &dyn Recovery,
    context: &RequestContext<'_>,
) -> Result<Reply, Status> {
    let lost = match *context.method {
        Method::GET => None,
        Method::POST => {
            Some(context.query.get(recovery.parameter()).unwrap_or_default().to_owned())
        }
        _ => return Err(Status::method_not_allowed_on_path()),
    };
    let report = match (context.query.get("machine"), lost) {
        (Some(name), lost) => {
            server.require_machines()?.order(name, MachineCommand::Recover { lost }).await?
        }
        (None, Some(lost)) => recovery.recover(lost).await?,
        (None, None) => recovery.survey().await,
    };
    Ok(response::json(&report))
}
