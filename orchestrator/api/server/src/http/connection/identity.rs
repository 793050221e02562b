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

use crate::audit::AuditContext;
use crate::authentication::bearer_token::bearer;
use crate::authentication::oidc::{PendingFetch, UnverifiedToken, VerifiedToken};
use crate::authentication::service_account::{self, TokenError};
use crate::authentication::tokens::{Claims, Keys};
use crate::authentication::{dashboard_session, person};
use crate::http::Server;
use crate::status::Status;

use super::activity::Activity;
use super::clients::{Client, ConnectionPermit, EvictionSignal};

/// One connection's client.
pub(in crate::http) struct Authenticator {
    /// By the certificate; a stranger without.
    client: Arc<Client>,
    activity: Arc<Activity>,
    /// The socket has it, and may outlive this.
    held: Weak<Mutex<ConnectionGuards>>,
    proven: watch::Sender<bool>,
    /// It has become known by a request for which nothing was done yet.
    is_fresh: AtomicBool,
    /// The last good token: clients show the same again and again.
    shown: Mutex<Option<Arc<PresentedToken>>>,
    /// The same of an identity provider.
    passed: Mutex<Option<Passed>>,
}

/// What ends with a connection's socket.
#[allow(dead_code, reason = "held, not read")]
pub(super) struct ConnectionGuards {
    place: ConnectionPermit,
    /// Of the request by which it has become a stream.
    witness: Option<Box<AuditContext>>,
}

impl From<ConnectionPermit> for ConnectionGuards {
    fn from(place: ConnectionPermit) -> Self {
        Self { place, witness: None }
    }
}

/// A token that the cluster has signed.
pub(super) struct PresentedToken {
    text: String,
    /// By which it was opened; others may know it no more.
    keys: Arc<Keys>,
    claims: Claims,
    client: Arc<Client>,
}

/// A token of a provider that has counted.
struct Passed {
    text: String,
    pass: VerifiedToken,
    client: Arc<Client>,
}

/// Who has sent a request.
pub(super) enum AuthenticationResult {
    /// Somebody who is known, or a stranger who says nothing else; an error if the token is good for nothing, or if its user has too
    /// much already.
    Certain(Result<Arc<Client>, Status>),
    /// The token is bound to something that this server does not know: any more, or yet.
    Doubtful(Arc<PresentedToken>),
    /// The token may be signed by a key that its provider is being asked for.
    Early(String, PendingFetch),
}

impl Authenticator {
    pub(super) fn new(
        client: Client,
        activity: Arc<Activity>,
        held: &Arc<Mutex<ConnectionGuards>>,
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
    pub(super) fn sender(&self, server: &Server, headers: &HeaderMap) -> AuthenticationResult {
        let token = if self.client.user.is_anonymous() { bearer(headers) } else { None };
        let Some(token) = token else {
            return AuthenticationResult::Certain(Ok(Arc::clone(&self.client)));
        };
        let Some(shown) = self.open(server, &token) else {
            return self.visitor(server, &token).unwrap_or_else(|| self.outsider(server, token));
        };
        match server.pipeline.check_token(&shown.claims) {
            Err(TokenError::Absent(..)) => AuthenticationResult::Doubtful(shown),
            checked => AuthenticationResult::Certain(self.judge(server, &shown, checked)),
        }
    }

    /// The same by the newest state.
    pub(super) async fn ask_again(
        &self,
        server: &Server,
        shown: &PresentedToken,
    ) -> Result<Arc<Client>, Status> {
        let checked = server.pipeline.check_token_anew(&shown.claims).await?;
        self.judge(server, shown, checked)
    }

    /// Whether the connection has become known since this was asked last.
    pub(super) fn is_fresh(&self) -> bool {
        self.is_fresh.swap(false, Ordering::Relaxed)
    }

    /// Whether a request is one too many of a stranger.
    pub(super) fn is_greedy(&self, server: &Server, sender: &AuthenticationResult) -> bool {
        let is_stranger = match sender {
            AuthenticationResult::Certain(Ok(client)) => client.user.is_anonymous(),
            // Tokens of pods that are gone are signed, too.
            AuthenticationResult::Certain(Err(_))
            | AuthenticationResult::Doubtful(_)
            | AuthenticationResult::Early(..) => !*self.proven.borrow(),
        };
        is_stranger && self.activity.under_way() > server.clients.limits.strangers.streams as usize
    }

    /// Returns when the connection has to make room for others, which nobody has to who is known.
    pub(super) async fn displaced(&self, displaced: &mut EvictionSignal) {
        displaced.wait().await;
        if *self.proven.borrow() {
            // It has left its place by itself.
            pending::<()>().await;
        }
    }

    /// The request has turned the connection into a stream, and is over when that is.
    pub(in crate::http) fn end_with(&self, witness: Box<AuditContext>) {
        if let Some(held) = self.held.upgrade() {
            held.lock().unwrap_or_else(PoisonError::into_inner).witness = Some(witness);
        }
    }

    /// Authenticates an OIDC token. Does not wait.
    fn outsider(&self, server: &Server, text: String) -> AuthenticationResult {
        let providers = &server.providers;
        let mut known = self.passed.lock().unwrap_or_else(PoisonError::into_inner);
        let holds = |it: &&Passed| it.text == text && providers.holds(&it.pass);
        if let Some(passed) = known.as_ref().filter(holds) {
            return AuthenticationResult::Certain(self.let_in(server, &passed.client));
        }
        let pass = match providers.open(&text) {
            Ok(pass) => pass,
            Err(UnverifiedToken { coming: Some(coming), .. }) => {
                return AuthenticationResult::Early(text, coming);
            }
            Err(UnverifiedToken { error, .. }) => {
                tracing::debug!(%error, "a token counts for nothing");
                return AuthenticationResult::Certain(Err(Status::unauthorized()));
            }
        };
        let Some(client) = server.clients.known(pass.user.clone()) else {
            return AuthenticationResult::Certain(Err(Status::unauthorized()));
        };
        let passed = known.insert(Passed { text, pass, client: Arc::new(client) });
        AuthenticationResult::Certain(self.let_in(server, &passed.client))
    }

    /// The same when the provider has been asked for its keys. Until then the request is a stranger's, in their memory.
    pub(super) async fn wait_for_keys(
        &self,
        server: &Server,
        text: String,
        coming: PendingFetch,
    ) -> Result<Arc<Client>, Status> {
        let _memory = self.client.take().ok_or_else(Status::busy)?;
        coming.arrival().await;
        match self.outsider(server, text) {
            AuthenticationResult::Certain(asks) => asks,
            AuthenticationResult::Doubtful(_) | AuthenticationResult::Early(..) => {
                Err(Status::unauthorized())
            }
        }
    }

    /// Who has shown a pass; `None` if the token is none that counts. Does not wait.
    fn visitor(&self, server: &Server, text: &str) -> Option<AuthenticationResult> {
        let pipeline = &server.pipeline;
        let keys = pipeline.token_keys()?;
        let user = dashboard_session::open(&keys, text, pipeline.now().wall.as_second())?;
        if !person::is_on_record(&user, &pipeline.store().local()) {
            return Some(AuthenticationResult::Certain(Err(Status::unauthorized())));
        }
        let client = Arc::new(server.clients.known(user)?);
        Some(AuthenticationResult::Certain(self.let_in(server, &client)))
    }

    fn open(&self, server: &Server, text: &str) -> Option<Arc<PresentedToken>> {
        let keys = server.pipeline.token_keys()?;
        let mut known = self.shown.lock().unwrap_or_else(PoisonError::into_inner);
        let same =
            |shown: &&Arc<PresentedToken>| shown.text == text && Arc::ptr_eq(&shown.keys, &keys);
        if let Some(shown) = known.as_ref().filter(same) {
            return Some(Arc::clone(shown));
        }
        let claims = keys.open(text).filter(Claims::is_for_the_api)?;
        let client = Arc::new(server.clients.known(service_account::user(&claims))?);
        let shown = Arc::new(PresentedToken { text: text.to_owned(), keys, claims, client });
        *known = Some(Arc::clone(&shown));
        Some(shown)
    }

    fn judge(
        &self,
        server: &Server,
        shown: &PresentedToken,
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
            held.lock().unwrap_or_else(PoisonError::into_inner).place =
                ConnectionPermit::Known(place);
        }
        Ok(Arc::clone(client))
    }
}
