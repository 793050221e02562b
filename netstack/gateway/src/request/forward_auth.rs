//! Authentication by another server, which is asked about each request. Every failure denies the request.

use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, HOST, SET_COOKIE, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};
use hyper::body::Body as _;

use super::head;
use super::policy::{BROKEN, Reply, expand_headers};
use crate::body::Body;
use crate::connection::BUFFER_BYTES;
use crate::policy::{AuthProtocol, ForwardAuth};
use crate::routing::Action;
use crate::template::Variables;

/// The header that marks a request to an authentication server, which may be behind the gateway too.
pub(super) const SUBREQUEST: &str = "x-podium-authentication";
const SERVER_TIMEOUT: Duration = Duration::from_secs(60);
/// The response headers that are never copied to the request, apart from those that start with `content-`.
const OWN_HEADERS: [&str; 4] = ["date", "host", "server", "set-cookie"];

type Headers = Vec<(HeaderName, HeaderValue)>;
/// The server's response. It has no body if that is too long or was not read.
type ServerResponse = Response<Option<Bytes>>;

/// The authentication server of a policy.
pub(super) struct AuthServer<'a> {
    pub(super) spec: &'a ForwardAuth,
}

impl AuthServer<'_> {
    /// Asks the server whether to allow the request. On approval, copies the server's configured response headers into
    /// `head` and returns the cookies that it sets. The error is the reply for the client.
    pub(super) async fn check(
        &self,
        action: &Action,
        head: &mut Parts,
        variables: &Variables<'_>,
    ) -> Result<Headers, Reply> {
        let request = self.build_request(head, variables)?;
        let response = tokio::time::timeout(SERVER_TIMEOUT, self.send(action, request)).await;
        let response = response.ok().flatten().ok_or(BROKEN)?;
        if !self.is_approval(response.status()) {
            return Err(self.build_denial(response, head, variables)?);
        }
        self.copy_identity(response.headers(), &mut head.headers);
        Ok(select(response.headers(), &SET_COOKIE))
    }

    fn is_approval(&self, status: StatusCode) -> bool {
        match self.spec.protocol {
            AuthProtocol::AuthRequest | AuthProtocol::ForwardAuth => status.is_success(),
            AuthProtocol::ExtAuthz => status == StatusCode::OK,
        }
    }

    fn build_request(
        &self,
        head: &Parts,
        variables: &Variables<'_>,
    ) -> Result<Request<Body>, StatusCode> {
        let request = Request::builder()
            .method(self.spec.method.as_deref().unwrap_or(head.method.as_str()))
            .uri(self.spec.path.expand(head, variables))
            .version(head.version);
        let mut request = request.body(Body::EMPTY).map_err(|_| BROKEN)?;
        let is_sent = |name: &HeaderName| {
            let names = self.spec.client_headers.as_ref();
            *name != CONTENT_LENGTH
                && names.is_none_or(|names| names.iter().any(|listed| listed == name.as_str()))
        };
        let sent = head.headers.iter().filter(|(name, _)| is_sent(name));
        request.headers_mut().extend(sent.map(|(name, value)| (name.clone(), value.clone())));
        head::set_all(
            request.headers_mut(),
            expand_headers(&self.spec.request_headers, head, variables)?,
        );
        request.headers_mut().insert(SUBREQUEST, HeaderValue::from_static("true"));
        head::address(&mut request, self.spec.backend.is_http2)?;
        Ok(request)
    }

    async fn send(&self, action: &Action, request: Request<Body>) -> Option<ServerResponse> {
        let received = action.pool(&self.spec.backend)?.send(request, None).await.ok()?;
        let (mut response, mut body) = received.response.map(Body::from_incoming).into_parts();
        head::drop_hop_by_hop(&mut response.headers);
        let is_relayed =
            self.spec.protocol != AuthProtocol::AuthRequest && !response.status.is_success();
        // Reading a short body keeps the connection usable.
        let is_short = body.size_hint().exact().is_some_and(|bytes| bytes <= BUFFER_BYTES as u64);
        let text =
            if is_relayed || is_short { body.read_at_most(BUFFER_BYTES).await } else { None };
        if text.is_some()
            && let Some(lease) = received.lease
        {
            lease.release();
        }
        Some(Response::from_parts(response, text))
    }

    /// Replaces the client's own values of the headers that say who it is.
    fn copy_identity(&self, response: &HeaderMap, request: &mut HeaderMap) {
        self.remove_identity(request);
        let is_copied = |name: &&HeaderName| {
            let name = name.as_str();
            let is_own = name.starts_with("content-") || OWN_HEADERS.contains(&name);
            let is_matched = self.spec.copies_all_headers || self.has_listed_prefix(name);
            (is_matched && !is_own)
                || self.spec.response_headers.iter().any(|listed| listed == name)
        };
        for name in response.keys().filter(is_copied) {
            head::remove_all_spellings(request, name.as_str());
            request.extend(select(response, name));
        }
    }

    /// Removes the client's own values of the listed headers, in all spellings.
    pub(super) fn remove_identity(&self, request: &mut HeaderMap) {
        let is_matched = |name: &&HeaderName| {
            !name.as_str().starts_with("content-")
                && *name != HOST
                && self.has_listed_prefix(name.as_str())
        };
        let matched: Vec<HeaderName> = request.keys().filter(is_matched).cloned().collect();
        let listed = self.spec.response_headers.iter().map(String::as_str);
        for name in listed.chain(matched.iter().map(HeaderName::as_str)) {
            head::remove_all_spellings(request, name);
        }
    }

    /// Whether an entry of the form `PREFIX*` matches a header.
    fn has_listed_prefix(&self, name: &str) -> bool {
        let mut prefixes =
            self.spec.response_headers.iter().filter_map(|listed| listed.strip_suffix('*'));
        prefixes.any(|prefix| name.replace('_', "-").starts_with(&prefix.replace('_', "-")))
    }

    /// Other statuses are not passed on, so that a policy's author cannot read an arbitrary server's responses.
    fn build_denial(
        &self,
        response: ServerResponse,
        head: &Parts,
        variables: &Variables<'_>,
    ) -> Result<Reply, StatusCode> {
        let status = response.status();
        let is_denial = matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
        let is_relayed = self.spec.protocol != AuthProtocol::AuthRequest;
        let mut reply = match &self.spec.sign_in {
            Some(page) if status == StatusCode::UNAUTHORIZED => {
                Reply::redirect(StatusCode::FOUND, page.expand_header(head, variables)?)
            }
            _ if is_relayed && (is_denial || status.is_redirection()) => {
                return Ok(relay(response));
            }
            _ if is_denial => {
                Reply { status, headers: select(response.headers(), &WWW_AUTHENTICATE), body: None }
            }
            _ => return Err(BROKEN),
        };
        if reply.status.is_redirection() || self.spec.always_sets_cookies {
            reply.headers.extend(select(response.headers(), &SET_COOKIE));
        }
        Ok(reply)
    }
}

fn relay(response: ServerResponse) -> Reply {
    let (mut head, body) = response.into_parts();
    head.headers.remove(CONTENT_LENGTH);
    if body.is_none() {
        head.headers.remove(CONTENT_ENCODING);
    }
    let headers = head.headers.iter().map(|(name, value)| (name.clone(), value.clone()));
    Reply { status: head.status, headers: headers.collect(), body: Some(body.unwrap_or_default()) }
}

fn select(headers: &HeaderMap, name: &HeaderName) -> Headers {
    headers.get_all(name).iter().map(|value| (name.clone(), value.clone())).collect()
}
