//! What stands before the API for the sake of browsers: the page's files, passes, and what keeps other sites out.
//!
//! ```text
//!  a request ──┬─► a file of the page ──► to anybody
//!              ├─► of another site, on a certificate ──► 403
//!              ├─► for a pass ──► `passes`
//!              └─► by a pass: only what it is good for ──► Server::handle ──► to a browser: in a sandbox
//! ```
//!
//! A browser that has a client's certificate shows it whoever has made it ask. And pods' pages come from the same origin as ours
//! (`…/proxy/`). So no other site is served on a certificate, and nothing but our files runs in this origin.
//!
//! Behind `kubectl proxy` a browser has neither this origin nor a certificate, and pods' pages need their scripts: what a proxy has passed
//! on is left alone. No other site can make a request look so, as it would have to ask first (CORS), and is told no.

mod sessions;

use http::header::{CONTENT_SECURITY_POLICY, HOST, ORIGIN, USER_AGENT, X_CONTENT_TYPE_OPTIONS};
use http::uri::Authority;
use http::{HeaderValue, Request};
use hyper::body::Incoming;

use crate::authentication::{User, dashboard_session};
use crate::status::Status;

use super::connection::clients::MemoryPermit;
use super::non_resource::dashboard;
use super::response::{self, Reply};
use super::{Server, request_body};
use crate::request_info::RequestInfo;

/// Browsers say in it who has made them ask, and no script can (Fetch Metadata).
const SITE: &str = "sec-fetch-site";

/// Who asks.
#[derive(Clone, Copy)]
pub(super) struct Requester<'a> {
    pub(super) user: &'a User,
    /// By the connection's certificate, and not by something that the request shows.
    pub(super) is_certified: bool,
    pub(super) memory: &'a MemoryPermit,
}

impl Server {
    /// Answers one request, of a browser or of anybody else.
    pub(super) async fn meet(
        &self,
        request: Request<Incoming>,
        asked: &RequestInfo,
        asker: Requester<'_>,
    ) -> Reply {
        let Requester { user, memory, .. } = asker;
        if let Some(reply) = self.answer_at_once(&request, asker) {
            request_body::discard(request.into_body(), user, self.clients.limits.refused_body)
                .await;
            return reply;
        }
        let is_fenced = is_browser(&request) && (user.is_anonymous() || !is_passed_on(&request));
        let mut reply = self.handle(request, asked, user, memory).await;
        if is_fenced {
            // Beside a policy of the pod's own: all of them hold.
            let headers = reply.headers_mut();
            headers.append(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
            headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        }
        match dashboard_session::end(user) {
            Some(end) => self.while_pass_counts(reply, user, end),
            None => reply,
        }
    }

    /// `None` if it is the API's to answer.
    fn answer_at_once(&self, request: &Request<Incoming>, asker: Requester<'_>) -> Option<Reply> {
        if let Some(file) = dashboard::answer(request) {
            return Some(file);
        }
        let refusal = if asker.is_certified && is_foreign(request) {
            Status::not_allowed("another site has made this browser ask; type the address yourself")
        } else if request.uri().path() == sessions::PATH {
            return Some(self.give_pass(request, asker).unwrap_or_else(|it| response::status(&it)));
        } else if dashboard_session::end(asker.user).is_some() && !self.is_for_a_pass(request) {
            Status::not_allowed("a pass is only good for reading what the page shows")
        } else {
            return None;
        };
        Some(response::status(&refusal))
    }
}

fn header<'a, Body>(request: &'a Request<Body>, name: &str) -> Option<&'a str> {
    request.headers().get(name).map(|value| value.to_str().unwrap_or_default())
}

fn is_browser<Body>(request: &Request<Body>) -> bool {
    let agent = header(request, USER_AGENT.as_str()).unwrap_or_default();
    header(request, SITE).is_some() || agent.starts_with("Mozilla/")
}

fn is_passed_on<Body>(request: &Request<Body>) -> bool {
    request.headers().contains_key("x-forwarded-for")
}

/// Whether another site has made a browser ask. Libraries for WebSockets name an origin too, and any.
fn is_foreign<Body>(request: &Request<Body>) -> bool {
    if !is_browser(request) || is_passed_on(request) {
        return false;
    }
    if let Some(site) = header(request, SITE) {
        // Another port of this machine is the `same-site`, and may be a pod's.
        return !matches!(site, "same-origin" | "none");
    }
    // Not all browsers say it of a WebSocket.
    let own = request.uri().authority().map(Authority::as_str);
    let own = own.or_else(|| header(request, HOST.as_str())).unwrap_or_default();
    header(request, ORIGIN.as_str()).is_some_and(|it| it.strip_prefix("https://") != Some(own))
}
