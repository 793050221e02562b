//! Bugs that test builds can switch on in the store, to check that the simulator detects them (mutation testing).
//!
//! They need the cargo feature `planted-bugs`, which production binaries must not enable: in a release build `node` asserts that
//! [`PLANTED_BUGS`] is false. Without the feature, [`Bugs`] is empty and every check compiles to `false`. Bugs are selected per value, so
//! one process can run a correct and a faulty cluster side by side.

/// Defines `PLANTED_BUGS`, the enum `Bug` and the set `Bugs` for the calling crate, gated by its feature `planted-bugs`.
#[macro_export]
macro_rules! planted_bugs {
    ($($(#[$doc:meta])* $bug:ident = $name:literal),* $(,)?) => {
        /// Whether this build supports injected bugs.
        pub const PLANTED_BUGS: bool = cfg!(feature = "planted-bugs");

        /// An injectable bug.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u32)]
        pub enum Bug {
            $($(#[$doc])* $bug,)*
        }

        impl Bug {
            /// Every injectable bug.
            pub const ALL: &'static [Self] = &[$(Self::$bug),*];

            /// Returns the bug's command-line name.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$bug => $name,)*
                }
            }
        }

        /// A set of enabled bugs. Always empty unless the build supports them.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
        pub struct Bugs {
            #[cfg(feature = "planted-bugs")]
            bits: u32,
        }

        impl Bugs {
            /// The empty set.
            pub const NONE: Self = Self {
                #[cfg(feature = "planted-bugs")]
                bits: 0,
            };

            /// Enables exactly one bug.
            #[cfg(feature = "planted-bugs")]
            #[must_use]
            pub fn only(bug: Bug) -> Self {
                Self { bits: 1 << bug as u32 }
            }

            /// Whether this bug is enabled.
            #[cfg(feature = "planted-bugs")]
            pub(crate) fn has(self, bug: Bug) -> bool {
                self.bits & (1 << bug as u32) != 0
            }

            /// Always false in this build.
            #[cfg(not(feature = "planted-bugs"))]
            #[allow(clippy::unused_self)]
            pub(crate) const fn has(self, _: Bug) -> bool {
                false
            }
        }
    };
}

planted_bugs! {
    /// Log records count as durable before they were synced.
    AcknowledgeBeforeSync = "acknowledge_before_sync",
    /// A linearizable read returns the locally applied state.
    StaleRead = "stale_read",
    /// Every seventh event never reaches a watcher.
    LostWatchEvent = "lost_watch_event",
    /// Two transactions of one batch share a revision.
    ReusedRevision = "reused_revision",
    /// Outcomes are not recorded, so a retried transaction is applied twice.
    ForgottenTransactionId = "forgotten_transaction_id",
    /// `Guard::At` passes whenever the key exists.
    SkipGuard = "skip_guard",
    /// A torn record at the end of the log is kept, and later records are appended after it.
    TornTailKept = "torn_tail_kept",
    /// A vote is answered before it is durable.
    VoteNotSynced = "vote_not_synced",
    /// Every sixteenth key is left out of a snapshot.
    SnapshotDropsKey = "snapshot_drops_key",
    /// A member adopts a later recovery epoch from a message.
    FollowLaterEra = "follow_later_era",
}
