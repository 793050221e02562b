//! Handler for administrators' requests to rotate the CA or keys. Any API server accepts a request and records it in
//! one transaction; [`super::rotation`] then completes the rotation.

use std::sync::Arc;

use futures::future::BoxFuture;
use podium_api::Status;
use podium_api::authentication::admin_keys::{self, AdminKeyError, Administrators};
use podium_api::authentication::client_certificate::AdminKey;
use podium_api::authentication::tokens::{self, StoredKey};
use podium_api::host_traits::{IdSource as _, SystemIds};
use podium_api::http::{Rotation, RotationRequest};
use podium_api::key_rotation::{KeyPhase, RingFull, RotationRing};
use podium_api::revocations;
use podium_store::{
    Guard, Operation, Outcome, Record, StoreHandle, Transaction, TransactionId, View,
};
use podium_types::kind::resources;
use podium_types::time::print_time;
use podium_types::{ObjectKey, object};
use serde_json::{Value, json};

use super::root::RootCa;
use super::rotation::{TOKEN_OVERLAP_SECONDS, list_stale};
use super::{CLUSTER, CaPurpose, CertificateAuthority, Roots, front_proxy};

/// The entry in `status.declaredFeatures` of nodes that support key rotation.
pub const FEATURE: &str = "KeyRotation";

/// Handles key rotation requests.
pub struct RotationHandler {
    pub store: Arc<dyn StoreHandle>,
    pub authority: Arc<CertificateAuthority>,
    /// The admin key from this machine's config.
    pub configured: AdminKey,
}

/// Store keys and their new values.
type Writes = Vec<(&'static str, Vec<u8>)>;

impl Rotation for RotationHandler {
    fn execute(&self, request: RotationRequest) -> BoxFuture<'_, Result<Value, Status>> {
        Box::pin(async move {
            let to_status = |error| Status::from_store(&error);
            let mut view = self.store.read().await.map_err(to_status)?;
            while let Some(transaction) = self.plan_transaction(&request, &view)? {
                let outcome = self.store.submit(transaction).await.map_err(to_status)?;
                view = self.store.read().await.map_err(to_status)?;
                if matches!(outcome, Outcome::Committed { .. }) {
                    tracing::info!(
                        order = describe_request(&request),
                        "key rotation request committed"
                    );
                    break;
                }
            }
            // Reload, so that this voter signs with the root that it reports.
            self.authority.reload(&*self.store);
            match request {
                RotationRequest::Renew => Ok(
                    json!({"authority": self.authority.pem(), "announced": self.authority.roots().is_rotating()}),
                ),
                _ => self.describe_keys(&view).map_err(internal),
            }
        })
    }
}

impl RotationHandler {
    /// Returns the transaction that carries out a request, guarded against concurrent changes of its records, or `None`
    /// for a request that writes nothing.
    fn plan_transaction(
        &self,
        request: &RotationRequest,
        view: &View,
    ) -> Result<Option<Transaction>, Status> {
        let now = jiff::Timestamp::now().as_second();
        let writes = match request {
            RotationRequest::List | RotationRequest::Renew => return Ok(None),
            RotationRequest::Authority { overlap } => {
                rotate_roots(view, now, overlap.map(i64::from))?
            }
            RotationRequest::Tokens { now: is_immediate } => {
                rotate_token_key(view, now, *is_immediate)?
            }
            RotationRequest::Admit { key, asker } => {
                change_administrators(view, |administrators| {
                    administrators.admit(key, asker.as_ref())
                })?
            }
            RotationRequest::KeepOnly(key) => change_administrators(view, |administrators| {
                administrators.keep_only(key, &self.configured)?;
                administrators.revoke_configured(view);
                Ok(())
            })?,
        };
        // The store has no private half of an admin key.
        let creates_secret =
            matches!(request, RotationRequest::Authority { .. } | RotationRequest::Tokens { .. });
        // An expelled machine that still replicates the store would receive the new private key.
        if creates_secret {
            revocations::check_expulsions_complete(&*self.store, view)?;
        }
        if let Some(voter) = find_older_voter(view) {
            return Err(Status::rejected(format!(
                "the voter {voter} runs a version that would keep using the old keys: upgrade the cluster first"
            )));
        }
        let guard = |key: &str| match view.get(key) {
            Some(record) => Guard::At(key.into(), record.mod_revision),
            None => Guard::Absent(key.into()),
        };
        let guards = writes.iter().map(|(key, _)| guard(key)).collect();
        let mut operations = Vec::new();
        for (key, value) in writes {
            operations.push(Operation::Put { key: key.into(), value: value.into() });
            if creates_secret {
                operations.push(Operation::Put {
                    key: revocations::format_rotation_marker(key).into(),
                    value: "{}".into(),
                });
            }
        }
        Ok(Some(Transaction { id: TransactionId(SystemIds.random()), guards, operations }))
    }

    fn describe_keys(&self, view: &View) -> anyhow::Result<Value> {
        let keys =
            view.get(tokens::KEY).map(|record| StoredKey::ring(&record.value)).transpose()?;
        let keys = keys.map(|keys| describe_ring(&keys, |key| Ok(key.id()?))).transpose()?;
        Ok(json!({
            "authority": describe_roots(CLUSTER, view)?,
            "frontProxy": describe_roots(front_proxy::PURPOSE, view)?,
            "tokens": {"keys": keys},
            "administrators": Administrators::load(view).list_valid(&self.configured, view),
            "expulsions": revocations::count_expulsions(view),
            "unreached": super::propagation::list_unreached(&*self.store, view),
        }))
    }
}

fn describe_request(request: &RotationRequest) -> &'static str {
    match request {
        RotationRequest::List | RotationRequest::Renew => "none",
        RotationRequest::Authority { overlap: Some(_) } => "rotate CA",
        RotationRequest::Authority { overlap: None } => "rotate CA immediately",
        RotationRequest::Tokens { now: false } => "rotate token-signing key",
        RotationRequest::Tokens { now: true } => "rotate token-signing key immediately",
        RotationRequest::Admit { .. } => "add admin key",
        RotationRequest::KeepOnly(_) => "revoke admin keys",
    }
}

/// Rotates both CAs, because if one is compromised, so is the other. An immediate rotation also drops a key that is
/// published but not yet signing, because it was on the same disk.
fn rotate_roots(view: &View, now: i64, overlap: Option<i64>) -> Result<Writes, Status> {
    let mut writes = Vec::new();
    for purpose in [CLUSTER, front_proxy::PURPOSE] {
        let Some(mut roots) = purpose.read(view).map_err(internal)? else { continue };
        let root = RootCa::generate(purpose, Some(&roots.signer.key)).map_err(internal)?;
        match overlap {
            Some(overlap) => roots.announce(root, now, overlap).map_err(ring_full_status)?,
            None => roots = Roots::with_single_key(root, Some(now)),
        }
        writes.push((purpose.key, serde_json::to_vec(&roots).map_err(Status::internal)?));
    }
    Ok(writes)
}

fn rotate_token_key(view: &View, now: i64, is_immediate: bool) -> Result<Writes, Status> {
    let tokens_disabled = || {
        Status::rejected(
            "this cluster issues no service account tokens until all its nodes support them",
        )
    };
    let record = view.get(tokens::KEY).ok_or_else(tokens_disabled)?;
    let mut keys = StoredKey::ring(&record.value).map_err(Status::internal)?;
    let key = StoredKey::generate().map_err(Status::internal)?;
    if is_immediate {
        keys = RotationRing::with_single_key(key, Some(now));
    } else {
        keys.announce(key, now, TOKEN_OVERLAP_SECONDS).map_err(ring_full_status)?;
    }
    Ok(vec![(tokens::KEY, StoredKey::record(keys).map_err(Status::internal)?)])
}

fn change_administrators(
    view: &View,
    change: impl FnOnce(&mut Administrators) -> Result<(), AdminKeyError>,
) -> Result<Writes, Status> {
    let mut administrators = Administrators::load_for_update(view).map_err(Status::internal)?;
    change(&mut administrators).map_err(|error| Status::not_allowed(&error.to_string()))?;
    Ok(vec![(admin_keys::KEY, serde_json::to_vec(&administrators).map_err(Status::internal)?)])
}

/// Finds a voter whose version does not support rotation. Such a voter loads the CA only at startup and trusts only its
/// configured admin key.
fn find_older_voter(view: &View) -> Option<String> {
    // The API server stores only valid JSON, so no object is skipped.
    let parse = |record: &Arc<Record>| serde_json::from_slice::<Value>(&record.value).ok();
    let is_voter = |name: &str| {
        let record = view.get(&ObjectKey::new(resources::MACHINES, "", name).storage_key());
        record.and_then(parse).is_some_and(|machine| machine["status"]["voter"] == true)
    };
    let prefix = ObjectKey::prefix(&resources::NODES, None);
    let mut nodes = view.range(&prefix).filter_map(parse);
    let node = nodes.find(|node| {
        crate::service_account_tokens::lacks_feature(node, FEATURE) && is_voter(object::name(node))
    })?;
    Some(object::name(&node).to_owned())
}

fn describe_roots(purpose: CaPurpose, view: &View) -> anyhow::Result<Value> {
    let Some(roots) = purpose.read(view)? else { return Ok(Value::Null) };
    let stale = list_stale(purpose, &roots, view);
    Ok(json!({
        "keys": describe_ring(&roots, RootCa::fingerprint)?,
        "waitsFor": roots.is_rotating().then(|| stale.first()),
        "stale": stale,
        "leadsOn": roots.entries().all(|entry| entry.key.can_cross_sign()),
    }))
}

fn describe_ring<Key>(
    ring: &RotationRing<Key>,
    id: impl Fn(&Key) -> anyhow::Result<String>,
) -> anyhow::Result<Vec<Value>> {
    let format_time = |second: i64| jiff::Timestamp::from_second(second).ok().map(print_time);
    let describe = |key: &Key, stage: KeyPhase| {
        let (stage, since, until) = match stage {
            KeyPhase::Announced { since, .. } => ("Announced", format_time(since), None),
            KeyPhase::Signs { since } => ("Signs", since.and_then(format_time), None),
            KeyPhase::Retired { until } => ("Retired", None, format_time(until)),
        };
        Ok(json!({"id": id(key)?, "stage": stage, "since": since, "until": until}))
    };
    ring.entries().map(|entry| describe(&entry.key, entry.stage)).collect()
}

fn internal(error: anyhow::Error) -> Status {
    Status::internal(format!("{error:#}"))
}

fn ring_full_status(error: RingFull) -> Status {
    Status::rejected(error.to_string())
}
