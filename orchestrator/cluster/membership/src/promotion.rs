//! Promotes this machine from worker to Raft member (a machine with a replica of the store), or demotes it, when the
//! cluster's member list changes.
//!
//! ```text
//!  worker   is listed ──► opens a store and catches up while it keeps working ──► restarts as a member
//!  member   polls the voters ──► is no longer listed ───────────────────────────► restarts as a worker
//! ```
//!
//! A voter excluded by quorum recovery is also no longer listed. It polls as soon as its store detects the recovery.
//! The only voter needs no other member to start, so it asks its learner before it serves anything.
//!
//! Nearly every node component depends on whether the machine has a replica, so the process restarts; pods keep
//! running. A worker keeps working until it has the whole log, so its downtime is that of an ordinary restart. If it
//! restarts sooner, it starts as a worker again and resumes.
//!
//! [`podium_bootstrap::MembershipState`] decides the local transition. The leader chooses the members.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::pending;
use podium_bootstrap::{
    ClusterId, JoinResponse, LogPosition, MemberList, MembershipAction, MembershipState, StateFiles,
};
use podium_control_plane::RaftStore;
use podium_peer::{Peers, PinnedKeys};
use podium_store::{MemberId, StoreHandle as _};
use podium_uplink::worker::AnyVoter;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::bootstrap::{Listing, NodeBootstrap};
use crate::identity;
use crate::member_poll::Reply;
use crate::startup::{DeferredTransport, Options, open_store};

/// Interval for polling the Raft member list. A removed member no longer receives the log, so it must poll. Each poll
/// costs a 1 ms handshake per voter.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How long the only voter waits for its learner at startup, before the timing factor. A running one answers at once.
const LEARNER_TIMEOUT: Duration = Duration::from_secs(3);
const LEARNER_RETRY: Duration = Duration::from_millis(100);
/// Retry interval while waiting for the log or after a disk error.
const RETRY: Duration = Duration::from_secs(1);

/// Carries out this machine's promotion to Raft member and its demotion to worker.
pub struct MembershipContext {
    /// This machine's public identity key.
    pub key: Vec<u8>,
    pub cluster: ClusterId,
    /// Storage for the membership state.
    pub files: StateFiles,
    pub peers: Arc<Peers>,
    /// Routes messages from other members to the store.
    pub bootstrap: Arc<NodeBootstrap>,
    /// The store's transport to other members.
    pub transport: Arc<DeferredTransport>,
    /// Options for opening the store.
    pub options: Options,
}

impl MembershipContext {
    /// On a worker, waits for promotion to Raft member. Returns when the process must restart, with the reason.
    pub async fn wait_for_promotion(&self, mut lists: watch::Receiver<MemberList>) -> &'static str {
        let mut state = self.read().await;
        let received = lists.clone();
        loop {
            let new = tokio::select! {
                () = self.catch_up(&state, &received) => return "this machine now has a replica of the store",
                new = self.wait_for_transition(&state, &mut lists) => new,
            };
            self.persist(&new).await;
            // A store that is open under the previous member ID requires a restart.
            if state.member.is_some() {
                return "this machine's Raft membership has changed";
            }
            state = new;
        }
    }

    /// Waits for a member list that changes this machine's membership, and returns the new state.
    async fn wait_for_transition(
        &self,
        state: &MembershipState,
        lists: &mut watch::Receiver<MemberList>,
    ) -> MembershipState {
        loop {
            let action = state.transition(&self.key, &lists.borrow_and_update());
            if let MembershipAction::Take(new) | MembershipAction::Leave(new) = action {
                return new;
            }
            if lists.changed().await.is_err() {
                // The sender is gone, so the node is shutting down.
                pending::<()>().await;
            }
        }
    }

    /// On a Raft member, polls the other voters until this machine must restart, and returns the reason: it was removed
    /// from the member list, an administrator discarded its history, or its history has diverged. In the first two
    /// cases its state as a worker, with `worker_settings`, is persisted first.
    pub async fn await_demotion(
        &self,
        store: &RaftStore,
        others: &AnyVoter,
        worker_settings: JoinResponse,
    ) -> &'static str {
        let has_diverged = || store.status().role == podium_store::Role::Diverged;
        let started_diverged = has_diverged();
        let mut listing = self.bootstrap.listing.subscribe();
        loop {
            tokio::select! {
                Ok(()) = listing.changed() => {}
                () = sleep(POLL_INTERVAL) => {}
                () = self.bootstrap.await_leader_loss() => {}
                () = store.superseded() => sleep(RETRY).await,
            }
            if has_diverged() && !started_diverged {
                return "this voter's history has diverged";
            }
            // A sole member has no peer to poll, and leaving would erase a diverged history.
            let (_, applied) = store.applied_membership();
            let members = applied.members.len().max(store.status().membership.members.len());
            if members < 2 || has_diverged() {
                continue;
            }
            let is_leave_requested = *listing.borrow_and_update() == Listing::Leaving;
            let replies = self.bootstrap.poll_voters(others).await;
            for reply in &replies {
                if self.has_left(store, &reply.list, &worker_settings).await {
                    return "this machine is no longer a Raft member";
                }
                self.bootstrap.record_member_list(&reply.list);
            }
            // A voter whose cluster was rolled back to before this machine's promotion has forgotten it. This machine
            // then keeps its history until an administrator asks it to leave.
            match replies.into_iter().find(|reply| reply.has_forgotten) {
                Some(Reply { list, .. }) if is_leave_requested => {
                    self.leave(&worker_settings, &MembershipState { member: None, list }).await;
                    self.bootstrap.listing.send_replace(Listing::Left);
                    return "an administrator has discarded this voter's history";
                }
                Some(Reply { voter, .. }) => {
                    let by = self.bootstrap.name_member(&voter);
                    self.record_listing(Listing::Forgotten { by }, is_leave_requested);
                }
                None => self.record_listing(Listing::Listed, is_leave_requested),
            }
        }
    }

    /// On the only voter, finds out whether its learner has taken over by a quorum recovery. If so, persists this
    /// machine's state as a worker, and the process must restart.
    pub async fn was_replaced(
        &self,
        store: &RaftStore,
        others: &AnyVoter,
        worker_settings: &JoinResponse,
    ) -> bool {
        let status = store.status();
        if !status.membership.is_alone(status.member) || status.membership.members.len() < 2 {
            return false;
        }
        let ask_until_answered = async {
            loop {
                let replies = self.bootstrap.poll_voters(others).await;
                if !replies.is_empty() {
                    return replies;
                }
                sleep(LEARNER_RETRY).await;
            }
        };
        let limit = LEARNER_TIMEOUT.saturating_mul(self.options.timing_factor);
        for reply in timeout(limit, ask_until_answered).await.unwrap_or_default() {
            if self.has_left(store, &reply.list, worker_settings).await {
                return true;
            }
        }
        false
    }

    /// Whether this machine is no longer in the member list. If so, persists its worker state before returning.
    pub async fn has_left(
        &self,
        store: &RaftStore,
        received: &MemberList,
        worker_settings: &JoinResponse,
    ) -> bool {
        let (at, membership) = store.applied_membership();
        let mut at = LogPosition::from(at);
        let me = store.status().member;
        // If the local log already has the removal, a list at the same position must count as newer.
        if !membership.members.contains_key(&me) {
            at.index = at.index.saturating_sub(1);
        }
        let state = MembershipState { member: Some(me.0), list: MemberList::new(at, &membership) };
        // `Take` means a new member ID, so the present membership has ended in that case too.
        let (MembershipAction::Leave(state) | MembershipAction::Take(state)) =
            state.transition(&self.key, received)
        else {
            return false;
        };
        self.leave(worker_settings, &state).await;
        true
    }

    /// Records the result of a poll. A request to leave that arrived during the poll stays for the next one.
    fn record_listing(&self, result: Listing, was_requested: bool) {
        self.bootstrap.listing.send_if_modified(|listing| {
            let has_new_request = *listing == Listing::Leaving && !was_requested;
            if has_new_request || *listing == result {
                return false;
            }
            *listing = result;
            true
        });
    }

    async fn leave(&self, worker_settings: &JoinResponse, state: &MembershipState) {
        let joined = JoinResponse { voters: state.list.voters(), ..worker_settings.clone() };
        while let Err(error) = self.files.leave(&joined, state).await {
            tracing::error!("{:#}", anyhow::Error::new(error));
            sleep(RETRY).await;
        }
    }

    async fn read(&self) -> MembershipState {
        loop {
            match self.files.read_membership().await {
                Ok(state) => return state,
                Err(error) => tracing::error!("{:#}", anyhow::Error::new(error)),
            }
            sleep(RETRY).await;
        }
    }

    async fn persist(&self, state: &MembershipState) {
        while let Err(error) = self.files.write_membership(state).await {
            tracing::error!("{:#}", anyhow::Error::new(error));
            sleep(RETRY).await;
        }
    }

    /// If this machine is in the member list, replicates the log as a learner. Returns once it has caught up far enough
    /// for a linearizable read, and has closed the store.
    async fn catch_up(&self, state: &MembershipState, received: &watch::Receiver<MemberList>) {
        let Some(member) = state.member.map(MemberId) else { return pending().await };
        tracing::info!(%member, "joining the Raft cluster as a learner");
        let store = loop {
            match self.open(member).await {
                Ok(store) => break store,
                Err(error) => tracing::error!("{error:#}"),
            }
            sleep(RETRY).await;
        };
        // Set only once, because another membership change restarts the process.
        let _ = self.bootstrap.learner.set(Arc::clone(&store));
        loop {
            self.pin(&store, state, &received.borrow());
            match store.read().await {
                // Entries are applied before they are durable, and the process is about to exit.
                Ok(_) => return store.shutdown().await,
                Err(error) => tracing::debug!(%error, "waiting to catch up with the Raft log"),
            }
            sleep(RETRY).await;
        }
    }

    async fn open(&self, member: MemberId) -> anyhow::Result<Arc<RaftStore>> {
        let disk = self.options.disk()?;
        let directory = self.options.identity();
        if identity::member(&directory)? != Some(member) {
            podium_store::erase(&disk).await.context("cannot erase the store directory")?;
            identity::write_member(&directory, member)?;
        }
        open_store(&self.options, disk, member, self.transport.clone()).await
    }

    /// Tells the peer transport the keys of the members that may contact this store.
    fn pin(&self, store: &RaftStore, state: &MembershipState, received: &MemberList) {
        let (at, membership) = store.applied_membership();
        let logged = MemberList::new(at.into(), &membership);
        let listed = state.allowed_peers(received, &logged).members.iter();
        let keys = listed.map(|(id, member)| (MemberId(*id), member.key.clone())).collect();
        self.peers.pin(PinnedKeys { cluster: Some(self.cluster), keys });
    }
}
