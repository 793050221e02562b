//! Tracks which user a connection belongs to. Caches the result of [`crate::authentication`], and applies that user's
//! connection limits.
//!
//! ```text
//!  no certificate ── request with a valid token ──► the user's slot, timeouts and threads
//!         └───────── invalid token, or none ──────► handled as unauthenticated
//! ```
//!
//! In-cluster clients have only a bearer token and send it with each request, so their connection is unauthenticated
//! until the first request. The token is verified on the thread for unauthenticated clients before the request is
//! buffered. Verification costs less than the TLS handshake, so sending invalid tokens does not make a
//! denial-of-service attack more effective.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use http::HeaderMap;
use podium_std_ext::MutexExt as _;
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
    guards: Weak<Mutex<ConnectionGuards>>,
    authenticated: watch::Sender<bool>,
    disconnect: Arc<Notify>,
    /// Set when a request authenticates the connection, until that request is processed.
    is_newly_authenticated: AtomicBool,
    /// The last valid service account token, cached because clients resend the same one.
    last_service_account_token: Mutex<Option<Arc<PresentedToken>>>,
    /// The last valid OIDC token.
    last_oidc_token: Mutex<Option<CachedOidcToken>>,
}

/// Resources released when the socket closes.
#[allow(dead_code, reason = "held, not read")]
pub(super) struct ConnectionGuards {
    permit: ConnectionPermit,
    /// Audit context of the request that upgraded the connection.
    audit: Option<Box<AuditContext>>,
}

impl From<ConnectionPermit> for ConnectionGuards {
    fn from(permit: ConnectionPermit) -> Self {
        Self { permit, audit: None }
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
struct CachedOidcToken {
    text: String,
    verified: VerifiedToken,
    client: Arc<Client>,
}

/// The result of authenticating a request.
pub(super) enum AuthenticationResult {
    /// Final result: an authenticated or anonymous client, or an error if the token is invalid or its user is over a
    /// limit.
    Final(Result<Arc<Client>, Status>),
    /// The object that the token is bound to is not in this server's store: it was deleted or has not replicated yet.
    ObjectMissing(Arc<PresentedToken>),
    /// The token may be signed by a key that is being fetched from its provider.
    KeyPending(String, PendingFetch),
}

impl Authenticator {
    pub(super) fn new(
        client: Client,
        activity: Arc<Activity>,
        guards: &Arc<Mutex<ConnectionGuards>>,
        authenticated: watch::Sender<bool>,
        disconnect: Arc<Notify>,
    ) -> Self {
        Self {
            client: Arc::new(client),
            activity,
            guards: Arc::downgrade(guards),
            authenticated,
            disconnect,
            is_newly_authenticated: AtomicBool::new(false),
            last_service_account_token: Mutex::new(None),
            last_oidc_token: Mutex::new(None),
        }
    }

    /// Returns the client identified by the certificate.
    pub(super) fn client(&self) -> &Arc<Client> {
        &self.client
    }

    /// Authenticates a request without blocking. The connection's client certificate takes precedence. Otherwise a
    /// bearer token is tried as a service account token, a dashboard session token and an OIDC token, in that order.
    pub(super) fn authenticate(
        &self,
        server: &Server,
        headers: &HeaderMap,
    ) -> AuthenticationResult {
        let token = if self.client.user.is_anonymous() { bearer(headers) } else { None };
        let Some(token) = token else {
            return AuthenticationResult::Final(Ok(Arc::clone(&self.client)));
        };
        let Some(presented) = self.verify_signature(server, &token) else {
            return self
                .authenticate_session(server, &token)
                .unwrap_or_else(|| self.authenticate_oidc(server, token));
        };
        match server.pipeline.check_token(&presented.claims) {
            Err(TokenError::Absent(..)) => AuthenticationResult::ObjectMissing(presented),
            checked => AuthenticationResult::Final(self.validate(server, &presented, checked)),
        }
    }

    /// Retries authentication against the latest store state.
    pub(super) async fn reauthenticate(
        &self,
        server: &Server,
        presented: &PresentedToken,
    ) -> Result<Arc<Client>, Status> {
        let checked = server.pipeline.check_token_fresh(&presented.claims).await?;
        self.validate(server, presented, checked)
    }

    /// Returns true if the connection has become authenticated since the last call.
    pub(super) fn take_newly_authenticated(&self) -> bool {
        self.is_newly_authenticated.swap(false, Ordering::Relaxed)
    }

    /// Returns true if the request exceeds the stream limit for unauthenticated clients.
    pub(super) fn exceeds_stream_limit(
        &self,
        server: &Server,
        sender: &AuthenticationResult,
    ) -> bool {
        let is_unauthenticated = match sender {
            AuthenticationResult::Final(Ok(client)) => client.user.is_anonymous(),
            // A valid signature is not enough: tokens of deleted pods have one too.
            AuthenticationResult::Final(Err(_))
            | AuthenticationResult::ObjectMissing(_)
            | AuthenticationResult::KeyPending(..) => !*self.authenticated.borrow(),
        };
        is_unauthenticated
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
    pub(in crate::http) fn keep_until_connection_closes(&self, audit: Box<AuditContext>) {
        if let Some(guards) = self.guards.upgrade() {
            guards.lock_unpoisoned().audit = Some(audit);
        }
    }

    /// Authenticates an OIDC token without blocking, and on success moves the connection under its user's limits. The
    /// connection's last verified token is cached. Returns `KeyPending` if the provider's keys are being refreshed.
    fn authenticate_oidc(&self, server: &Server, text: String) -> AuthenticationResult {
        let providers = &server.providers;
        let mut cached = self.last_oidc_token.lock_unpoisoned();
        let is_reusable = |entry: &&CachedOidcToken| {
            entry.text == text && providers.is_still_valid(&entry.verified)
        };
        if let Some(entry) = cached.as_ref().filter(is_reusable) {
            return AuthenticationResult::Final(self.promote(server, &entry.client));
        }
        let verified = match providers.verify(&text) {
            Ok(verified) => verified,
            Err(UnverifiedToken { pending_refresh: Some(pending_fetch), .. }) => {
                return AuthenticationResult::KeyPending(text, pending_fetch);
            }
            Err(UnverifiedToken { error, .. }) => {
                tracing::debug!(%error, "rejected a bearer token");
                return AuthenticationResult::Final(Err(Status::unauthorized()));
            }
        };
        let Some(client) = server.clients.find_client(verified.user.clone()) else {
            return AuthenticationResult::Final(Err(Status::unauthorized()));
        };
        let entry = cached.insert(CachedOidcToken { text, verified, client: Arc::new(client) });
        AuthenticationResult::Final(self.promote(server, &entry.client))
    }

    /// Retries OIDC authentication after the key refresh. Until then the request and its memory count against the
    /// limits for unauthenticated clients.
    pub(super) async fn wait_for_keys(
        &self,
        server: &Server,
        text: String,
        pending_fetch: PendingFetch,
    ) -> Result<Arc<Client>, Status> {
        let _memory = self.client.take()?;
        pending_fetch.wait().await;
        match self.authenticate_oidc(server, text) {
            AuthenticationResult::Final(result) => result,
            AuthenticationResult::ObjectMissing(_) | AuthenticationResult::KeyPending(..) => {
                Err(Status::unauthorized())
            }
        }
    }

    /// Authenticates a dashboard session token without blocking. Returns `None` if it is not a valid one.
    fn authenticate_session(&self, server: &Server, text: &str) -> Option<AuthenticationResult> {
        let pipeline = &server.pipeline;
        let keys = pipeline.token_keys()?;
        let user = dashboard_session::verify(&keys, text, pipeline.now().wall.as_second())?;
        if !person::is_still_valid(&user, &pipeline.store().local()) {
            return Some(AuthenticationResult::Final(Err(Status::unauthorized())));
        }
        let client = Arc::new(server.clients.find_client(user)?);
        Some(AuthenticationResult::Final(self.promote(server, &client)))
    }

    /// Verifies a service account token's signature and audience, unless it is the cached one.
    fn verify_signature(&self, server: &Server, text: &str) -> Option<Arc<PresentedToken>> {
        let keys = server.pipeline.token_keys()?;
        let mut cached = self.last_service_account_token.lock_unpoisoned();
        let is_reusable = |presented: &&Arc<PresentedToken>| {
            presented.text == text && Arc::ptr_eq(&presented.keys, &keys)
        };
        if let Some(presented) = cached.as_ref().filter(is_reusable) {
            return Some(Arc::clone(presented));
        }
        let claims = keys.open(text).filter(Claims::is_for_the_api)?;
        let client = Arc::new(server.clients.find_client(service_account::user(&claims))?);
        let presented = Arc::new(PresentedToken { text: text.to_owned(), keys, claims, client });
        *cached = Some(Arc::clone(&presented));
        Some(presented)
    }

    fn validate(
        &self,
        server: &Server,
        presented: &PresentedToken,
        checked: Result<(), TokenError>,
    ) -> Result<Arc<Client>, Status> {
        let user = &presented.client.user.name;
        if let Err(error) = checked {
            tracing::debug!(user, %error, "rejected a bearer token");
            return Err(Status::unauthorized());
        }
        self.promote(server, &presented.client)
    }

    /// Marks the connection as authenticated, so that its user's limits apply.
    fn promote(&self, server: &Server, client: &Arc<Client>) -> Result<Arc<Client>, Status> {
        if *self.authenticated.borrow() {
            return Ok(Arc::clone(client));
        }
        let permit = server.clients.acquire_permit(client, &self.disconnect)?;
        self.activity.set_idle_timeout(client.allowance.idle);
        self.is_newly_authenticated.store(true, Ordering::Relaxed);
        // Set this first, because releasing the unauthenticated slot looks like an eviction.
        self.authenticated.send_replace(true);
        if let Some(guards) = self.guards.upgrade() {
            guards.lock_unpoisoned().permit = permit;
        }
        Ok(Arc::clone(client))
    }
}
