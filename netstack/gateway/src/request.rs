//! HTTP request handling in the gateway: normalization, route matching, filters and forwarding.

mod authentication;
mod filters;
mod forward_auth;
mod head;
mod lookup;
mod policy;
mod selection;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, LOCATION};
use http::request::Parts;
use http::{HeaderValue, Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use podium_std_ext::MutexExt as _;

use podium_limits::source;

use crate::backend::{self, BackendResponse, Failure, PooledConnection};
use crate::body::{Body, ResponseBody};
use crate::connection::{BUFFER_BYTES, Client, InFlightRequest};
use crate::route_health::ResponseClass;
use crate::routing::{Action, below};
use crate::table::{ACME_PATH, ACME_PORT, Backend, Filter};
pub(crate) use authentication::PasswordChecker;
pub(crate) use policy::CompiledPolicy;

/// The timeout of a mirrored request.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(10);
/// The header count limit. In HTTP/2 a header can cost the sender one byte and the proxy a hundred. The limit exceeds
/// the 100 for HTTP/1.1, because in HTTP/2 each cookie is a separate header.
const HEADERS_MAX: usize = 256;

/// A request with its matching rule.
struct MatchedRequest<'a> {
    client: &'a Client,
    action: &'a Action,
    /// The length of the matched path prefix.
    prefix_bytes: usize,
    upgrade: Option<Box<head::Upgrade>>,
    /// The index of the target, if the request has chosen one.
    target: Option<usize>,
    /// The preferred endpoint, and later the one that responded.
    endpoint: Option<SocketAddr>,
}

type Outcome = Result<(Response<Body>, Option<PooledConnection>), StatusCode>;

/// Serves one request: validates it, finds its route, and forwards it under the route's policy and timeout. A failure
/// becomes an error response. The response body holds the backend connection (`lease`), the deadline and the access log
/// entry until it ends.
pub(crate) async fn answer(
    client: Arc<Client>,
    request: Request<Incoming>,
) -> Result<Response<ResponseBody>, Infallible> {
    let (mut head, body) = request.into_parts();
    let host = head::host(&mut head);
    let request_line = [head.method.as_str(), host.as_deref().unwrap_or_default(), head.uri.path()];
    let mut in_flight = InFlightRequest::begin(&client, request_line);
    let content_type =
        head.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    let is_grpc = content_type.starts_with(b"application/grpc");
    let has_query = head.uri.query().is_some();
    let mut deadline = None;
    let outcome = async {
        let host = host.ok_or(StatusCode::BAD_REQUEST)?;
        if head.headers.len() > HEADERS_MAX {
            return Err(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
        }
        if head.version == Version::HTTP_2 {
            in_flight.count_as_stream();
        }
        let upgrade = head::normalize(&mut head)?;
        if let Some(response) = acme_response(&client, &host, head.uri.path()) {
            return Ok((response, None));
        }
        let (action, prefix_bytes) = lookup::find(&client, &host, &mut head)?;
        let origin = head::forward(&mut head, &client)?;
        in_flight.note(|entry| {
            entry.route = Some(Arc::clone(&action.route));
            entry.client = origin.address;
        });
        let mut matched = MatchedRequest {
            client: &client,
            action: &action,
            prefix_bytes,
            upgrade,
            target: None,
            endpoint: None,
        };
        deadline = action.spec.timeout.map(|limit| Box::pin(tokio::time::sleep(limit)));
        if let Some(limit) = action.spec.timeout {
            client.activity.allow_silence(limit);
        }
        if let Some(policy) = &action.policy {
            let request = Request::from_parts(head, body);
            let mut applied =
                Box::pin(policy.apply(matched, request, &host, origin, &mut in_flight));
            return finish_before(deadline.as_mut(), applied.as_mut()).await;
        }
        finish_before(
            deadline.as_mut(),
            pin!(matched.follow(head, Body::from_incoming(body), &mut in_flight)),
        )
        .await
    };
    let outcome: Outcome = outcome.await;
    let status = outcome.as_ref().map_or_else(|status| *status, |(response, _)| response.status());
    in_flight.note(|entry| entry.status = status.as_u16());
    if let Ok((response, _)) = &outcome
        && status.is_redirection()
        && !has_query
    {
        note_redirect_loop(response.headers(), client.is_secure(), &mut in_flight);
    }
    let deadline = if outcome.is_ok() { deadline } else { None };
    let (response, lease) =
        outcome.unwrap_or_else(|status| (error_response(status, is_grpc), None));
    Ok(response.map(|body| ResponseBody { body, lease, deadline, in_flight }))
}

/// A redirect to the same URL is no loop if it sets a cookie.
fn note_redirect_loop(headers: &http::HeaderMap, is_secure: bool, in_flight: &mut InFlightRequest) {
    let Some(location) = headers.get(http::header::LOCATION) else { return };
    let Ok(location) = location.to_str() else { return };
    if headers.contains_key(http::header::SET_COOKIE) {
        return;
    }
    in_flight.note(|line| {
        if line.is_redirected_to_itself(location, is_secure) {
            line.class = Some(ResponseClass::Failure);
        }
    });
}

fn acme_response(client: &Client, host: &str, path: &str) -> Option<Response<Body>> {
    if client.public_port != ACME_PORT || !path.starts_with(ACME_PATH) {
        return None;
    }
    let text = client.shared.routing().key_authorization(host, path)?;
    Response::builder().header(CONTENT_TYPE, "text/plain").body(Body::Buffered(text.into())).ok()
}

async fn finish_before(
    deadline: Option<&mut Pin<Box<tokio::time::Sleep>>>,
    work: Pin<&mut impl Future<Output = Outcome>>,
) -> Outcome {
    let Some(deadline) = deadline else { return work.await };
    tokio::select! {
        outcome = work => outcome,
        () = deadline => Err(StatusCode::GATEWAY_TIMEOUT),
    }
}

fn redirect_response(status: StatusCode, location: HeaderValue) -> Response<Body> {
    let mut response = Response::new(Body::EMPTY);
    *response.status_mut() = status;
    response.headers_mut().insert(LOCATION, location);
    response
}

impl MatchedRequest<'_> {
    /// Carries out the matched action: selects a target by weight unless the policy has chosen one, applies the
    /// filters, and redirects or forwards the request.
    async fn follow(
        &mut self,
        mut head: Parts,
        body: Body,
        in_flight: &mut InFlightRequest,
    ) -> Outcome {
        let action = self.action;
        let sample = action.draw();
        let target = self
            .target
            .map_or_else(|| action.target(sample), |index| action.spec.targets.get(index));
        let target_filters = target.map(|target| target.filters.as_slice()).unwrap_or_default();
        let all_filters = [action.spec.filters.as_slice(), target_filters];
        let redirect =
            filters::apply_to_request(all_filters, &mut head, self.client, self.prefix_bytes)?;
        let (mut response, lease) = match redirect {
            Some((status, location)) => (redirect_response(status, location), None),
            None => {
                let backend = target.and_then(|target| target.backend.as_ref());
                let backend = backend.ok_or(StatusCode::INTERNAL_SERVER_ERROR)?;
                let mut request = Request::from_parts(head, body);
                for filter in all_filters.into_iter().flatten() {
                    if let Filter::Mirror(mirror, numerator, denominator) = filter
                        // Use a different sequence, so that mirroring is independent of backend selection.
                        && below(*denominator, sample.wrapping_mul(4099)) < *numerator
                    {
                        Box::pin(self.mirror(mirror, &mut request)).await?;
                    }
                }
                self.send(backend, request, in_flight).await?
            }
        };
        filters::apply_to_response(all_filters, response.headers_mut());
        Ok((response, lease))
    }

    /// Mirrors the request if its body is small and the quota allows.
    async fn mirror(
        &mut self,
        backend: &Backend,
        request: &mut Request<Body>,
    ) -> Result<(), StatusCode> {
        let buffered = request.body_mut().buffer(BUFFER_BYTES as u64).await;
        buffered.map_err(|_| StatusCode::BAD_REQUEST)?;
        let share = self.client.shared.mirror_quota.take(source(self.client.address), 1);
        let pool = self.action.pool(backend).cloned();
        if let (Some(mut copy), Some(share), Some(pool)) = (backend::copy(request), share, pool) {
            head::address(&mut copy, backend.is_http2)?;
            podium_tasks::spawn(tokio::time::timeout(MIRROR_TIMEOUT, async move {
                let _share = share;
                let mirrored = pool.send(copy, None).await.ok()?;
                Body::from_incoming(mirrored.response.into_body())
                    .buffer(BUFFER_BYTES as u64)
                    .await
                    .ok()?;
                mirrored.lease.map(PooledConnection::release)
            }));
        }
        Ok(())
    }

    /// Sends the request to an endpoint of `backend`, and returns the response with its pooled connection (`lease`).
    /// After a 101 response, both connections are left in `client.upgrade` to be joined as a tunnel.
    async fn send(
        &mut self,
        backend: &Backend,
        mut request: Request<Body>,
        in_flight: &mut InFlightRequest,
    ) -> Outcome {
        let pool = self.action.pool(backend).ok_or(StatusCode::INTERNAL_SERVER_ERROR)?;
        let requested_upgrade = self.upgrade.take();
        let upgrade = if backend.is_http2 { None } else { requested_upgrade };
        if let Some(upgrade) = &upgrade {
            head::set_upgrade_headers(request.headers_mut(), upgrade.protocol.clone());
        }
        head::address(&mut request, backend.is_http2)?;
        let BackendResponse { mut response, from, mut lease } =
            pool.send(request, self.endpoint).await.map_err(|failure| match failure {
                Failure::NoEndpoint => StatusCode::SERVICE_UNAVAILABLE,
                Failure::Broken => StatusCode::BAD_GATEWAY,
            })?;
        in_flight.note(|entry| entry.endpoint = Some(from));
        self.endpoint = Some(from);
        let protocol =
            upgrade.as_ref().and_then(|_| response.headers().get(http::header::UPGRADE).cloned());
        head::drop_hop_by_hop(response.headers_mut());
        head::merge_content_lengths(response.headers_mut());
        *response.version_mut() = Version::HTTP_11;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let upgrade = upgrade.ok_or(StatusCode::BAD_GATEWAY)?;
            *self.client.upgrade.lock_unpoisoned() =
                Some([upgrade.connection, hyper::upgrade::on(&mut response)]);
            head::set_upgrade_headers(response.headers_mut(), protocol.unwrap_or(upgrade.protocol));
            lease = None;
        }
        Ok((response.map(Body::from_incoming), lease))
    }
}

/// Builds the gateway's own error response, as a gRPC status for gRPC calls.
fn error_response(status: StatusCode, is_grpc: bool) -> Response<Body> {
    let mut response = Response::new(Body::EMPTY);
    let reason = status.canonical_reason().unwrap_or_default();
    if is_grpc {
        // UNIMPLEMENTED, DEADLINE_EXCEEDED, INTERNAL and UNAVAILABLE.
        let code = match status {
            StatusCode::NOT_FOUND => "12",
            StatusCode::GATEWAY_TIMEOUT => "4",
            StatusCode::BAD_REQUEST => "13",
            _ => "14",
        };
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert("grpc-status", HeaderValue::from_static(code));
        headers.insert("grpc-message", HeaderValue::from_static(reason));
    } else {
        *response.status_mut() = status;
        *response.body_mut() =
            Body::Buffered(Bytes::from(format!("{} {reason}\n", status.as_u16())));
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    }
    response
}
