//! Registry errors and their classification.
//!
//! The messages appear in pod statuses and Events, from which `podium_types::problem::pull` reads the cause. A test in
//! the agent checks the round trip.

use std::error::Error;
use std::time::{Duration, SystemTime};

use reqwest::StatusCode;
use reqwest::header::{DATE, HeaderMap, RETRY_AFTER};
use rustls::{CertificateError, InvalidMessage};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use thiserror::Error;

/// A failed request to one registry or mirror.
#[derive(Debug, Error, Serialize, Deserialize)]
pub enum RegistryError {
    /// The endpoint's settings are invalid.
    #[error("{place}: {reason}")]
    Configuration {
        /// The endpoint's URL.
        place: String,
        /// The cause.
        reason: String,
    },
    /// The server responded with HTTP 404.
    #[error("{place}: {what} not found: {code}")]
    NotFound {
        /// The endpoint's URL.
        place: String,
        /// The requested object.
        what: String,
        /// The registry's error code, such as `manifest unknown`.
        code: String,
    },
    /// The server responded with HTTP 401 or 403.
    #[error("{place}: {what}: {reason}")]
    Unauthorized {
        /// The endpoint's URL.
        place: String,
        /// The requested object.
        what: String,
        /// The status and the server's message.
        reason: String,
    },
    /// The server's certificate is not trusted.
    #[error("{place}: tls: failed to verify certificate: {reason}")]
    Certificate {
        /// The endpoint's URL.
        place: String,
        /// The cause.
        reason: String,
    },
    /// The host name did not resolve.
    #[error("{place}: {what}: {reason}")]
    Dns {
        /// The endpoint's URL.
        place: String,
        /// The requested object.
        what: String,
        /// The cause.
        reason: String,
        /// Whether no nameserver answered, as opposed to the name not existing.
        is_temporary: bool,
    },
    /// The proxy is unreachable, or did not open a tunnel.
    #[error("{place}: {what}: proxy connection failed: {reason}")]
    Proxy {
        /// The endpoint's URL.
        place: String,
        /// The requested object.
        what: String,
        /// The cause.
        reason: String,
    },
    /// The endpoint's URL is `https`, but the server responded in plain HTTP.
    #[error("{place}: {what}: server gave HTTP response to HTTPS client")]
    PlainHttp {
        /// The endpoint's URL.
        place: String,
        /// The requested object.
        what: String,
    },
    /// The endpoint's URL is `http`, but the server requires TLS.
    #[error("{place}: {what}: client sent an HTTP request to an HTTPS server")]
    TlsRequired {
        /// The endpoint's URL.
        place: String,
        /// The requested object.
        what: String,
    },
    /// The connection failed, timed out or was interrupted.
    #[error("{place}: {what}: {reason}")]
    Connection {
        /// The endpoint's URL.
        place: String,
        /// The requested object.
        what: String,
        /// The cause.
        reason: String,
    },
    /// A rate limit or a temporary server error.
    #[error("{place}: {what}: unexpected answer: {reason}")]
    Busy {
        /// The endpoint's URL.
        place: String,
        /// The requested object.
        what: String,
        /// The status and the server's message.
        reason: String,
        /// The delay from the `Retry-After` header, or zero if there is none.
        retry_after: Duration,
    },
    /// Any other response.
    #[error("{place}: {what}: unexpected answer: {reason}")]
    Answer {
        /// The endpoint's URL.
        place: String,
        /// The requested object.
        what: String,
        /// The status and the server's message.
        reason: String,
    },
}

impl RegistryError {
    /// Whether the server responded, so that other credentials may get a different result.
    #[must_use]
    pub fn depends_on_credentials(&self) -> bool {
        matches!(
            self,
            Self::Unauthorized { .. }
                | Self::NotFound { .. }
                | Self::Busy { .. }
                | Self::Answer { .. }
        )
    }

    /// The minimum delay before a retry, or `None` if a retry will not help.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Busy { retry_after, .. } => Some(*retry_after),
            Self::Connection { .. } | Self::Proxy { .. } => Some(Duration::ZERO),
            Self::Dns { is_temporary, .. } => is_temporary.then_some(Duration::ZERO),
            Self::Configuration { .. }
            | Self::NotFound { .. }
            | Self::Unauthorized { .. }
            | Self::Certificate { .. }
            | Self::PlainHttp { .. }
            | Self::TlsRequired { .. }
            | Self::Answer { .. } => None,
        }
    }

    /// Classifies a request that got no complete response. `place` names the server, and `what` the requested object.
    pub(super) fn from_request(
        place: String,
        what: String,
        error: &reqwest::Error,
        is_proxied: bool,
    ) -> Self {
        let causes = || std::iter::successors(error.source(), |&cause| cause.source());
        let reason = match causes().last() {
            _ if error.is_timeout() => "timed out".to_owned(),
            Some(cause) => cause.to_string(),
            None => error.to_string(),
        };
        match causes().find_map(tls_error) {
            Some(rustls::Error::InvalidCertificate(error)) => {
                // The object does not matter here, but the name of a token server or CDN does.
                let server =
                    what.find(" (at ").and_then(|index| what.get(index..)).unwrap_or_default();
                Self::Certificate { place, reason: certificate_reason(error) + server }
            }
            Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType))
                if error.is_connect() =>
            {
                Self::PlainHttp { place, what }
            }
            Some(other) => Self::Connection { place, what, reason: format!("tls: {other}") },
            None if is_proxied && error.is_connect() => Self::Proxy { place, what, reason },
            None if error.is_dns() => {
                let is_temporary = causes().any(|cause| {
                    matches!(
                        cause.downcast_ref(),
                        Some(super::metadata::LookupFailure { is_temporary: true, .. })
                    )
                });
                Self::Dns { place, what, reason, is_temporary }
            }
            None => Self::Connection { place, what, reason },
        }
    }

    /// Classifies an unsuccessful response. `place` names the server, and `what` the requested object.
    pub(super) fn from_response(
        place: String,
        what: String,
        status: StatusCode,
        headers: &HeaderMap,
        body: &[u8],
    ) -> Self {
        let message = registry_message(body);
        let reason =
            message.as_ref().map_or(status.to_string(), |message| format!("{status}: {message}"));
        match status.as_u16() {
            // Go's and nginx's servers both explain this in plain text.
            400 if message.is_none() && String::from_utf8_lossy(body).contains(" HTTPS ") => {
                Self::TlsRequired { place, what }
            }
            code @ (401 | 403) => {
                let message = message.as_deref().unwrap_or("authentication required");
                Self::Unauthorized { place, what, reason: format!("{code}: {message}") }
            }
            404 => Self::NotFound { place, what, code: message.unwrap_or("not found".to_owned()) },
            407 => Self::Proxy { place, what, reason },
            408 | 429 | 500 | 502..=504 => {
                let retry_after = parse_retry_after(headers, SystemTime::now()).unwrap_or_default();
                let reason = match retry_after.as_secs() {
                    0 => reason,
                    seconds => format!("{reason} (retry after {seconds} s)"),
                };
                Self::Busy { place, what, reason, retry_after }
            }
            _ => Self::Answer { place, what, reason },
        }
    }
}

/// Parses `Retry-After`, which is a number of seconds or a date (RFC 9110, 10.2.3). A date is compared with the
/// server's clock if the response has a `Date`.
fn parse_retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok();
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    match text(RETRY_AFTER)?.parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => date(RETRY_AFTER)?.duration_since(date(DATE).unwrap_or(now)).ok(),
    }
}

/// Finds the TLS error in an error chain. It is wrapped in an I/O error, which does not return it as its source.
fn tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    if let Some(tls) = error.downcast_ref::<rustls::Error>() {
        return Some(tls);
    }
    tls_error(error.downcast_ref::<std::io::Error>()?.get_ref()?)
}

fn certificate_reason(error: &CertificateError) -> String {
    match error {
        CertificateError::UnknownIssuer => "certificate signed by unknown authority".to_owned(),
        CertificateError::Expired => "certificate expired".to_owned(),
        CertificateError::NotValidYet => "certificate not valid yet".to_owned(),
        other => other.to_string().replace(';', ","),
    }
}

/// Extracts the first error from a response body, such as `manifest unknown`. Semicolons are removed, because they
/// separate endpoints in a pull error.
fn registry_message(body: &[u8]) -> Option<String> {
    let body: Value = serde_json::from_slice(body).ok()?;
    let first = &body["errors"][0];
    let code = first["code"].as_str()?.to_ascii_lowercase().replace('_', " ");
    let text = match first["message"].as_str() {
        Some(message) if !message.is_empty() && !message.eq_ignore_ascii_case(&code) => {
            format!("{code}: {message}")
        }
        Some(_) | None => code,
    };
    Some(
        text.replace(';', ",")
            .chars()
            .filter(|character| !character.is_control())
            .take(240)
            .collect(),
    )
}
