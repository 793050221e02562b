//! API client with failover between a cluster's servers.
//!
//! The last responsive server is tried first. An interrupted read is retried once on the next server. A write is resent
//! only after a rejection for an expired token. A read prefers a server that has a leader.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, Method, Request};
use podium_client::exit::ExitReason;
use podium_client::https::{Events, Exchange, HttpResponse, HttpsClient, Session};
use podium_client::kubeconfig::Context;
use podium_std_ext::MutexExt as _;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::login::ClientAuth;
use super::request::RequestHead;
use super::servers::{self, Server};
use crate::progress;

/// The progress message for slow requests.
pub(super) const WAITING: &str = "waiting for the cluster";
/// The remedy for a cluster that is unreachable or has no leader.
pub(crate) const DIRECT_HINT: &str =
    "`podium machine status ADDRESS` reaches a machine without its cluster";
/// Timeout for handshakes and reads. A busy emulated machine takes seconds.
pub(super) const READ_LIMIT: Duration = Duration::from_secs(20);
/// Longer than the API server's own one-minute timeout, so that its error arrives.
const WRITE_LIMIT: Duration = Duration::from_secs(90);
/// Response size limit, above a page of maximum-size objects.
const RESPONSE_BYTES_MAX: usize = 1 << 30;
/// List page size, as in kubectl.
const PAGE: usize = 500;
/// Page limit (a million objects), to stop an endless list.
const PAGES_MAX: usize = 2000;

/// A connection is reused only this soon, so that the server cannot have closed it for being idle.
const IDLE_LIMIT: Duration = Duration::from_millis(500);

/// An API client for one cluster.
pub(crate) struct Api {
    context: Context,
    /// How messages refer to the cluster, such as `cluster shed`.
    description: String,
    servers: Vec<Server>,
    /// Index of the server to try first.
    current: AtomicUsize,
    login: Mutex<ClientAuth>,
    is_stale: AtomicBool,
    /// `None` unless connections are reused.
    idle: Mutex<Option<Vec<IdleConnection>>>,
}

struct IdleConnection {
    server: usize,
    session: Session,
    since: Instant,
}

/// A request, and the connection on which to send it.
struct PreparedRequest {
    server: usize,
    session: Session,
    request: Request<()>,
}

/// The body of an error response.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Status {
    pub(crate) message: Option<String>,
}

/// The API server has given up on a request, as when the cluster has just lost its quorum.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0}; if this was a change, it may have been applied. `podium why` shows the cluster's state"
)]
struct ServerTimeout(String);

impl Api {
    /// Loads the credentials without sending a request.
    pub(crate) fn new(context: Context) -> anyhow::Result<Self> {
        let description = format!("cluster {}", context.name);
        Self::with_description(context, description)
    }

    /// Like [`Self::new`], for a cluster that messages refer to as `description`.
    pub(super) fn with_description(context: Context, description: String) -> anyhow::Result<Self> {
        let servers = servers::resolve(&context.servers())
            .with_context(|| describe_unreachable(&description))?;
        let login = Mutex::new(ClientAuth::load(&context)?);
        Ok(Self {
            context,
            description,
            servers,
            current: AtomicUsize::new(0),
            login,
            is_stale: AtomicBool::new(false),
            idle: Mutex::new(None),
        })
    }

    /// Reuses connections from now on, for a command that sends many requests.
    pub(crate) fn reuse_connections(&self) {
        self.idle.lock_unpoisoned().get_or_insert_default();
    }

    fn take_idle(&self) -> Option<(usize, Session)> {
        let IdleConnection { server, session, since } =
            self.idle.lock_unpoisoned().as_mut()?.pop()?;
        (since.elapsed() < IDLE_LIMIT && server == self.current.load(Ordering::Relaxed))
            .then_some((server, session))
    }

    pub(crate) fn context(&self) -> &Context {
        &self.context
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = std::net::SocketAddr> {
        self.servers.iter().map(|server| server.address)
    }

    /// Returns a client for each server, which does not fail over to the others.
    pub(crate) fn split(&self) -> anyhow::Result<Vec<Self>> {
        self.servers
            .iter()
            .map(|server| {
                let copy = Self::with_description(self.context.clone(), self.description.clone())?;
                Ok(Self { servers: vec![server.clone()], ..copy })
            })
            .collect()
    }

    /// Whether any response had the last known state, because no server that was tried has a leader.
    pub(crate) fn is_stale(&self) -> bool {
        self.is_stale.load(Ordering::Relaxed)
    }

    /// Returns the URL of the last responsive server.
    pub(crate) fn url(&self) -> String {
        let current = self.current.load(Ordering::Relaxed) % self.servers.len();
        let Server { host, prefix, .. } = &self.servers[current];
        format!("https://{host}{prefix}")
    }

    /// Returns the context's default namespace.
    pub(crate) fn namespace(&self) -> &str {
        self.context.namespace.as_deref().unwrap_or("default")
    }

    /// Sends a GET request. An HTTP error status is returned as a response.
    pub(crate) fn get(&self, path: &str) -> anyhow::Result<HttpResponse> {
        self.request("GET", path, "application/json", &[])
    }

    /// Fetches an object. An HTTP error status is an error.
    pub(crate) fn read(&self, path: &str) -> anyhow::Result<Value> {
        json(&self.get(path)?)
    }

    /// Fetches an object, if it exists.
    pub(crate) fn find(&self, path: &str) -> anyhow::Result<Option<Value>> {
        let response = self.get(path)?;
        if response.status == 404 { Ok(None) } else { json(&response).map(Some) }
    }

    /// All objects of a list, page by page.
    pub(crate) fn items(&self, path: &str) -> anyhow::Result<Vec<Value>> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let first_page = format!("{path}{separator}limit={PAGE}");
        let mut objects = Vec::new();
        let mut next_page = first_page.clone();
        progress::during(WAITING, || {
            for _ in 0..PAGES_MAX {
                // The items may be of any kind, and are moved out of the tree without a copy.
                let mut page = self.read(&next_page)?;
                let items = page.get_mut("items").and_then(Value::as_array_mut);
                objects.extend(items.map(std::mem::take).unwrap_or_default());
                match page["metadata"]["continue"].as_str().filter(|token| !token.is_empty()) {
                    Some(token) => next_page = format!("{first_page}&continue={}", escaped(token)),
                    None => return Ok(std::mem::take(&mut objects)),
                }
            }
            anyhow::bail!("cannot list {path}: too many pages")
        })
    }

    /// Like [`Self::read`], and decodes the object.
    pub(crate) fn read_as<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<T> {
        decode(&self.read(path)?).with_context(|| path.to_owned())
    }

    /// Like [`Self::find`], and decodes the object.
    pub(crate) fn find_as<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<Option<T>> {
        self.find(path)?.as_ref().map(decode).transpose().with_context(|| path.to_owned())
    }

    /// Like [`Self::items`], and decodes the objects.
    pub(crate) fn items_as<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<Vec<T>> {
        decode_all(&self.items(path)?).with_context(|| path.to_owned())
    }

    /// Sends `body`, or no body if it is null. An HTTP error status is an error.
    pub(crate) fn send(&self, method: &str, path: &str, body: &Value) -> anyhow::Result<Value> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let media_type =
            if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        json(&self.request(method, path, media_type, body.as_bytes())?)
    }

    /// Sends one request with a body of this media type. After a 401, it reloads credentials that can change and
    /// retries.
    pub(crate) fn request(
        &self,
        method: &str,
        path: &str,
        media_type: &str,
        body: &[u8],
    ) -> anyhow::Result<HttpResponse> {
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, media_type.parse()?)]);
        let head = RequestHead::new(method, path, headers)?;
        let send = || progress::during(WAITING, || self.exchange(&head, body));
        let response = send()?;
        if response.status != 401 || !ClientAuth::can_change(&self.context) {
            return Ok(response);
        }
        let login = ClientAuth::load(&self.context)?;
        *self.login.lock_unpoisoned() = login;
        send()
    }

    /// Starts a streaming request without a timeout. A fixed-length or failed response is the inner error.
    pub(crate) fn follow(&self, path: &str) -> anyhow::Result<Result<Events, HttpResponse>> {
        progress::during(WAITING, || self.begin("GET", path, HeaderMap::new(), None)?.events())
    }

    /// Sends the request headers, including the extra ones, and sets the I/O timeout to `limit`.
    pub(crate) fn begin(
        &self,
        method: &str,
        path: &str,
        headers: HeaderMap,
        limit: Option<Duration>,
    ) -> anyhow::Result<Exchange> {
        let head = RequestHead::new(method, path, headers)?;
        let PreparedRequest { session, request, .. } = self.prepare(&head, limit)?;
        session.begin(request).map_err(|error| self.explain_failure(&head.method, &error))
    }

    /// Connects to a server, and builds the request for it.
    fn prepare(
        &self,
        head: &RequestHead,
        timeout: Option<Duration>,
    ) -> anyhow::Result<PreparedRequest> {
        let ClientAuth { tls, tls_name, token } = self.login.lock_unpoisoned().clone();
        let connect = move |server: &Server| {
            let name = tls_name.as_deref().unwrap_or(&server.name);
            HttpsClient::with_config(server.address, name, tls.clone())?.session_within(READ_LIMIT)
        };
        let connection = match self.take_idle() {
            Some(idle) => Ok(idle),
            None => servers::race(&self.servers, self.current.load(Ordering::Relaxed), connect),
        };
        let (index, mut session) =
            connection.with_context(|| describe_unreachable(&self.description))?;
        self.current.store(index, Ordering::Relaxed);
        session.limit(timeout, RESPONSE_BYTES_MAX)?;
        let request = head.build(&self.servers[index], token.as_deref())?;
        Ok(PreparedRequest { server: index, session, request })
    }

    /// Sends a request and reads its response. A read moves on to the next server once after a broken connection, and
    /// whenever a server has no leader. It also does so once after a timeout in the server, by which time a server that
    /// has lost its leader answers with the last known state.
    fn exchange(&self, head: &RequestHead, body: &[u8]) -> anyhow::Result<HttpResponse> {
        let is_read = head.method == Method::GET;
        let timeout = if is_read { READ_LIMIT } else { WRITE_LIMIT };
        let mut may_retry = is_read && self.servers.len() > 1;
        let mut may_retry_timeout = is_read;
        let mut untried_servers =
            if is_read && !self.is_stale() { self.servers.len() - 1 } else { 0 };
        loop {
            let PreparedRequest { server, mut session, request } =
                self.prepare(head, Some(timeout))?;
            match session.send(request.map(|()| body.to_vec())) {
                Ok(response)
                    if untried_servers > 0
                        && (response.status == 503 || session.stale_warning.is_some()) =>
                {
                    untried_servers -= 1;
                }
                Ok(response) if may_retry_timeout && response.status == 504 => {
                    may_retry_timeout = false;
                }
                Ok(response) => {
                    if let Some(warning) = &session.stale_warning
                        && !self.is_stale.swap(true, Ordering::Relaxed)
                    {
                        progress::note(format!("podium: warning: {warning}"));
                    }
                    // The server may close the connection after it has rejected a body.
                    if (response.status < 300 || (is_read && response.status == 404))
                        && let Some(idle) = &mut *self.idle.lock_unpoisoned()
                    {
                        idle.push(IdleConnection { server, session, since: Instant::now() });
                    }
                    return Ok(response);
                }
                Err(error) if !may_retry => return Err(self.explain_failure(&head.method, &error)),
                Err(_) => may_retry = false,
            }
            self.current.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Converts a request's connection error into advice for the user, with its exit code.
    fn explain_failure(&self, method: &Method, error: &anyhow::Error) -> anyhow::Error {
        let advice = match *method {
            Method::GET => "try again",
            _ => "the request may have been applied, so check before retrying",
        };
        self.explain_disconnect(advice, error)
    }

    /// Describes a connection error with this advice, unless the server has refused the client's certificate.
    pub(super) fn explain_disconnect(&self, advice: &str, error: &anyhow::Error) -> anyhow::Error {
        if servers::is_certificate_refused(error) {
            return ExitReason::Denied.because(format!(
                "authentication failed: {} refuses your key or certificate, which may have been revoked; ask an \
                 administrator for a new kubeconfig. A machine that has missed `podium key rotate admin` needs the previous \
                 key: copy the credentials directory, rename admin.key.old to admin.key there, and pass --credentials",
                self.description
            ));
        }
        let cluster = &self.description;
        let cause = servers::describe_error(error);
        ExitReason::Unreachable
            .because(format!("{cluster} did not respond ({cause}); {advice}. {DIRECT_HINT}"))
    }
}

/// Parses a successful response as JSON.
pub(crate) fn json(response: &HttpResponse) -> anyhow::Result<Value> {
    serde_json::from_str(&text(response)?).context("the API response is not valid JSON")
}

/// Decodes an API object. A null field counts as an absent one.
pub(crate) fn decode<T: DeserializeOwned>(object: &Value) -> anyhow::Result<T> {
    podium_views::deserialize(object).context("cannot decode the API response")
}

pub(crate) fn decode_all<T: DeserializeOwned>(objects: &[Value]) -> anyhow::Result<Vec<T>> {
    objects.iter().map(decode).collect()
}

/// Returns a successful response's body, or the API's error message.
pub(crate) fn text(response: &HttpResponse) -> anyhow::Result<String> {
    let text = String::from_utf8_lossy(&response.body).into_owned();
    if (200..300).contains(&response.status) {
        return Ok(text);
    }
    // A proxy's error page is not a Status, and the HTTP code then stands in for the message.
    let status: Status = serde_json::from_str(&text).unwrap_or_default();
    let message = status.message.unwrap_or_else(|| format!("HTTP {}", response.status));
    Err(match response.status {
        401 => ExitReason::Denied.because(format!(
            "authentication failed ({message}): log in again, or ask an administrator for a new kubeconfig"
        )),
        403 => ExitReason::Denied
            .because(format!("{message}; `kubectl auth can-i --list` shows your permissions")),
        404 => ExitReason::NotFound.because(message),
        503 => ExitReason::Trouble.because(message),
        504 => ServerTimeout(message).into(),
        _ => ExitReason::Failed.because(message),
    })
}

/// Whether a request has failed only because the cluster is unavailable for now. A write may have been applied.
pub(crate) fn is_transient(error: &anyhow::Error) -> bool {
    matches!(ExitReason::of(error), ExitReason::Unreachable | ExitReason::Trouble)
        || error.is::<ServerTimeout>()
}

/// Percent-encodes a path segment or query value (RFC 3986, 2.3).
pub(crate) fn escaped(value: &str) -> String {
    let escape = |byte: u8| match byte {
        b'-' | b'.' | b'_' | b'~' => char::from(byte).to_string(),
        _ if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    value.bytes().map(escape).collect()
}

/// Returns the error message for a cluster without a responsive server.
pub(super) fn describe_unreachable(cluster: &str) -> String {
    format!("cannot reach {cluster} (try another machine with --endpoint; {DIRECT_HINT})")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_error_keeps_message_and_maps_to_exit_code() {
        let response = |status, body: &str| HttpResponse { status, body: body.as_bytes().to_vec() };
        assert_eq!(text(&response(200, "[    0.1] hi\n")).expect("a log"), "[    0.1] hi\n");
        let refused = |status, body| text(&response(status, body)).expect_err("refused");
        let message = r#"{"kind":"Status","message":"2 boots of n2 are kept"}"#;
        assert_eq!(refused(400, message).to_string(), "2 boots of n2 are kept");
        assert_eq!(refused(502, "<html>").to_string(), "HTTP 502");
        let codes =
            [400, 401, 403, 404, 503, 504].map(|status| ExitReason::of(&refused(status, message)));
        assert_eq!(codes.map(|code| code as u8), [1, 4, 4, 5, 6, 1]);
        let is_retried = |status| is_transient(&refused(status, message).context("expel n2"));
        assert_eq!([400, 500, 503, 504].map(is_retried), [false, false, true, true]);
    }

    #[test]
    fn query_values_are_percent_encoded() {
        assert_eq!(escaped("a+b/c=&d-é"), "a%2Bb%2Fc%3D%26d-%C3%A9");
    }
}
