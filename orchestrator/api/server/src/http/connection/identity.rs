//! Tracks which user a connection belongs to. Caches the result of [`crate::authentication`], and applies that user's connection limits.
//!
//! ```text
//!  no certificate ── request with a valid token ──► the user's slot, timeouts and threads
//!         └───────── invalid token, or none ──────► handled as unauthenticated
//! ```
//!
//! In-cluster clients have only a bearer token and send it with each request, so their connection is unauthenticated until the first
//! request. The token is verified on the thread for unauthenticated clients before the request is buffered. Verification costs less than
//! the TLS handshake, so sending invalid tokens does not make a denial-of-service attack more effective.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use http::HeaderMap;
use tokio::sync::{Notify, watch};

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

/// Authentication state of one connection.
pub(in crate::http) struct Authenticator {
    /// The client identified by the certificate; anonymous without one.
    client: Arc<Client>,
    activity: Arc<Activity>,
    /// The connection's guards. They are owned by the socket, which may outlive this struct.
    held: Weak<Mutex<ConnectionGuards>>,
    authenticated: watch::Sender<bool>,
    disconnect: Arc<Notify>,
    /// Set when a request authenticates the connection, until that request is processed.
    is_fresh: AtomicBool,
    /// The last valid service account token, cached because clients resend the same one.
    shown: Mutex<Option<Arc<PresentedToken>>>,
    /// The last valid OIDC token.
    passed: Mutex<Option<Passed>>,
}

/// Resources released when the socket closes.
#[allow(dead_code, reason = "held, not read")]
pub(super) struct ConnectionGuards {
    place: ConnectionPermit,
    /// Audit context of the request that upgraded the connection.
    witness: Option<Box<AuditContext>>,
}

impl From<ConnectionPermit> for ConnectionGuards {
    fn from(place: ConnectionPermit) -> Self {
        Self { place, witness: None }
    }
}

/// A service account token whose signature has been verified.
pub(super) struct PresentedToken {
    text: String,
    /// The key set that verified the token. A newer set may reject it.
    keys: Arc<Keys>,
    claims: Claims,
    client: Arc<Client>,
}

/// A validated OIDC token.
struct Passed {
    text: String,
    pass: VerifiedToken,
    client: Arc<Client>,
}

/// The result of authenticating a request.
pub(super) enum AuthenticationResult {
    /// Final result: an authenticated or anonymous client, or an error if the token is invalid or its user is over a limit.
    Certain(Result<Arc<Client>, Status>),
    /// The object that the token is bound to is not in this server's store: it was deleted or has not replicated yet.
    Doubtful(Arc<PresentedToken>),
    /// The token may be signed by a key that is being fetched from its provider.
    Early(String, PendingFetch),
}

impl Authenticator {
    pub(super) fn new(
        client: Client,
        activity: Arc<Activity>,
        held: &Arc<Mutex<ConnectionGuards>>,
        authenticated: watch::Sender<bool>,
        disconnect: Arc<Notify>,
    ) -> Self {
        Self {
            client: Arc::new(client),
            activity,
            held: Arc::downgrade(held),
            authenticated,
            disconnect,
            is_fresh: AtomicBool::new(false),
            shown: Mutex::new(None),
            passed: Mutex::new(None),
        }
    }

    /// Returns the client identified by the certificate.
    pub(super) fn client(&self) -> &Arc<Client> {
        &self.client
    }

    /// Authenticates a request from its headers without blocking.
    pub(super) fn sender(&self, server: &Server, headers: &HeaderMap) -> AuthenticationResult {
        let token = if self.client.user.is_anonymous() { bearer(headers) } else { None };
        let Some(token) = token else {
            return AuthenticationResult::Certain(Ok(Arc::clone(&self.client)));
        };
        let Some(shown) = self.open(server, &token) else {
            return self
                .authenticate_session(server, &token)
                .unwrap_or_else(|| self.authenticate_oidc(server, token));
        };
        match server.pipeline.check_token(&shown.claims) {
            Err(TokenError::Absent(..)) => AuthenticationResult::Doubtful(shown),
            checked => AuthenticationResult::Certain(self.validate(server, &shown, checked)),
        }
    }

    /// Retries authentication against the latest store state.
    pub(super) async fn reauthenticate(
        &self,
        server: &Server,
        shown: &PresentedToken,
    ) -> Result<Arc<Client>, Status> {
        let checked = server.pipeline.check_token_fresh(&shown.claims).await?;
        self.validate(server, shown, checked)
    }

    /// Returns true if the connection has become authenticated since the last call.
    pub(super) fn is_fresh(&self) -> bool {
        self.is_fresh.swap(false, Ordering::Relaxed)
    }

    /// Returns true if the request exceeds the stream limit for unauthenticated clients.
    pub(super) fn exceeds_stream_limit(
        &self,
        server: &Server,
        sender: &AuthenticationResult,
    ) -> bool {
        let is_stranger = match sender {
            AuthenticationResult::Certain(Ok(client)) => client.user.is_anonymous(),
            // A valid signature is not enough: tokens of deleted pods have one too.
            AuthenticationResult::Certain(Err(_))
            | AuthenticationResult::Doubtful(_)
            | AuthenticationResult::Early(..) => !*self.authenticated.borrow(),
        };
        is_stranger
            && self.activity.in_flight() > server.clients.limits.unauthenticated.streams as usize
    }

    /// Completes when the connection is evicted before it has authenticated.
    pub(super) async fn displaced(&self, displaced: &mut EvictionSignal) {
        displaced.wait().await;
        if *self.authenticated.borrow() {
            // The connection released its unauthenticated slot by authenticating.
            pending::<()>().await;
        }
    }

    /// Keeps an upgrade request's audit context alive until the connection closes.
    pub(in crate::http) fn end_with(&self, witness: Box<AuditContext>) {
        if let Some(held) = self.held.upgrade() {
            held.lock().unwrap_or_else(PoisonError::into_inner).witness = Some(witness);
        }
    }

    /// Authenticates an OIDC token. Does not wait.
    fn authenticate_oidc(&self, server: &Server, text: String) -> AuthenticationResult {
        let providers = &server.providers;
        let mut known = self.passed.lock().unwrap_or_else(PoisonError::into_inner);
        let holds = |it: &&Passed| it.text == text && providers.is_still_valid(&it.pass);
        if let Some(passed) = known.as_ref().filter(holds) {
            return AuthenticationResult::Certain(self.promote(server, &passed.client));
        }
        let pass = match providers.verify(&text) {
            Ok(pass) => pass,
            Err(UnverifiedToken { pending_refresh: Some(coming), .. }) => {
                return AuthenticationResult::Early(text, coming);
            }
            Err(UnverifiedToken { error, .. }) => {
                tracing::debug!(%error, "rejected a bearer token");
                return AuthenticationResult::Certain(Err(Status::unauthorized()));
            }
        };
        let Some(client) = server.clients.known(pass.user.clone()) else {
            return AuthenticationResult::Certain(Err(Status::unauthorized()));
        };
        let passed = known.insert(Passed { text, pass, client: Arc::new(client) });
        AuthenticationResult::Certain(self.promote(server, &passed.client))
    }

    /// Retries OIDC authentication after the key refresh. Until then the request and its memory count against the limits for
    /// unauthenticated clients.
    pub(super) async fn wait_for_keys(
        &self,
        server: &Server,
        text: String,
        coming: PendingFetch,
    ) -> Result<Arc<Client>, Status> {
        let _memory = self.client.take()?;
        coming.wait().await;
        match self.authenticate_oidc(server, text) {
            AuthenticationResult::Certain(asks) => asks,
            AuthenticationResult::Doubtful(_) | AuthenticationResult::Early(..) => {
                Err(Status::unauthorized())
            }
        }
    }

    /// Authenticates a dashboard session token without blocking. Returns `None` if it is not a valid one.
    fn authenticate_session(&self, server: &Server, text: &str) -> Option<AuthenticationResult> {
        let pipeline = &server.pipeline;
        let keys = pipeline.token_keys()?;
        let user = dashboard_session::verify(&keys, text, pipeline.now().wall.as_second())?;
        if !person::is_on_record(&user, &pipeline.store().local()) {
            return Some(AuthenticationResult::Certain(Err(Status::unauthorized())));
        }
        let client = Arc::new(server.clients.known(user)?);
        Some(AuthenticationResult::Certain(self.promote(server, &client)))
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

    fn validate(
        &self,
        server: &Server,
        shown: &PresentedToken,
        checked: Result<(), TokenError>,
    ) -> Result<Arc<Client>, Status> {
        let user = &shown.client.user.name;
        if let Err(error) = checked {
            tracing::debug!(user, %error, "rejected a bearer token");
            return Err(Status::unauthorized());
        }
        self.promote(server, &shown.client)
    }

    /// Marks the connection as authenticated, so that its user's limits apply.
    fn promote(&self, server: &Server, client: &Arc<Client>) -> Result<Arc<Client>, Status> {
        if *self.authenticated.borrow() {
            return Ok(Arc::clone(client));
        }
        let place = server.clients.place(client, &self.disconnect)?;
        self.activity.set_idle_timeout(client.allowance.idle);
        self.is_fresh.store(true, Ordering::Relaxed);
        // Set this first, because releasing the unauthenticated slot looks like an eviction.
        self.authenticated.send_replace(true);
        if let Some(held) = self.held.upgrade() {
            held.lock().unwrap_or_else(PoisonError::into_inner).place = place;
        }
        Ok(Arc::clone(client))
    }
}
