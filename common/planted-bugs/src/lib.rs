//! Deliberate bugs that a test build can switch on, to check that the tests and the simulators detect them (mutation
//! testing).
//!
//! One Cargo feature, this crate's `enabled`, compiles in the bugs of every crate. Without it, each check is the
//! constant `false`. Shipped binaries assert at compile time that [`ENABLED`] is false.

/// Whether this build supports bug injection.
pub const ENABLED: bool = cfg!(feature = "enabled");

/// Defines a crate's injectable bugs: an enum `Bug`, and the functions `plant` and `active`.
///
/// The setting is thread-local, so parallel tests do not affect each other.
#[macro_export]
macro_rules! define {
    ($($(#[$doc:meta])* $bug:ident),* $(,)?) => {
        /// An injectable bug.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Bug {
            $($(#[$doc])* $bug,)*
        }

        impl Bug {
            pub const ALL: &'static [Self] = &[$(Self::$bug),*];
        }

        thread_local! {
            static ACTIVE: std::cell::Cell<Option<Bug>> = const { std::cell::Cell::new(None) };
        }

        /// Enables one bug, or disables all, on this thread.
        ///
        /// # Panics
        /// If a bug is given and this build does not support bug injection.
        pub fn plant(bug: Option<Bug>) {
            assert!(bug.is_none() || $crate::ENABLED, "{bug:?} needs a test build");
            ACTIVE.set(bug);
        }

        /// Whether `bug` is enabled on this thread.
        #[inline]
        #[must_use]
        pub fn active(bug: Bug) -> bool {
            $crate::ENABLED && ACTIVE.get() == Some(bug)
        }
    };
}
