//! The replicated store: Raft, log, snapshots, revisions, watch.
//!
//! The only source of state in a cluster. A few members keep the same log; what the log says is
//! applied by all of them alike to a map from keys to values with one revision for the whole
//! cluster. Others see it through [`StoreHandle`]: transactions with guards, linearizable reads,
//! views of the recent past, and watches without gaps.
//!
//! ```text
//!        StoreHandle                       Transport (TLS, or the simulator's network)
//!             │                                 │
//!   Store ────┴── transact/read ──► openraft ◄──┴── Store::serve
//!     │                              │     │
//!     │ views, watches     apply ────┘     └──── append, vote
//!     ▼                      ▼                      ▼
//!   Replica (state · history · watchers)      log · vote · snapshots ──► Disk (files, or the
//!                                                                         simulator's)
//! ```
//!
//! What is promised, and where it is kept:
//! - An acknowledged transaction is durable on a majority: [`disk`]'s rules, `log`.
//! - The same transaction id is decided once: `state::outcomes`.
//! - A read is never older than what was acknowledged before it: `store::read`.
//! - A watch has no gap, or says so: `replica`.
//! - Nothing that fails its checksum is served: `format`, `log::recover`, `snapshot`.
//! - With a key, no record is on the disk in the clear, and none can be read once its key is gone: `keys`.
//! - A store that was founded anew by a survivor is never mixed with what is left of the old one: `fence`.
//! - No type of openraft is written to a disk or a wire: `format` owns frozen shapes, whose golden
//!   bytes are in `tests/golden`.
//!
//! The store has no clock, no randomness and no threads of its own: it runs on openraft's
//! `AsyncRuntime`, over the [`Disk`] and [`Transport`] it is given. [`TokioRuntime`] with
//! [`disk::os::OsDisk`] is the shipped pair; the simulator brings its own.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod config;
mod consensus;
pub mod disk;
mod encryption;
mod ephemeral;
mod epoch_fence;
mod error;
mod fatal;
mod format;
mod handle;
mod history;
mod log;
mod member;
mod membership_admin;
mod message;
mod planted_bugs;
mod record;
mod replica;
mod snapshot;
mod state;
mod store;
mod transport;
mod two_slot_file;
mod view;
mod watch;
mod watch_cache;

pub use config::{Config, LogLimits, Timings};
pub use disk::{Disk, DiskFile};
pub use encryption::{Encryption, KeyStatus, erase};
pub use ephemeral::EphemeralStore;
pub use epoch_fence::era;
pub use error::{StoreError, WatchError};
pub use handle::{LeaderState, Role, Status, StoreHandle};
pub use history::HistoryLimits;
pub use member::{FeatureLevel, Member, MemberId, Membership};
pub use membership_admin::{MemberChange, MembershipAdmin, MembershipSnapshot};
pub use openraft::AsyncRuntime;
pub use openraft::impls::TokioRuntime;
pub use planted_bugs::{Bug, Bugs, PLANTED_BUGS};
pub use record::{
    Guard, KEY_LIMIT_BYTES, OPERATION_LIMIT, Operation, Outcome, Record, Revision,
    TRANSACTION_LIMIT_BYTES, Transaction, TransactionId, VALUE_LIMIT_BYTES,
};
pub use state::Position;
pub use store::Store;
pub use transport::{Message, MessageKind, NoTransport, Transport, TransportError};
pub use view::View;
pub use watch::{EventKind, Watch, WatchEvent};
pub use watch_cache::{CacheChange, CacheUpdate, CacheWriter, NewsError, WatchCache};
