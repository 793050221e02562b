//! Shortens Raft leader failover by letting the voters start elections in a fixed order.
//!
//! After the leader's lease expires, openraft waits a random time to avoid split votes, which would dominate write
//! downtime. Here voters instead campaign in ID order, timed from the last heartbeat, which all received at nearly the
//! same time. The first live voter with a complete log wins.
//!
//! ```text
//!  last heartbeat      lease expires    1st   2nd   3rd voter               openraft's random timeout
//!  ───┼──────────────────────┼───────────┼─────┼─────┼──── … ───────────────┼──────────────────────────┼──►
//! ```
//!
//! This module only chooses the time. openraft runs a pre-vote, which changes nothing until a majority reports neither
//! a live leader nor a longer log. Its random timeout remains the fallback.

use std::sync::Weak;

use openraft::AsyncRuntime;
use openraft::async_runtime::{Instant as _, WatchReceiver as _};
use podium_std_ext::MutexExt as _;

use super::Core;

/// Starts elections, in a fixed order among the voters, when the leader is silent. Runs for as long as the member does.
pub(super) async fn campaign_in_order<R: AsyncRuntime>(core: Weak<Core<R>>) {
    let turn = || Some(core.upgrade()?.turn());
    while let Some(at) = turn() {
        R::sleep_until(at).await;
        let Some(core) = core.upgrade().filter(|core| core.replica.closed().is_none()) else {
            return;
        };
        if core.turn() <= at {
            core.campaign().await;
        }
    }
}

/// Campaigns until term 1 has a leader or is over. Each voter votes for itself when it initialises, so that election
/// usually fails.
pub(super) async fn resolve_split_vote<R: AsyncRuntime>(core: Weak<Core<R>>) {
    while let Some(pause) = core.upgrade().map(|core| core.config.timings.heartbeat) {
        R::sleep(pause).await;
        let undecided =
            core.upgrade().filter(|core| core.ballot().term <= 1 && core.leader().is_none());
        let Some(core) = undecided else { return };
        if core.raft.trigger().elect(true).await.is_err() {
            return;
        }
    }
}

impl<R: AsyncRuntime> Core<R> {
    /// Records contact with the leader.
    pub(super) fn record_leader_contact(&self) {
        *self.last_contact.lock_unpoisoned() = R::Instant::now();
    }

    /// Returns when this member may start an election if the leader stays silent.
    #[allow(
        clippy::arithmetic_side_effects,
        reason = "configured timings, times the number of voters"
    )]
    fn turn(&self) -> R::Instant {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let voters = metrics.membership_config.voter_ids();
        let before = voters
            .take_while(|id| *id != metrics.id)
            .filter(|id| Some(*id) != metrics.current_leader)
            .count();
        // One slot is long enough for a candidate to win or lose.
        let (timings, slots) = (&self.config.timings, before as u32 + 1);
        let heard = *self.last_contact.lock_unpoisoned();
        heard + timings.election_max + timings.heartbeat / 2 * slots
    }

    /// Starts an election, once per leader timeout. If no leader is known, an election is already running and is left
    /// to openraft.
    async fn campaign(&self) {
        self.record_leader_contact();
        let may_lead =
            !self.is_damaged() && !self.fence.is_probing() && !self.log.shared.space.is_full();
        let follows = self.leader().is_some_and(|leader| leader != self.member());
        if may_lead
            && follows
            && let Err(fatal) = self.raft.trigger().elect(true).await
        {
            tracing::debug!(%fatal, "cannot start a Raft election");
        }
    }
}
