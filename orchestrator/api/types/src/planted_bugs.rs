//! Mistakes that can be turned on, to prove that tests and the simulator would find them.

/// Defines a crate's mistakes: an enum `Bug` and its switch.
///
/// Without the crate's feature `planted-bugs` nothing can be turned on and every check is a constant. The switch is per
/// thread, so tests that run side by side do not see each other's.
#[macro_export]
macro_rules! switched_bugs {
    ($($(#[$doc:meta])* $bug:ident),* $(,)?) => {
        /// Whether this build can be made to misbehave.
        pub const PLANTED_BUGS: bool = cfg!(feature = "planted-bugs");

        /// A mistake that can be turned on.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Bug {
            $($(#[$doc])* $bug,)*
        }

        impl Bug {
            /// All of them.
            pub const ALL: &'static [Self] = &[$(Self::$bug),*];
        }

        #[cfg(feature = "planted-bugs")]
        mod switch {
            use std::cell::Cell;

            use super::Bug;

            thread_local! {
                static ACTIVE: Cell<Option<Bug>> = const { Cell::new(None) };
            }

            /// Turns one mistake on, or all off, for this thread.
            pub fn plant(bug: Option<Bug>) {
                ACTIVE.set(bug);
            }

            /// Whether this one is on.
            #[must_use]
            pub fn active(bug: Bug) -> bool {
                ACTIVE.get() == Some(bug)
            }
        }

        #[cfg(feature = "planted-bugs")]
        pub use switch::{active, plant};

        /// Whether this one is on: never.
        #[cfg(not(feature = "planted-bugs"))]
        #[must_use]
        pub const fn active(_: Bug) -> bool {
            false
        }
    };
}
