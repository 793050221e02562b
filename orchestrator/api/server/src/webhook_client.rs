//! Calls from the API to servers of others: webhooks of admission and conversion, and whatever else a `clientConfig` names.
//!
//! The pipeline says whom it wants to ask and how patient it is. How they are reached is handed in, like the time: on a
//! machine it is [`HttpsClient`].

pub(crate) mod concurrency;
mod https;
mod pool;
mod resolver;
mod response_limits;
mod tls;
mod tunnel;

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, Method};
use podium_types::object::{i64_at, str_at};
use serde_json::Value;
use tokio_rustls::rustls::sign::CertifiedKey;

use crate::streams::Connection;

pub use https::HttpsClient;
pub(crate) use tls::connector;

/// The way to servers of others.
pub trait WebhookClient: Send + Sync {
    /// POSTs JSON over TLS, and gives the body of a successful answer. Dropping the future ends the call.
    fn post<'a>(
        &'a self,
        callee: &'a WebhookTarget,
        body: Bytes,
        patience: CallLimits,
    ) -> BoxFuture<'a, Result<Bytes, CallError>>;

    /// The same for any request. Like a POST it may arrive twice, if a connection is closed under it.
    fn send<'a>(
        &'a self,
        _callee: &'a WebhookTarget,
        _call: WebhookRequest,
        _patience: CallLimits,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async { Err(unreachable(NOBODY)) })
    }

    /// A connection of the caller's own, inside TLS, within so much time. Nothing is said on it yet, and HTTP/2 was not offered.
    fn connect<'a>(
        &'a self,
        _callee: &'a WebhookTarget,
        _manners: &'a TlsOptions,
        _time: Duration,
    ) -> BoxFuture<'a, Result<Connection, CallError>> {
        Box::pin(async { Err(unreachable(NOBODY)) })
    }
}

/// One request, for the path of its [`WebhookTarget`]. By default a GET of JSON.
#[derive(Debug, Clone, Default)]
pub struct WebhookRequest {
    /// What is asked.
    pub method: Method,
    /// Beside those that say JSON, or in their place.
    pub headers: HeaderMap,
    /// May be empty.
    pub body: Bytes,
    /// Of its connection.
    pub manners: TlsOptions,
    /// Follow redirects to `https` URLs, repeating the same request. Only for requests without credentials.
    pub follow_redirects: bool,
}

impl WebhookRequest {
    /// A POST of JSON.
    #[must_use]
    pub fn post(body: Bytes) -> Self {
        Self { method: Method::POST, body, ..Self::default() }
    }
}

/// What is proven when a connection begins. By default, who the server is.
#[derive(Debug, Clone, Default)]
pub struct TlsOptions {
    /// Who calls, for a server that asks.
    pub certificate: Option<Arc<CertifiedKey>>,
    /// Whether the server's certificate is not looked at: `insecureSkipTLSVerify`.
    pub trusts_anybody: bool,
}

/// Who is called.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebhookTarget {
    /// Where they are.
    pub place: ServerLocation,
    /// Who vouches for their certificate, in PEM; the public authorities if it is empty.
    pub authorities: Vec<u8>,
}

/// Where a server is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerLocation {
    /// In a ready pod of a Service. Its certificate is for `NAME.NAMESPACE.svc`.
    Service {
        /// Of the Service.
        namespace: String,
        /// Of the Service.
        name: String,
        /// Of the Service, not of its pods.
        port: u16,
        /// With a slash in front.
        path: String,
    },
    /// Anywhere: `https://…`.
    Url(String),
}

/// How much a call may cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallLimits {
    /// For all of it, from finding the server to the answer's last byte.
    pub time: Duration,
    /// Nothing behind so many bytes of an answer is read.
    pub answer_bytes: usize,
}

/// Why a call gave no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// Nobody was there, or not who should be.
    #[error("failed to call webhook: {0}")]
    Unreachable(String),
    /// Clients know this by Go's words.
    #[error("failed to call webhook: context deadline exceeded (no answer within {0:?})")]
    TooSlow(Duration),
    /// More than [`CallLimits::answer_bytes`].
    #[error("the answer has more than {0} bytes")]
    TooLarge(usize),
    /// The answer's status is none of success.
    #[error("the server answered with status {0}")]
    Refused(u16),
}

impl WebhookTarget {
    /// Whom a `clientConfig` names that was validated.
    #[must_use]
    pub fn of(config: &Value) -> Self {
        let service = |field| str_at(config, &["service", field]);
        let port = i64_at(config, &["service", "port"]).and_then(|port| port.try_into().ok());
        let place = match str_at(config, &["url"]) {
            Some(url) => ServerLocation::Url(url.to_owned()),
            None => ServerLocation::Service {
                namespace: service("namespace").unwrap_or_default().to_owned(),
                name: service("name").unwrap_or_default().to_owned(),
                port: port.unwrap_or(443),
                path: service("path").filter(|path| !path.is_empty()).unwrap_or("/").to_owned(),
            },
        };
        let bundle = str_at(config, &["caBundle"]).unwrap_or_default();
        Self { place, authorities: STANDARD.decode(bundle).unwrap_or_default() }
    }
}

const NOBODY: &str = "this server calls nobody";

fn unreachable(why: impl std::fmt::Display) -> CallError {
    CallError::Unreachable(why.to_string())
}

/// A server that can reach nobody, as in the simulator.
#[derive(Debug, Default)]
pub struct NoWebhookClient;

impl WebhookClient for NoWebhookClient {
    fn post<'a>(
        &'a self,
        _: &'a WebhookTarget,
        _: Bytes,
        _: CallLimits,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async { Err(unreachable(NOBODY)) })
    }
}
