//! Tie-breaking between pre-votes that cross on the network.
//!
//! If the latency exceeds the random part of the election timeout, two candidates grant each other's pre-vote and then
//! split the vote, term after term. The member with the lower ID therefore refuses a rival to which its own pre-vote is
//! in flight. It does so once per term, in case it cannot win itself.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use podium_std_ext::MutexExt as _;

use crate::member::MemberId;

#[derive(Debug, Default)]
pub(crate) struct PreVotes(Mutex<BTreeMap<MemberId, Rival>>);

#[derive(Debug, Default)]
struct Rival {
    request: Weak<()>,
    refused_term: u64,
}

impl PreVotes {
    /// Records a pre-vote request as in flight, until the result is dropped.
    pub(crate) fn begin(&self, to: MemberId) -> Arc<()> {
        let request = Arc::new(());
        let mut rivals = self.0.lock_unpoisoned();
        rivals.entry(to).or_default().request = Arc::downgrade(&request);
        request
    }

    /// Returns whether to refuse the pre-vote of a member with a higher ID and the same log.
    pub(crate) fn refuse(&self, from: MemberId, term: u64) -> bool {
        let mut rivals = self.0.lock_unpoisoned();
        let Some(rival) = rivals.get_mut(&from) else { return false };
        let refuses = rival.request.strong_count() > 0 && rival.refused_term < term;
        if refuses {
            rival.refused_term = term;
        }
        refuses
    }
}
