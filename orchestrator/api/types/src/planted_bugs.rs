//! Macro for defining deliberate bugs that a test build can switch on, to check that the tests and the cluster simulator detect them
//! (mutation testing).

/// Defines a crate's injectable bugs: an enum `Bug` and functions to enable them.
///
/// Without the crate's `planted-bugs` feature, no bug can be enabled and every check is a constant. The setting is thread-local, so
/// parallel tests do not affect each other.
#[macro_export]
macro_rules! switched_bugs {
    ($($(#[$doc:meta])* $bug:ident),* $(,)?) => {
        /// Whether this build supports bug injection.
        pub const PLANTED_BUGS: bool = cfg!(feature = "planted-bugs");

        /// An injectable bug.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Bug {
            $($(#[$doc])* $bug,)*
        }

        impl Bug {
            pub const ALL: &'static [Self] = &[$(Self::$bug),*];
        }

        #[cfg(feature = "planted-bugs")]
        mod switch {
            use std::cell::Cell;

            use super::Bug;

            thread_local! {
                static ACTIVE: Cell<Option<Bug>> = const { Cell::new(None) };
            }

            /// Enables one bug, or disables all, on this thread.
            pub fn plant(bug: Option<Bug>) {
                ACTIVE.set(bug);
            }

            /// Whether `bug` is enabled on this thread.
            #[must_use]
            pub fn active(bug: Bug) -> bool {
                ACTIVE.get() == Some(bug)
            }
        }

        #[cfg(feature = "planted-bugs")]
        pub use switch::{active, plant};

        /// Always false, because bug injection is compiled out.
        #[cfg(not(feature = "planted-bugs"))]
        #[must_use]
        pub const fn active(_: Bug) -> bool {
            false
        }
    };
}
