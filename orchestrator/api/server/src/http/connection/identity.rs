//! The identity of a connection: caches the results of [`crate::authentication`] and applies the user's connection limits.
//!
//! ```text
//!  no certificate: a stranger ── a request with a good token ──► the place, the time and the threads of its user
//!                      └──────── a bad one, or none ───────────► a stranger's answer
//! ```
//!
//! Client libraries in pods have nothing but a token, and show it with each request. So a connection is a stranger's until the first of
//! them, and its user's from then on. A token is looked at before anything is kept of its request, on the strangers' thread, and costs
//! less than the handshake before it: so strangers draw no more out of a server by bad tokens than they do without.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use http::HeaderMap;
use tokio::sync::watch;

use crate::audit::Witness;
use crate::authentication::bearer_token::bearer;
use crate::authentication::oidc::{Coming, Pass, Unproven};
use crate::authentication::service_account::{self, TokenError};
use crate::authentication::tokens::{Claims, Keys};
use crate::authentication::{dashboard_session, person};
use crate::http::Server;
use crate::status::Status;

use super::activity::Activity;
use super::clients::{Client, Displaced, Held};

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

/// A token of a provider that has counted.
struct Passed {
    text: String,
    pass: Pass,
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

    /// Authenticates an OIDC token. Does not wait.
    fn outsider(&self, server: &Server, text: String) -> Sender {
        let providers = &server.providers;
        let mut known = self.passed.lock().unwrap_or_else(PoisonError::into_inner);
        let holds = |it: &&Passed| it.text == text && providers.holds(&it.pass);
        if let Some(passed) = known.as_ref().filter(holds) {
            return Sender::Certain(self.let_in(server, &passed.client));
        }
        let pass = match providers.open(&text) {
            Ok(pass) => pass,
            Err(Unproven { coming: Some(coming), .. }) => return Sender::Early(text, coming),
            Err(Unproven { error, .. }) => {
                tracing::debug!(%error, "a token counts for nothing");
                return Sender::Certain(Err(Status::unauthorized()));
            }
        };
        let Some(client) = server.clients.known(pass.user.clone()) else {
            return Sender::Certain(Err(Status::unauthorized()));
        };
        let passed = known.insert(Passed { text, pass, client: Arc::new(client) });
        Sender::Certain(self.let_in(server, &passed.client))
    }

    /// The same when the provider has been asked for its keys. Until then the request is a stranger's, in their memory.
    pub(super) async fn wait_for_keys(
        &self,
        server: &Server,
        text: String,
        coming: Coming,
    ) -> Result<Arc<Client>, Status> {
        let _memory = self.client.take().ok_or_else(Status::busy)?;
        coming.arrival().await;
        match self.outsider(server, text) {
            Sender::Certain(asks) => asks,
            Sender::Doubtful(_) | Sender::Early(..) => Err(Status::unauthorized()),
        }
    }

    /// Who has shown a pass; `None` if the token is none that counts. Does not wait.
    fn visitor(&self, server: &Server, text: &str) -> Option<Sender> {
        let pipeline = &server.pipeline;
        let keys = pipeline.token_keys()?;
        let user = dashboard_session::open(&keys, text, pipeline.now().wall.as_second())?;
        if !person::is_on_record(&user, &pipeline.store().local()) {
            return Some(Sender::Certain(Err(Status::unauthorized())));
        }
        let client = Arc::new(server.clients.known(user)?);
        Some(Sender::Certain(self.let_in(server, &client)))
    }

    fn open(&self, server: &Server, text: &str) -> Option<Arc<Shown>> {
        let keys = server.pipeline.token_keys()?;
        let mut known = self.shown.lock().unwrap_or_else(PoisonError::into_inner);
        let same = |shown: &&Arc<Shown>| shown.text == text && Arc::ptr_eq(&shown.keys, &keys);
        if let Some(shown) = known.as_ref().filter(same) {
            return Some(Arc::clone(shown));
        }
        let claims = keys.open(text).filter(Claims::is_for_the_api)?;
        let client = Arc::new(server.clients.known(service_account::user(&claims))?);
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
