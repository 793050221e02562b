//! JWKS cache for one OIDC provider. Keys are located by OpenID Connect Discovery 1.0 and kept until the provider publishes others.
//!
//! Any client can send a token with an unknown key, so refreshes are single-flight and rate-limited. Tokens with cached keys never wait for
//! a refresh. While the provider is unreachable, the cached keys stay valid.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::Shared;
use serde_json::Value;
use tokio::runtime::Handle;

use super::jwt::KeySet;
use crate::environment::Environment;
use crate::webhook_client::{
    CallLimits, ServerLocation, WebhookClient, WebhookRequest, WebhookTarget,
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
    /// CA bundle in PEM. Empty selects the machine's CAs.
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
    asked_at: Option<Duration>,
    coming: Option<PendingFetch>,
    /// The error of the last refresh.
    failure: Option<String>,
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

    /// Returns the cached keys. The `Arc` stays the same until the provider's keys change.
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

    /// Starts or joins a refresh. Returns `None` if the last one was too recent.
    pub(super) fn refresh(
        self: &Arc<Self>,
        environment: &Environment,
        runtime: &Handle,
    ) -> Option<PendingFetch> {
        let (mut state, now) = (self.state(), environment.clock.now().monotonic);
        if state.coming.is_some()
            || state.asked_at.is_some_and(|at| now < at.saturating_add(INTERVAL))
        {
            return state.coming.clone();
        }
        let (done, coming) = oneshot::channel();
        (state.asked_at, state.coming) = (Some(now), Some(PendingFetch(coming.shared())));
        let (cache, callbacks) = (Arc::clone(self), Arc::clone(&environment.callbacks));
        runtime.spawn(async move {
            let fetched = cache.source.fetch(&*callbacks).await;
            cache.take(fetched, now);
            drop(done);
        });
        state.coming.clone()
    }

    fn take(&self, fetched: Result<KeySet, String>, asked_at: Duration) {
        let mut state = self.state();
        state.coming = None;
        match fetched {
            Ok(keys) => {
                (state.fetched_at, state.failure) = (Some(asked_at), None);
                if *state.keys != keys {
                    state.keys = Arc::new(keys);
                }
            }
            Err(why) => {
                if state.failure.is_none() {
                    let issuer = &self.source.issuer;
                    tracing::warn!(issuer, why, "cannot fetch the keys of an identity provider");
                }
                state.failure = Some(why);
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Source {
    async fn fetch(&self, callbacks: &dyn WebhookClient) -> Result<KeySet, String> {
        let about = self.get(callbacks, &self.discovery).await?;
        if about["issuer"] != self.issuer {
            return Err(format!("the issuer in {} does not match {}", self.discovery, self.issuer));
        }
        let Some(url) = about["jwks_uri"].as_str().filter(|url| url.starts_with("https://")) else {
            return Err(format!(
                "the OIDC discovery document {} has no jwks_uri with an https URL",
                self.discovery
            ));
        };
        KeySet::read(&self.get(callbacks, url).await?)
            .ok_or_else(|| format!("the JWKS at {url} has no keys"))
    }

    async fn get(&self, callbacks: &dyn WebhookClient, url: &str) -> Result<Value, String> {
        let authorities = self.authorities.clone().into_bytes();
        let callee = WebhookTarget { place: ServerLocation::Url(url.to_owned()), authorities };
        let call = WebhookRequest { follow_redirects: true, ..WebhookRequest::default() };
        let text = callbacks.send(&callee, call, FETCH_LIMITS).await;
        let text = text.map_err(|error| format!("{url}: {error}"))?;
        serde_json::from_slice(&text).map_err(|error| format!("{url}: {error}"))
    }
}
