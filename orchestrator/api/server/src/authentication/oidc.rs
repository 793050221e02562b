//! Signing in by others: ID tokens of providers of OpenID Connect (Core 1.0, section 3.1.3.7), which IdentityProviders name.
//!
//! ```text
//!  a token ── whose, for whom, until when? ── signed by a key that is known? ── yes ──► what it says ──► a user
//!                                                  └─ no: the provider is asked, unless it was a moment ago
//! ```
//!
//! Nothing is kept of a token or a user. A token counts until its time is over, its key is withdrawn, or its IdentityProvider changes
//! against it; all that is looked at with each request.
//!
//! Invariant: nobody is through a provider one of the cluster's own: no administrator, node, ServiceAccount or Person, and in no group
//! of theirs.

mod jwt;
mod key_cache;
mod provider;

use std::sync::{Arc, Mutex, PoisonError};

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

/// Why a token counts for nothing. Only a TokenReview and the server's log tell it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SignInError {
    #[error("invalid bearer token")]
    Unknown,
    #[error("oidc: the token is for none of the provider's audiences")]
    Audience,
    #[error("oidc: token is expired")]
    Expired,
    #[error("oidc: the token's time has not come")]
    Early,
    #[error("oidc: no key of the provider has signed the token")]
    Signature,
    #[error("oidc: the provider's keys cannot be had: {0}")]
    Keys(String),
    #[error("oidc: the claim {0:?} is missing, or not as it has to be")]
    Claim(String),
    #[error("oidc: the name {0:?} is the cluster's own")]
    Reserved(String),
}

/// A token is none that counts, as far as is known now.
pub(crate) struct UnverifiedToken {
    pub(crate) error: SignInError,
    /// Keys by which it may be one after all.
    pub(crate) coming: Option<PendingFetch>,
}

/// That a token has counted, and on what that has rested.
pub(crate) struct VerifiedToken {
    pub(crate) user: User,
    /// In seconds since 1970.
    expires: i64,
    provider: Arc<CachedProvider>,
    keys: Arc<KeySet>,
}

/// The providers of a cluster, as one server knows them.
pub(crate) struct OidcProviders {
    environment: Environment,
    /// The issuer of service account tokens, which no provider may claim.
    cluster_issuer: String,
    /// Where keys are fetched: not on the strangers' thread, and whether or not the client stays.
    home: Handle,
    prefix: String,
    read: DecodeCache<Vec<Arc<CachedProvider>>>,
    /// They outlive changes of their IdentityProviders: a provider may be down then.
    caches: Mutex<Vec<Arc<KeyCache>>>,
}

struct CachedProvider {
    provider: Provider,
    cache: Arc<KeyCache>,
}

impl From<SignInError> for UnverifiedToken {
    fn from(error: SignInError) -> Self {
        Self { error, coming: None }
    }
}

impl OidcProviders {
    pub(crate) fn new(environment: Environment, cluster_issuer: String, home: Handle) -> Self {
        let prefix = ObjectKey::prefix(&resources::IDENTITY_PROVIDERS, Some(""));
        Self {
            environment,
            cluster_issuer,
            home,
            prefix,
            read: DecodeCache::default(),
            caches: Mutex::default(),
        }
    }

    /// Whose a token is. Does not wait. What is cheap is looked at first: anybody can send one.
    pub(crate) fn open(&self, text: &str) -> Result<VerifiedToken, UnverifiedToken> {
        let (state, now) =
            (self.environment.store.local(), self.environment.clock.now().wall.as_second());
        let all = self.all(&state);
        let token = if all.is_empty() { None } else { Token::parse(text) };
        // The cluster's own tokens count only as long as what they name.
        let token = token.filter(|token| token.claims["iss"] != self.cluster_issuer);
        let token = token.ok_or(SignInError::Unknown)?;
        let mut issuers = all.iter().filter(|it| it.provider.has_issued(&token.claims)).peekable();
        issuers.peek().ok_or(SignInError::Unknown)?;
        let known = issuers.find(|it| it.provider.is_audience(&token.claims));
        let known = known.ok_or(SignInError::Audience)?;
        let expires = provider::lifetime(&token.claims, now)?;
        let keys = known.cache.keys(&self.environment, &self.home);
        if !keys.has_signed(&token) {
            let error = known.cache.failure().map_or(SignInError::Signature, SignInError::Keys);
            return Err(UnverifiedToken {
                error,
                coming: known.cache.ask(&self.environment, &self.home),
            });
        }
        let user = known.provider.user(&token.claims)?;
        if is_a_person(&user, &state) {
            return Err(SignInError::Reserved(user.name).into());
        }
        Ok(VerifiedToken { user, expires, provider: Arc::clone(known), keys })
    }

    /// The same, with the keys that are coming.
    pub(crate) async fn open_patiently(&self, text: &str) -> Result<VerifiedToken, SignInError> {
        match self.open(text) {
            Err(UnverifiedToken { coming: Some(coming), .. }) => {
                coming.arrival().await;
                self.open(text).map_err(|unproven| unproven.error)
            }
            opened => opened.map_err(|unproven| unproven.error),
        }
    }

    /// Whether all is as it was when a token counted. If not, it has to be opened again.
    pub(crate) fn holds(&self, pass: &VerifiedToken) -> bool {
        let state = self.environment.store.local();
        self.environment.clock.now().wall.as_second() < pass.expires
            && self.all(&state).iter().any(|known| Arc::ptr_eq(known, &pass.provider))
            && Arc::ptr_eq(&pass.provider.cache.keys(&self.environment, &self.home), &pass.keys)
            && !is_a_person(&pass.user, &state)
    }

    /// In the order of their names.
    fn all(&self, state: &View) -> Arc<Vec<Arc<CachedProvider>>> {
        self.read.recall(&self.prefix, || state.range(&self.prefix), |records| self.know(records))
    }

    fn know(&self, records: &[Arc<Record>]) -> Vec<Arc<CachedProvider>> {
        let mut caches = self.caches.lock().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::take(&mut *caches);
        let mut all = Vec::new();
        for provider in records.iter().filter_map(|record| Provider::read(&record.value)) {
            let source = provider.source();
            let kept = before.iter().chain(caches.iter()).find(|cache| cache.source == source);
            let cache = kept.cloned().unwrap_or_else(|| Arc::new(KeyCache::new(source)));
            caches.push(Arc::clone(&cache));
            all.push(Arc::new(CachedProvider { provider, cache }));
        }
        all
    }
}

/// Whether a Person has the name: roles that are bound to it are meant for who has its certificate.
fn is_a_person(user: &User, state: &View) -> bool {
    state.get(&person::storage_key(&user.name)).is_some()
}
