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
use crate::member::MemberId;
use crate::membership_admin::{MemberChange, MembershipAdmin, MembershipSnapshot};

/// Maximum number of log entries that a member may lag and still count as caught up. Some batches are always in flight.
const LAG_MAX: u64 = 2_000;

impl<R: AsyncRuntime> MembershipAdmin for Store<R> {
    fn roll(&self) -> Option<MembershipSnapshot> {
        self.core.roll()
    }

    fn change<'a>(
        &'a self,
        roll: &'a MembershipSnapshot,
        change: MemberChange,
    ) -> BoxFuture<'a, Result<(), StoreError>> {
        self.core.change(roll, change).boxed()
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

    fn following(&self, metrics: &RaftMetrics<TypeConfig<R>>) -> BTreeSet<MemberId> {
        let (now, time_limit) =
            (R::Instant::now(), self.config.timings.election_max.saturating_mul(5));
        let last = metrics.last_log_index.unwrap_or(0);
        let answered = metrics.heartbeat.iter().flatten();
        let answers = answered
            .filter(|(_, at)| at.is_some_and(|at| now.saturating_duration_since(*at) < time_limit));
        let held = |id: &MemberId| metrics.replication.as_ref()?.get(id)?.as_ref();
        let follows = answers
            .map(|(id, _)| *id)
            .filter(|id| held(id).is_some_and(|held| held.index().saturating_add(LAG_MAX) >= last));
        follows.chain([self.member()]).collect()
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
