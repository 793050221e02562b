//! ServiceAccount tokens: the control-plane machines create the signing keys, and each node fetches its pods' tokens
//! (TokenRequest).
//!
//! A cluster issues and mounts tokens as soon as it has signing keys. A cluster created by a version without tokens
//! gets keys only when all nodes can mount them, because a pod with a token volume cannot run on a node without that
//! support.

use std::sync::Arc;
use std::time::Duration;

use podium_agent::{BoxFuture, PodRef, PodToken, PodTokenRequest, TokenError, TokenSource};
use podium_api::authentication::tokens;
use podium_api::client::SharedClient;
use podium_std_ext::draw_unique;
use podium_store::{StoreHandle, TransactionId, View};
use podium_types::kind::resources;
use podium_types::{ObjectKey, object};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::ca::PublishedKeys;

/// The entry in `status.declaredFeatures` of nodes that can mount tokens.
pub const FEATURE: &str = "ServiceAccountTokens";
/// Interval between checks that all nodes support tokens.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Creates the token-signing keys if needed. Returns promptly, and retries in the background while some nodes lack
/// support.
pub async fn prepare(store: Arc<dyn StoreHandle>) {
    if !ensure_keys(&*store).await {
        tokio::spawn(async move {
            while !ensure_keys(&*store).await {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            tracing::info!("the cluster now issues ServiceAccount tokens");
        });
    }
}

/// Makes one attempt. Returns whether the keys exist.
async fn ensure_keys(store: &dyn StoreHandle) -> bool {
    if tokens::are_enabled(&store.local()) {
        return true;
    }
    let view = match store.read().await {
        Ok(view) if tokens::are_enabled(&view) => return true,
        Ok(view) => view,
        Err(error) => {
            tracing::debug!(%error, "cannot read the token-signing keys; will retry");
            return false;
        }
    };
    if !nodes_support_tokens(&view) {
        return false;
    }
    match tokens::initial_keys(TransactionId(draw_unique())) {
        // A failed guard means that another voter created the keys.
        Ok(transaction) => store.submit(transaction).await.is_ok(),
        Err(error) => {
            tracing::error!(%error, "cannot generate the token-signing keys");
            false
        }
    }
}

/// Whether every Podium node can mount ServiceAccount tokens. A Node without status is new, so it counts as able to.
fn nodes_support_tokens(view: &View) -> bool {
    let prefix = ObjectKey::prefix(&resources::NODES, None);
    let nodes = view.range(&prefix).map(|record| serde_json::from_slice::<Value>(&record.value));
    !nodes.filter_map(Result::ok).any(|node| lacks_feature(&node, FEATURE))
}

/// Whether a Node runs a Podium version that lacks the feature.
pub(crate) fn lacks_feature(node: &Value, feature: &str) -> bool {
    let version = object::str_at(node, &["status", "nodeInfo", "kubeletVersion"]);
    let features = object::list_at(node, &["status", "declaredFeatures"]);
    version.is_some_and(|version| version.ends_with("+podium"))
        && !features.contains(&json!(feature))
}

/// The node agent's source of pod tokens.
pub struct PodTokens {
    pub client: SharedClient,
    /// Lists the valid signing keys.
    pub published: watch::Receiver<PublishedKeys>,
}

impl TokenSource for PodTokens {
    fn fetch<'a>(
        &'a self,
        pod: &'a PodRef,
        token_request: &'a PodTokenRequest,
    ) -> BoxFuture<'a, Result<PodToken, TokenError>> {
        Box::pin(async move {
            let account = ObjectKey::new(
                resources::SERVICE_ACCOUNTS,
                pod.namespace.clone(),
                token_request.account.clone(),
            );
            let mut audiences = Vec::new();
            if !token_request.audience.is_empty() {
                audiences.push(&token_request.audience);
            }
            let bound =
                json!({"apiVersion": "v1", "kind": "Pod", "name": pod.name, "uid": pod.uid});
            let request = json!({"spec": {
                "audiences": audiences, "expirationSeconds": token_request.seconds, "boundObjectRef": bound,
            }});
            let response = self.client.token(&account, request).await;
            let response = response.map_err(|status| TokenError(status.message))?;
            parse_token(&response)
                .ok_or_else(|| TokenError("the TokenRequest response contains no token".to_owned()))
        })
    }

    fn is_revoked(&self, token: &str) -> bool {
        self.published.borrow().is_revoked(token)
    }
}

/// Parses the token. Its lifetime is the difference of two voter timestamps, because the local clock may differ.
fn parse_token(response: &Value) -> Option<PodToken> {
    let text = object::str_at(response, &["status", "token"])?.to_owned();
    let until = object::at(response, &["status", "expirationTimestamp"]);
    let lifetime =
        podium_types::time::time_of(until)?.duration_since(object::creation_timestamp(response)?);
    Some(PodToken { text, lifetime: Duration::try_from(lifetime).unwrap_or_default() })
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
    async fn new_cluster_creates_signing_keys_exactly_once() {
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
    async fn upgraded_cluster_issues_tokens_once_all_nodes_support_them() {
        let store = EphemeralStore::default();
        put(&store, 1, "n1", &json!([FEATURE])).await;
        put(&store, 2, "n2", &json!(null)).await;
        assert!(!ensure_keys(&store).await);
        assert!(!tokens::are_enabled(&store.local()));
        put(&store, 3, "n2", &json!([FEATURE])).await;
        assert!(ensure_keys(&store).await);
    }
}
