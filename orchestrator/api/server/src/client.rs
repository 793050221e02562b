//! The API as the parts of this node use it: they read and write objects as the node's user, wherever the API is.
//!
//! On a voter that is the pipeline of this process ([`LocalClient`]). The parts (enrolment, status, events, registration) do not know.

mod join;

use std::sync::Arc;

use futures::future::BoxFuture;
use podium_types::{ObjectKey, Step};
use serde_json::Value;

use crate::authentication::User;
use crate::pipeline::{Pipeline, ReadOptions};
use crate::status::Status;
use crate::step_executor;

pub use join::{EnrolmentError, JoinRequest};

/// Shared by the parts.
pub type SharedClient = Arc<dyn Client>;

/// See the module.
pub trait Client: Send + Sync {
    /// The object as it is now, with its `metadata.resourceVersion`; `None` if there is none.
    fn get<'a>(&'a self, key: &'a ObjectKey) -> BoxFuture<'a, Result<Option<Value>, ApiError>>;

    /// Makes one call and returns the revision by which it is done.
    fn call(&self, step: Step) -> BoxFuture<'_, Result<u64, ApiError>>;

    /// The answer to a TokenRequest for this ServiceAccount.
    fn token<'a>(
        &'a self,
        account: &'a ObjectKey,
        request: Value,
    ) -> BoxFuture<'a, Result<Value, ApiError>>;

    /// What a voter finds of [`crate::node_watch::lenders`] for this node. None if no voter says; and on a voter, which has looked itself.
    fn lenders<'a>(&'a self, _image: &'a str) -> BoxFuture<'a, Vec<String>> {
        Box::pin(std::future::ready(Vec::new()))
    }
}

/// Why the API did not do it: the part of a [`Status`] that a program or a log needs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    /// The HTTP status.
    pub code: u16,
    /// `NotFound`, `Conflict`, ….
    pub reason: String,
    /// For people.
    pub message: String,
}

impl ApiError {
    /// Whether this is the reason.
    #[must_use]
    pub fn is(&self, reason: &str) -> bool {
        self.reason == reason
    }

    /// Whether it may go better later, without anything else being done.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        self.code >= 500 || self.code == 429
    }
}

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        Self { code: status.code, reason: status.reason.to_owned(), message: status.message }
    }
}

/// The client of a node that has the API in its own process.
pub struct LocalClient {
    pipeline: Pipeline,
    user: User,
}

impl LocalClient {
    /// For the parts of the node of this name.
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
                Err(status) if status.reason == "NotFound" => Ok(None),
                Err(status) => Err(status.into()),
            }
        })
    }

    fn call(&self, step: Step) -> BoxFuture<'_, Result<u64, ApiError>> {
        Box::pin(async move { Ok(step_executor::make(&self.pipeline, &self.user, step).await?) })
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
