//! Deduplication (interning) of values that many objects in the controller cache have in common.
//!
//! Pods created from one template have the same labels, owner and resource requests. They share one copy of these
//! values, so each pod takes memory only for its unique fields.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::object::OwnerReference;
use crate::pod::{PodClass, Spec};
use crate::selector::Labels;

/// The interning pools.
#[derive(Debug, Clone, Default)]
pub(crate) struct Interner {
    pub(crate) labels: Pool<Labels>,
    pub(crate) owners: Pool<Vec<OwnerReference>>,
    pub(crate) pod_classes: Pool<PodClass>,
    pub(crate) specs: Pool<Spec>,
    pub(crate) names: Pool<str>,
}

/// An interning pool, which keeps one copy of each value while it is in use.
#[derive(Debug)]
pub(crate) struct Pool<T: ?Sized> {
    values: BTreeSet<Arc<T>>,
    /// The pool size that triggers the next sweep of unused values.
    sweep_at: usize,
}

/// The minimum sweep threshold; smaller pools are not worth sweeping.
const MIN_SWEEP_SIZE: usize = 64;

impl<T: ?Sized> Default for Pool<T> {
    fn default() -> Self {
        Self { values: BTreeSet::new(), sweep_at: MIN_SWEEP_SIZE }
    }
}

impl<T: ?Sized> Clone for Pool<T> {
    fn clone(&self) -> Self {
        Self { values: self.values.clone(), sweep_at: self.sweep_at }
    }
}

impl<T: ?Sized + Ord> Pool<T> {
    /// Returns the interned copy of `value`, inserting it if it is new.
    pub(crate) fn intern(&mut self, value: Arc<T>) -> Arc<T> {
        if let Some(present) = self.values.get(&value) {
            return Arc::clone(present);
        }
        if self.values.len() >= self.sweep_at {
            self.values.retain(|value| Arc::strong_count(value) > 1);
            self.sweep_at = MIN_SWEEP_SIZE.max(self.values.len() * 2);
        }
        self.values.insert(Arc::clone(&value));
        value
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{MIN_SWEEP_SIZE, Pool};

    #[test]
    fn pool_interns_equal_values_and_drops_unused_ones() {
        let mut pool: Pool<str> = Pool::default();
        let first = pool.intern("a".into());
        assert!(Arc::ptr_eq(&first, &pool.intern("a".into())));
        for number in 0..10 * MIN_SWEEP_SIZE {
            pool.intern(number.to_string().into());
        }
        assert!(pool.values.len() <= MIN_SWEEP_SIZE);
        assert!(Arc::ptr_eq(&first, &pool.intern("a".into())));
    }
}
