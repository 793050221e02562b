//! The keys of one provider: found by OpenID Connect Discovery 1.0, and kept until it tells others.
//!
//! Anybody can send a token that no known key has signed. So the provider is asked by one task at a time, and not again for a while;
//! tokens of known keys never wait for that. While it does not answer, the keys that it told last go on.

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

/// Between two questions to a provider, at the least; so for as long a new key may be unknown.
const INTERVAL: Duration = Duration::from_secs(10);
/// Older keys are asked for again when they are used: so one ends that was withdrawn.
const FRESH: Duration = Duration::from_secs(5 * 60);
/// For each of the two documents. The largest providers tell some 20 KiB of keys.
const PATIENCE: CallLimits = CallLimits { time: Duration::from_secs(5), answer_bytes: 256 * 1024 };

/// Where keys come from.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Source {
    pub(super) issuer: String,
    pub(super) discovery: String,
    /// In PEM; empty for the machine's.
    pub(super) authorities: String,
}

/// See the module.
pub(super) struct KeyCache {
    pub(super) source: Source,
    state: Mutex<State>,
}

/// Times are by the monotonic clock.
#[derive(Default)]
struct State {
    keys: Arc<KeySet>,
    fetched_at: Option<Duration>,
    asked_at: Option<Duration>,
    coming: Option<PendingFetch>,
    /// Why the last question had no answer.
    failure: Option<String>,
}

/// That the provider is being asked.
#[derive(Clone)]
pub(crate) struct PendingFetch(Shared<oneshot::Receiver<()>>);

impl PendingFetch {
    /// Returns when it has answered, or will not.
    pub(crate) async fn arrival(self) {
        // Nothing is ever sent.
        let _ = self.0.await;
    }
}

impl KeyCache {
    pub(super) fn new(source: Source) -> Self {
        Self { source, state: Mutex::default() }
    }

    /// Those that are known: the very same for as long as the provider tells no others.
    pub(super) fn keys(self: &Arc<Self>, environment: &Environment, home: &Handle) -> Arc<KeySet> {
        let (keys, fetched_at) = {
            let state = self.state();
            (Arc::clone(&state.keys), state.fetched_at)
        };
        if fetched_at
            .is_some_and(|at| environment.clock.now().monotonic >= at.saturating_add(FRESH))
        {
            self.ask(environment, home);
        }
        keys
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.state().failure.clone()
    }

    /// Has the provider asked; `None` if it was a moment ago.
    pub(super) fn ask(
        self: &Arc<Self>,
        environment: &Environment,
        home: &Handle,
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
        home.spawn(async move {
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
                    tracing::warn!(issuer, why, "an identity provider does not tell its keys");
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
            return Err(format!("{} is of another issuer than {}", self.discovery, self.issuer));
        }
        let Some(url) = about["jwks_uri"].as_str().filter(|url| url.starts_with("https://")) else {
            return Err(format!("{} has no jwks_uri with https", self.discovery));
        };
        KeySet::read(&self.get(callbacks, url).await?).ok_or_else(|| format!("{url} has no keys"))
    }

    async fn get(&self, callbacks: &dyn WebhookClient, url: &str) -> Result<Value, String> {
        let authorities = self.authorities.clone().into_bytes();
        let callee = WebhookTarget { place: ServerLocation::Url(url.to_owned()), authorities };
        let call = WebhookRequest { follow_redirects: true, ..WebhookRequest::default() };
        let text = callbacks.send(&callee, call, PATIENCE).await;
        let text = text.map_err(|error| format!("{url}: {error}"))?;
        serde_json::from_slice(&text).map_err(|error| format!("{url}: {error}"))
    }
}
