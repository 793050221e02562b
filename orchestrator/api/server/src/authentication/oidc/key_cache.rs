//! JWKS cache for one OIDC provider. Keys are located by OpenID Connect Discovery 1.0 and kept until the provider
//! publishes others.
//!
//! Any client can send a token with an unknown key, so refreshes are single-flight and rate-limited. Tokens with cached
//! keys never wait for a refresh. While the provider is unreachable, the cached keys stay valid.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::Shared;
use podium_std_ext::MutexExt as _;
use serde_json::Value;
use tokio::runtime::Handle;

use super::jwt::KeySet;
use crate::environment::Environment;
use crate::webhook_client::{
    CallError, CallLimits, ServerLocation, WebhookClient, WebhookRequest, WebhookTarget,
};

/// Minimum interval between refreshes. A new key may stay unknown for this long.
const INTERVAL: Duration = Duration::from_secs(10);
/// Age after which using the keys triggers a refresh, so that withdrawn keys expire.
const KEY_MAX_AGE: Duration = Duration::from_secs(5 * 60);
/// Limits for fetching the discovery document and the JWKS. The largest providers publish about 20 KiB of keys.
const FETCH_LIMITS: CallLimits =
    CallLimits { time: Duration::from_secs(5), response_bytes_max: 256 * 1024 };

/// The location of a provider's keys.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Source {
    pub(super) issuer: String,
    pub(super) discovery: String,
    /// CA bundle in PEM. If empty, the machine's trusted CAs are used.
    pub(super) authorities: String,
}

pub(super) struct KeyCache {
    pub(super) source: Source,
    state: Mutex<State>,
}

/// Cache state. Times are monotonic.
#[derive(Default)]
struct State {
    keys: Arc<KeySet>,
    fetched_at: Option<Duration>,
    requested_at: Option<Duration>,
    pending: Option<PendingFetch>,
    /// The error of the last refresh.
    failure: Option<String>,
}

/// Error from fetching a provider's keys.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("{url}: {source}")]
    Request { url: String, source: CallError },
    #[error("{url}: {source}")]
    Json { url: String, source: serde_json::Error },
    #[error("the issuer in {discovery} does not match {issuer}")]
    IssuerMismatch { discovery: String, issuer: String },
    #[error("the OIDC discovery document {discovery} has no jwks_uri with an https URL")]
    NoJwksUri { discovery: String },
    #[error("the JWKS at {url} has no keys")]
    NoKeys { url: String },
}

/// Handle to an in-flight refresh.
#[derive(Clone)]
pub(crate) struct PendingFetch(Shared<oneshot::Receiver<()>>);

impl PendingFetch {
    /// Waits until the refresh succeeds or fails.
    pub(crate) async fn wait(self) {
        // Completion is signalled by dropping the sender.
        let _ = self.0.await;
    }
}

impl KeyCache {
    pub(super) fn new(source: Source) -> Self {
        Self { source, state: Mutex::default() }
    }

    /// Returns the cached keys. Every call returns the same `Arc` until the provider's keys change.
    pub(super) fn keys(
        self: &Arc<Self>,
        environment: &Environment,
        runtime: &Handle,
    ) -> Arc<KeySet> {
        let (keys, fetched_at) = {
            let state = self.state();
            (Arc::clone(&state.keys), state.fetched_at)
        };
        if fetched_at
            .is_some_and(|at| environment.clock.now().monotonic >= at.saturating_add(KEY_MAX_AGE))
        {
            self.refresh(environment, runtime);
        }
        keys
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.state().failure.clone()
    }

    /// Starts a key refresh, or returns the one in progress. Returns `None` if the last refresh was too recent.
    pub(super) fn refresh(
        self: &Arc<Self>,
        environment: &Environment,
        runtime: &Handle,
    ) -> Option<PendingFetch> {
        let mut state = self.state();
        let now = environment.clock.now().monotonic;
        if state.pending.is_some()
            || state.requested_at.is_some_and(|at| now < at.saturating_add(INTERVAL))
        {
            return state.pending.clone();
        }
        let (done, completion) = oneshot::channel();
        state.requested_at = Some(now);
        state.pending = Some(PendingFetch(completion.shared()));
        let cache = Arc::clone(self);
        let webhook_client = Arc::clone(&environment.webhook_client);
        runtime.spawn(async move {
            let fetched = cache.source.fetch(&*webhook_client).await;
            cache.finish_refresh(fetched, now);
            drop(done);
        });
        state.pending.clone()
    }

    /// Stores the result of a refresh. A failure keeps the cached keys, and is logged only if the previous refresh
    /// succeeded.
    fn finish_refresh(&self, fetched: Result<KeySet, FetchError>, requested_at: Duration) {
        let mut state = self.state();
        state.pending = None;
        match fetched {
            Ok(keys) => {
                state.fetched_at = Some(requested_at);
                state.failure = None;
                if *state.keys != keys {
                    state.keys = Arc::new(keys);
                }
            }
            Err(error) => {
                let message = error.to_string();
                if state.failure.is_none() {
                    let issuer = &self.source.issuer;
                    tracing::warn!(
                        issuer,
                        why = message,
                        "cannot fetch the keys of an identity provider"
                    );
                }
                state.failure = Some(message);
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock_unpoisoned()
    }
}

impl Source {
    /// Fetches the discovery document, and then the key set that it refers to.
    async fn fetch(&self, webhook_client: &dyn WebhookClient) -> Result<KeySet, FetchError> {
        let document = self.get(webhook_client, &self.discovery).await?;
        if document["issuer"] != self.issuer {
            return Err(FetchError::IssuerMismatch {
                discovery: self.discovery.clone(),
                issuer: self.issuer.clone(),
            });
        }
        let Some(url) = document["jwks_uri"].as_str().filter(|url| url.starts_with("https://"))
        else {
            return Err(FetchError::NoJwksUri { discovery: self.discovery.clone() });
        };
        let key_set = self.get(webhook_client, url).await?;
        KeySet::read(&key_set).ok_or_else(|| FetchError::NoKeys { url: url.to_owned() })
    }

    async fn get(
        &self,
        webhook_client: &dyn WebhookClient,
        url: &str,
    ) -> Result<Value, FetchError> {
        let authorities = self.authorities.clone().into_bytes();
        let target = WebhookTarget { location: ServerLocation::Url(url.to_owned()), authorities };
        let call = WebhookRequest { follow_redirects: true, ..WebhookRequest::default() };
        let text = webhook_client.send(&target, call, FETCH_LIMITS).await;
        let text = text.map_err(|source| FetchError::Request { url: url.to_owned(), source })?;
        serde_json::from_slice(&text)
            .map_err(|source| FetchError::Json { url: url.to_owned(), source })
    }
}
