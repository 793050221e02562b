//! Webhook client interface: outbound calls to admission webhooks, conversion webhooks and other `clientConfig`
//! targets.
//!
//! The pipeline specifies the target and the limits. The transport is injected, like the clock; in production it is
//! [`HttpsClient`].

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

/// Transport for calls to third-party servers.
pub trait WebhookClient: Send + Sync {
    /// POSTs JSON over TLS and returns the body of a successful response. Dropping the future cancels the call.
    fn post<'a>(
        &'a self,
        callee: &'a WebhookTarget,
        body: Bytes,
        limits: CallLimits,
    ) -> BoxFuture<'a, Result<Bytes, CallError>>;

    /// Sends an arbitrary request. Like a POST, it may be delivered twice if the connection closes during the call.
    fn send<'a>(
        &'a self,
        _callee: &'a WebhookTarget,
        _call: WebhookRequest,
        _limits: CallLimits,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async { Err(unreachable(CALLS_DISABLED)) })
    }

    /// Opens a dedicated TLS connection within the timeout. No data has been sent on it, and HTTP/2 is not offered.
    fn connect<'a>(
        &'a self,
        _callee: &'a WebhookTarget,
        _options: &'a TlsOptions,
        _time: Duration,
    ) -> BoxFuture<'a, Result<Connection, CallError>> {
        Box::pin(async { Err(unreachable(CALLS_DISABLED)) })
    }
}

/// One HTTP request to the path of a [`WebhookTarget`]. The default is a GET that accepts JSON.
#[derive(Debug, Clone, Default)]
pub struct WebhookRequest {
    pub method: Method,
    /// Headers that extend or override the default JSON headers.
    pub headers: HeaderMap,
    /// The request body, which may be empty.
    pub body: Bytes,
    /// TLS options for the connection.
    pub tls_options: TlsOptions,
    /// Whether to follow redirects to `https` URLs by repeating the same request. Set this only for requests without
    /// credentials.
    pub follow_redirects: bool,
}

impl WebhookRequest {
    /// Creates a POST request with a JSON body.
    #[must_use]
    pub fn post(body: Bytes) -> Self {
        Self { method: Method::POST, body, ..Self::default() }
    }
}

/// TLS client options. The default verifies the server and sends no client certificate.
#[derive(Debug, Clone, Default)]
pub struct TlsOptions {
    /// Client certificate, sent if the server requests one.
    pub certificate: Option<Arc<CertifiedKey>>,
    /// Skips server certificate verification (`insecureSkipTLSVerify`).
    pub insecure_skip_verify: bool,
}

/// The target of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebhookTarget {
    pub location: ServerLocation,
    /// CA bundle in PEM. If empty, the public CAs are trusted.
    pub authorities: Vec<u8>,
}

/// A server location: a Service or a URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServerLocation {
    /// A ready pod of a Service. Its certificate must be for `NAME.NAMESPACE.svc`.
    Service {
        namespace: String,
        name: String,
        /// The Service port, not the target port.
        port: u16,
        /// URL path with a leading slash.
        path: String,
    },
    /// Any `https://…` URL.
    Url(String),
}

/// Time and size limits of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallLimits {
    /// Total timeout, from resolving the server to the last response byte.
    pub time: Duration,
    /// Maximum response size.
    pub response_bytes_max: usize,
}

/// A failed call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The connection or server verification failed.
    #[error("failed to call webhook: {0}")]
    Unreachable(String),
    /// The call timed out. The message copies Go's wording, which clients recognize.
    #[error("failed to call webhook: context deadline exceeded (no answer within {0:?})")]
    TooSlow(Duration),
    /// The response exceeds [`CallLimits::response_bytes_max`].
    #[error("the response exceeds the limit of {0} bytes")]
    TooLarge(usize),
    /// The response has a non-success status.
    #[error("the server responded with HTTP status {0}")]
    Refused(u16),
}

impl WebhookTarget {
    /// Builds the target from a validated `clientConfig`.
    #[must_use]
    pub fn from_client_config(config: &Value) -> Self {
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
        // The schema accepts only valid base64 here, and stores it without line breaks.
        let bundle = str_at(config, &["caBundle"]).unwrap_or_default();
        Self { location: place, authorities: STANDARD.decode(bundle).unwrap_or_default() }
    }
}

const CALLS_DISABLED: &str = "outbound calls are disabled on this server";

fn unreachable(detail: impl std::fmt::Display) -> CallError {
    CallError::Unreachable(detail.to_string())
}

/// A transport that fails every call, as used in the simulator.
#[derive(Debug, Default)]
pub struct NoWebhookClient;

impl WebhookClient for NoWebhookClient {
    fn post<'a>(
        &'a self,
        _: &'a WebhookTarget,
        _: Bytes,
        _: CallLimits,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async { Err(unreachable(CALLS_DISABLED)) })
    }
}
