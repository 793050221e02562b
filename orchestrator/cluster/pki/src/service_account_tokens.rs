//! Tokens of ServiceAccounts on this node: a voter makes the keys that sign them, and every node fetches those of its pods.
//!
//! A cluster gives tokens, and mounts them into pods, from the moment at which it has keys. One that was made by a version without
//! tokens gets its keys when all of its nodes know how to mount them: a pod that has such a volume can run on no other.

use std::sync::Arc;
use std::time::Duration;

use podium_agent::{BoxFuture, PodRef, PodToken, PodTokenRequest, TokenError, TokenSource};
use podium_api::authentication::tokens::{self, KeyError};
use podium_api::client::SharedClient;
use podium_store::{StoreHandle, TransactionId, View};
use podium_types::kind::resources;
use podium_types::{ObjectKey, object};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::ca::PublishedKeys;

/// What nodes say of themselves that can mount tokens, in `status.declaredFeatures`.
pub const FEATURE: &str = "ServiceAccountTokens";
/// Until it is looked again whether all nodes know tokens.
const LOOK: Duration = Duration::from_secs(10);

/// Makes the cluster's keys for tokens unless there are some. Returns soon; where nodes do not know tokens yet, it goes on by itself.
pub async fn prepare(store: Arc<dyn StoreHandle>) {
    if !ensure_keys(&*store).await {
        tokio::spawn(async move {
            while !ensure_keys(&*store).await {
                tokio::time::sleep(LOOK).await;
            }
            tracing::info!("the cluster gives tokens of ServiceAccounts from now on");
        });
    }
}

/// Tries once; whether there are keys now.
async fn ensure_keys(store: &dyn StoreHandle) -> bool {
    if tokens::are_given(&store.local()) {
        return true;
    }
    let view = match store.read().await {
        Ok(view) if tokens::are_given(&view) => return true,
        Ok(view) => view,
        Err(error) => {
            tracing::debug!(%error, "the cluster's keys for tokens are not known yet");
            return false;
        }
    };
    if !know_tokens(&view) {
        return false;
    }
    let mut id = [0; 16];
    let made = getrandom::fill(&mut id).map_err(|_| KeyError::Made);
    let made = made.and_then(|()| tokens::beginning(TransactionId(u128::from_le_bytes(id))));
    match made {
        // If it was refused, another voter has made them.
        Ok(transaction) => store.submit(transaction).await.is_ok(),
        Err(error) => {
            tracing::error!(%error, "no tokens can be given");
            false
        }
    }
}

/// Whether every node of ours can mount tokens. One that has said nothing yet is new, and can.
fn know_tokens(view: &View) -> bool {
    let all = ObjectKey::prefix(&resources::NODES, None);
    let nodes = view.range(&all).map(|record| serde_json::from_slice::<Value>(&record.value));
    !nodes.filter_map(Result::ok).any(|node| lacks(&node, FEATURE))
}

/// Whether a Node is of a version of ours without a feature.
pub(crate) fn lacks(node: &Value, feature: &str) -> bool {
    let version = object::str_at(node, &["status", "nodeInfo", "kubeletVersion"]);
    let features = object::list_at(node, &["status", "declaredFeatures"]);
    version.is_some_and(|version| version.ends_with("+podium"))
        && !features.contains(&json!(feature))
}

/// Where the agent has its pods' tokens from.
pub struct PodTokens {
    pub client: SharedClient,
    /// Says which keys count.
    pub published: watch::Receiver<PublishedKeys>,
}

impl TokenSource for PodTokens {
    fn fetch<'a>(
        &'a self,
        pod: &'a PodRef,
        wish: &'a PodTokenRequest,
    ) -> BoxFuture<'a, Result<PodToken, TokenError>> {
        Box::pin(async move {
            let account = ObjectKey::new(
                resources::SERVICE_ACCOUNTS,
                pod.namespace.clone(),
                wish.account.clone(),
            );
            let audiences: Vec<&String> =
                Some(&wish.audience).filter(|it| !it.is_empty()).into_iter().collect();
            let bound =
                json!({"apiVersion": "v1", "kind": "Pod", "name": pod.name, "uid": pod.uid});
            let request = json!({"spec": {
                "audiences": audiences, "expirationSeconds": wish.seconds, "boundObjectRef": bound,
            }});
            let answer = self.client.token(&account, request).await;
            let answer = answer.map_err(|refusal| TokenError(refusal.message))?;
            token_of(&answer).ok_or_else(|| TokenError("the API has given no token".to_owned()))
        })
    }

    fn is_void(&self, token: &str) -> bool {
        self.published.borrow().voids(token)
    }
}

/// The voter's clock has made both times: this machine's may show another.
fn token_of(answer: &Value) -> Option<PodToken> {
    let text = object::str_at(answer, &["status", "token"])?.to_owned();
    let until = object::at(answer, &["status", "expirationTimestamp"]);
    let life =
        podium_types::time::time_of(until)?.duration_since(object::creation_timestamp(answer)?);
    Some(PodToken { text, life: Duration::try_from(life).unwrap_or_default() })
}

#[cfg(test)]
mod tests {
    use podium_api::authentication::tokens::Keys;
    use podium_store::{EphemeralStore, Operation, Transaction};

    use super::*;

    async fn put(store: &EphemeralStore, number: u128, name: &str, features: &Value) {
        let node = json!({"status": {"nodeInfo": {"kubeletVersion": "v1.37.0+podium"}, "declaredFeatures": features}});
        let key = ObjectKey::new(resources::NODES, "", name).storage_key().into();
        let operations = vec![Operation::Put { key, value: node.to_string().into_bytes().into() }];
        let transaction = Transaction { id: TransactionId(number), guards: Vec::new(), operations };
        store.submit(transaction).await.expect("committed");
    }

    #[tokio::test]
    async fn a_new_cluster_has_keys_at_once_and_the_same_for_ever() {
        let store = EphemeralStore::default();
        let keys = || store.local().get(tokens::KEY).map(|record| record.value.clone());
        let both = tokio::join!(ensure_keys(&store), ensure_keys(&store));
        assert_eq!(both, (true, true));
        let made = keys().expect("keys");
        Keys::read(&made).expect("good ones");
        assert!(ensure_keys(&store).await);
        assert_eq!(keys(), Some(made));
    }

    #[tokio::test]
    async fn an_older_cluster_gives_tokens_when_all_its_nodes_can_mount_them() {
        let store = EphemeralStore::default();
        put(&store, 1, "n1", &json!([FEATURE])).await;
        put(&store, 2, "n2", &json!(null)).await;
        assert!(!ensure_keys(&store).await);
        assert!(!tokens::are_given(&store.local()));
        put(&store, 3, "n2", &json!([FEATURE])).await;
        assert!(ensure_keys(&store).await);
    }
}
