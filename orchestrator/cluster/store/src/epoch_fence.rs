//! Eras: what keeps a store that was founded anew apart from what is left of the one before.
//!
//! An era is the upper half of a term. Only a survivor that founds the store anew begins one, see `store::refound`, so whatever the new
//! store writes comes behind all that the old one did. No member goes to a later era because of a message: whoever hears of one
//! knows that the cluster has gone on without it. It takes part in nothing any more, notes that on its disk, and comes back with a blank
//! one or not at all.
//!
//! Voters of an earlier era that come back together would elect each other in the moment before they hear of it. So a voter that was
//! opened asks the others first, and until then it neither votes nor keeps what a leader sends: see `store::inquire`.

use std::cmp::Ordering;
use std::sync::atomic::{AtomicBool, Ordering as Access};
use std::sync::{Mutex, PoisonError};

use futures::channel::oneshot;
use futures::future::{BoxFuture, FutureExt, Shared};

use crate::consensus::network::CallError;
use crate::format::v1;
use crate::member::MemberId;
use crate::planted_bugs::{Bug, Bugs};

/// The bits of a term that count elections within an era.
const ELECTION_BITS: u32 = 32;
/// Two survivors that do not see each other and are both told to go on begin different eras, nearly always, so that one of them
/// gives way when they meet. What makes them differ is their ids, which are random.
const STEPS: u64 = 1 << 16;

/// The era that a term is of: of the stores that survivors have founded anew, the later has the higher.
#[must_use]
pub fn era(term: u64) -> u64 {
    term >> ELECTION_BITS
}

/// The first term of the era that this member begins behind a term.
pub(crate) fn founding_term(last: u64, member: MemberId) -> u64 {
    era(last).saturating_add(1).saturating_add(member.0 % STEPS) << ELECTION_BITS
}

/// How the sender of a message stands to this member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SenderEpoch {
    /// It is of the same store.
    Fellow,
    /// It does not know that the cluster has gone on.
    Left,
    /// The cluster has gone on without this member.
    Ahead,
}

/// See the module.
pub(crate) struct EpochFence {
    /// None as long as this member has nothing: then it is that of whoever gives it the log.
    own: Mutex<Option<u64>>,
    /// It was heard of a later one.
    superseded: AtomicBool,
    tell: Mutex<Option<oneshot::Sender<()>>>,
    told: Shared<oneshot::Receiver<()>>,
    asking: AtomicBool,
    /// Somebody of the same store has spoken to this member.
    met: AtomicBool,
    bugs: Bugs,
}

impl EpochFence {
    /// Of a member whose last term was this. `asks`: it has to ask the others before it takes part.
    pub(crate) fn new(last_term: Option<u64>, asks: bool, bugs: Bugs) -> Self {
        let (tell, told) = oneshot::channel();
        Self {
            own: Mutex::new(last_term.map(era)),
            superseded: AtomicBool::new(false),
            tell: Mutex::new(Some(tell)),
            told: told.shared(),
            asking: AtomicBool::new(asks),
            met: AtomicBool::new(false),
            bugs,
        }
    }

    /// Judges a sender by its term.
    pub(crate) fn judge(&self, from: MemberId, term: u64) -> SenderEpoch {
        let theirs = era(term);
        let ours = {
            let mut own = self.own.lock().unwrap_or_else(PoisonError::into_inner);
            if self.bugs.has(Bug::FollowLaterEra) {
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
                SenderEpoch::Fellow
            }
            Ordering::Less => SenderEpoch::Left,
            Ordering::Greater => {
                tracing::error!(%from, "the cluster was recovered without this member, which takes part no more");
                self.supersede();
                SenderEpoch::Ahead
            }
        }
    }

    /// Looks at the answer of a member before anybody acts on it.
    pub(crate) fn hear(&self, from: MemberId, reply: &v1::Reply) -> Result<(), CallError> {
        if let v1::Reply::HigherVote(vote)
        | v1::Reply::SnapshotInstalled(vote)
        | v1::Reply::Vote { vote, .. } = reply
        {
            self.judge(from, vote.term);
        }
        self.check()
    }

    /// An error once the cluster has gone on without this member.
    pub(crate) fn check(&self) -> Result<(), CallError> {
        if self.is_superseded() { Err(CallError::Superseded) } else { Ok(()) }
    }

    /// Whether the cluster has gone on without this member, as far as it has heard.
    pub(crate) fn is_superseded(&self) -> bool {
        self.superseded.load(Access::Acquire)
    }

    /// Notes that it has.
    pub(crate) fn supersede(&self) {
        self.superseded.store(true, Access::Release);
        if let Some(tell) = self.tell.lock().unwrap_or_else(PoisonError::into_inner).take() {
            // Nobody may be waiting.
            let _ = tell.send(());
        }
    }

    /// Resolves when the cluster has gone on without this member, or with `false` when this member is gone.
    pub(crate) fn until_superseded(&self) -> BoxFuture<'static, bool> {
        let told = self.told.clone();
        async move { told.await.is_ok() }.boxed()
    }

    /// Whether this member has yet to ask the others.
    pub(crate) fn is_asking(&self) -> bool {
        self.asking.load(Access::Acquire)
    }

    pub(crate) fn has_asked(&self) {
        self.asking.store(false, Access::Release);
    }

    pub(crate) fn has_met(&self) -> bool {
        self.met.load(Access::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::{EpochFence, SenderEpoch, founding_term};
    use crate::member::MemberId;
    use crate::planted_bugs::Bugs;

    const OTHER: MemberId = MemberId(2);

    #[test]
    fn era_that_is_begun_is_later_than_any_term_before_and_not_that_of_another() {
        let last = 70_000 << 32 | 17;
        let one = founding_term(last, MemberId(0xffff_0000));
        assert_eq!(one, 70_001 << 32);
        assert_ne!(one, founding_term(last, MemberId(0xffff_0001)));
    }

    #[test]
    fn member_without_anything_goes_to_any_era_and_then_to_no_other() {
        let fence = EpochFence::new(None, false, Bugs::NONE);
        assert_eq!(fence.judge(OTHER, 3 << 32 | 5), SenderEpoch::Fellow);
        assert_eq!(fence.judge(OTHER, 3 << 32 | 9), SenderEpoch::Fellow);
        assert_eq!(fence.judge(OTHER, 2 << 32 | 99), SenderEpoch::Left);
        assert!(fence.until_superseded().now_or_never().is_none());
        assert_eq!(fence.judge(OTHER, 4 << 32), SenderEpoch::Ahead);
        assert_eq!(fence.until_superseded().now_or_never(), Some(true));
        assert_eq!(fence.judge(OTHER, 3 << 32 | 9), SenderEpoch::Ahead, "it takes part no more");
    }
}
