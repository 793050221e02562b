//! The API as somebody in particular calls it, without a connection: what a voter does when a worker asks.

use futures::future::BoxFuture;
use podium_api::client::ApiError;
use podium_api::node_watch::RETRY;
use podium_api::pipeline::ReadOptions;
use podium_api::{Pipeline, User, step_executor};
use podium_types::{Now, ObjectKey, Step};
use serde_json::Value;

/// See the module. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    pipeline: Pipeline,
    user: User,
}

impl Client {
    /// The administrator.
    #[must_use]
    pub fn admin(pipeline: &Pipeline) -> Self {
        Self { pipeline: pipeline.clone(), user: User::admin() }
    }

    /// The worker of this name.
    #[must_use]
    pub fn node(pipeline: &Pipeline, name: &str) -> Self {
        Self { pipeline: pipeline.clone(), user: User::node(name, None) }
    }

    /// The object as it is now; `None` if there is none.
    ///
    /// # Errors
    /// The API's refusal.
    pub async fn get(&self, key: &ObjectKey) -> Result<Option<Value>, ApiError> {
        let target = self.pipeline.target(key)?;
        match self.pipeline.get(&self.user, &target, &ReadOptions::default()).await {
            Ok(served) => Ok(Some(served.value())),
            Err(status) if status.reason == "NotFound" => Ok(None),
            Err(status) => Err(status.into()),
        }
    }

    /// Makes one call.
    ///
    /// # Errors
    /// The API's refusal.
    pub async fn call(&self, step: Step) -> Result<(), ApiError> {
        Ok(step_executor::make(&self.pipeline, &self.user, step).await.map(drop)?)
    }

    /// Makes one call, again and again while the API is busy or has no leader. What was made by a try whose answer was lost is there.
    ///
    /// # Errors
    /// Any other refusal.
    pub async fn insist(self, step: Step) -> Result<(), ApiError> {
        let mut is_repeated = false;
        loop {
            match self.call(step.clone()).await {
                Err(refusal) if refusal.may_pass() || refusal.is("Conflict") => is_repeated = true,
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
        Box::pin(async { Ok(step_executor::make(&self.pipeline, &self.user, step).await?) })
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
