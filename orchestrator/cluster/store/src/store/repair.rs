//! Repair of a member that has lost part of its log.
//!
//! The member must not vote: it may have helped commit the lost entries, and its vote could elect a leader that also
//! lacks them. It still replicates and acknowledges entries normally. It is repaired once it durably holds the last log
//! entry reported by a quorum-confirmed leader. That covers everything it acknowledged to that leader. The leader also
//! has all entries committed under earlier leaders, because this member has not voted since the loss.
//!
//! The corruption marker survives restarts, and the leader is queried again after each.

use openraft::AsyncRuntime;
use podium_std_ext::MutexExt as _;

use super::Core;
use crate::log::recover;
use crate::member::Membership;
use crate::snapshot::MembershipAt;
use crate::state::Position;

/// Number of failed checks before querying the leader again, because a later leader may have overwritten the target
/// entry.
const CHECKS_MAX: u32 = 10;

/// The progress of repairing a corrupt log from the leader.
#[derive(Debug)]
pub(super) struct Repair {
    damaged: bool,
    /// The latest membership that was known at startup.
    members: Option<MembershipAt>,
    /// The entry that completes the repair, and the number of checks so far.
    target: Option<(Position, u32)>,
}

impl Repair {
    pub(super) fn new(damaged: bool, members: Option<MembershipAt>) -> Self {
        Self { damaged, members, target: None }
    }
}

impl<R: AsyncRuntime> Core<R> {
    pub(super) fn is_damaged(&self) -> bool {
        self.repair.lock_unpoisoned().damaged
    }

    /// On a damaged member, returns a membership later than `position`, which is the last that remains in the log.
    pub(super) fn membership_lost_after(&self, position: Option<Position>) -> Option<Membership> {
        let repair = self.repair.lock_unpoisoned();
        let members = repair.members.as_ref()?;
        (repair.damaged && members.position > position).then(|| members.membership.clone())
    }

    /// Checks once whether a damaged member is repaired, which is when its log holds the target: the leader's last
    /// entry at the time it was asked. After `CHECKS_MAX` checks it asks again, because a later leader may have
    /// overwritten that entry.
    pub(super) async fn repair(&self) {
        if !self.is_damaged() {
            return;
        }
        let target = self.repair.lock_unpoisoned().target;
        match target {
            Some((position, _)) if self.log.holds(position) => self.finish_repair().await,
            Some((position, checks)) if checks < CHECKS_MAX => {
                self.set_target(Some((position, checks.saturating_add(1))));
            }
            Some(_) | None => {
                let asked = self.fetch_target().await;
                self.set_target(asked.map(|position| (position, 0)));
            }
        }
    }

    fn set_target(&self, target: Option<(Position, u32)>) {
        self.repair.lock_unpoisoned().target = target;
    }

    async fn fetch_target(&self) -> Option<Position> {
        let leader = self.leader().filter(|leader| *leader != self.member())?;
        let (_, last) = self.ask_read_index(leader).await.ok()?;
        last.map(Into::into)
    }

    async fn finish_repair(&self) {
        if let Err(error) = recover::unmark(&*self.disk).await {
            tracing::warn!(%error, "the log is repaired, but the corruption marker cannot be removed");
            return;
        }
        self.repair.lock_unpoisoned().damaged = false;
        self.raft.runtime_config().elect(!self.fence.is_probing());
        tracing::info!("the log is repaired; this member votes again");
    }
}
