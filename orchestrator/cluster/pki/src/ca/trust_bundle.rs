//! The ClusterTrustBundle that publishes the cluster's CA certificates and token key IDs. The leader maintains it and
//! every node receives it.
//!
//! A worker thus learns of a new CA like any other object, however long it was offline, from voters authenticated by
//! their identity keys. Pods may mount the bundle. The signer name is the standard Kubernetes one.

use std::sync::Arc;

use podium_api::authentication::tokens::Keys;
use podium_api::key_watch;
use podium_store::{StoreHandle, View};
use podium_types::kind::resources;
use podium_types::{ObjectKey, Step, object};
use serde_json::{Value, json};
use tokio::sync::watch;

const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";
const NAME: &str = "kubernetes.io:kube-apiserver-serving:podium";
/// Annotation with the comma-separated IDs of valid token-signing keys.
const TOKEN_KEYS: &str = "podium.dev/token-keys";

/// The contents of the trust bundle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublishedKeys {
    /// Trusted root certificates, the signing root first.
    pub authority_pem: String,
    /// The IDs of the valid token-signing keys. Empty if unknown.
    pub(super) token_keys: Vec<String>,
}

impl PublishedKeys {
    /// The initial value, before cluster state is available.
    pub fn initial(authority_pem: &str) -> Self {
        Self { authority_pem: authority_pem.to_owned(), token_keys: Vec::new() }
    }

    /// Watches the trust bundle, using this value until one is found.
    pub fn follow(self, state: Arc<dyn StoreHandle>) -> watch::Receiver<Self> {
        let (sender, receiver) = watch::channel(Self::load(&state.local()).unwrap_or(self));
        tokio::spawn(async move {
            let storage_key = key().storage_key();
            loop {
                let view = podium_uplink::informer::wait_for_sync(&*state).await;
                let revision = view.revision();
                let latest = Self::load(&view);
                drop(view);
                if let Some(latest) = latest.filter(|latest| *latest != *sender.borrow()) {
                    sender.send_replace(latest);
                }
                key_watch::of(&*state, &[&storage_key], revision).await;
            }
        });
        receiver
    }

    /// Whether the token's signing key is no longer valid.
    pub(crate) fn is_revoked(&self, token: &str) -> bool {
        !self.token_keys.is_empty()
            && Keys::key_id_of(token).is_some_and(|key| !self.token_keys.contains(&key))
    }

    /// Returns the write that brings the ClusterTrustBundle up to date, if one is needed.
    pub(super) fn step(&self, view: &View) -> Option<Step> {
        let annotations = json!({TOKEN_KEYS: self.token_keys.join(",")});
        match Self::load(view) {
            Some(current) if current == *self => None,
            Some(_) => {
                let spec = json!({"trustBundle": self.authority_pem});
                let patch = json!({"metadata": {"annotations": annotations}, "spec": spec});
                Some(Step::Patch { key: key(), subresource: None, patch })
            }
            None => Some(Step::Create {
                resource: resources::CLUSTER_TRUST_BUNDLES,
                object: json!({
                    "apiVersion": "certificates.k8s.io/v1", "kind": "ClusterTrustBundle",
                    "metadata": {"name": NAME, "annotations": annotations},
                    "spec": {"signerName": SIGNER, "trustBundle": self.authority_pem},
                }),
            }),
        }
    }

    pub(super) fn load(view: &View) -> Option<Self> {
        let bundle: Value = serde_json::from_slice(&view.get(&key().storage_key())?.value).ok()?;
        let keys = object::str_at(&bundle, &["metadata", "annotations", TOKEN_KEYS]);
        Some(Self {
            authority_pem: object::str_at(&bundle, &["spec", "trustBundle"])?.to_owned(),
            token_keys: keys.unwrap_or_default().split_terminator(',').map(str::to_owned).collect(),
        })
    }
}

pub(super) fn key() -> ObjectKey {
    ObjectKey::new(resources::CLUSTER_TRUST_BUNDLES, "", NAME)
}
