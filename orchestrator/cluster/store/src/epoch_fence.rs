//! Recovery epochs, which keep the members of an old cluster out of the store after quorum recovery (a forced restart
//! from one surviving member).
//!
//! The epoch is the upper half of the Raft term. Only quorum recovery on a survivor starts a new one (see
//! `store::force_new_cluster`), so all new writes order after all old ones. A member never adopts a later epoch from a
//! message. Such a message means that the cluster was recovered without this member, which then stops participating,
//! persists that fact and can rejoin only with an empty store.
//!
//! Voters of an old epoch that restart together could elect a leader before they learn of the new one. A starting voter
//! therefore probes its peers first, and until then it neither votes nor accepts entries: see `store::peer_probe`.

use std::cmp::Ordering;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering as Access};

use futures::channel::oneshot;
use futures::future::{BoxFuture, FutureExt, Shared};
use podium_std_ext::MutexExt as _;

use crate::consensus::network::CallError;
use crate::format::v1;
use crate::member::MemberId;
use crate::planted_bugs::{self, Bug};

/// Number of low bits of a Raft term that count elections. The high bits are the recovery epoch, which each quorum
/// recovery raises.
const ELECTION_BITS: u32 = 32;
/// Range of the amount by which a quorum recovery raises the epoch. The amount derives from the random member ID, so
/// two partitioned survivors that are both recovered almost always get different epochs, and one yields when they
/// reconnect.
const STEPS: u64 = 1 << 16;

/// Returns the recovery epoch of a Raft term. Each quorum recovery starts a higher epoch.
#[must_use]
pub fn era(term: u64) -> u64 {
    term >> ELECTION_BITS
}

/// Returns the first Raft term of the new epoch if this member runs a quorum recovery after term `last`.
pub(crate) fn recovery_term(last: u64, member: MemberId) -> u64 {
    era(last).saturating_add(1).saturating_add(member.0 % STEPS) << ELECTION_BITS
}

/// A sender's recovery epoch relative to this member's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SenderEpoch {
    /// The same epoch.
    SameEpoch,
    /// An earlier epoch: the sender has missed a recovery.
    Behind,
    /// A later epoch: the cluster was recovered without this member.
    Ahead,
}

/// Tracks this member's recovery epoch, and whether a later quorum recovery has excluded the member.
pub(crate) struct EpochFence {
    /// This member's recovery epoch. `None` for a member without data, which adopts the epoch of the first message that
    /// it receives.
    own: Mutex<Option<u64>>,
    /// Whether a later recovery epoch has been seen, which means that the cluster was recovered without this member.
    superseded: AtomicBool,
    /// Whether this member has stopped because of a [conflicting history](crate::divergence).
    diverged: AtomicBool,
    notify: Mutex<Option<oneshot::Sender<()>>>,
    notified: Shared<oneshot::Receiver<()>>,
    probing: AtomicBool,
    /// Whether a peer in the same epoch has contacted this member.
    met: AtomicBool,
}

impl EpochFence {
    /// Creates the fence from the member's last term. `asks` means that it must probe its peers before participating.
    pub(crate) fn new(last_term: Option<u64>, asks: bool) -> Self {
        let (notify, notified) = oneshot::channel();
        Self {
            own: Mutex::new(last_term.map(era)),
            superseded: AtomicBool::new(false),
            diverged: AtomicBool::new(false),
            notify: Mutex::new(Some(notify)),
            notified: notified.shared(),
            probing: AtomicBool::new(asks),
            met: AtomicBool::new(false),
        }
    }

    /// Compares the recovery epoch in a sender's term with this member's. A member without an epoch adopts the
    /// sender's. A later epoch marks this member as superseded, after which every sender counts as ahead.
    pub(crate) fn classify(&self, from: MemberId, term: u64) -> SenderEpoch {
        let theirs = era(term);
        let ours = {
            let mut own = self.own.lock_unpoisoned();
            if planted_bugs::active(Bug::FollowLaterEpoch) {
                *own = (*own).max(Some(theirs));
            }
            *own.get_or_insert(theirs)
        };
        if self.is_superseded() {
            return SenderEpoch::Ahead;
        }
        match theirs.cmp(&ours) {
            Ordering::Equal => {
                self.met.store(true, Access::Release);
                SenderEpoch::SameEpoch
            }
            Ordering::Less => SenderEpoch::Behind,
            Ordering::Greater => {
                tracing::error!(%from, "quorum was recovered without this member, so it stops taking part in Raft");
                self.supersede();
                SenderEpoch::Ahead
            }
        }
    }

    /// Checks a reply's recovery epoch before the reply is used.
    pub(crate) fn check_reply(&self, from: MemberId, reply: &v1::Reply) -> Result<(), CallError> {
        if let v1::Reply::HigherVote(vote)
        | v1::Reply::SnapshotInstalled(vote)
        | v1::Reply::Vote { vote, .. } = reply
        {
            self.classify(from, vote.term);
        }
        self.check()
    }

    /// Fails if the cluster was recovered without this member, or if it has diverged.
    pub(crate) fn check(&self) -> Result<(), CallError> {
        if self.is_superseded() || self.is_diverged() { Err(CallError::Superseded) } else { Ok(()) }
    }

    /// Whether this member knows that the cluster was recovered without it.
    pub(crate) fn is_superseded(&self) -> bool {
        self.superseded.load(Access::Acquire)
    }

    /// Records that the cluster was recovered without this member.
    pub(crate) fn supersede(&self) {
        self.superseded.store(true, Access::Release);
        if let Some(notify) = self.notify.lock_unpoisoned().take() {
            // There may be no waiter.
            let _ = notify.send(());
        }
    }

    /// Resolves with `true` when this member learns that the cluster was recovered without it, or with `false` when the
    /// fence is dropped.
    pub(crate) fn until_superseded(&self) -> BoxFuture<'static, bool> {
        let notified = self.notified.clone();
        async move { notified.await.is_ok() }.boxed()
    }

    /// Whether this member has yet to ask its peers, after starting, if it missed a quorum recovery.
    pub(crate) fn is_probing(&self) -> bool {
        self.probing.load(Access::Acquire)
    }

    pub(crate) fn is_diverged(&self) -> bool {
        self.diverged.load(Access::Acquire)
    }

    pub(crate) fn mark_diverged(&self) {
        self.diverged.store(true, Access::Release);
    }

    pub(crate) fn finish_probing(&self) {
        self.probing.store(false, Access::Release);
    }

    pub(crate) fn has_met(&self) -> bool {
        self.met.load(Access::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::{EpochFence, SenderEpoch, recovery_term};
    use crate::member::MemberId;

    const OTHER: MemberId = MemberId(2);

    #[test]
    fn new_recovery_epoch_exceeds_earlier_terms_and_differs_per_member() {
        let last = 70_000 << 32 | 17;
        let one = recovery_term(last, MemberId(0xffff_0000));
        assert_eq!(one, 70_001 << 32);
        assert_ne!(one, recovery_term(last, MemberId(0xffff_0001)));
    }

    #[test]
    fn member_without_data_adopts_the_first_recovery_epoch_it_sees() {
        let fence = EpochFence::new(None, false);
        assert_eq!(fence.classify(OTHER, 3 << 32 | 5), SenderEpoch::SameEpoch);
        assert_eq!(fence.classify(OTHER, 3 << 32 | 9), SenderEpoch::SameEpoch);
        assert_eq!(fence.classify(OTHER, 2 << 32 | 99), SenderEpoch::Behind);
        assert!(fence.until_superseded().now_or_never().is_none());
        assert_eq!(fence.classify(OTHER, 4 << 32), SenderEpoch::Ahead);
        assert_eq!(fence.until_superseded().now_or_never(), Some(true));
        assert_eq!(fence.classify(OTHER, 3 << 32 | 9), SenderEpoch::Ahead, "it takes part no more");
    }
}
