//! Store consistency checker: every observation is compared with one canonical history.
//!
//! The first watcher to deliver a revision defines it, and all other watches, views, acknowledgements and rejections must agree. Each
//! transaction has one revision, so this checks linearizability: real time bounds a response's revision, which determines its contents.
//!
//! Observations of undelivered revisions wait. [`ConsistencyChecker::close`] rejects any that remain, which detects lost acknowledged
//! writes.

mod history;
mod observation;

use std::collections::BTreeMap;

use bytes::Bytes;
use podium_store::{MemberId, Outcome, Record, Revision, Transaction, View};

pub(crate) use history::KeyState;
pub use history::{History, KeyChange};
use observation::Observation;

/// A revision jump this large indicates a forced recovery.
const FAR: u64 = 1_000_000;

/// A violated safety or liveness property.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// Two members led in one term.
    #[error("term {term} has two leaders, {first} and {second}")]
    TwoLeaders {
        term: u64,
        /// The first leader observed in the term.
        first: MemberId,
        /// The second leader observed in the term.
        second: MemberId,
    },
    /// Two observations of one revision differ.
    #[error("revision {revision}: {who} says {claimed}, but it was {known}")]
    Contradiction {
        revision: u64,
        /// The observer.
        who: String,
        /// The new observation.
        claimed: String,
        /// What the canonical history has at that revision.
        known: String,
    },
    /// A watcher got events out of order, twice, or not at all.
    #[error("the watch of {who} is broken: {what}")]
    BrokenWatch {
        /// The watcher.
        who: String,
        /// The offending events.
        what: String,
    },
    /// A response misses a write that was acknowledged before the request.
    #[error(
        "{who} answered at revision {answered}, although {promised} had been acknowledged before it was asked"
    )]
    Stale {
        /// The responding member.
        who: String,
        /// The revision of the response.
        answered: u64,
        /// The minimum allowed revision.
        promised: u64,
    },
    /// One transaction was committed twice.
    #[error("the transaction of {tag} happened at revision {first} and again at {second}")]
    Repeated {
        /// The transaction's unique value.
        tag: String,
        /// Revision of the first commit.
        first: u64,
        /// Revision of the second commit.
        second: u64,
    },
    /// An acknowledged transaction never became part of the history.
    #[error("{what} at revision {revision} is not in the history, which ends at {end}")]
    Missing {
        /// The acknowledged transaction.
        what: String,
        revision: u64,
        /// The highest observed revision.
        end: u64,
    },
    /// A transaction precondition was evaluated incorrectly.
    #[error("{what} was refused for a guard that held at every revision it may have met")]
    WrongRefusal {
        /// The transaction.
        what: String,
    },
    /// An invariant above the store was violated.
    #[error("{0}")]
    Rule(String),
    /// The cluster did not converge after the faults ended.
    #[error("no progress after healing: {0}")]
    Stuck(String),
}

/// The lowest revision that a linearizable response may have, captured when the request is sent.
#[derive(Clone, Copy, Debug)]
pub struct ReadBound {
    /// The highest revision that any client had observed.
    promised: u64,
    /// The number of forced recoveries so far.
    recoveries: usize,
}

/// The checker that compares all observations of the store in one run with a canonical history.
#[derive(Default)]
pub struct ConsistencyChecker {
    history: History,
    leaders: BTreeMap<u64, MemberId>,
    /// The highest revision that any client has observed.
    promised: u64,
    waiting: BTreeMap<u64, Vec<Observation>>,
    acknowledged: BTreeMap<u64, (u128, String)>,
    recoveries: usize,
    /// The revision of the member from which the cluster was forcibly recovered, until its first view after the recovery is recorded.
    survived: Option<u64>,
    violation: Option<Violation>,
    checks: u64,
}

impl ConsistencyChecker {
    /// The first violation, if there is one.
    #[must_use]
    pub fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    /// Returns the number of checked observations.
    #[must_use]
    pub fn checks(&self) -> u64 {
        self.checks
    }

    /// The canonical history: the changes of each revision, as first delivered by a watcher.
    #[must_use]
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Records a violation; only the first counts.
    pub fn accuse(&mut self, violation: Violation) {
        self.violation.get_or_insert(violation);
    }

    fn judge(&mut self, verdict: Result<(), Violation>) {
        self.checks += 1;
        if let Err(violation) = verdict {
            self.accuse(violation);
        }
    }

    /// Records that `member` leads `term`.
    pub fn leads(&mut self, member: MemberId, term: u64) {
        let first = *self.leaders.entry(term).or_insert(member);
        if first != member {
            self.accuse(Violation::TwoLeaders { term, first, second: member });
        }
    }

    /// The number of Raft terms that had a leader.
    #[must_use]
    pub fn terms_led(&self) -> usize {
        self.leaders.len()
    }

    /// Captures the lowest revision that the response to a request sent now may have.
    #[must_use]
    pub fn ask(&self) -> ReadBound {
        ReadBound { promised: self.promised, recoveries: self.recoveries }
    }

    /// Records a forced recovery at about this revision. Later writes may be lost, and in-flight requests are no longer checked. Any
    /// inconsistency for new requests is split brain.
    pub fn recovered(&mut self, revision: u64) {
        self.recoveries += 1;
        self.survived = Some(revision);
        self.promised = self.promised.min(revision);
        self.history.cut(revision);
        drop(self.waiting.split_off(&(revision + 1)));
        drop(self.acknowledged.split_off(&(revision + 1)));
    }

    /// Records a watcher's initial view. The first view after a recovery defines the new base state; returns whether this is that view.
    pub fn begun(&mut self, who: &str, view: &View) -> bool {
        let is_far = view.revision().0 > self.history.end() + FAR;
        let Some(had) = self.survived.take_if(|_| is_far) else {
            self.viewed(who, view);
            return false;
        };
        let verdict = self.history.begin(who, view, had);
        self.judge(verdict);
        self.settle();
        true
    }

    /// Returns whether a request was sent after the latest forced recovery, so that its response must be checked.
    fn counts(&self, asked: ReadBound) -> bool {
        asked.recoveries == self.recoveries
    }

    /// Records all changes of `revision`, as delivered by a watcher of all keys.
    pub fn delivered(&mut self, who: &str, revision: u64, facts: Vec<KeyChange>) {
        let verdict = self.history.deliver(who, revision, facts);
        self.judge(verdict);
        self.settle();
    }

    /// Checks a transaction's response. `applied` is the highest revision that any member is known to have applied.
    pub fn answered(
        &mut self,
        who: &str,
        asked: ReadBound,
        transaction: &Transaction,
        outcome: &Outcome,
        applied: u64,
    ) {
        if !self.counts(asked) {
            return;
        }
        match outcome {
            Outcome::Committed { revision } => self.committed(who, asked, transaction, revision.0),
            Outcome::Refused { guard, current } => {
                let applied = applied.max(self.promised).max(self.history.end());
                let observation = Observation::Refused {
                    who: who.to_owned(),
                    transaction: transaction.clone(),
                    guard: *guard,
                    current: current.clone(),
                    from: asked.promised,
                    to: applied,
                };
                self.observe(applied, observation);
            }
        }
    }

    fn committed(&mut self, who: &str, asked: ReadBound, transaction: &Transaction, revision: u64) {
        let id = transaction.id.0;
        let (first, known) =
            self.acknowledged.entry(revision).or_insert_with(|| (id, who.to_owned())).clone();
        if first != id {
            self.accuse(Violation::Contradiction {
                revision,
                who: who.to_owned(),
                claimed: format!("it is transaction {id:x}"),
                known: format!("transaction {first:x}, as {known} said"),
            });
        }
        // A retry may be answered with a revision from before it was asked: the transaction happened at its first try.
        self.promised = self.promised.max(revision);
        let _ = asked;
        self.observe(
            revision,
            Observation::Committed { who: who.to_owned(), transaction: transaction.clone() },
        );
    }

    /// Checks that a transaction that was sent only once committed above every revision observed before it was sent. Complements
    /// [`ConsistencyChecker::answered`].
    pub fn answered_first_try(&mut self, who: &str, asked: ReadBound, outcome: &Outcome) {
        if let Outcome::Committed { revision } = outcome
            && self.counts(asked)
        {
            self.judge(not_older(who, *revision, asked.promised + 1));
        }
    }

    /// Checks the response to a linearizable read.
    pub fn read(&mut self, who: &str, asked: ReadBound, view: &View) {
        if !self.counts(asked) {
            return;
        }
        let revision = view.revision();
        self.judge(not_older(who, revision, asked.promised));
        self.promised = self.promised.max(revision.0);
        self.viewed(who, view);
    }

    /// Checks a possibly stale view, which only has to equal the history at its own revision.
    pub fn viewed(&mut self, who: &str, view: &View) {
        self.observe(
            view.revision().0,
            Observation::View { who: who.to_owned(), view: view.clone() },
        );
    }

    fn observe(&mut self, revision: u64, observation: Observation) {
        if revision <= self.history.end() {
            let verdict = observation.check(revision, &self.history);
            self.judge(verdict);
        } else {
            self.waiting.entry(revision).or_default().push(observation);
        }
    }

    fn settle(&mut self) {
        while let Some(entry) = self.waiting.first_entry() {
            let revision = *entry.key();
            if revision > self.history.end() {
                return;
            }
            for observation in entry.remove() {
                let verdict = observation.check(revision, &self.history);
                self.judge(verdict);
            }
        }
    }

    /// Ends the run, after every member's changes have been delivered. Any observation that the history does not contain is a violation.
    pub fn close(&mut self) {
        self.settle();
        if let Some((revision, observations)) = self.waiting.first_key_value() {
            let what = observations.first().map_or_else(String::new, Observation::describe);
            let violation =
                Violation::Missing { what, revision: *revision, end: self.history.end() };
            self.accuse(violation);
        }
    }
}

fn not_older(who: &str, revision: Revision, promised: u64) -> Result<(), Violation> {
    if revision.0 >= promised {
        return Ok(());
    }
    Err(Violation::Stale { who: who.to_owned(), answered: revision.0, promised })
}

/// Whether a record returned by the store equals the key's state in the canonical history.
pub(crate) fn same_record(record: &Record, known: &history::KeyState) -> bool {
    record.value == known.value
        && record.mod_revision.0 == known.modified
        && record.create_revision.0 == known.created
        && record.version == known.version
}

/// Up to 32 bytes of a value, for reports.
pub(crate) fn shown(value: &Bytes) -> String {
    let head = &value[..value.len().min(32)];
    String::from_utf8_lossy(head).into_owned()
}

#[cfg(test)]
mod tests {
    use podium_store::{
        Guard, HistoryLimits, Operation, StoreHandle as _, TransactionId, WatchCache,
    };

    use super::*;

    fn transaction(id: u128, guards: Vec<Guard>, operations: Vec<Operation>) -> Transaction {
        Transaction { id: TransactionId(id), guards, operations }
    }

    /// Member 1 deletes a key, rejects a transaction that requires the key, and loses power before its applied revision is observed.
    #[test]
    fn checker_accepts_valid_rejection_by_a_member_that_then_crashed() {
        let (key, value) = ("/a/1", Bytes::from("#1.0"));
        let mut ledger = ConsistencyChecker::default();
        let put = Operation::Put { key: key.into(), value: value.clone() };
        let asked = ledger.ask();
        ledger.delivered(
            "node 1",
            1,
            vec![KeyChange { key: key.into(), value: Some(value), ends_transaction: true }],
        );
        let outcome = Outcome::Committed { revision: Revision(1) };
        ledger.answered("node 1", asked, &transaction(1, Vec::new(), vec![put]), &outcome, 1);
        let asked = ledger.ask();
        ledger.delivered(
            "node 1",
            2,
            vec![KeyChange { key: key.into(), value: None, ends_transaction: true }],
        );
        let refused = Outcome::Refused { guard: 0, current: None };
        let needs = transaction(2, vec![Guard::Exists(key.into())], Vec::new());
        ledger.answered("node 1", asked, &needs, &refused, 1);
        assert_eq!(ledger.violation(), None);
    }

    fn put(value: &'static str) -> (Transaction, Vec<KeyChange>) {
        let value = Bytes::from(value);
        let put = Operation::Put { key: "/a/1".into(), value: value.clone() };
        let id = u128::from(value[value.len() - 1]);
        (
            transaction(id, Vec::new(), vec![put]),
            vec![KeyChange { key: "/a/1".into(), value: Some(value), ends_transaction: true }],
        )
    }

    /// The first revision after a forced recovery.
    const FOUNDED: u64 = 1_000_000_001;

    /// Builds the view after a forced recovery from a member that had only revision 1, which wrote `value`.
    fn left(value: &'static str) -> View {
        let (create_revision, mod_revision) = (Revision(1), Revision(1));
        let (key, value) = ("/a/1".into(), Bytes::from(value));
        let record = Record { key, value, create_revision, mod_revision, version: 1 };
        let mirror = WatchCache::new(MemberId(2), HistoryLimits::default());
        assert!(mirror.reset(Revision(FOUNDED), vec![record]));
        mirror.local()
    }

    #[test]
    fn checker_allows_losing_only_writes_acknowledged_before_a_forced_recovery() {
        let committed = |revision| Outcome::Committed { revision: Revision(revision) };
        let mut ledger = ConsistencyChecker::default();
        let (kept, lost, next) = (put("#1"), put("#2"), put("#3"));
        let before = ledger.ask();
        ledger.answered("node 1", before, &kept.0, &committed(1), 1);
        ledger.answered("node 1", before, &lost.0, &committed(2), 2);
        ledger.delivered("node 1", 1, kept.1);
        ledger.delivered("node 1", 2, lost.1);
        ledger.recovered(1);
        ledger.answered("node 1", before, &lost.0, &committed(2), 2);
        let after = ledger.ask();
        assert!(ledger.begun("node 2", &left("#1")));
        let revision = FOUNDED + 1;
        ledger.delivered("node 2", revision, next.1);
        ledger.answered_first_try("node 2", after, &committed(revision));
        ledger.answered("node 2", after, &next.0, &committed(revision), revision);
        ledger.close();
        assert_eq!(ledger.violation(), None);
        ledger.answered("node 1", after, &lost.0, &committed(revision), revision);
        assert!(matches!(ledger.violation(), Some(Violation::Contradiction { .. })));
    }

    #[test]
    fn checker_detects_state_that_changed_during_a_forced_recovery() {
        let mut ledger = ConsistencyChecker::default();
        ledger.delivered("node 1", 1, put("#1").1);
        ledger.recovered(1);
        assert!(ledger.begun("node 2", &left("#2")));
        assert!(matches!(ledger.violation(), Some(Violation::Contradiction { .. })));
    }

    #[test]
    fn checker_detects_rejection_of_a_precondition_that_held() {
        let (key, value) = ("/a/1", Bytes::from("#1.0"));
        let mut ledger = ConsistencyChecker::default();
        ledger.delivered(
            "node 1",
            1,
            vec![KeyChange { key: key.into(), value: Some(value.clone()), ends_transaction: true }],
        );
        let put = Operation::Put { key: key.into(), value };
        let asked = ledger.ask();
        let outcome = Outcome::Committed { revision: Revision(1) };
        ledger.answered("node 1", asked, &transaction(1, Vec::new(), vec![put]), &outcome, 1);
        let asked = ledger.ask();
        let refused = Outcome::Refused { guard: 0, current: None };
        let needs = transaction(2, vec![Guard::Exists(key.into())], Vec::new());
        ledger.answered("node 1", asked, &needs, &refused, 1);
        assert!(matches!(ledger.violation(), Some(Violation::WrongRefusal { .. })));
    }
}
