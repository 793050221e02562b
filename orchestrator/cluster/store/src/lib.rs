//! Replicated key-value store (the counterpart of etcd): Raft, write-ahead log, snapshots, revisions and watches.
//!
//! It is the cluster's only source of state. A few members replicate one log and apply it deterministically to a
//! key-value map with a cluster-wide revision. Clients use [`StoreHandle`]: transactions with preconditions (guards),
//! linearizable reads, views of recent revisions and gap-free watches.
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
//! Guarantees, and where they are implemented:
//! - An acknowledged transaction is durable on a majority: the [`disk`] contract, `log`.
//! - A transaction ID is applied only once: `state::outcomes`.
//! - A read reflects everything acknowledged before it: `store`.
//! - A watch either has no gaps or fails: `replica`.
//! - Data that fails its checksum is never served: `format`, `log::recover`, `snapshot`.
//! - With encryption, no record is on disk in plaintext, and none is readable once its key is erased: `encryption`.
//! - A recovered store never mixes with members of the old cluster: `epoch_fence`.
//! - No openraft type is serialized: `format` defines stable types, with golden bytes in `tests/golden`.
//!
//! The store has no clock, randomness or threads of its own. It runs on openraft's `AsyncRuntime`, over an injected
//! [`Disk`] and [`Transport`]. Production uses [`TokioRuntime`] and [`disk::os::OsDisk`]; the simulator has its own.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

mod config;
mod consensus;
pub mod disk;
mod divergence;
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
pub mod planted_bugs;
mod quarantine;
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
pub use record::{
    Guard, KEY_LIMIT_BYTES, OPERATION_LIMIT, Operation, Outcome, Record, Revision,
    TRANSACTION_LIMIT_BYTES, Transaction, TransactionId, VALUE_LIMIT_BYTES,
};
pub use state::Position;
pub use store::Store;
pub use transport::{Message, MessageKind, NoTransport, Transport, TransportError};
pub use view::View;
pub use watch::{EventKind, Watch, WatchEvent};
pub use watch_cache::{CacheChange, CacheUpdate, CacheUpdateError, CacheWriter, WatchCache};
