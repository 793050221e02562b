//! The API client interface that a node's components use to register the node and to write statuses and Events.
//! Requests are authorized as that node.
//!
//! The interface hides where the API server runs. On a control-plane machine, it calls the API server in the same
//! process ([`LocalClient`]).

mod join;

use std::sync::Arc;

use futures::future::BoxFuture;
use podium_types::{ObjectKey, Step};
use serde_json::Value;

use crate::authentication::User;
use crate::pipeline::{Pipeline, ReadOptions};
use crate::status::Status;
use crate::step_executor;

pub use join::{JoinRequest, JoinRequestError};

/// A client shared by the node's components.
pub type SharedClient = Arc<dyn Client>;

pub trait Client: Send + Sync {
    /// Returns the current object with its `metadata.resourceVersion`, or `None` if it does not exist.
    fn get<'a>(&'a self, key: &'a ObjectKey) -> BoxFuture<'a, Result<Option<Value>, ApiError>>;

    /// Executes one API write and returns the store revision at which it took effect.
    fn call(&self, step: Step) -> BoxFuture<'_, Result<u64, ApiError>>;

    /// Submits a TokenRequest for this ServiceAccount and returns the response.
    fn token<'a>(
        &'a self,
        account: &'a ObjectKey,
        request: Value,
    ) -> BoxFuture<'a, Result<Value, ApiError>>;

    /// Asks a control-plane machine which peers have the image ([`crate::node_watch::lenders`]). The result is empty if
    /// none responds. It is also empty on a control-plane machine, which looks up the peers locally.
    fn list_image_peers<'a>(&'a self, _image: &'a str) -> BoxFuture<'a, Vec<String>> {
        Box::pin(std::future::ready(Vec::new()))
    }
}

/// An API error: the parts of a [`Status`] that callers and logs need.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// The HTTP status.
    pub code: u16,
    /// The Status reason, such as `NotFound` or `Conflict`.
    pub reason: String,
    /// Human-readable description.
    pub message: String,
}

impl ApiError {
    /// Returns true if the error has this reason.
    #[must_use]
    pub fn is(&self, reason: &str) -> bool {
        self.reason == reason
    }

    /// Returns true if the error is transient.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        self.code >= 500 || self.code == 429
    }
}

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        Self { code: status.code, reason: status.reason.to_owned(), message: status.message }
    }
}

/// The API client of a control-plane node, which calls the API server in the same process.
pub struct LocalClient {
    pipeline: Pipeline,
    user: User,
}

impl LocalClient {
    /// Creates a client for the components of the named node.
    #[must_use]
    pub fn new(pipeline: Pipeline, node: &str) -> Self {
        Self { pipeline, user: User::system(&format!("node:{node}")) }
    }
}

impl Client for LocalClient {
    fn get<'a>(&'a self, key: &'a ObjectKey) -> BoxFuture<'a, Result<Option<Value>, ApiError>> {
        Box::pin(async move {
            let target = self.pipeline.target(key)?;
            match self.pipeline.get(&self.user, &target, &ReadOptions::default()).await {
                Ok(served) => Ok(Some(served.value())),
                Err(status) if status.is_not_found() => Ok(None),
                Err(status) => Err(status.into()),
            }
        })
    }

    fn call(&self, step: Step) -> BoxFuture<'_, Result<u64, ApiError>> {
        Box::pin(
            async move { Ok(step_executor::execute_step(&self.pipeline, &self.user, step).await?) },
        )
    }

    fn token<'a>(
        &'a self,
        account: &'a ObjectKey,
        request: Value,
    ) -> BoxFuture<'a, Result<Value, ApiError>> {
        Box::pin(async move {
            Ok(step_executor::token(&self.pipeline, &self.user, account, request).await?)
        })
    }
}
