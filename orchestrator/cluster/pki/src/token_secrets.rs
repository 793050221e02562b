//! Controller for Secrets of type `kubernetes.io/service-account-token` (the counterpart of kube-controller-manager's
//! token controller).
//!
//! The token has no practical expiry and is bound to its Secret, so deleting the Secret revokes it. It is reissued when
//! the signing key changes. A Secret gets its token only when its ServiceAccount exists, and from then on is deleted
//! together with that account.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::BoxFuture;
use podium_api::authentication::service_account::account_name;
use podium_api::authentication::tokens::{self, BoundObjects, Claims, Keys, ObjectRef};
use podium_api::{Pipeline, User, step_executor};
use podium_node_common::quarantine;
use podium_store::{Record, View};
use podium_types::kind::resources;
use podium_types::{ObjectKey, Propagation, Step, canonical, object};
use podium_uplink::informer::{Informer, InformerEvent};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

/// The `type` of a ServiceAccount token Secret, as a JSON string.
const TYPE: &str = r#""kubernetes.io/service-account-token""#;
const ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
/// The expiry of the tokens, 2200-01-01, in Unix seconds. Verifiers require the `exp` claim, and some store it as
/// 64-bit nanoseconds.
const EXPIRY: i64 = 7_258_118_400;
/// The delay before a full resync after a failed write.
const RETRY_DELAY: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub struct TokenController {
    pub pipeline: Pipeline,
    /// The value of `ca.crt`.
    pub root_ca_pem: String,
}

impl TokenController {
    /// Runs the controller whenever this member is the leader. Never returns.
    pub fn run(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let store = self.pipeline.store();
            loop {
                let leader_state = store.standing();
                tokio::select! {
                    () = self.reconcile_as_leader(), if leader_state.leads => {}
                    _ = store.standing_other_than(leader_state) => {}
                }
            }
        })
    }

    /// Reconciles token Secrets while this member is the leader. A changed Secret or ServiceAccount reconciles the
    /// Secrets that it affects; a relist, a change of the signing keys or a retry reconciles all.
    async fn reconcile_as_leader(&self) {
        let follow = |prefix| Informer::new(Arc::clone(self.pipeline.store()), prefix);
        let all_secrets = ObjectKey::prefix(&resources::SECRETS, None);
        let mut secrets = follow(all_secrets.clone());
        let mut accounts = follow(ObjectKey::prefix(&resources::SERVICE_ACCOUNTS, None));
        let mut keys = follow(tokens::KEY.to_owned());
        let mut retry_at = None;
        loop {
            let event = tokio::select! {
                event = secrets.next() => Some(event),
                event = accounts.next() => Some(event),
                _ = keys.next() => None,
                () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => None,
            };
            let mut prefixes = if let Some(InformerEvent::Changes(events)) = event {
                events.iter().filter_map(|event| affected_prefix(&event.key)).collect()
            } else {
                retry_at = None;
                vec![all_secrets.clone()]
            };
            prefixes.dedup();
            for prefix in prefixes {
                if !self.reconcile(&prefix).await {
                    retry_at = retry_at.or(Instant::now().checked_add(RETRY_DELAY));
                }
            }
        }
    }

    /// Reconciles the Secrets under a key prefix. Returns false if a write must be retried.
    async fn reconcile(&self, prefix: &str) -> bool {
        let view = self.pipeline.store().local();
        let plan = |record: &Arc<Record>| {
            let key = ObjectKey::parse(&record.key)?;
            quarantine::attempt("token-controller", key.clone(), || self.plan(key, record, &view))?
        };
        let steps: Vec<Step> = view.range(prefix).filter_map(plan).collect();
        let user = User::system("controller:token");
        let mut is_done = true;
        for step in steps {
            match step_executor::execute_and_report(&self.pipeline, &user, "token-controller", step)
                .await
            {
                // The watch reports a Secret that was changed or deleted.
                Err(status) if ![404, 409].contains(&status.code) => {
                    tracing::warn!("cannot update a token Secret: {}", status.message);
                    is_done = false;
                }
                _ => {}
            }
        }
        is_done
    }

    /// Returns the write that a service account token Secret needs, if any: deletion if its ServiceAccount is gone or
    /// was replaced, and otherwise an update of its token, CA certificate and namespace.
    fn plan(&self, key: ObjectKey, record: &Record, view: &View) -> Option<Step> {
        if canonical::pick(str::from_utf8(&record.value).ok()?, ["type"]) != [Some(TYPE)] {
            return None;
        }
        let secret = canonical::decode(&record.value).ok()?;
        if object::deletion_timestamp(&secret).is_some() {
            return None;
        }
        let name = object::annotation(&secret, ACCOUNT_NAME)?;
        let account = ObjectKey::new(resources::SERVICE_ACCOUNTS, &key.namespace, name);
        let account = view
            .get(&account.storage_key())
            .and_then(|record| canonical::decode(&record.value).ok());
        let recorded_account_uid =
            object::annotation(&secret, ACCOUNT_UID).filter(|uid| !uid.is_empty());
        if recorded_account_uid.is_some()
            && recorded_account_uid != account.as_ref().map(object::uid)
        {
            let uid = object::uid(&secret).to_owned();
            return Some(Step::Delete {
                key,
                uid,
                grace_seconds: None,
                propagation: Propagation::Background,
            });
        }
        let account = account?;
        let mut object = secret.clone();
        object["data"]["token"] = json!(STANDARD.encode(self.token(&secret, &account)?));
        object["data"]["ca.crt"] = json!(STANDARD.encode(&self.root_ca_pem));
        object["data"]["namespace"] = json!(STANDARD.encode(&key.namespace));
        object::set_annotation(&mut object, ACCOUNT_UID, Some(object::uid(&account)));
        if object == secret || secret["immutable"] == true {
            return None;
        }
        object::set_resource_version(&mut object, Some(record.mod_revision.0));
        Some(Step::Update { key, subresource: None, object })
    }

    /// Returns the token that the Secret should hold. A token that a user supplied in another format is kept.
    fn token(&self, secret: &Value, account: &Value) -> Option<Vec<u8>> {
        let keys = self.pipeline.token_keys()?;
        let reference = |target| ObjectRef {
            name: object::name(target).to_owned(),
            uid: object::uid(target).to_owned(),
        };
        let bound = BoundObjects {
            namespace: object::namespace(secret).to_owned(),
            secret: Some(reference(secret)),
            serviceaccount: reference(account),
            ..BoundObjects::default()
        };
        let stored = STANDARD.decode(secret["data"]["token"].as_str().unwrap_or_default()).ok()?;
        let text = String::from_utf8_lossy(&stored);
        let keeps_stored = match Keys::key_id_of(&text) {
            Some(id) => {
                let has_signing_key = keys.ids().first() == Some(&id);
                has_signing_key && keys.open(&text).is_some_and(|claims| claims.bound == bound)
            }
            None => !stored.is_empty(),
        };
        if keeps_stored {
            return Some(stored);
        }
        let issuer = &self.pipeline.config().issuer;
        let now = self.pipeline.now().wall.as_second();
        let claims = Claims {
            aud: vec![issuer.clone()],
            exp: EXPIRY,
            iat: now,
            iss: issuer.clone(),
            jti: format!("{}-{now}", object::uid(secret)),
            nbf: now,
            sub: account_name(&bound.namespace, &bound.serviceaccount.name),
            bound,
        };
        keys.sign(&claims).ok().map(String::into_bytes)
    }
}

/// Returns the key prefix of the Secrets that a change of this Secret or ServiceAccount can affect.
fn affected_prefix(storage_key: &str) -> Option<String> {
    let key = ObjectKey::parse(storage_key)?;
    if key.resource == resources::SECRETS {
        return Some(storage_key.to_owned());
    }
    Some(ObjectKey::prefix(&resources::SECRETS, Some(&key.namespace)))
}

#[cfg(test)]
mod tests {
    use podium_api::host_traits::{SystemClock, SystemIds};
    use podium_api::pipeline::Config;
    use podium_store::{EphemeralStore, StoreHandle as _, TransactionId};

    use super::*;

    #[tokio::test]
    async fn token_secret_is_updated_when_its_service_account_or_signing_key_changes() {
        let (store, clock) = (EphemeralStore::default(), Arc::new(SystemClock::default()));
        let pipeline =
            Pipeline::new(Arc::new(store.clone()), clock, Arc::new(SystemIds), Config::default());
        let controller =
            TokenController { pipeline: pipeline.clone(), root_ca_pem: "CA".to_owned() };
        let write = async |step| {
            step_executor::execute_step(&pipeline, &User::admin(), step).await.expect("written");
        };
        let replace_key = async |id| {
            let mut transaction = tokens::initial_keys(TransactionId(id)).expect("a key");
            transaction.guards.clear();
            store.submit(transaction).await.expect("stored");
        };
        let key = ObjectKey::new(resources::SECRETS, "a", "b").storage_key();
        let reconciled = async || {
            assert!(controller.reconcile(&key).await);
            store
                .local()
                .get(&key)
                .map(|it| canonical::decode(&it.value).expect("JSON")["data"].take())
        };
        let claims = |data: &Value| {
            let token = STANDARD.decode(data["token"].as_str()?).ok()?;
            pipeline.token_keys()?.open(str::from_utf8(&token).ok()?)
        };

        replace_key(1).await;
        write(Step::Create {
            resource: resources::NAMESPACES,
            object: json!({"metadata": {"name": "a"}}),
        })
        .await;
        let metadata = json!({"namespace": "a", "name": "b", "annotations": {ACCOUNT_NAME: "b"}});
        let object = json!({"metadata": metadata, "type": TYPE.trim_matches('"')});
        write(Step::Create { resource: resources::SECRETS, object }).await;
        assert_eq!(reconciled().await, Some(Value::Null), "the account does not exist yet");

        write(Step::Create {
            resource: resources::SERVICE_ACCOUNTS,
            object: json!({"metadata": metadata}),
        })
        .await;
        let data = reconciled().await.expect("a Secret");
        assert_eq!([&data["ca.crt"], &data["namespace"]], ["Q0E=", "YQ=="]);
        assert_eq!(claims(&data).expect("a valid token").sub, "system:serviceaccount:a:b");
        assert_eq!(reconciled().await, Some(data));

        replace_key(2).await;
        let reissued = claims(&reconciled().await.expect("a Secret")).expect("a valid token");
        assert_eq!(pipeline.check_token(&reissued), Ok(()));

        write(Step::Delete {
            key: ObjectKey::new(resources::SERVICE_ACCOUNTS, "a", "b"),
            uid: reissued.bound.serviceaccount.uid,
            grace_seconds: None,
            propagation: Propagation::Background,
        })
        .await;
        assert_eq!(reconciled().await, None);
    }
}
