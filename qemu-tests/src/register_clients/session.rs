//! Reconnecting HTTP session that distinguishes unsent requests from those with an unknown outcome.

use std::time::Duration;

use podium_client::https::{self, HttpResponse, HttpsClient};
use serde_json::Value;

/// The outcome of a request without a response.
#[derive(Debug)]
pub(super) enum Failure {
    /// The server never received the request.
    NotSent(anyhow::Error),
    /// The server may have applied the request.
    Unknown(anyhow::Error),
}

impl Failure {
    pub(super) fn into_error(self) -> anyhow::Error {
        let (Self::NotSent(error) | Self::Unknown(error)) = self;
        error
    }
}

/// A server and the current connection to it.
pub(super) struct Session {
    server: HttpsClient,
    limit: Duration,
    connection: Option<https::Session>,
}

impl Session {
    /// Creates a session with `limit` as its I/O timeout.
    pub(super) fn new(server: HttpsClient, limit: Duration) -> Self {
        Self { server, limit, connection: None }
    }

    /// Sends a request, connecting if needed, and reads the response. An HTTP error status is not a [`Failure`].
    pub(super) fn request(
        &mut self,
        method: &str,
        path: &str,
        body: &Value,
    ) -> Result<HttpResponse, Failure> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.server.session_within(self.limit).map_err(Failure::NotSent)?,
        };
        let answer = connection.request(method, path, body).map_err(Failure::Unknown)?;
        self.connection = Some(connection);
        Ok(answer)
    }
}
