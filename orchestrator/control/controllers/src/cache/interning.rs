//! What many objects have in common, kept once.
//!
//! The pods of one template have the same labels, the same owner and the same needs. Each object that is read looks here first, so
//! a pod costs what tells it from the others.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::object::OwnerReference;
use crate::pod::{PodClass, Spec};
use crate::selector::Labels;

/// Everything that objects share.
#[derive(Debug, Clone, Default)]
pub(crate) struct Interner {
    pub(crate) labels: Pool<Labels>,
    pub(crate) owners: Pool<Vec<OwnerReference>>,
    pub(crate) likenesses: Pool<PodClass>,
    pub(crate) specs: Pool<Spec>,
    pub(crate) names: Pool<str>,
}

/// Equal values, each kept once for as long as somebody uses it.
#[derive(Debug)]
pub(crate) struct Pool<T: ?Sized> {
    values: BTreeSet<Arc<T>>,
    /// With so many values it is time to look for those that nobody uses any more.
    sweep_at: usize,
}

/// The fewest values worth a look: below this a pool is small whatever is in it.
const FEW: usize = 64;

impl<T: ?Sized> Default for Pool<T> {
    fn default() -> Self {
        Self { values: BTreeSet::new(), sweep_at: FEW }
    }
}

impl<T: ?Sized> Clone for Pool<T> {
    fn clone(&self) -> Self {
        Self { values: self.values.clone(), sweep_at: self.sweep_at }
    }
}

impl<T: ?Sized + Ord> Pool<T> {
    /// The value that is there already, or this one from now on.
    pub(crate) fn share(&mut self, value: Arc<T>) -> Arc<T> {
        if let Some(present) = self.values.get(&value) {
            return Arc::clone(present);
        }
        if self.values.len() >= self.sweep_at {
            self.values.retain(|value| Arc::strong_count(value) > 1);
            self.sweep_at = FEW.max(self.values.len() * 2);
        }
        self.values.insert(Arc::clone(&value));
        value
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{FEW, Pool};

    #[test]
    fn equal_values_are_kept_once_and_unused_ones_are_let_go() {
        let mut pool: Pool<str> = Pool::default();
        let first = pool.share("a".into());
        assert!(Arc::ptr_eq(&first, &pool.share("a".into())));
        for number in 0..10 * FEW {
            pool.share(number.to_string().into());
        }
        assert!(pool.values.len() <= FEW);
        assert!(Arc::ptr_eq(&first, &pool.share("a".into())));
    }
}
