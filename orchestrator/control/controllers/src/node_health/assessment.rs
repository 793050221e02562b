//! One look at the table: what each node is taken for, by who is heard and by what the others say.
//!
//! All nodes are judged on the table as it was before the look. A node that was heard lately is done with at once; only for one
//! that is silent, dead or returning are the witnesses asked, and those are few. So a look costs what there are nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Liveness, NodeEntry, Timings};

/// A node that has told of others.
pub(super) struct PeerObserver<'a> {
    pub(super) name: &'a str,
    /// Whom it heard, and how long ago.
    pub(super) hears: &'a BTreeMap<String, Duration>,
    /// Whether it beats at the moment. One that does not might still have told something later.
    pub(super) reports: bool,
}

/// See the module.
pub(super) struct AssessmentPass<'a> {
    pub(super) timings: Timings,
    pub(super) now: Duration,
    /// More than half of those who are not dead are quiet.
    pub(super) storm: bool,
    /// Many who live are heard late.
    pub(super) jam: bool,
    /// A whole silence has passed since the leader began to listen, and since the last storm.
    pub(super) may_die: bool,
    /// The leader and the dead are none.
    pub(super) witnesses: Vec<PeerObserver<'a>>,
}

/// What others say of one node.
#[derive(Default)]
struct PeerReports {
    /// Those who could know.
    witnesses: usize,
    /// Those of them who report now.
    reports: usize,
    /// Those who heard the node lately.
    heard: usize,
    /// Those who have not heard it for a whole silence.
    silent: usize,
}

impl AssessmentPass<'_> {
    /// What a node is now.
    pub(super) fn judge(&self, name: &str, known: &NodeEntry) -> Liveness {
        match known.life {
            Liveness::Alive if !self.is_silent(name, known) => Liveness::Alive,
            Liveness::Alive if self.storm => Liveness::Doubted,
            Liveness::Alive if self.may_die => Liveness::Dead,
            Liveness::Alive => Liveness::Alive,
            Liveness::Doubted if self.is_heard(name, known) => Liveness::Alive,
            Liveness::Doubted if self.may_die && self.is_silent(name, known) => Liveness::Dead,
            Liveness::Doubted => Liveness::Doubted,
            Liveness::Dead if self.is_heard(name, known) => Liveness::Returning,
            Liveness::Dead => Liveness::Dead,
            Liveness::Returning if self.is_silent(name, known) => Liveness::Dead,
            Liveness::Returning if self.has_proven_itself(name, known) => Liveness::Alive,
            Liveness::Returning => Liveness::Returning,
        }
    }

    fn has_proven_itself(&self, name: &str, known: &NodeEntry) -> bool {
        let doublings = known.deaths.saturating_sub(1).min(16);
        let probation = self.timings.probation.saturating_mul(1 << doublings);
        self.now >= known.since.saturating_add(probation.min(self.timings.probation_max))
            && self.is_heard(name, known)
    }

    /// Whether the leader hears it, or most of those who report on it do.
    fn is_heard(&self, name: &str, known: &NodeEntry) -> bool {
        known.beats(&self.timings, self.now) || {
            let said = self.testimony(name);
            said.heard * 2 > said.reports
        }
    }

    /// Whether the leader has not heard it for a whole silence, and neither have most of those who report on it.
    fn is_silent(&self, name: &str, known: &NodeEntry) -> bool {
        let age = self.now.saturating_sub(known.heard);
        let patience = if self.jam { self.timings.jam } else { self.timings.silence };
        if age < patience {
            return false;
        }
        let said = self.testimony(name);
        if said.reports == 0 {
            return age >= self.timings.alone || said.witnesses == 0;
        }
        said.silent * 2 > said.reports
    }

    fn testimony(&self, name: &str) -> PeerReports {
        let mut testimony = PeerReports::default();
        for witness in self.witnesses.iter().filter(|witness| witness.name != name) {
            let Some(age) = witness.hears.get(name) else { continue };
            testimony.witnesses += 1;
            if witness.reports {
                testimony.reports += 1;
                testimony.heard += usize::from(*age < self.timings.quiet);
                testimony.silent += usize::from(*age >= self.timings.silence);
            }
        }
        testimony
    }
}
