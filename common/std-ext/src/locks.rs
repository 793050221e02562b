//! Locking that ignores poisoning.
//!
//! A panic is contained where it happens (docs/internals/panics.md). It must not make every later user of a lock panic
//! too.

use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

pub trait MutexExt<T: ?Sized> {
    /// Locks the mutex, even if an earlier holder has panicked.
    fn lock_unpoisoned(&self) -> MutexGuard<'_, T>;
}

pub trait RwLockExt<T: ?Sized> {
    /// Locks for reading, even if a writer has panicked.
    fn read_unpoisoned(&self) -> RwLockReadGuard<'_, T>;
    /// Locks for writing, even if an earlier writer has panicked.
    fn write_unpoisoned(&self) -> RwLockWriteGuard<'_, T>;
}

impl<T: ?Sized> MutexExt<T> for Mutex<T> {
    fn lock_unpoisoned(&self) -> MutexGuard<'_, T> {
        self.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: ?Sized> RwLockExt<T> for RwLock<T> {
    fn read_unpoisoned(&self) -> RwLockReadGuard<'_, T> {
        self.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write_unpoisoned(&self) -> RwLockWriteGuard<'_, T> {
        self.write().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locks_work_after_their_holder_has_panicked() {
        let mutex = Mutex::new(1);
        let shared = RwLock::new(2);
        let panicked = std::panic::catch_unwind(|| {
            let _guards = (mutex.lock_unpoisoned(), shared.write_unpoisoned());
            std::panic::resume_unwind(Box::new(()));
        });
        assert!(panicked.is_err() && mutex.is_poisoned() && shared.is_poisoned());
        *shared.write_unpoisoned() += *mutex.lock_unpoisoned();
        assert_eq!(*shared.read_unpoisoned(), 3);
    }
}
