//! Requests as the audit log sees them: from outside of all that answers them, so those that are refused early are there too.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, USER_AGENT};
use http::uri::PathAndQuery;
use http::{HeaderValue, Method, Request, StatusCode, Uri};
use http_body_util::BodyExt as _;
use hyper::body::{Frame, SizeHint};
use serde_json::Value;

use super::guest::Guest;
use super::query::{Query, decode};
use super::reply::{Body, Reply};
use super::{Server, body};
use crate::audit::{Asked, Object, Origin, Witness};
use crate::auth::User;

/// Begins to follow a request, if it is to be written down. There is no user where what it shows proves nothing.
pub(super) fn begin<Content>(
    server: &Server,
    request: &Request<Content>,
    user: Option<&User>,
) -> Option<Box<Witness>> {
    let agent = request.headers().get(USER_AGENT).and_then(|agent| agent.to_str().ok());
    let origin = Origin {
        user,
        // Not what headers say of it: anybody can write those.
        address: request.extensions().get::<IpAddr>().copied(),
        uri: request.uri().path_and_query().map_or("", PathAndQuery::as_str),
        agent: agent.unwrap_or_default(),
    };
    server.auditor.witness(&origin, || asked(request.method(), request.uri()))
}

/// Has the witness stay with the answer for as long as that matters.
pub(super) fn end(mut witness: Box<Witness>, mut reply: Reply, guest: &Guest) -> Reply {
    if let Ok(id) = HeaderValue::from_str(witness.id()) {
        reply.headers_mut().insert("audit-id", id);
    }
    if !witness.answered(reply.status().as_u16()) {
        return reply;
    }
    if reply.status() == StatusCode::SWITCHING_PROTOCOLS {
        guest.end_with(witness);
        return reply;
    }
    if reply.headers().contains_key(CONTENT_ENCODING) {
        // Only large ones are packed.
        witness.miss_answer();
    }
    let is_yaml = reply.headers().get(CONTENT_TYPE).is_some_and(|it| it == "application/yaml");
    reply.map(|body| Followed { body, is_yaml, witness }.boxed_unsync())
}

/// What a request asks for. Only the form of its path is looked at, so it is the same for what other servers answer, or nobody.
fn asked(method: &Method, uri: &Uri) -> Asked {
    let parts = uri.path().split('/').filter(|part| !part.is_empty());
    let parts: Vec<String> = parts.take(8).map(|part| decode(part, false)).collect();
    let mut parts: Vec<&str> = parts.iter().map(String::as_str).collect();
    // As the oldest clients ask, which other servers still answer.
    let said =
        matches!(parts[..], ["apis", _, _, "watch" | "proxy", _, ..]).then(|| parts.remove(3));
    let mut object = object(&parts);
    let query = Query::parse(uri.query().unwrap_or_default());
    let verb = said.or_else(|| verb(method, &query, object.as_mut()?));
    let verb = verb.map_or_else(|| method.as_str().to_ascii_lowercase(), str::to_owned);
    Asked { verb, path: uri.path().to_owned(), object }
}

fn object(parts: &[&str]) -> Option<Object> {
    let (group, version, rest) = match parts {
        ["api", version, rest @ ..] => ("", *version, rest),
        ["apis", group, version, rest @ ..] => (*group, *version, rest),
        _ => return None,
    };
    let (namespace, rest) = match rest {
        // A namespace is in itself.
        ["namespaces", name] | ["namespaces", name, "status" | "finalize"] if group.is_empty() => {
            (*name, rest)
        }
        ["namespaces", namespace, rest @ ..] if !rest.is_empty() => (*namespace, rest),
        rest => ("", rest),
    };
    let part = |index: usize| rest.get(index).copied().unwrap_or_default().to_owned();
    (!rest.is_empty()).then(|| Object {
        api_group: group.to_owned(),
        api_version: version.to_owned(),
        namespace: namespace.to_owned(),
        resource: part(0),
        name: part(1),
        subresource: part(2),
    })
}

/// A list or a watch that selects one name is about that object.
fn verb(method: &Method, query: &Query, object: &mut Object) -> Option<&'static str> {
    let is_one = !object.name.is_empty();
    let verb = match *method {
        Method::GET | Method::HEAD if query.flag("watch") && object.subresource.is_empty() => {
            "watch"
        }
        Method::GET | Method::HEAD if is_one => "get",
        Method::GET | Method::HEAD => "list",
        Method::POST => "create",
        Method::PUT => "update",
        Method::PATCH => "patch",
        Method::DELETE if is_one => "delete",
        Method::DELETE => "deletecollection",
        _ => return None,
    };
    if !is_one && matches!(verb, "list" | "watch") {
        // Behind a backslash a comma parts nothing, and a rule for one name would hide a list of all.
        let selector = query.get("fieldSelector").filter(|text| !text.contains('\\'));
        let mut terms = selector.unwrap_or_default().split(',');
        let name = terms.find_map(|term| term.strip_prefix("metadata.name=")).unwrap_or_default();
        name.strip_prefix('=').unwrap_or(name).clone_into(&mut object.name);
    }
    Some(verb)
}

/// The body of an answer, with who sees it go by.
struct Followed {
    body: Body,
    is_yaml: bool,
    witness: Box<Witness>,
}

impl hyper::body::Body for Followed {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.body).poll_frame(context));
        if let Some(piece) = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) {
            this.witness.see(piece);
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

impl Drop for Followed {
    fn drop(&mut self) {
        let is_yaml = self.is_yaml;
        self.witness.read_answer(|seen| match is_yaml {
            true => body::lenient_yaml(seen),
            false => serde_json::from_slice::<Value>(seen).ok(),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn method_and_path_say_what_is_asked_for() {
        for (request, expected) in [
            ("GET /api/v1/pods", "list |pods|||"),
            ("GET //api/v1/namespaces/a/%73ecrets/b", "get |secrets||a|b"),
            ("GET /api/v1/namespaces/a/pods/b?watch=1", "watch |pods||a|b"),
            ("GET /api/v1/namespaces/a/pods/b/proxy/c/d?watch=1", "get |pods|proxy|a|b"),
            ("GET /api/v1/nodes?fieldSelector=a=b,metadata.name==n", "list |nodes|||n"),
            ("GET /api/v1/nodes?fieldSelector=a!=b%5C,metadata.name=n", "list |nodes|||"),
            ("PUT /api/v1/namespaces/a/finalize", "update |namespaces|finalize|a|a"),
            ("DELETE /api/v1/namespaces/a", "delete |namespaces||a|a"),
            ("DELETE /apis/a.b/v1/namespaces/a/status", "deletecollection a.b|status||a|"),
            ("GET /apis/a.b/v1/watch/fish", "watch a.b|fish|||"),
            ("POST /apis/apps/v1", "post"),
            ("GET /healthz", "get"),
        ] {
            let (method, uri) = request.split_once(' ').expect("two words");
            let asked = asked(&method.parse().expect("a method"), &uri.parse().expect("a URI"));
            let object = asked.object.map(|it| {
                [it.api_group, it.resource, it.subresource, it.namespace, it.name].join("|")
            });
            assert_eq!(format!("{} {}", asked.verb, object.unwrap_or_default()).trim(), expected);
        }
    }
}
