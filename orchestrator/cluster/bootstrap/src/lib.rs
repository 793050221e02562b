//! Cluster bootstrap and join (the counterpart of kubeadm init and join). [`decision`] decides and [`Bootstrapper`]
//! executes.
//!
//! ```text
//!   HelloSource ── hellos ──► Bootstrapper ── hello, proposals, join ──► BootstrapPeers
//!                               │  ▲
//!                   StateFiles ◄┘  └── proposals from peers
//! ```
//!
//! Each machine has one [`Bootstrapper`], which keeps its decision inputs, its disk and its announcements consistent.
//! The node and the simulator run the same code and inject time, sessions and the store through [`Host`],
//! [`HelloSource`] and [`BootstrapPeers`]. The crate has no runtime, clock or randomness of its own. The API assigns a
//! machine's name and pod CIDR.
//!
//! # Invariants
//!
//! - A machine's acceptance of the initial members is on disk before it is announced or acknowledged: [`StateFiles`].
//! - The membership state changes under one lock, held from the decision until the write is durable. The crate's
//!   futures are therefore not cancellation-safe: dropping one leaves the disk out of step with the process.

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]

pub mod decision;
mod driver;
mod membership;
pub mod planted_bugs;
mod state_files;

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use futures::future::BoxFuture;
use podium_store::StoreError;

pub use decision::{
    BootstrapState, ClusterId, Fingerprint, Hello, HelloSequence, HelloTracker, JoinResponse,
    MachineIdentity, MemberSet, Quorum, ReceivedHello, RejectReason, conflict, quorum,
};
pub use driver::{Bootstrapper, FormationConfig, ProposalError, ReconcileResult, members};
pub use membership::{ListedMember, LogPosition, MemberList, MembershipAction, MembershipState};
pub use state_files::StateFiles;

/// The latest status message (hello) from each peer, by the peer's key.
pub type Hellos = BTreeMap<Fingerprint, ReceivedHello>;

/// Injected dependencies: clock, randomness and store.
pub trait Host: Send + Sync {
    /// Returns the current time on the monotonic clock.
    fn now(&self) -> Duration;

    /// Sleeps on the monotonic clock.
    fn sleep(&self, span: Duration) -> BoxFuture<'static, ()>;

    /// Generates a random cluster ID.
    fn new_cluster_id(&self) -> io::Result<ClusterId>;

    /// Initialises the store with exactly the [`members`] of this set.
    fn initialise<'a>(&'a self, set: &'a MemberSet) -> BoxFuture<'a, Result<(), StoreError>>;
}

/// A source of the status messages (hellos) that peers send.
pub trait HelloSource: Send + Sync {
    /// Returns the latest status message (hello) from each peer that has had a session with this machine.
    fn latest_hellos(&self) -> Hellos;

    /// Resolves when a peer's status message next changes after this call.
    fn changed(&self) -> BoxFuture<'static, ()>;
}

/// Outbound communication with peers.
pub trait BootstrapPeers: Send + Sync {
    /// Sets the status message (hello) that this machine sends to its peers.
    fn publish_hello(&self, hello: Hello);

    /// Asks a machine to accept a set of initial members.
    fn propose(
        &self,
        to: Fingerprint,
        set: MemberSet,
    ) -> BoxFuture<'_, Result<(), PeerRequestError>>;

    /// Sends a join request to a machine.
    fn join(
        &self,
        to: Fingerprint,
        me: MachineIdentity,
    ) -> BoxFuture<'_, Result<JoinResponse, PeerRequestError>>;

    /// Returns the latest error from communicating with peers, if it still recurs.
    fn last_error(&self) -> Option<String>;

    /// Sets the problem shown on the console, or clears it.
    fn report_problem(&self, line: Option<String>);
}

/// The end of the messages about a machine that lacks the voter token. It follows the machine's description.
pub const UNPROVEN_VOTER_TOKEN: &str = "does not prove this machine's cluster.voterToken: its token is different or missing, or it runs an older version";

/// The reason why a proposal or a join request to a peer failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerRequestError {
    #[error("there is no session to the peer")]
    NoSession,
    #[error("the contacted machine {UNPROVEN_VOTER_TOKEN}")]
    UnprovenVoterToken,
    /// The peer's own message.
    #[error("{0}")]
    Refused(String),
}

/// A fatal bootstrap error. Restarting the process reloads the state from disk.
#[derive(Debug, thiserror::Error)]
pub enum FormError {
    /// The disk failed.
    #[error("cannot {what} the file {file}")]
    Disk {
        /// The failed operation.
        what: &'static str,
        file: &'static str,
        #[source]
        source: io::Error,
    },
    /// A file is corrupt.
    #[error("cannot parse the file {file}: {reason}")]
    Unreadable { file: &'static str, reason: String },
    /// The files contradict each other.
    #[error("{0}")]
    Contradiction(String),
    #[error("cannot initialise the cluster store")]
    Store(#[from] StoreError),
    #[error("cannot generate a random cluster ID")]
    Random(#[source] io::Error),
}
