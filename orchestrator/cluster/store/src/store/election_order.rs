//! Who asks for votes when the leader has fallen silent, and when.
//!
//! Openraft has each voter wait for a random time once the leader's lease is over, so that seldom two ask at once and divide the
//! votes between them. It would be the longest part of the time in which nobody can write. Here they ask in turns instead, by their ids
//! and counted from when they last heard the leader, which all of them did at nearly the same time: the first that lives and
//! has the whole log wins.
//!
//! ```text
//!  last heard        the lease is over  1st   2nd   3rd turn                openraft's own time, at random
//!  ───┼──────────────────────┼───────────┼─────┼─────┼──── … ───────────────┼──────────────────────────┼──►
//! ```
//!
//! This only decides when to ask. Openraft does ask, and changes nothing before a majority has answered that it neither hears the leader
//! nor has more of the log. What the turns do not settle, its own time does.

use std::sync::{PoisonError, Weak};

use openraft::AsyncRuntime;
use openraft::async_runtime::{Instant as _, WatchReceiver as _};

use super::Core;

/// Runs for as long as the member does.
pub(super) async fn stand_in_turn<R: AsyncRuntime>(core: Weak<Core<R>>) {
    let turn = || Some(core.upgrade()?.turn());
    while let Some(at) = turn() {
        R::sleep_until(at).await;
        let Some(core) = core.upgrade().filter(|core| core.replica.closed().is_none()) else {
            return;
        };
        if core.turn() <= at {
            core.stand().await;
        }
    }
}

impl<R: AsyncRuntime> Core<R> {
    /// Notes that the leader lives.
    pub(super) fn hear_leader(&self) {
        *self.heard.lock().unwrap_or_else(PoisonError::into_inner) = R::Instant::now();
    }

    /// When this member may ask for votes, if the leader is not heard until then.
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
        // By the end of a turn, whoever had it has the others' votes, or will not get them.
        let (timings, turns) = (&self.config.timings, before as u32 + 1);
        let heard = *self.heard.lock().unwrap_or_else(PoisonError::into_inner);
        heard + timings.election_max + timings.heartbeat / 2 * turns
    }

    /// Asks for votes, once in each silence. While no leader is known an election is under way, which is left to openraft.
    async fn stand(&self) {
        self.hear_leader();
        let may_lead = !self.is_damaged() && !self.fence.is_asking();
        let follows = self.leader().is_some_and(|leader| leader != self.member());
        if may_lead
            && follows
            && let Err(fatal) = self.raft.trigger().elect(true).await
        {
            tracing::debug!(%fatal, "no votes can be asked for");
        }
    }
}
