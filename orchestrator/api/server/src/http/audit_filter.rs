//! Audit middleware. Wraps the entire handler chain, so requests that are rejected early are audited too.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_ENCODING, CONTENT_TYPE, Entry, HeaderMap, USER_AGENT};
use http::uri::PathAndQuery;
use http::{HeaderValue, Request, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::{Frame, SizeHint};
use serde_json::Value;

use crate::audit::{AuditContext, Origin};
use crate::authentication::User;

use super::Server;
use super::connection::identity::Authenticator;
use super::content::{body, protobuf};
use super::response::{Body, Reply};
use crate::request_info::RequestInfo;

/// Starts auditing a request if the policy selects it. The user is `None` if authentication failed.
pub(super) fn begin<Content>(
    server: &Server,
    request: &Request<Content>,
    request_info: &RequestInfo,
    user: Option<&User>,
) -> Option<Box<AuditContext>> {
    let agent = request.headers().get(USER_AGENT).and_then(|agent| agent.to_str().ok());
    let origin = Origin {
        user,
        // Use the peer address. Forwarding headers can be forged.
        address: request.extensions().get::<IpAddr>().copied(),
        uri: request.uri().path_and_query().map_or("", PathAndQuery::as_str),
        agent: agent.unwrap_or_default(),
    };
    server.auditor.begin_request(&origin, request_info)
}

/// Requests JSON in place of protobuf if the audit event includes the response. Clients select their decoder by the
/// Content-Type.
pub(super) fn request_readable_response(audit: &AuditContext, headers: &mut HeaderMap) {
    if audit.records_response()
        && let Entry::Occupied(values) = headers.entry(ACCEPT)
    {
        for value in values {
            let text = value.to_str().unwrap_or_default().to_owned();
            let entries = text.split(',').map(replace_protobuf_with_json);
            if let Ok(readable) = entries.collect::<Vec<_>>().join(",").parse() {
                *value = readable;
            }
        }
    }
}

/// Rewrites one entry of an Accept header, keeping its parameters.
fn replace_protobuf_with_json(entry: &str) -> String {
    match entry.trim_start().split_at_checked(protobuf::MEDIA_TYPE.len()) {
        Some((name, parameters)) if name.eq_ignore_ascii_case(protobuf::MEDIA_TYPE) => {
            format!("application/json{parameters}")
        }
        _ => entry.to_owned(),
    }
}

/// Records a response's status and adds the `Audit-Id` header. The final audit event is emitted when `audit` is
/// dropped: at once, or, if the response is long-running or its body is recorded, when the body or the upgraded
/// connection ends.
pub(super) fn audit_response(
    mut audit: Box<AuditContext>,
    mut reply: Reply,
    authenticator: &Authenticator,
) -> Reply {
    if let Ok(id) = HeaderValue::from_str(audit.id()) {
        reply.headers_mut().insert("audit-id", id);
    }
    let must_observe_body = audit.response_started(reply.status().as_u16());
    if !must_observe_body {
        return reply;
    }
    if reply.status() == StatusCode::SWITCHING_PROTOCOLS {
        authenticator.keep_until_connection_closes(audit);
        return reply;
    }
    if reply.headers().contains_key(CONTENT_ENCODING) {
        // Only large responses are compressed.
        audit.discard_response();
    }
    let is_yaml = reply
        .headers()
        .get(CONTENT_TYPE)
        .is_some_and(|content_type| content_type == "application/yaml");
    reply.map(|body| AuditedBody { body, is_yaml, audit }.boxed_unsync())
}

/// A response body that reports its chunks to the audit context.
struct AuditedBody {
    body: Body,
    is_yaml: bool,
    audit: Box<AuditContext>,
}

impl hyper::body::Body for AuditedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.body).poll_frame(context));
        if let Some(chunk) = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            this.audit.record_chunk(chunk);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for AuditedBody {
    fn drop(&mut self) {
        let is_yaml = self.is_yaml;
        self.audit.decode_response(|bytes| match is_yaml {
            true => body::lenient_yaml(bytes),
            false => serde_json::from_slice::<Value>(bytes).ok(),
        });
    }
}
