//! Tokens of pods: fetched when a volume wants one, kept in memory, and replaced long before they end.
//!
//! ```text
//!   volumes::projected ── get ──► Tokens ── only if it is old ──► TokenSource, the API
//!           ▲                        │
//!           └──── refresh ◄── watch ─┘ four fifths of a token's life are over
//! ```
//!
//! How long a token is to count is measured from when it came ([`Deadline`]), whatever date the machine's clock shows.
//! One whose key was dropped is old at once. While the API gives no other, a
//! pod keeps the token that it has, also the one that an earlier run of this program has fetched.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use podium_pod_lifecycle::{CommandResult, PodEvent};
use podium_types::time::InstantExt as _;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::deadline::{Deadline, LOOK};
use crate::host::Host;
use crate::interface::{PodRef, PodToken, PodTokenRequest, TokenError, TokenSource};
use crate::pods::Pods;

/// Until a token that could not be replaced is tried again. A fifth of the shortest life is two minutes.
const AGAIN: Duration = Duration::from_secs(20);
/// A token is replaced after this time, however long it counts. Kubernetes' figure.
const OLD: Duration = Duration::from_secs(24 * 3600);

/// See the module.
pub(crate) struct Tokens {
    source: Arc<dyn TokenSource>,
    /// By the pod's uid.
    held: Mutex<BTreeMap<String, BTreeMap<PodTokenRequest, CachedToken>>>,
    news: Notify,
}

struct CachedToken {
    text: String,
    /// When it is to be replaced.
    old_at: Deadline,
    /// When its pod is told so again, if nothing came of it.
    again_at: Option<Instant>,
}

impl Tokens {
    pub(crate) fn new(source: Arc<dyn TokenSource>) -> Self {
        Self { source, held: Mutex::default(), news: Notify::new() }
    }

    /// A token for a pod; the one that it `has` if there is no other. Blocks.
    pub(crate) fn get(
        &self,
        pod: &PodRef,
        wish: &PodTokenRequest,
        has: impl FnOnce() -> Option<String>,
    ) -> Result<String, TokenError> {
        let known = {
            let held = self.held();
            let held = held.get(&pod.uid).and_then(|tokens| tokens.get(wish));
            if let Some(held) = held.filter(|held| !self.is_old(held)) {
                return Ok(held.text.clone());
            }
            held.map(|held| held.text.clone())
        };
        let fetched = Handle::current().block_on(self.source.fetch(pod, wish));
        let (PodToken { text, life }, is_new) = match fetched {
            Ok(token) => (token, true),
            Err(error) => match known.or_else(has) {
                None => return Err(error),
                Some(text) => {
                    tracing::warn!(%pod, %error, "the pod keeps its token, as there is no other");
                    (PodToken { text, life: Duration::ZERO }, false)
                }
            },
        };
        let old_at = Deadline::now()
            .after(life.checked_div(5).unwrap_or_default().saturating_mul(4).min(OLD));
        // This node may not know yet of the key that has signed a new one.
        let waits = !is_new || self.source.is_void(&text);
        let held = CachedToken {
            text: text.clone(),
            old_at,
            again_at: waits.then(|| Instant::now().saturating_add(AGAIN)),
        };
        self.held().entry(pod.uid.clone()).or_default().insert(wish.clone(), held);
        self.news.notify_one();
        Ok(text)
    }

    /// Forgets the tokens of a pod that is gone.
    pub(crate) fn forget(&self, uid: &str) {
        self.held().remove(uid);
    }

    /// The pods that have to be told now that a token of theirs is old.
    fn due(&self) -> Vec<String> {
        let (now, mut due) = (Instant::now(), Vec::new());
        for (uid, tokens) in self.held().iter_mut() {
            let is_due =
                |held: &CachedToken| held.again_at.is_none_or(|at| at <= now) && self.is_old(held);
            let old = tokens.values_mut().filter(|held| is_due(held));
            if old.map(|held| held.again_at = Some(now.saturating_add(AGAIN))).count() > 0 {
                due.push(uid.clone());
            }
        }
        due
    }

    fn next(&self) -> Option<Instant> {
        let now = Instant::now();
        let next = |held: &CachedToken| {
            held.again_at.filter(|at| *at > now).unwrap_or(held.old_at.instant())
        };
        self.held().values().flat_map(BTreeMap::values).map(next).min()
    }

    fn is_old(&self, held: &CachedToken) -> bool {
        held.old_at.has_come(Deadline::now()) || self.source.is_void(&held.text)
    }

    fn held(&self) -> MutexGuard<'_, BTreeMap<String, BTreeMap<PodTokenRequest, CachedToken>>> {
        // No holder of the lock can leave it half changed.
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Has the volumes of pods brought up to date whose tokens are old, as long as there are `pods`.
pub(crate) async fn watch(host: Arc<Host>, pods: Weak<Pods>) {
    loop {
        let latest = Instant::now().saturating_add(LOOK);
        let wake = host.tokens.next().map_or(latest, |next| next.min(latest));
        // Whatever comes first: what is due is looked at in any case.
        let _ =
            timeout(wake.saturating_duration_since(Instant::now()), host.tokens.news.notified())
                .await;
        let Some(pods) = pods.upgrade() else { return };
        for uid in host.tokens.due() {
            let event = CommandResult::Event(PodEvent::ReferencesChanged);
            pods.decide(|node, now, out| node.hear(now, &uid, event, out));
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
        /// The tokens before this one are void.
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
                    Ok(PodToken { text: number.to_string(), life: Duration::from_secs(3600) })
                }
            };
            Box::pin(std::future::ready(token))
        }

        fn is_void(&self, token: &str) -> bool {
            token.parse().is_ok_and(|number: usize| number < self.first.load(Ordering::Relaxed))
        }
    }

    /// Time stands still in it until it is moved.
    async fn get(tokens: &Arc<Tokens>, has: Option<&'static str>) -> Result<String, TokenError> {
        let tokens = Arc::clone(tokens);
        let work = move || {
            let pod = PodRef { uid: "u".to_owned(), ..PodRef::default() };
            tokens.get(&pod, &PodTokenRequest::default(), || has.map(str::to_owned))
        };
        tokio::task::spawn_blocking(work).await.expect("it ends")
    }

    #[tokio::test(start_paused = true)]
    async fn a_token_is_replaced_when_a_fifth_of_its_life_is_left() {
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
        tokio::time::advance(AGAIN).await;
        assert_eq!(tokens.due(), ["u"], "and told again");
        api.is_down.store(false, Ordering::Relaxed);
        assert_eq!(get(&tokens, None).await.expect("another"), "1");
        tokens.forget("u");
        assert_eq!(tokens.next(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_token_whose_key_was_dropped_is_replaced_before_its_time() {
        let api = Arc::new(Api::default());
        let tokens = Arc::new(Tokens::new(api.clone()));
        assert_eq!(get(&tokens, None).await.expect("a token"), "0");
        api.first.store(1, Ordering::Relaxed);
        assert_eq!((tokens.due(), tokens.due()), (vec!["u".to_owned()], Vec::new()), "told once");
        assert_eq!(get(&tokens, None).await.expect("another"), "1");
        assert!(tokens.due().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_pod_keeps_the_token_of_an_earlier_run_while_there_is_no_other() {
        let api = Arc::new(Api { is_down: AtomicBool::new(true), ..Api::default() });
        let tokens = Arc::new(Tokens::new(api.clone()));
        assert!(get(&tokens, None).await.is_err());
        assert_eq!(get(&tokens, Some("old")).await.expect("it has one"), "old");
        api.is_down.store(false, Ordering::Relaxed);
        assert_eq!(get(&tokens, Some("old")).await.expect("another"), "0");
    }
}
