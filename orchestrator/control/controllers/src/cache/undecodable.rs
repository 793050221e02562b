//! Handling of objects that cause a panic when the controller cache decodes or indexes them.
//!
//! Such an object stays in the cache with only its metadata, so garbage collection and namespace deletion still see it.
//! Other controllers must not mistake it for deleted, or they would release a PVC's volume or create replacement pods
//! endlessly. Any reconcile that looks the object up therefore fails, and so does every reconcile of its owner.

use std::sync::Arc;

use podium_types::ObjectKey;
use podium_types::panic_containment::{self, Panic, contain};

use super::index::Index;
use super::{Cache, ObjectEvent};
use crate::object::{Object, Typed, TypedView};
use crate::volumes::storage::find_field_error;

const COMPONENT: &str = "controller-cache";

/// Gives an object that does not fit its type the contents of its previous version. A PVC or PV keeps its own view, which
/// prevents an erasure that the previous one might allow.
fn keep_last_view(object: Object, before: Option<&Object>) -> Object {
    let lacks_view = object.decode_error.is_some() && find_field_error(&object.view).is_none();
    match before.filter(|before| lacks_view && before.uid() == object.uid()) {
        Some(before) => Object { view: before.view.clone(), ..object },
        None => object,
    }
}

impl Cache {
    /// Stores and indexes the object of an event, and returns it as cached. `None` for a deletion. If decoding or
    /// indexing panics, only its metadata is cached.
    pub(super) fn replace(
        &mut self,
        key: &Arc<ObjectKey>,
        before: Option<&Object>,
        event: &ObjectEvent,
    ) -> Option<Object> {
        self.undecodable.remove(&event.key);
        let after = event.stored.as_ref().map(|json| {
            let decode = || {
                keep_last_view(Object::decode(key, event.revision, json, &mut self.shared), before)
            };
            contain(COMPONENT, decode).unwrap_or_else(|panic| {
                self.undecodable.insert(event.key.clone(), panic);
                Object::opaque(key, event.revision, json, &mut self.shared)
            })
        });
        match &after {
            Some(after) => self.objects.insert(after.clone()),
            None => self.objects.remove(key),
        }
        if contain(COMPONENT, || self.index.replace(before, after.as_ref())).is_ok() {
            return after;
        }
        self.reindex(|index, object| index.replace(None, Some(object)));
        self.objects.get(key).cloned()
    }

    /// Rebuilds the index after a panic left it half updated. Objects for which `insert` panics keep only their
    /// metadata.
    fn reindex(&mut self, insert: impl Fn(&mut Index, &Object)) {
        loop {
            self.index = Index::default();
            let failed = self.objects.all().find_map(|object| {
                let panic = contain(COMPONENT, || insert(&mut self.index, object)).err()?;
                Some((object.clone(), panic))
            });
            let Some((object, panic)) = failed else { return };
            if let Some(panic) = self.undecodable.insert((*object.key).clone(), panic) {
                // Not even its metadata can be indexed.
                panic.resume();
            }
            self.objects.insert(Object { view: TypedView::Bare(Arc::default()), ..object });
        }
    }

    /// The typed view of an object. Fails the current reconcile if only the object's metadata is cached, after a panic.
    pub(super) fn typed<'a, T: Typed>(&self, object: &'a Object) -> Option<&'a Arc<T>> {
        let view = T::from_view(&object.view);
        if view.is_none() && object.key.resource == T::RESOURCE {
            self.require_cached(|key| *key == *object.key);
        }
        view
    }

    /// Fails the current reconcile if `owner` is not being deleted and controls an object that could not be cached
    /// because of a panic.
    pub(crate) fn require_dependents(&self, owner: &ObjectKey) {
        let owner_of = |key: &ObjectKey| self.by_uid(&self.object(key)?.metadata.controller()?.uid);
        self.require_cached(|key| {
            owner_of(key)
                .is_some_and(|controller| *controller.key == *owner && !controller.terminating())
        });
    }

    /// Fails the current reconcile if an object that `is_needed` selects could not be cached because of a panic.
    pub(super) fn require_cached(&self, is_needed: impl Fn(&ObjectKey) -> bool) {
        if let Some((_, panic)) = self.undecodable.iter().find(|(key, _)| is_needed(key))
            && panic_containment::is_contained()
        {
            Panic::clone(panic).resume();
        }
    }
}

#[cfg(test)]
mod tests {
    use podium_types::kind::resources;
    use serde_json::json;

    use super::*;
    use crate::pod::Pod;

    #[test]
    fn object_whose_indexing_panics_stays_cached_with_metadata_only() {
        panic_containment::enable();
        let key = |name: &str| ObjectKey::new(resources::PODS, "ns", name);
        let put = |name: &str, owner: &str, revision| {
            let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": owner, "uid": owner, "controller": true});
            let pod = json!({"metadata": {"uid": name, "ownerReferences": [owner]}, "spec": {"nodeName": "n"}});
            ObjectEvent::put(key(name), revision, pod.to_string().as_bytes())
        };
        let mut cache = Cache::new();
        cache.apply(&put("owner", "none", 1));
        cache.apply(&put("bad", "owner", 2));
        cache.reindex(|index, object| {
            index.replace(None, Some(object));
            assert!(object.key.name != "bad" || Pod::from_view(&object.view).is_none(), "injected");
        });
        assert_eq!(cache.pods_on("n").count(), 1);
        assert_eq!(cache.dependents("owner").count(), 1, "the garbage collector sees it");
        assert!(contain("test", || cache.get::<Pod>(&key("bad"))).is_err());
        assert!(contain("test", || cache.require_dependents(&key("owner"))).is_err());
        cache.apply(&put("bad", "owner", 3));
        assert!(cache.undecodable.is_empty() && cache.pods_on("n").count() == 2);
    }
}
