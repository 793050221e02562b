//! Who asks: whomever the certificate of a connection names, or else the token that a request shows.
//!
//! ```text
//!  no certificate: a stranger ── a request with a good token ──► the place, the time and the threads of its user
//!                      └──────── a bad one, or none ───────────► a stranger's answer
//! ```
//!
//! Client libraries in pods have nothing but a token, and show it with each request. So a connection is a stranger's until the first of
//! them, and its user's from then on. A token is looked at before anything is kept of its request, on the strangers' thread, and costs
//! less than the handshake before it: so strangers draw no more out of a server by bad tokens than they do without.

mod outsider;
mod visitor;

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::HeaderMap;
use http::header::{AUTHORIZATION, SEC_WEBSOCKET_PROTOCOL};
use tokio::sync::watch;

use crate::audit::Witness;
use crate::auth::token::{self, TokenError};
use crate::http::Server;
use crate::sign_in::Coming;
use crate::status::Status;
use crate::tokens::{Claims, Keys};

use super::activity::Activity;
use super::clients::{Client, Displaced, Held};

use outsider::Passed;

/// Browsers cannot set headers of a WebSocket, so the token comes as one of its protocols.
pub(in crate::http) const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

/// One connection's client.
pub(in crate::http) struct Guest {
    /// By the certificate; a stranger without.
    client: Arc<Client>,
    activity: Arc<Activity>,
    /// The socket has it, and may outlive this.
    held: Weak<Mutex<Kept>>,
    proven: watch::Sender<bool>,
    /// It has become known by a request for which nothing was done yet.
    is_fresh: AtomicBool,
    /// The last good token: clients show the same again and again.
    shown: Mutex<Option<Arc<Shown>>>,
    /// The same of an identity provider.
    passed: Mutex<Option<Passed>>,
}

/// What ends with a connection's socket.
#[allow(dead_code, reason = "held, not read")]
pub(super) struct Kept {
    place: Held,
    /// Of the request by which it has become a stream.
    witness: Option<Box<Witness>>,
}

impl From<Held> for Kept {
    fn from(place: Held) -> Self {
        Self { place, witness: None }
    }
}

/// A token that the cluster has signed.
pub(super) struct Shown {
    text: String,
    /// By which it was opened; others may know it no more.
    keys: Arc<Keys>,
    claims: Claims,
    client: Arc<Client>,
}

/// Who has sent a request.
pub(super) enum Sender {
    /// Somebody who is known, or a stranger who says nothing else; an error if the token is good for nothing, or if its user has too
    /// much already.
    Certain(Result<Arc<Client>, Status>),
    /// The token is bound to something that this server does not know: any more, or yet.
    Doubtful(Arc<Shown>),
    /// The token may be signed by a key that its provider is being asked for.
    Early(String, Coming),
}

impl Guest {
    pub(super) fn new(
        client: Client,
        activity: Arc<Activity>,
        held: &Arc<Mutex<Kept>>,
        proven: watch::Sender<bool>,
    ) -> Self {
        Self {
            client: Arc::new(client),
            activity,
            held: Arc::downgrade(held),
            proven,
            is_fresh: AtomicBool::new(false),
            shown: Mutex::new(None),
            passed: Mutex::new(None),
        }
    }

    /// Whom the certificate names.
    pub(super) fn client(&self) -> &Arc<Client> {
        &self.client
    }

    /// Who has sent a request with these headers. Does not wait.
    pub(super) fn sender(&self, server: &Server, headers: &HeaderMap) -> Sender {
        let token = if self.client.user.is_anonymous() { bearer(headers) } else { None };
        let Some(token) = token else { return Sender::Certain(Ok(Arc::clone(&self.client))) };
        let Some(shown) = self.open(server, &token) else {
            return self.visitor(server, &token).unwrap_or_else(|| self.outsider(server, token));
        };
        match server.pipeline.check_token(&shown.claims) {
            Err(TokenError::Absent(..)) => Sender::Doubtful(shown),
            checked => Sender::Certain(self.judge(server, &shown, checked)),
        }
    }

    /// The same by the newest state.
    pub(super) async fn ask_again(
        &self,
        server: &Server,
        shown: &Shown,
    ) -> Result<Arc<Client>, Status> {
        let checked = server.pipeline.check_token_anew(&shown.claims).await?;
        self.judge(server, shown, checked)
    }

    /// Whether the connection has become known since this was asked last.
    pub(super) fn is_fresh(&self) -> bool {
        self.is_fresh.swap(false, Ordering::Relaxed)
    }

    /// Whether a request is one too many of a stranger.
    pub(super) fn is_greedy(&self, server: &Server, sender: &Sender) -> bool {
        let is_stranger = match sender {
            Sender::Certain(Ok(client)) => client.user.is_anonymous(),
            // Tokens of pods that are gone are signed, too.
            Sender::Certain(Err(_)) | Sender::Doubtful(_) | Sender::Early(..) => {
                !*self.proven.borrow()
            }
        };
        is_stranger && self.activity.under_way() > server.clients.limits.strangers.streams as usize
    }

    /// Returns when the connection has to make room for others, which nobody has to who is known.
    pub(super) async fn displaced(&self, displaced: &mut Displaced) {
        displaced.wait().await;
        if *self.proven.borrow() {
            // It has left its place by itself.
            pending::<()>().await;
        }
    }

    /// The request has turned the connection into a stream, and is over when that is.
    pub(in crate::http) fn end_with(&self, witness: Box<Witness>) {
        if let Some(held) = self.held.upgrade() {
            held.lock().unwrap_or_else(PoisonError::into_inner).witness = Some(witness);
        }
    }

    fn open(&self, server: &Server, text: &str) -> Option<Arc<Shown>> {
        let keys = server.pipeline.token_keys()?;
        let mut known = self.shown.lock().unwrap_or_else(PoisonError::into_inner);
        let same = |shown: &&Arc<Shown>| shown.text == text && Arc::ptr_eq(&shown.keys, &keys);
        if let Some(shown) = known.as_ref().filter(same) {
            return Some(Arc::clone(shown));
        }
        let claims = keys.open(text).filter(Claims::is_for_the_api)?;
        let client = Arc::new(server.clients.known(token::user(&claims))?);
        let shown = Arc::new(Shown { text: text.to_owned(), keys, claims, client });
        *known = Some(Arc::clone(&shown));
        Some(shown)
    }

    fn judge(
        &self,
        server: &Server,
        shown: &Shown,
        checked: Result<(), TokenError>,
    ) -> Result<Arc<Client>, Status> {
        let user = &shown.client.user.name;
        if let Err(error) = checked {
            tracing::debug!(user, %error, "a token counts for nothing");
            return Err(Status::unauthorized());
        }
        self.let_in(server, &shown.client)
    }

    /// The connection is a stranger's no more.
    fn let_in(&self, server: &Server, client: &Arc<Client>) -> Result<Arc<Client>, Status> {
        if *self.proven.borrow() {
            return Ok(Arc::clone(client));
        }
        let Some(place) = server.clients.place(client) else {
            tracing::debug!(user = client.user.name, "has too many connections, or its kind has");
            return Err(Status::busy());
        };
        self.activity.allow(client.allowance.idle);
        self.is_fresh.store(true, Ordering::Relaxed);
        // Before the stranger's place is given back: that looks like having to leave.
        self.proven.send_replace(true);
        if let Some(held) = self.held.upgrade() {
            held.lock().unwrap_or_else(PoisonError::into_inner).place = Held::Known(place);
        }
        Ok(Arc::clone(client))
    }
}

/// The token of a request.
fn bearer(headers: &HeaderMap) -> Option<String> {
    let text = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let token = text.and_then(|text| text.trim().split_once(' ')).and_then(|(scheme, token)| {
        scheme.eq_ignore_ascii_case("bearer").then(|| token.trim().to_owned())
    });
    let protocols = || {
        let texts =
            headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|it| it.to_str().ok());
        let mut all = texts.flat_map(|text| text.split(',')).map(str::trim);
        let token =
            URL_SAFE_NO_PAD.decode(all.find_map(|it| it.strip_prefix(TOKEN_PROTOCOL))?).ok()?;
        String::from_utf8(token).ok()
    };
    token.or_else(protocols).filter(|token| !token.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_stands_in_its_header_or_among_the_protocols_of_a_browser() {
        let found = |name: &'static str, value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.parse().expect("a header"));
            bearer(&headers)
        };
        let token = Some("a.b.c".to_owned());
        assert_eq!(found("authorization", "Bearer a.b.c"), token);
        assert_eq!(found("authorization", "bearer  a.b.c"), token);
        let protocols =
            format!("v4.channel.k8s.io, {TOKEN_PROTOCOL}{}", URL_SAFE_NO_PAD.encode("a.b.c"));
        assert_eq!(found("sec-websocket-protocol", &protocols), token);
        for (name, value) in [
            ("authorization", "Basic a.b.c"),
            ("authorization", "Bearer "),
            ("sec-websocket-protocol", "v4.channel.k8s.io"),
        ] {
            assert_eq!(found(name, value), None, "{value}");
        }
    }
}
