//! The API client of a worker node. It sends each call to a voter (control-plane machine).
//!
//! After a voter reports overload, the node sends its calls one at a time, in order, until none is waiting. An
//! overloaded voter thus queues one call per node instead of one per pod, and does not spend its time rejecting
//! retries.

use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use podium_peer::frame::{self, FrameError};
use podium_std_ext::MutexExt as _;
use podium_types::ObjectKey;
use podium_types::Step;
use serde_json::Value;

use super::wire::{BUSY, FRAME_BYTES, STREAM_TIMEOUT, VoterResponse, WorkerRequest};
use super::{Dial, Session};
use podium_api::client::{ApiError, Client};

/// Maximum number of idle sessions kept in the pool. A node's components rarely make concurrent calls.
const IDLE_MAX: usize = 4;

/// The error reason used when no voter is reachable.
pub const NO_VOTER: &str = "NoVoter";

/// A worker's API client.
pub struct RemoteClient {
    dial: Arc<dyn Dial>,
    idle: Mutex<Vec<Box<dyn Session>>>,
    /// Serializes calls while the voter is overloaded. Each queued call holds a reference.
    queue: Arc<tokio::sync::Mutex<()>>,
}

impl RemoteClient {
    /// Creates a client that sends its calls to whichever voter `dial` connects to.
    pub fn new(dial: Arc<dyn Dial>) -> Self {
        Self { dial, idle: Mutex::default(), queue: Arc::default() }
    }

    async fn send(&self, request: &WorkerRequest) -> Result<VoterResponse, ApiError> {
        if Arc::strong_count(&self.queue) == 1 {
            match self.send_now(request).await? {
                VoterResponse::Refused { message, .. } if message == BUSY => {}
                response => return Ok(response),
            }
        }
        let _turn = Arc::clone(&self.queue).lock_owned().await;
        self.send_now(request).await
    }

    /// Sends a call, with retries. A lost response may hide a success, but node calls carry a revision or UID, so a
    /// repeat is rejected or has no effect.
    async fn send_now(&self, request: &WorkerRequest) -> Result<VoterResponse, ApiError> {
        while let Some(mut session) = self.pop() {
            // An idle session may be stale. If so, try another.
            if let Ok(response) = round_trip(&mut session, request).await {
                self.push(session);
                return Ok(response);
            }
        }
        let mut session = self.dial.dial().await.map_err(unavailable)?;
        let response = round_trip(&mut session, request).await.map_err(unavailable)?;
        self.push(session);
        Ok(response)
    }

    fn pop(&self) -> Option<Box<dyn Session>> {
        self.idle.lock_unpoisoned().pop()
    }

    fn push(&self, session: Box<dyn Session>) {
        let mut idle = self.idle.lock_unpoisoned();
        if idle.len() < IDLE_MAX {
            idle.push(session);
        }
    }
}

async fn round_trip(
    session: &mut Box<dyn Session>,
    request: &WorkerRequest,
) -> Result<VoterResponse, FrameError> {
    frame::send(session, request, STREAM_TIMEOUT).await?;
    frame::receive(session, FRAME_BYTES, STREAM_TIMEOUT).await
}

fn unavailable(reason: impl std::fmt::Display) -> ApiError {
    let message = format!("no voter answers: {reason}");
    ApiError { code: 503, reason: NO_VOTER.to_owned(), message }
}

fn unexpected() -> ApiError {
    let message = "unexpected response from the voter".to_owned();
    ApiError { code: 500, reason: "InternalError".to_owned(), message }
}

/// Decodes the object in a voter's response.
fn decode_object(response: VoterResponse) -> Result<Option<Value>, ApiError> {
    match response {
        VoterResponse::Object(None) => Ok(None),
        VoterResponse::Object(Some(json)) => {
            serde_json::from_slice(&json).map(Some).map_err(|_| unexpected())
        }
        VoterResponse::Refused { code, reason, message } => Err(ApiError { code, reason, message }),
        VoterResponse::Done { .. }
        | VoterResponse::Certified(_)
        | VoterResponse::Members(_)
        | VoterResponse::Names(_) => Err(unexpected()),
    }
}

impl Client for RemoteClient {
    fn get<'a>(&'a self, key: &'a ObjectKey) -> BoxFuture<'a, Result<Option<Value>, ApiError>> {
        Box::pin(
            async move { decode_object(self.send(&WorkerRequest::Get { key: key.into() }).await?) },
        )
    }

    fn token<'a>(
        &'a self,
        account: &'a ObjectKey,
        request: Value,
    ) -> BoxFuture<'a, Result<Value, ApiError>> {
        Box::pin(async move {
            let request = request.to_string().into_bytes();
            let response =
                self.send(&WorkerRequest::Token { account: account.into(), request }).await?;
            decode_object(response)?.ok_or_else(unexpected)
        })
    }

    fn call(&self, step: Step) -> BoxFuture<'_, Result<u64, ApiError>> {
        Box::pin(async move {
            let Some(request) = WorkerRequest::call(step) else {
                let message = "this API call is not available to nodes".to_owned();
                return Err(ApiError { code: 400, reason: "BadRequest".to_owned(), message });
            };
            match self.send(&request).await? {
                VoterResponse::Done { revision } => Ok(revision),
                VoterResponse::Refused { code, reason, message } => {
                    Err(ApiError { code, reason, message })
                }
                VoterResponse::Object(_)
                | VoterResponse::Certified(_)
                | VoterResponse::Members(_)
                | VoterResponse::Names(_) => Err(unexpected()),
            }
        })
    }

    fn list_image_peers<'a>(&'a self, image: &'a str) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async move {
            // Use a separate session, because an older voter closes it on this request.
            let Ok(mut session) = self.dial.dial().await else { return Vec::new() };
            match round_trip(&mut session, &WorkerRequest::Lenders { image: image.to_owned() })
                .await
            {
                Ok(VoterResponse::Names(names)) => names,
                Ok(_) | Err(_) => Vec::new(),
            }
        })
    }
}

#[cfg(test)]
mod tests;
