//! ServiceAccount token cache (the kubelet's token manager). Fetches a token when a projected volume needs it, and
//! refreshes it well before expiry.
//!
//! ```text
//!   volumes::projected ── get ──► Tokens ── only if stale ──► TokenSource (API)
//!           ▲                        │
//!           └──── refresh ◄── watch ─┘ 80% of the lifetime has passed
//! ```
//!
//! The lifetime counts from receipt ([`Deadline`]), regardless of the machine's date. A token whose signing key was
//! retired is stale immediately. While the API issues no replacement, a pod keeps its token, even one fetched before a
//! process restart.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use podium_pod_lifecycle::{CommandResult, PodEvent};
use podium_std_ext::MutexExt as _;
use podium_types::time::InstantExt as _;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::credentials::deadline::{CLOCK_CHECK_INTERVAL, Deadline};
use crate::host::Host;
use crate::interface::{PodRef, PodToken, PodTokenRequest, TokenError, TokenSource};
use crate::pods::Pods;

/// Retry interval for a failed token refresh. Refreshing starts at 80% of the lifetime, which leaves two minutes for
/// the shortest-lived token.
const RETRY_INTERVAL: Duration = Duration::from_secs(20);
/// Maximum token age before a refresh, regardless of lifetime, as in Kubernetes.
const MAX_AGE: Duration = Duration::from_secs(24 * 3600);

pub(crate) struct Tokens {
    source: Arc<dyn TokenSource>,
    /// The cached tokens, by pod UID and then by request.
    by_pod: Mutex<BTreeMap<String, BTreeMap<PodTokenRequest, CachedToken>>>,
    changed: Notify,
}

struct CachedToken {
    text: String,
    /// When the token is due for refresh.
    refresh_at: Deadline,
    /// The time of the next retry if the refresh does not succeed.
    retry_at: Option<Instant>,
}

impl Tokens {
    pub(crate) fn new(source: Arc<dyn TokenSource>) -> Self {
        Self { source, by_pod: Mutex::default(), changed: Notify::new() }
    }

    /// Returns a token for a pod, from the cache unless that is stale. If none can be fetched, falls back to the stale
    /// one, or else to the one that `read_existing` finds in the pod's volume. Blocks.
    pub(crate) fn get(
        &self,
        pod: &PodRef,
        request: &PodTokenRequest,
        read_existing: impl FnOnce() -> Option<String>,
    ) -> Result<String, TokenError> {
        let stale_text = {
            let cache = self.by_pod();
            match cache.get(&pod.uid).and_then(|tokens| tokens.get(request)) {
                Some(cached) if !self.is_stale(cached) => return Ok(cached.text.clone()),
                cached => cached.map(|cached| cached.text.clone()),
            }
        };
        let fetched = Handle::current().block_on(self.source.fetch(pod, request));
        let (PodToken { text, lifetime }, is_new) = match fetched {
            Ok(token) => (token, true),
            Err(error) => match stale_text.or_else(read_existing) {
                None => return Err(error),
                Some(text) => {
                    tracing::warn!(%pod, %error, "cannot refresh the ServiceAccount token; keeping the current one");
                    (PodToken { text, lifetime: Duration::ZERO }, false)
                }
            },
        };
        // Refresh after 80% of the lifetime.
        let refresh_at = Deadline::now()
            .plus(lifetime.checked_div(5).unwrap_or_default().saturating_mul(4).min(MAX_AGE));
        // This node may not have seen the new token's signing key yet.
        let needs_retry = !is_new || self.source.is_revoked(&text);
        let cached = CachedToken {
            text: text.clone(),
            refresh_at,
            retry_at: needs_retry.then(|| Instant::now().saturating_add(RETRY_INTERVAL)),
        };
        self.by_pod().entry(pod.uid.clone()).or_default().insert(request.clone(), cached);
        self.changed.notify_one();
        Ok(text)
    }

    /// Drops the tokens of a removed pod.
    pub(crate) fn forget(&self, uid: &str) {
        self.by_pod().remove(uid);
    }

    /// The UIDs of pods with a token that is due for refresh.
    fn due(&self) -> Vec<String> {
        let (now, mut due) = (Instant::now(), Vec::new());
        for (uid, tokens) in self.by_pod().iter_mut() {
            let is_due = |held: &CachedToken| {
                held.retry_at.is_none_or(|at| at <= now) && self.is_stale(held)
            };
            let old = tokens.values_mut().filter(|held| is_due(held));
            if old.map(|held| held.retry_at = Some(now.saturating_add(RETRY_INTERVAL))).count() > 0
            {
                due.push(uid.clone());
            }
        }
        due
    }

    fn next(&self) -> Option<Instant> {
        let now = Instant::now();
        let next = |held: &CachedToken| {
            held.retry_at.filter(|at| *at > now).unwrap_or(held.refresh_at.instant())
        };
        self.by_pod().values().flat_map(BTreeMap::values).map(next).min()
    }

    fn is_stale(&self, held: &CachedToken) -> bool {
        held.refresh_at.has_passed(Deadline::now()) || self.source.is_revoked(&held.text)
    }

    fn by_pod(&self) -> MutexGuard<'_, BTreeMap<String, BTreeMap<PodTokenRequest, CachedToken>>> {
        // Poisoning is harmless: no lock holder leaves partial updates.
        self.by_pod.lock_unpoisoned()
    }
}

/// Refreshes the volumes of pods with stale tokens, until `pods` is dropped.
pub(crate) async fn watch(host: Arc<Host>, pods: Weak<Pods>) {
    loop {
        let next_clock_check = Instant::now().saturating_add(CLOCK_CHECK_INTERVAL);
        let wake_at =
            host.tokens.next().map_or(next_clock_check, |next| next.min(next_clock_check));
        // Due tokens are checked after both a timeout and a notification.
        let _ = timeout(
            wake_at.saturating_duration_since(Instant::now()),
            host.tokens.changed.notified(),
        )
        .await;
        let Some(pods) = pods.upgrade() else { return };
        for uid in host.tokens.due() {
            let event = CommandResult::Event(PodEvent::ReferencesChanged);
            pods.decide(|node, now, out| node.handle_result(now, &uid, event, out));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use super::*;
    use crate::interface::BoxFuture;

    #[derive(Default)]
    struct Api {
        count: AtomicUsize,
        is_down: AtomicBool,
        /// The number of the first valid token. Tokens with a lower number count as revoked.
        first: AtomicUsize,
    }

    impl TokenSource for Api {
        fn fetch<'a>(
            &'a self,
            _: &'a PodRef,
            _: &'a PodTokenRequest,
        ) -> BoxFuture<'a, Result<PodToken, TokenError>> {
            let token = match self.is_down.load(Ordering::Relaxed) {
                true => Err(TokenError("no voter answers".to_owned())),
                false => {
                    let number = self.count.fetch_add(1, Ordering::Relaxed);
                    Ok(PodToken { text: number.to_string(), lifetime: Duration::from_secs(3600) })
                }
            };
            Box::pin(std::future::ready(token))
        }

        fn is_revoked(&self, token: &str) -> bool {
            token.parse().is_ok_and(|number: usize| number < self.first.load(Ordering::Relaxed))
        }
    }

    /// Gets a token for pod `u`. The test clock advances only when the test advances it.
    async fn get(
        tokens: &Arc<Tokens>,
        existing: Option<&'static str>,
    ) -> Result<String, TokenError> {
        let tokens = Arc::clone(tokens);
        let work = move || {
            let pod = PodRef { uid: "u".to_owned(), ..PodRef::default() };
            tokens.get(&pod, &PodTokenRequest::default(), || existing.map(str::to_owned))
        };
        tokio::task::spawn_blocking(work).await.expect("it ends")
    }

    #[tokio::test(start_paused = true)]
    async fn token_is_refreshed_at_80_percent_of_lifetime() {
        let api = Arc::new(Api::default());
        let tokens = Arc::new(Tokens::new(api.clone()));
        assert_eq!(get(&tokens, None).await.expect("a token"), "0");
        tokio::time::advance(Duration::from_secs(2879)).await;
        assert_eq!(
            (get(&tokens, None).await.expect("the same"), tokens.due().len()),
            ("0".into(), 0)
        );
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!((tokens.due(), tokens.due()), (vec!["u".to_owned()], Vec::new()), "told once");
        api.is_down.store(true, Ordering::Relaxed);
        assert_eq!(get(&tokens, None).await.expect("the last one"), "0");
        tokio::time::advance(RETRY_INTERVAL).await;
        assert_eq!(tokens.due(), ["u"], "and told again");
        api.is_down.store(false, Ordering::Relaxed);
        assert_eq!(get(&tokens, None).await.expect("another"), "1");
        tokens.forget("u");
        assert_eq!(tokens.next(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn token_is_refreshed_early_when_its_key_is_retired() {
        let api = Arc::new(Api::default());
        let tokens = Arc::new(Tokens::new(api.clone()));
        assert_eq!(get(&tokens, None).await.expect("a token"), "0");
        api.first.store(1, Ordering::Relaxed);
        assert_eq!((tokens.due(), tokens.due()), (vec!["u".to_owned()], Vec::new()), "told once");
        assert_eq!(get(&tokens, None).await.expect("another"), "1");
        assert!(tokens.due().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn existing_token_is_kept_while_api_is_unavailable() {
        let api = Arc::new(Api { is_down: AtomicBool::new(true), ..Api::default() });
        let tokens = Arc::new(Tokens::new(api.clone()));
        assert!(get(&tokens, None).await.is_err());
        assert_eq!(get(&tokens, Some("old")).await.expect("it has one"), "old");
        api.is_down.store(false, Ordering::Relaxed);
        assert_eq!(get(&tokens, Some("old")).await.expect("another"), "0");
    }
}
