//! Leader-side implementation of Raft membership changes.

use std::collections::{BTreeMap, BTreeSet};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use openraft::metrics::RaftMetrics;
use openraft::{AsyncRuntime, ChangeMembers, Precondition, ServerState};

use super::{Core, Store, stopped, write_error};
use crate::consensus::{Term, TypeConfig, log_id, membership, position};
use crate::error::StoreError;
use crate::member::{FeatureLevel, MemberId};
use crate::membership_admin::{MemberChange, MembershipAdmin, MembershipSnapshot};

/// Maximum number of log entries that a member may lag and still count as caught up. Some batches are always in flight.
const LAG_MAX: u64 = 2_000;

impl<R: AsyncRuntime> MembershipAdmin for Store<R> {
    /// Returns the membership and the members that have caught up, or `None` if this member is not the leader.
    fn roll(&self) -> Option<MembershipSnapshot> {
        self.core.roll()
    }

    /// Applies a membership change, provided that the leader's term and the membership are still those of `observed`.
    fn change<'a>(
        &'a self,
        observed: &'a MembershipSnapshot,
        change: MemberChange,
    ) -> BoxFuture<'a, Result<(), StoreError>> {
        self.core.change(observed, change).boxed()
    }

    fn transfer_leadership(&self, to: MemberId) -> BoxFuture<'_, Result<(), StoreError>> {
        let asked = async move { self.core.raft.trigger().transfer_leader(to).await };
        asked.map(|asked| asked.map_err(|fatal| stopped(&fatal))).boxed()
    }
}

impl<R: AsyncRuntime> Core<R> {
    fn roll(&self) -> Option<MembershipSnapshot> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != ServerState::Leader {
            return None;
        }
        let stored = &metrics.membership_config;
        Some(MembershipSnapshot {
            leader: self.member(),
            term: metrics.current_term,
            membership: membership(stored.membership()),
            caught_up: self.following(&metrics),
            position: stored.log_id().as_ref().map(position),
        })
    }

    /// On a leader whose log cannot grow, transfers leadership if a quorum has stored the entries that it cannot.
    pub(super) async fn hand_over_if_full(&self) {
        if self.log.shared.space.is_full()
            && let Some(successor) = self.choose_successor()
        {
            tracing::warn!(%successor, "transferring leadership, because the log cannot grow");
            if let Err(fatal) = self.raft.trigger().transfer_leader(successor).await {
                tracing::debug!(%fatal, "cannot transfer leadership");
            }
        }
    }

    /// Returns a voter to transfer leadership to, provided that the other members which have the leader's whole log are
    /// a quorum.
    fn choose_successor(&self) -> Option<MemberId> {
        let mut snapshot = self.roll()?;
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref()?;
        snapshot.caught_up.retain(|id| {
            let last = matched.get(id).and_then(Option::as_ref).map(|last| last.index);
            *id != self.member() && last == metrics.last_log_index
        });
        let is_quorum = snapshot
            .membership
            .voters
            .iter()
            .all(|voters| voters.intersection(&snapshot.caught_up).count() > voters.len() / 2);
        if is_quorum { snapshot.successor() } else { None }
    }

    /// Returns the members that have caught up with this leader, including itself: they answered a heartbeat recently,
    /// lag by at most `LAG_MAX` entries, and support the feature level.
    fn following(&self, metrics: &RaftMetrics<TypeConfig<R>>) -> BTreeSet<MemberId> {
        let now = R::Instant::now();
        let time_limit = self.config.timings.election_max.saturating_mul(5);
        let last = metrics.last_log_index.unwrap_or(0);
        let heartbeats = metrics.heartbeat.iter().flatten();
        let recent_heartbeats = heartbeats
            .filter(|(_, at)| at.is_some_and(|at| now.saturating_duration_since(*at) < time_limit));
        let matched = |id: &MemberId| metrics.replication.as_ref()?.get(id)?.as_ref();
        let followers = recent_heartbeats.map(|(id, _)| *id).filter(|id| {
            matched(id).is_some_and(|matched| matched.index().saturating_add(LAG_MAX) >= last)
        });
        // `EVENT_REVISIONS` changes no encoding. From that level on, an earlier release acknowledges entries and only
        // stops when it applies them, so a follower must have announced the cluster's level to become a voter.
        let level = self.replica.level();
        let followers = followers.filter(|id| {
            level < FeatureLevel::EVENT_REVISIONS || self.replica.announced(*id) >= Some(level)
        });
        followers.chain([self.member()]).collect()
    }

    async fn change(
        &self,
        roll: &MembershipSnapshot,
        change: MemberChange,
    ) -> Result<(), StoreError> {
        let change = match change {
            MemberChange::AddLearner(member) => {
                ChangeMembers::AddNodes(BTreeMap::from([(member.id, member)]))
            }
            MemberChange::RemoveLearner(member) => ChangeMembers::RemoveNodes([member].into()),
            MemberChange::SetVoters(voters) => ChangeMembers::ReplaceAllVoters(voters),
            // Any change, even an empty one, makes openraft leave joint consensus for the newer set.
            MemberChange::LeaveJoint => ChangeMembers::AddVoterIds(BTreeSet::new()),
        };
        let unchanged = [
            Precondition::CommittedLeaderId { committed_leader_id: Term::new(roll.term) },
            Precondition::LastMembershipLogId { last_membership_log_id: roll.position.map(log_id) },
        ];
        let changed = self.raft.change_membership_if(change, false, unchanged);
        match R::timeout(self.config.timings.request, changed).await {
            Ok(changed) => changed.map(drop).map_err(|error| write_error::<R>(&error)),
            Err(_) => Err(StoreError::Timeout),
        }
    }
}
