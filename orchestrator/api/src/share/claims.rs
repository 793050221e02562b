//! What comes to a node with the claims of its pods ([`podium_types::node_scope::claims`]), kept true as they are bound.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use podium_store::{View, WatchEvent};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::node_scope::claims;
use serde_json::Value;

/// Storage keys.
type Keys = BTreeSet<Arc<str>>;

/// Finds the objects of a view.
pub(crate) fn lookup(view: &View) -> impl Fn(&ObjectKey) -> Option<Value> {
    |key| serde_json::from_slice(&view.get(&key.storage_key())?.value).ok()
}

/// By the storage key of each claim of the node's pods, what it brings.
#[derive(Debug, Default)]
pub(super) struct Brought(BTreeMap<Arc<str>, Keys>);

impl Brought {
    /// Everything that some claim brings.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Arc<str>> {
        self.0.values().flatten()
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        self.0.values().any(|keys| keys.contains(key))
    }

    /// Goes on with the claims among all that the node's pods name.
    pub(super) fn follow<'a>(
        &mut self,
        named: impl Iterator<Item = &'a Arc<str>>,
        node: &str,
        view: &View,
    ) {
        let prefix = ObjectKey::prefix(&resources::PERSISTENT_VOLUME_CLAIMS, None);
        let claims: Keys = named.filter(|key| key.starts_with(&prefix)).cloned().collect();
        self.0.retain(|claim, _| claims.contains(claim));
        for claim in claims {
            self.0.entry(claim).or_insert_with_key(|claim| brought(claim, node, view));
        }
    }

    /// The claims for which an event may change what they bring.
    pub(super) fn touched_by(&self, event: &WatchEvent) -> Keys {
        if self.0.is_empty() {
            return Keys::new();
        }
        let is_volume =
            event.key.starts_with(&ObjectKey::prefix(&resources::PERSISTENT_VOLUMES, None));
        let volume = event.record.as_ref().filter(|_| is_volume);
        let holder = volume.and_then(|it| claims::holder(&serde_json::from_slice(&it.value).ok()?));
        let holder = holder.map(|key| key.storage_key());
        let touched = self.0.iter().filter(|(claim, keys)| {
            **claim == event.key
                || holder.as_deref() == Some(&***claim)
                || (is_volume && keys.contains(&event.key))
        });
        touched.map(|(claim, _)| Arc::clone(claim)).collect()
    }

    /// Looks anew at what these claims bring.
    pub(super) fn renew(&mut self, claims: Keys, node: &str, view: &View) {
        for claim in claims {
            let keys = brought(&claim, node, view);
            self.0.insert(claim, keys);
        }
    }
}

fn brought(claim: &str, node: &str, view: &View) -> Keys {
    let keys = ObjectKey::parse(claim).map(|claim| claims::brought(&claim, node, &lookup(view)));
    keys.into_iter().flatten().map(|key| key.storage_key().into()).collect()
}
