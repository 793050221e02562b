//! The way for administrators when nobody leads: how the cluster stands, and to go on without those that are lost.
//!
//! What is answered, and what is done, is the surroundings'. Who may ask is decided as for every path: here, administrators.

use futures::future::BoxFuture;
use http::Method;
use serde_json::Value;

use crate::http::RequestContext;
use crate::http::response::{self, Reply};
use crate::status::Status;

/// See the module.
pub trait Recovery: Send + Sync {
    /// The path of requests, which is none of the API's.
    fn path(&self) -> &'static str;

    /// The query parameter that names the lost.
    fn parameter(&self) -> &'static str;

    /// How the cluster stands.
    fn survey(&self) -> BoxFuture<'_, Value>;

    /// Goes on without those that the parameter's value names.
    fn go_on(&self, lost: String) -> BoxFuture<'_, Result<Value, Status>>;
}

/// Answers somebody who may ask.
pub(in crate::http) async fn answer(
    recovery: &dyn Recovery,
    context: &RequestContext<'_>,
) -> Result<Reply, Status> {
    match *context.method {
        Method::GET => Ok(response::json(&recovery.survey().await)),
        Method::POST => {
            let lost = context.query.get(recovery.parameter()).unwrap_or_default().to_owned();
            Ok(response::json(&recovery.go_on(lost).await?))
        }
        _ => Err(Status::method_not_allowed_on_path()),
    }
}
