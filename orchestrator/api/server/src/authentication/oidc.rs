//! OIDC authentication. Validates ID tokens (OpenID Connect Core 1.0, section 3.1.3.7) from the configured
//! IdentityProviders.
//!
//! ```text
//!  token ── issuer, audience, expiry ── signed by a cached key? ── yes ──► claim mapping ──► user
//!                                            └─ no: refresh the JWKS, unless just refreshed
//! ```
//!
//! Tokens and users are not stored. A token is valid until it expires, its key is withdrawn, or its IdentityProvider no
//! longer accepts it. Every request checks all three.
//!
//! Invariant: a provider cannot assert a cluster identity (administrator, node, ServiceAccount or Person) or any of
//! their groups.

mod jwt;
mod key_cache;
mod provider;

use std::sync::{Arc, Mutex};

use podium_std_ext::MutexExt as _;
use podium_store::{Record, View};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use tokio::runtime::Handle;

use crate::authentication::{User, person};
use crate::decode_cache::DecodeCache;
use crate::environment::Environment;

use jwt::{KeySet, Token};
use key_cache::KeyCache;
use provider::Provider;

pub(crate) use key_cache::PendingFetch;

/// The reason for rejecting a token. Disclosed only in TokenReviews and the server log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SignInError {
    #[error("invalid bearer token")]
    Unknown,
    #[error("oidc: token matches none of the provider's audiences")]
    Audience,
    #[error("oidc: token is expired")]
    Expired,
    #[error(
        "oidc: token is not valid yet; check the clocks of the cluster and the identity provider"
    )]
    Early,
    #[error("oidc: token is not signed by any key of the provider")]
    Signature,
    #[error("oidc: cannot fetch the provider's keys: {0}")]
    Keys(String),
    #[error("oidc: the claim {0:?} is missing or invalid")]
    Claim(String),
    #[error("oidc: the name {0:?} is reserved for cluster identities")]
    Reserved(String),
}

/// The rejection of a token, based on the provider keys that are currently cached.
pub(crate) struct UnverifiedToken {
    pub(crate) error: SignInError,
    /// A pending key refresh that may still validate the token.
    pub(crate) pending_refresh: Option<PendingFetch>,
}

/// A successful token validation, with the provider and keys that it depends on.
pub(crate) struct VerifiedToken {
    pub(crate) user: User,
    /// Expiry in Unix seconds.
    expires: i64,
    provider: Arc<CachedProvider>,
    keys: Arc<KeySet>,
}

/// One server's view of the cluster's OIDC providers.
pub(crate) struct OidcProviders {
    environment: Environment,
    /// The issuer of service account tokens, which no provider may claim.
    cluster_issuer: String,
    /// Runtime for key fetches. They run outside the thread that serves unauthenticated clients, and continue if the
    /// client disconnects.
    runtime: Handle,
    prefix: String,
    parsed_providers: DecodeCache<Vec<Arc<CachedProvider>>>,
    /// The providers' key caches. They are kept when an IdentityProvider is updated, because the provider may be down
    /// at that time.
    caches: Mutex<Vec<Arc<KeyCache>>>,
}

struct CachedProvider {
    provider: Provider,
    cache: Arc<KeyCache>,
}

impl From<SignInError> for UnverifiedToken {
    fn from(error: SignInError) -> Self {
        Self { error, pending_refresh: None }
    }
}

impl OidcProviders {
    pub(crate) fn new(environment: Environment, cluster_issuer: String, runtime: Handle) -> Self {
        let prefix = ObjectKey::prefix(&resources::IDENTITY_PROVIDERS, Some(""));
        Self {
            environment,
            cluster_issuer,
            runtime,
            prefix,
            parsed_providers: DecodeCache::default(),
            caches: Mutex::default(),
        }
    }

    /// Authenticates a token without blocking. Cheap checks run first, since any client can send a token.
    pub(crate) fn verify(&self, text: &str) -> Result<VerifiedToken, UnverifiedToken> {
        let state = self.environment.store.local();
        let now = self.environment.clock.now().wall.as_second();
        let providers = self.list_providers(&state);
        if providers.is_empty() {
            return Err(SignInError::Unknown.into());
        }
        let token = Token::parse(text).ok_or(SignInError::Unknown)?;
        // Exclude service account tokens, which are valid only while their bound objects exist.
        if token.claims["iss"] == self.cluster_issuer {
            return Err(SignInError::Unknown.into());
        }
        let mut matching_providers =
            providers.iter().filter(|cached| cached.provider.has_issued(&token.claims)).peekable();
        if matching_providers.peek().is_none() {
            return Err(SignInError::Unknown.into());
        }
        let issuer = matching_providers.find(|cached| cached.provider.is_audience(&token.claims));
        let issuer = issuer.ok_or(SignInError::Audience)?;
        let expires = provider::check_lifetime(&token.claims, now)?;
        let keys = issuer.cache.keys(&self.environment, &self.runtime);
        if !keys.has_signed(&token) {
            let error = issuer.cache.failure().map_or(SignInError::Signature, SignInError::Keys);
            return Err(UnverifiedToken {
                error,
                pending_refresh: issuer.cache.refresh(&self.environment, &self.runtime),
            });
        }
        let user = issuer.provider.user(&token.claims)?;
        if collides_with_person(&user, &state) {
            return Err(SignInError::Reserved(user.name).into());
        }
        Ok(VerifiedToken { user, expires, provider: Arc::clone(issuer), keys })
    }

    /// Authenticates a token, waiting for a pending key refresh if needed.
    pub(crate) async fn verify_with_refresh(
        &self,
        text: &str,
    ) -> Result<VerifiedToken, SignInError> {
        match self.verify(text) {
            Err(UnverifiedToken { pending_refresh: Some(pending_refresh), .. }) => {
                pending_refresh.wait().await;
                self.verify(text).map_err(|rejection| rejection.error)
            }
            result => result.map_err(|rejection| rejection.error),
        }
    }

    /// Returns true if an earlier validation still holds. Otherwise the token must be validated again.
    pub(crate) fn is_still_valid(&self, token: &VerifiedToken) -> bool {
        let state = self.environment.store.local();
        self.environment.clock.now().wall.as_second() < token.expires
            && self.list_providers(&state).iter().any(|cached| Arc::ptr_eq(cached, &token.provider))
            && Arc::ptr_eq(
                &token.provider.cache.keys(&self.environment, &self.runtime),
                &token.keys,
            )
            && !collides_with_person(&token.user, &state)
    }

    /// Returns all providers, sorted by name.
    fn list_providers(&self, state: &View) -> Arc<Vec<Arc<CachedProvider>>> {
        self.parsed_providers.get_or_parse(
            &self.prefix,
            || state.range(&self.prefix),
            |records| self.load(records),
        )
    }

    /// Parses the stored IdentityProviders. Providers with the same key source share a key cache, and keep their old
    /// one.
    fn load(&self, records: &[Arc<Record>]) -> Vec<Arc<CachedProvider>> {
        let mut caches = self.caches.lock_unpoisoned();
        let old_caches = std::mem::take(&mut *caches);
        let mut providers = Vec::new();
        for provider in records.iter().filter_map(|record| Provider::read(&record.value)) {
            let source = provider.source();
            let kept = old_caches.iter().chain(caches.iter()).find(|cache| cache.source == source);
            let cache = kept.cloned().unwrap_or_else(|| Arc::new(KeyCache::new(source)));
            caches.push(Arc::clone(&cache));
            providers.push(Arc::new(CachedProvider { provider, cache }));
        }
        providers
    }
}

/// Returns true if a Person (a Podium user object) has this user's name. Roles bound to the name are meant for the
/// holder of that Person's certificate.
fn collides_with_person(user: &User, state: &View) -> bool {
    state.get(&person::storage_key(&user.name)).is_some()
}
