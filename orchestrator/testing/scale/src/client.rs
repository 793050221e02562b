//! In-process API client that calls the request pipeline as a given identity.

use futures::future::BoxFuture;
use podium_api::client::ApiError;
use podium_api::node_watch::RETRY;
use podium_api::pipeline::ReadOptions;
use podium_api::{Pipeline, User, step_executor};
use podium_types::{Now, ObjectKey, Step};
use serde_json::Value;

/// An in-process API client. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    pipeline: Pipeline,
    user: User,
}

impl Client {
    /// Creates an admin client.
    #[must_use]
    pub fn admin(pipeline: &Pipeline) -> Self {
        Self { pipeline: pipeline.clone(), user: User::admin() }
    }

    /// Creates a client that authenticates as the named node.
    #[must_use]
    pub fn node(pipeline: &Pipeline, name: &str) -> Self {
        Self { pipeline: pipeline.clone(), user: User::node(name, None) }
    }

    /// Fetches an object, or `None` if it does not exist.
    pub async fn get(&self, key: &ObjectKey) -> Result<Option<Value>, ApiError> {
        let target = self.pipeline.target(key)?;
        match self.pipeline.get(&self.user, &target, &ReadOptions::default()).await {
            Ok(served) => Ok(Some(served.value())),
            Err(status) if status.reason == "NotFound" => Ok(None),
            Err(status) => Err(status.into()),
        }
    }

    /// Sends one request.
    pub async fn call(&self, step: Step) -> Result<(), ApiError> {
        Ok(step_executor::execute_step(&self.pipeline, &self.user, step).await.map(drop)?)
    }

    /// Retries a request while the API is busy or has no leader. An object created by an earlier attempt counts as success.
    pub async fn insist(self, step: Step) -> Result<(), ApiError> {
        let mut is_repeated = false;
        loop {
            match self.call(step.clone()).await {
                Err(refusal) if refusal.is_transient() || refusal.is("Conflict") => {
                    is_repeated = true;
                }
                Err(refusal) if is_repeated && refusal.is("AlreadyExists") => return Ok(()),
                made => return made,
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// The time by the API's clock.
    #[must_use]
    pub fn now(&self) -> Now {
        self.pipeline.now()
    }
}

impl podium_api::client::Client for Client {
    fn get<'a>(&'a self, key: &'a ObjectKey) -> BoxFuture<'a, Result<Option<Value>, ApiError>> {
        Box::pin(Self::get(self, key))
    }

    fn call(&self, step: Step) -> BoxFuture<'_, Result<u64, ApiError>> {
        Box::pin(async { Ok(step_executor::execute_step(&self.pipeline, &self.user, step).await?) })
    }

    fn token<'a>(
        &'a self,
        account: &'a ObjectKey,
        request: Value,
    ) -> BoxFuture<'a, Result<Value, ApiError>> {
        Box::pin(async {
            Ok(step_executor::token(&self.pipeline, &self.user, account, request).await?)
        })
    }
}
