//! CA and token-signing key rotation controller. The leader advances rotations ([`podium_api::key_rotation`]) and publishes the trust
//! bundle.
//!
//! All rotation state is in the key's record, and each phase change is one compare-and-swap, so a leader failure only restarts a wait.
//! Offline machines are not awaited: they read the record when they return.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use podium_api::authentication::tokens::{self, StoredKey};
use podium_api::host_traits::{IdSource as _, SystemIds};
use podium_api::key_rotation::{RotationInputs, RotationRing, RotationStep};
use podium_api::{Pipeline, User, key_watch, step_executor};
use podium_store::{Guard, Operation, Outcome, Record, Revision, Transaction, TransactionId, View};
use podium_types::kind::resources;
use podium_types::{ObjectKey, namespace, object};
use serde_json::Value;
use tokio::time::Instant;

use super::root::RootCa;
use super::trust_bundle::{self, PublishedKeys};
use super::{CLUSTER, CaPurpose, Roots, bundle, front_proxy};

const DAY_SECONDS: i64 = 24 * 3600;
/// Rotation period of the token-signing key.
const TOKEN_KEY_SECONDS: i64 = 90 * DAY_SECONDS;
/// How long a retired key stays trusted: the maximum token lifetime, plus a day for clock skew.
pub(super) const TOKEN_OVERLAP_SECONDS: i64 = tokens::SECONDS_MAX + DAY_SECONDS;
/// Time allowed for a change to reach every voter, healthy node and pod volume. This normally takes under a second.
const PROPAGATION_DELAY: Duration = Duration::from_secs(10);
/// Reconcile intervals with and without a pending phase change. Polling is cheap and tolerates clock jumps.
const RECONCILE_INTERVALS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));

/// The key rotation controller.
pub struct RotationController {
    pipeline: Pipeline,
    /// Automatic rotation period of token-signing keys.
    period: Option<i64>,
    pub(super) spread: Duration,
    /// For each record with a pending phase change: the published revision and the time of publication.
    published_at: BTreeMap<Arc<str>, (Revision, Instant)>,
}

impl RotationController {
    /// Creates the controller. `by_itself` enables automatic rotation of token-signing keys. It must be off if a third party serves a copy
    /// of the keys.
    pub fn new(pipeline: Pipeline, by_itself: bool) -> Self {
        let period = by_itself.then_some(TOKEN_KEY_SECONDS);
        Self { pipeline, period, spread: PROPAGATION_DELAY, published_at: BTreeMap::new() }
    }

    /// Runs the controller whenever this member is the leader.
    pub fn run(mut self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (store, bundle) =
                (Arc::clone(self.pipeline.store()), trust_bundle::key().storage_key());
            let followed = [CLUSTER.key, front_proxy::PURPOSE.key, tokens::KEY, &bundle];
            loop {
                let standing = store.standing();
                if !standing.leads {
                    self.published_at.clear();
                    store.standing_other_than(standing).await;
                    continue;
                }
                let seen = store.local().revision();
                let waits = self.reconcile(standing.term).await;
                tokio::select! {
                    () = tokio::time::sleep(if waits { RECONCILE_INTERVALS.0 } else { RECONCILE_INTERVALS.1 }) => {}
                    () = key_watch::of(&*store, &followed, seen) => {}
                }
            }
        })
    }

    /// Runs one reconcile pass. Returns whether work is still pending.
    pub(super) async fn reconcile(&mut self, term: u64) -> bool {
        let view = self.pipeline.store().local();
        let is_published = self.publish(&view).await;
        for key in [CLUSTER.key, front_proxy::PURPOSE.key, tokens::KEY] {
            let Some(record) = view.get(key) else { continue };
            let turned = match [CLUSTER, front_proxy::PURPOSE].into_iter().find(|it| it.key == key)
            {
                Some(purpose) => self.rotate_roots(purpose, record, &view),
                None => self.rotate_token_keys(record),
            };
            match turned {
                Ok(Some((turn, value))) => self.write(term, record, turn, value).await,
                Ok(None) => {}
                Err(error) => tracing::error!(key, "cannot rotate keys: {error:#}"),
            }
        }
        !is_published || !self.published_at.is_empty()
    }

    fn rotate_roots(
        &mut self,
        purpose: CaPurpose,
        record: &Record,
        view: &View,
    ) -> anyhow::Result<Option<(RotationStep, Vec<u8>)>> {
        let mut roots: Roots = serde_json::from_slice(&record.value)?;
        let is_told = || list_stale(purpose, &roots, view).is_empty();
        let Some((turn, now)) = self.due(&roots, record, None, is_told) else { return Ok(None) };
        roots.take(turn, (now, 0), |signer| RootCa::generate(purpose, Some(signer)))?;
        Ok(Some((turn, serde_json::to_vec(&roots)?)))
    }

    fn rotate_token_keys(
        &mut self,
        record: &Record,
    ) -> anyhow::Result<Option<(RotationStep, Vec<u8>)>> {
        let mut keys = StoredKey::ring(&record.value)?;
        let Some((turn, now)) = self.due(&keys, record, self.period, || true) else {
            return Ok(None);
        };
        if turn == RotationStep::Announce {
            let store = self.pipeline.store();
            podium_api::revocations::check_expulsions_complete(&**store, &store.local())?;
        }
        keys.take(turn, (now, TOKEN_OVERLAP_SECONDS), |_| StoredKey::generate())?;
        Ok(Some((turn, StoredKey::record(keys)?)))
    }

    /// Returns the due phase change and the current time. `is_told` reports whether the key ring is published; it is called only if a phase
    /// change depends on that.
    fn due<Key>(
        &mut self,
        ring: &RotationRing<Key>,
        record: &Record,
        period: Option<i64>,
        is_told: impl FnOnce() -> bool,
    ) -> Option<(RotationStep, i64)> {
        let now = self.pipeline.now().wall.as_second();
        let plan =
            |has_spread| ring.plan(RotationInputs { now, has_propagated: has_spread, period });
        let known =
            self.published_at.remove(&record.key).filter(|(at, _)| *at == record.mod_revision);
        let turn = plan(true)?;
        if plan(false) == Some(turn)
            || known.is_some_and(|(_, since)| since.elapsed() >= self.spread)
        {
            return Some((turn, now));
        }
        let published_at =
            known.or_else(|| is_told().then(|| (record.mod_revision, Instant::now())));
        // Revision 0 never matches, so an unpublished ring also counts as pending.
        self.published_at
            .insert(Arc::clone(&record.key), published_at.unwrap_or((Revision(0), Instant::now())));
        None
    }

    async fn write(&self, term: u64, record: &Record, turn: RotationStep, value: Vec<u8>) {
        let key = Arc::clone(&record.key);
        let transaction = Transaction {
            id: TransactionId(SystemIds.random()),
            guards: vec![Guard::At(Arc::clone(&key), record.mod_revision)],
            operations: vec![Operation::Put { key: Arc::clone(&key), value: value.into() }],
        };
        match self.pipeline.store().transact_in(term, transaction).await {
            Ok(Outcome::Committed { .. }) => {
                tracing::info!(%key, ?turn, "key rotation advanced to the next phase");
            }
            // A concurrent rotation request changed the record, which triggers another pass.
            Ok(Outcome::Refused { .. }) => {}
            Err(error) => {
                tracing::debug!(%key, %error, "cannot advance the key rotation; will retry");
            }
        }
    }

    /// Publishes the trust bundle. Returns whether it is up to date.
    async fn publish(&self, view: &View) -> bool {
        let record = view.get(CLUSTER.key);
        let roots = record.and_then(|it| serde_json::from_slice::<Roots>(&it.value).ok());
        let token_keys = self.pipeline.token_keys().map(|keys| keys.ids()).unwrap_or_default();
        let published = roots.map(|it| PublishedKeys { authority_pem: bundle(&it), token_keys });
        let Some(step) = published.and_then(|it| it.step(view)) else { return true };
        let made = step_executor::make(&self.pipeline, &User::system("authority"), step).await;
        made.inspect_err(|status| {
            tracing::debug!(
                message = status.message,
                "cannot publish the CA trust bundle; will retry"
            );
        })
        .is_ok()
    }
}

/// Names the objects that should publish these roots but have others.
pub(super) fn list_stale(purpose: CaPurpose, roots: &Roots, view: &View) -> Vec<String> {
    let pem = bundle(roots);
    let lags = |namespace: &str, name: &str, field: &str| {
        let key = ObjectKey::new(resources::CONFIG_MAPS, namespace, name);
        let map: Value = serde_json::from_slice(&view.get(&key.storage_key())?.value).ok()?;
        let is_kept = map["immutable"] != true && object::deletion_timestamp(&map).is_none();
        (is_kept && map["data"][field] != pem).then(|| format!("ConfigMap {namespace}/{name}"))
    };
    if purpose.key != CLUSTER.key {
        let name = "extension-apiserver-authentication";
        return lags(namespace::SYSTEM, name, "requestheader-client-ca-file").into_iter().collect();
    }
    if PublishedKeys::of(view).is_none_or(|it| it.authority_pem != pem) {
        return vec![format!("ClusterTrustBundle {}", trust_bundle::key().name)];
    }
    let all = ObjectKey::prefix(&resources::NAMESPACES, None);
    let namespaces = view.range(&all).map(|it| serde_json::from_slice::<Value>(&it.value));
    let active = namespaces.flatten().filter(|it| object::deletion_timestamp(it).is_none());
    active.filter_map(|it| lags(object::name(&it), "kube-root-ca.crt", "ca.crt")).collect()
}
