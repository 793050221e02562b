//! CA and token-signing key rotation controller. The leader advances rotations ([`podium_api::key_rotation`]) and
//! publishes the trust bundle.
//!
//! All rotation state is in the key's record, and each phase change is one compare-and-swap, so a leader failure only
//! restarts a wait. Offline machines are not awaited: they read the record when they return.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use podium_api::authentication::admin_keys;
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
use super::{CLUSTER, CaPurpose, Roots, bundle, front_proxy, published_admin_keys};

const DAY_SECONDS: i64 = 24 * 3600;
/// Rotation period of the token-signing key.
const TOKEN_KEY_SECONDS: i64 = 90 * DAY_SECONDS;
/// How long a retired key stays trusted: the maximum token lifetime, plus a day for clock skew.
pub(super) const TOKEN_OVERLAP_SECONDS: i64 = tokens::SECONDS_MAX + DAY_SECONDS;
/// Time allowed for a change to reach every voter, healthy node and pod volume. This normally takes under a second.
const PROPAGATION_DELAY: Duration = Duration::from_secs(10);
/// Reconcile interval while a phase change is pending.
const PENDING_INTERVAL: Duration = Duration::from_secs(1);
/// Reconcile interval otherwise. Polling is cheap and tolerates clock jumps.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// When a revision of a key ring was first seen to be published.
#[derive(Clone, Copy)]
struct Publication {
    revision: Revision,
    since: Instant,
}

/// A phase change that is due, and the record's value after it.
struct PhaseChange {
    step: RotationStep,
    value: Vec<u8>,
}

/// The key rotation controller.
pub struct RotationController {
    pipeline: Pipeline,
    /// Automatic rotation period of token-signing keys.
    period: Option<i64>,
    pub(super) propagation_delay: Duration,
    /// The records with a pending phase change, by store key.
    publications: BTreeMap<Arc<str>, Publication>,
}

impl RotationController {
    /// Creates the controller. `is_automatic` enables automatic rotation of token-signing keys. It must be off if a
    /// third party serves a copy of the keys.
    pub fn new(pipeline: Pipeline, is_automatic: bool) -> Self {
        let period = is_automatic.then_some(TOKEN_KEY_SECONDS);
        Self {
            pipeline,
            period,
            propagation_delay: PROPAGATION_DELAY,
            publications: BTreeMap::new(),
        }
    }

    /// Runs the controller whenever this member is the leader.
    pub fn run(mut self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let store = Arc::clone(self.pipeline.store());
            let bundle_key = trust_bundle::key().storage_key();
            let watched =
                [CLUSTER.key, front_proxy::PURPOSE.key, tokens::KEY, admin_keys::KEY, &bundle_key];
            loop {
                let leader_state = store.standing();
                if !leader_state.leads {
                    self.publications.clear();
                    store.standing_other_than(leader_state).await;
                    continue;
                }
                let revision = store.local().revision();
                let is_pending = self.reconcile(leader_state.term).await;
                let interval = if is_pending { PENDING_INTERVAL } else { IDLE_INTERVAL };
                tokio::select! {
                    () = tokio::time::sleep(interval) => {}
                    () = key_watch::of(&*store, &watched, revision) => {}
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
            let purpose =
                [CLUSTER, front_proxy::PURPOSE].into_iter().find(|purpose| purpose.key == key);
            let change = match purpose {
                Some(purpose) => self.rotate_roots(purpose, record, &view),
                None => self.rotate_token_keys(record),
            };
            match change {
                Ok(Some(change)) => self.write(term, record, change).await,
                Ok(None) => {}
                Err(error) => tracing::error!(key, "cannot rotate keys: {error:#}"),
            }
        }
        !is_published || !self.publications.is_empty()
    }

    /// Returns the CA record after its next rotation step, or `None` if no step is due.
    fn rotate_roots(
        &mut self,
        purpose: CaPurpose,
        record: &Record,
        view: &View,
    ) -> anyhow::Result<Option<PhaseChange>> {
        let mut roots: Roots = serde_json::from_slice(&record.value)?;
        let is_published = || list_stale(purpose, &roots, view).is_empty();
        let now = self.pipeline.now().wall.as_second();
        let Some(step) = self.find_due_step(&roots, record, None, now, is_published) else {
            return Ok(None);
        };
        roots.take(step, (now, 0), |signer| RootCa::generate(purpose, Some(signer)))?;
        Ok(Some(PhaseChange { step, value: serde_json::to_vec(&roots)? }))
    }

    fn rotate_token_keys(&mut self, record: &Record) -> anyhow::Result<Option<PhaseChange>> {
        let mut keys = StoredKey::ring(&record.value)?;
        let now = self.pipeline.now().wall.as_second();
        let Some(step) = self.find_due_step(&keys, record, self.period, now, || true) else {
            return Ok(None);
        };
        if step == RotationStep::Announce {
            let store = self.pipeline.store();
            podium_api::revocations::check_expulsions_complete(&**store, &store.local())?;
        }
        keys.take(step, (now, TOKEN_OVERLAP_SECONDS), |_| StoredKey::generate())?;
        Ok(Some(PhaseChange { step, value: StoredKey::record(keys)? }))
    }

    /// Returns the phase change that is due at `now`. `is_published` is called only if the change depends on the
    /// publication of the key ring.
    fn find_due_step<Key>(
        &mut self,
        ring: &RotationRing<Key>,
        record: &Record,
        period: Option<i64>,
        now: i64,
        is_published: impl FnOnce() -> bool,
    ) -> Option<RotationStep> {
        let plan = |has_propagated| ring.plan(RotationInputs { now, has_propagated, period });
        let publication = self.publications.remove(&record.key);
        let publication =
            publication.filter(|publication| publication.revision == record.mod_revision);
        // A step that is due only once the keys have propagated waits for `propagation_delay` after their publication.
        let step = plan(true)?;
        let needs_propagation = plan(false) != Some(step);
        let has_propagated = publication
            .is_some_and(|publication| publication.since.elapsed() >= self.propagation_delay);
        if !needs_propagation || has_propagated {
            return Some(step);
        }
        let publication = publication.unwrap_or_else(|| {
            // Revision 0 never matches, so an unpublished ring also counts as pending.
            let revision = if is_published() { record.mod_revision } else { Revision(0) };
            Publication { revision, since: Instant::now() }
        });
        self.publications.insert(Arc::clone(&record.key), publication);
        None
    }

    async fn write(&self, term: u64, record: &Record, PhaseChange { step, value }: PhaseChange) {
        let key = Arc::clone(&record.key);
        let transaction = Transaction {
            id: TransactionId(SystemIds.random()),
            guards: vec![Guard::At(Arc::clone(&key), record.mod_revision)],
            operations: vec![Operation::Put { key: Arc::clone(&key), value: value.into() }],
        };
        match self.pipeline.store().transact_in(term, transaction).await {
            Ok(Outcome::Committed { .. }) => {
                tracing::info!(%key, turn = ?step, "key rotation advanced to the next phase");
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
        // `reconcile` logs a record that cannot be parsed. Until it is readable, there is nothing to publish.
        let roots = view
            .get(CLUSTER.key)
            .and_then(|record| serde_json::from_slice::<Roots>(&record.value).ok());
        let Some(roots) = roots else { return true };
        let token_keys = self.pipeline.token_keys().map(|keys| keys.ids()).unwrap_or_default();
        let published = PublishedKeys { authority_pem: bundle(&roots), token_keys };
        let step = published.step(view).or_else(|| published_admin_keys::step(view));
        let Some(step) = step else { return true };
        let result =
            step_executor::execute_step(&self.pipeline, &User::system("authority"), step).await;
        if let Err(status) = &result {
            tracing::debug!(
                message = status.message,
                "cannot publish the CA trust bundle; will retry"
            );
        }
        result.is_ok()
    }
}

/// Names the objects that should publish these roots but have others.
pub(super) fn list_stale(purpose: CaPurpose, roots: &Roots, view: &View) -> Vec<String> {
    let pem = bundle(roots);
    if purpose.key != CLUSTER.key {
        let key = ObjectKey::new(
            resources::CONFIG_MAPS,
            namespace::SYSTEM,
            "extension-apiserver-authentication",
        );
        return Vec::from_iter(describe_if_stale(view, &key, "requestheader-client-ca-file", &pem));
    }
    if PublishedKeys::load(view).is_none_or(|published| published.authority_pem != pem) {
        return vec![format!("ClusterTrustBundle {}", trust_bundle::key().name)];
    }
    let prefix = ObjectKey::prefix(&resources::NAMESPACES, None);
    let mut stale = Vec::new();
    for record in view.range(&prefix) {
        // No controller can publish into a namespace that it cannot parse.
        let Ok(namespace) = serde_json::from_slice::<Value>(&record.value) else { continue };
        if object::deletion_timestamp(&namespace).is_none() {
            let key = ObjectKey::new(
                resources::CONFIG_MAPS,
                object::name(&namespace),
                "kube-root-ca.crt",
            );
            stale.extend(describe_if_stale(view, &key, "ca.crt", &pem));
        }
    }
    stale
}

/// Names the ConfigMap if it can be updated and its entry `field` differs from `pem`.
fn describe_if_stale(view: &View, key: &ObjectKey, field: &str, pem: &str) -> Option<String> {
    let config_map: Value = serde_json::from_slice(&view.get(&key.storage_key())?.value).ok()?;
    let is_updatable =
        config_map["immutable"] != true && object::deletion_timestamp(&config_map).is_none();
    let is_stale = is_updatable && config_map["data"][field] != pem;
    is_stale.then(|| format!("ConfigMap {}/{}", key.namespace, key.name))
}
