//! Applies a route's [`Policy`] to a request.

use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use http::header::{AUTHORIZATION, LOCATION, SET_COOKIE, VARY};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, Request, Response, StatusCode, Uri};
use hyper::body::{Body as _, Incoming};
use podium_std_ext::MutexExt as _;
use regex_automata::Span;
use regex_automata::meta::Regex;
use tokio::time::{Instant, timeout};

use super::forward_auth::{AuthServer, SUBREQUEST};
use super::head::{self, Origin};
use super::selection::{format_cookie, read_sessions};
use super::{MatchedRequest, Outcome, error_response};
use crate::backend::PooledConnection;
use crate::body::{Body, Upload};
use crate::client_certificate::Verifier;
use crate::compression::{self, Encoding};
use crate::connection::InFlightRequest;
use crate::path::decoded;
use crate::policy::{Limits, Policy, ResponseHeaders, contains};
use crate::route_health::ResponseClass;
use crate::template::{Template, Variables};
use crate::{path, table};

/// The status for a setting that cannot be applied.
pub(super) const BROKEN: StatusCode = StatusCode::INTERNAL_SERVER_ERROR;

/// A policy with the parts that are built at their first use.
#[derive(Default)]
pub(crate) struct CompiledPolicy {
    pub(crate) spec: Policy,
    /// The policies that `spec.access_policies` refers to.
    shared: Vec<Arc<Self>>,
    path_regex: OnceLock<Option<Regex>>,
    pub(super) canary_regex: OnceLock<Option<Regex>>,
    pub(super) subject_regex: OnceLock<Option<Regex>>,
    pub(super) verifier: OnceLock<Option<Verifier>>,
    pub(super) password_queue: tokio::sync::Mutex<()>,
}

/// The gateway's own response to a request that it does not forward.
pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) headers: Vec<(HeaderName, HeaderValue)>,
    /// `None` for the gateway's own text.
    pub(super) body: Option<Bytes>,
}

impl From<StatusCode> for Reply {
    fn from(status: StatusCode) -> Self {
        Self { status, headers: Vec::new(), body: None }
    }
}

impl Reply {
    pub(super) fn redirect(status: StatusCode, location: HeaderValue) -> Self {
        Self { status, headers: vec![(LOCATION, location)], body: None }
    }

    fn into_response(self) -> Response<Body> {
        let mut response = match self.body {
            Some(body) => Response::new(Body::Buffered(body)),
            None if self.status.as_u16() < 400 => Response::new(Body::EMPTY),
            None => error_response(self.status, false),
        };
        *response.status_mut() = self.status;
        response.headers_mut().extend(self.headers);
        response
    }
}

impl CompiledPolicy {
    /// `access_policies` are those of the table.
    pub(crate) fn new(mut spec: Policy, access_policies: &[Arc<Self>]) -> Self {
        let indexes = spec.access_policies.iter();
        let shared: Option<Vec<_>> =
            indexes.map(|index| access_policies.get(*index).cloned()).collect();
        if shared.is_none() {
            spec = Policy { allowed_sources: Some(Vec::new()), ..Policy::default() };
        }
        Self { spec, shared: shared.unwrap_or_default(), ..Self::default() }
    }

    /// The policies whose access rules a request must pass, in order.
    pub(crate) fn iter_access_rules(&self) -> impl Iterator<Item = &Self> {
        self.shared.iter().map(Arc::as_ref).chain([self])
    }

    pub(crate) fn checks_client_certificate(&self) -> bool {
        self.iter_access_rules().any(|policy| policy.spec.client_certificate.is_some())
    }

    /// Whether a connection may pass although the gateway cannot read its requests.
    pub(crate) fn admits_tunnel(&self, address: IpAddr) -> bool {
        self.iter_access_rules().all(|policy| {
            !policy.spec.authenticates()
                && !contains(&policy.spec.denied_sources, address)
                && !policy.is_off_allowlist(address)
        })
    }

    fn denies_user_agent(&self, head: &Parts) -> bool {
        let patterns = &self.spec.denied_user_agents;
        if patterns.is_empty() {
            return false;
        }
        let Some(header) = head.headers.get(http::header::USER_AGENT) else { return false };
        let agent = String::from_utf8_lossy(header.as_bytes()).to_ascii_lowercase();
        patterns.iter().any(|pattern| {
            if pattern.contains('*') {
                agent.contains(pattern.trim_matches('*'))
            } else {
                agent == *pattern
            }
        })
    }

    fn is_on_allowlist(&self, address: IpAddr) -> bool {
        self.spec.allowed_sources.as_ref().is_some_and(|ranges| contains(ranges, address))
    }

    /// Whether there is an allowlist that lacks this address.
    fn is_off_allowlist(&self, address: IpAddr) -> bool {
        self.spec.allowed_sources.as_ref().is_some_and(|ranges| !contains(ranges, address))
    }

    /// Serves a request under this policy, and adds the policy's CORS and response headers to the response, including a
    /// rejection.
    pub(super) async fn apply(
        &self,
        matched: MatchedRequest<'_>,
        request: Request<Incoming>,
        host: &str,
        origin: Origin,
        in_flight: &mut InFlightRequest,
    ) -> Outcome {
        let (head, body) = request.into_parts();
        let variables = Variables {
            request_id: std::sync::OnceLock::new(),
            generate_request_id: crate::request_id::generate,
            host,
            address: origin.address,
            is_secure: origin.is_secure,
            groups: self.capture_groups(&head).ok_or(BROKEN)?,
        };
        let cors_headers = self.spec.cors.as_ref().map(|cors| cors.build_headers(&head));
        let ResponseHeaders { set, added, added_on_success } = &self.spec.response_headers;
        let set = expand_headers(set, &head, &variables)?;
        let mut added = expand_headers(added, &head, &variables)?;
        let added_on_success = expand_headers(added_on_success, &head, &variables)?;
        let compresses = self.spec.compresses == Some(true);
        let encoding = if compresses { Encoding::choose(&head) } else { None };
        let served = self.serve(matched, head, body, &variables, in_flight).await;
        let (mut response, lease) = served.unwrap_or_else(|reply| (reply.into_response(), None));
        if let Some(headers) = cors_headers {
            response.headers_mut().extend(headers);
            response.headers_mut().append(VARY, HeaderValue::from_static("Origin"));
        }
        head::set_all(response.headers_mut(), set);
        if response.status().as_u16() < 400 {
            added.extend(added_on_success);
        }
        for (name, value) in added.into_iter().filter(|(_, value)| !value.is_empty()) {
            response.headers_mut().append(name, value);
        }
        if compresses {
            compression::apply(&mut response, encoding);
        }
        Ok((response, lease))
    }

    /// Runs the policy's steps in order: access checks, direct answers, size and rate limits, authentication, backend
    /// selection, rewriting and forwarding. Returns the response and the backend connection that it is read from. The
    /// error is a reply from the gateway itself.
    async fn serve(
        &self,
        mut matched: MatchedRequest<'_>,
        mut head: Parts,
        body: Incoming,
        variables: &Variables<'_>,
        in_flight: &mut InFlightRequest,
    ) -> Result<(Response<Body>, Option<PooledConnection>), Reply> {
        let policy = &self.spec;
        self.require_https(&head, variables)?;
        for rules in self.iter_access_rules() {
            rules.check_connection(&matched, &mut head, variables)?;
        }
        self.answer_directly(&head, variables)?;
        if policy.body_bytes_max.is_some_and(|limit| body.size_hint().lower() > limit) {
            return Err(StatusCode::PAYLOAD_TOO_LARGE.into());
        }
        if policy.limits != Limits::default()
            && !contains(&policy.limits.exempt_sources, variables.address)
        {
            let permit = matched.client.shared.rate_limiter.lock_unpoisoned().admit(
                &matched.action.route,
                variables.address,
                &policy.limits,
                Instant::now().into_std(),
            );
            // A rate-limited request does not count against the route's health.
            if permit.is_none() {
                in_flight.note(|line| line.class = Some(ResponseClass::Ignored));
            }
            in_flight.permit = Some(permit.ok_or(StatusCode::SERVICE_UNAVAILABLE)?);
        }
        let mut cookies = Vec::new();
        for rules in &self.shared {
            cookies.extend(rules.authenticate(&matched, &mut head, variables).await?);
        }
        cookies.extend(self.authenticate(&matched, &mut head, variables).await?);
        if self.iter_access_rules().any(|rules| rules.spec.basic_auth.is_some()) {
            head.headers.remove(AUTHORIZATION);
        }

        (matched.target, matched.endpoint) = self.select(matched.action, &head, variables);
        let preferred = matched.endpoint;
        let sessions = policy
            .sticky_cookie
            .as_ref()
            .map(|cookie| read_sessions(cookie, &head))
            .unwrap_or_default();
        let headers = expand_headers(&policy.request_headers, &head, variables)?;
        if let Some(target) = &policy.rewrite {
            head.uri = rewrite(&target.expand(&head, variables), head.uri.query())
                .ok_or(StatusCode::BAD_REQUEST)?;
        }
        head::set_all(&mut head.headers, headers);
        let (mut response, lease) = self.forward(&mut matched, head, body, in_flight).await?;

        if response.status().as_u16() < 400
            || policy.forward_auth.as_ref().is_some_and(|server| server.always_sets_cookies)
        {
            response.headers_mut().extend(cookies);
        }
        // Set the session cookie unless the endpoint that the request selected has served it.
        if let Some((cookie, endpoint)) = policy.sticky_cookie.as_ref().zip(matched.endpoint)
            && preferred != Some(endpoint)
        {
            response.headers_mut().append(
                SET_COOKIE,
                format_cookie(cookie, endpoint, &sessions, variables.is_secure).ok_or(BROKEN)?,
            );
        }
        Ok((response, lease))
    }

    /// Returns the capture groups of the path pattern, for use as `$1` and so on in templates. Returns `None` if the
    /// pattern or the path is invalid.
    fn capture_groups(&self, head: &Parts) -> Option<Vec<String>> {
        let Some(pattern) = &self.spec.path_pattern else { return Some(Vec::new()) };
        let regex =
            self.path_regex.get_or_init(|| table::expression_with_groups(pattern).ok()).as_ref()?;
        let path = path::normal(head.uri.path())?;
        let mut captures = regex.create_captures();
        let text = decoded::to_text(&path);
        regex.captures(&*text, &mut captures);
        // A group keeps the encoding of the request.
        let find = |end: usize| Some(decoded::find_position(&path, text.get(..end)?));
        let read = |span: Span| path.get(find(span.start)?..find(span.end)?);
        Some(
            captures
                .iter()
                .map(|span| span.and_then(read).unwrap_or_default().to_owned())
                .collect(),
        )
    }

    fn require_https(&self, head: &Parts, variables: &Variables<'_>) -> Result<(), Reply> {
        if !self.spec.is_https_only || variables.is_secure {
            return Ok(());
        }
        if variables.host.is_empty() {
            return Err(StatusCode::BAD_REQUEST.into());
        }
        let location = format!("https://{}{}", variables.host, head.uri);
        let location = location.try_into().map_err(|_| StatusCode::BAD_REQUEST)?;
        Err(Reply::redirect(StatusCode::PERMANENT_REDIRECT, location))
    }

    /// Enforces the client certificate and the source address lists. With `satisfy: any`, a client that is not on the
    /// allowlist may still authenticate later.
    fn check_connection(
        &self,
        matched: &MatchedRequest<'_>,
        head: &mut Parts,
        variables: &Variables<'_>,
    ) -> Result<(), Reply> {
        let policy = &self.spec;
        if let Some(rule) = &policy.client_certificate {
            self.check_certificate(rule, matched.client, head, variables)?;
        }
        let may_authenticate =
            policy.satisfies_any && (policy.basic_auth.is_some() || policy.forward_auth.is_some());
        if contains(&policy.denied_sources, variables.address)
            || (self.is_off_allowlist(variables.address) && !may_authenticate)
        {
            return Err(StatusCode::FORBIDDEN.into());
        }
        Ok(())
    }

    fn answer_directly(&self, head: &Parts, variables: &Variables<'_>) -> Result<(), Reply> {
        if self.denies_user_agent(head) {
            return Err(StatusCode::FORBIDDEN.into());
        }
        if self.spec.cors.as_ref().is_some_and(|cors| cors.is_preflight(head)) {
            return Err(StatusCode::NO_CONTENT.into());
        }

        let Some((status, location)) = &self.spec.redirect else { return Ok(()) };
        Err(Reply::redirect(
            StatusCode::from_u16(*status).map_err(|_| BROKEN)?,
            location.expand_header(head, variables)?,
        ))
    }

    /// Applies basic and external authentication, and returns the cookies that the authentication server sets. With
    /// `satisfy: any`, one of the allowlist, the password and the server suffices.
    async fn authenticate(
        &self,
        matched: &MatchedRequest<'_>,
        head: &mut Parts,
        variables: &Variables<'_>,
    ) -> Result<Vec<(HeaderName, HeaderValue)>, Reply> {
        let policy = &self.spec;
        if policy.forward_auth.is_some() && head.headers.contains_key(SUBREQUEST) {
            return Err(StatusCode::LOOP_DETECTED.into());
        }
        let mut is_satisfied = policy.satisfies_any && self.is_on_allowlist(variables.address);
        if !is_satisfied && let Some(rule) = &policy.basic_auth {
            match self.check_password(rule, &matched.client.shared.passwords, &head.headers).await {
                Ok(()) => is_satisfied = policy.satisfies_any,
                Err(_) if policy.satisfies_any && policy.forward_auth.is_some() => {}
                Err(reply) => return Err(reply),
            }
        }
        let mut cookies = Vec::new();
        match policy.forward_auth.as_ref().map(|spec| AuthServer { spec }) {
            // The server is skipped, so the client must not supply the identity headers that it would set.
            Some(server) if is_satisfied => server.remove_identity(&mut head.headers),
            Some(server) => cookies = server.check(matched.action, head, variables).await?,
            None => {}
        }
        Ok(cookies)
    }

    /// Forwards the request within the limits on its size and on the backend's silence.
    async fn forward(
        &self,
        matched: &mut MatchedRequest<'_>,
        head: Parts,
        body: Incoming,
        in_flight: &mut InFlightRequest,
    ) -> Outcome {
        let upload = Arc::new(Mutex::new(Upload {
            bytes_left: self.spec.body_bytes_max.or(Some(u64::MAX)),
            progressed_at: Some(Instant::now()),
        }));
        let body = if body.is_end_stream() {
            Body::EMPTY
        } else {
            Body::Tracked(Box::new(body), Arc::clone(&upload))
        };
        matched.client.activity.allow_silence(self.spec.backend_timeout.unwrap_or_default());
        let mut response = pin!(matched.follow(head, body, in_flight));
        let outcome = loop {
            let Some(limit) = self.spec.backend_timeout else { break response.await };
            let silence = upload
                .lock_unpoisoned()
                .progressed_at
                .map(|time| time.elapsed())
                .unwrap_or_default();
            let left = limit.checked_sub(silence).ok_or(StatusCode::GATEWAY_TIMEOUT)?;
            if let Ok(outcome) = timeout(left, &mut response).await {
                break outcome;
            }
        };
        // The body sets `bytes_left` to `None` when it exceeds the limit.
        if upload.lock_unpoisoned().bytes_left.is_none() {
            return Err(StatusCode::PAYLOAD_TOO_LARGE);
        }
        outcome
    }
}

pub(super) fn expand_headers(
    templates: &[(String, Template)],
    head: &Parts,
    variables: &Variables<'_>,
) -> Result<Vec<(HeaderName, HeaderValue)>, StatusCode> {
    templates
        .iter()
        .map(|(name, value)| {
            Ok((
                name.parse::<HeaderName>().map_err(|_| BROKEN)?,
                value.expand_header(head, variables)?,
            ))
        })
        .collect()
}

/// Appends the request's query, unless the target ends with `?`. Refuses dot segments that a group has brought about.
fn rewrite(target: &str, query: Option<&str>) -> Option<Uri> {
    let slash = if target.starts_with('/') { "" } else { "/" };
    let mut text = format!("{slash}{}", target.trim_end_matches('?'));
    if !target.ends_with('?')
        && let Some(query) = query
    {
        text.push(if target.contains('?') { '&' } else { '?' });
        text += query;
    }
    let uri = PathAndQuery::try_from(text).ok()?;
    path::keep_empty_segments(uri.path()).map(|_| uri.into())
}
