//! The judge of the store: one canonical history, and everything anybody was told held against it.
//!
//! Job: the first watcher to deliver a revision says what that revision was; from then on every other watcher, every
//! view, every acknowledgement and every refusal, on any member and in any life, must agree with it. Since the store
//! gives one revision to each committed transaction, that is all linearizability needs: real time bounds which revision
//! an answer may carry, and the revision says what the answer must hold.
//!
//! What is observed of a revision that no watcher has delivered yet waits until one has; [`ConsistencyChecker::close`] refuses
//! observations that are left over, which is how a lost acknowledged write shows if nothing contradicts it before.

mod history;
mod observation;

use std::collections::BTreeMap;

use bytes::Bytes;
use podium_store::{MemberId, Outcome, Record, Revision, Transaction, View};

pub(crate) use history::KeyState;
pub use history::{History, KeyChange};
use observation::Observation;

/// No run commits so many transactions: a revision that is so far ahead is one of a store that was founded anew.
const FAR: u64 = 1_000_000;

/// What the store did that it must never do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// Two members led in one term.
    #[error("term {term} has two leaders, {first} and {second}")]
    TwoLeaders {
        /// The term.
        term: u64,
        /// Who was seen first.
        first: MemberId,
        /// Who else.
        second: MemberId,
    },
    /// Two accounts of one revision differ.
    #[error("revision {revision}: {who} says {claimed}, but it was {known}")]
    Contradiction {
        /// The revision.
        revision: u64,
        /// Who says it.
        who: String,
        /// What is said.
        claimed: String,
        /// What was established before.
        known: String,
    },
    /// A watcher got events out of order, twice, or not at all.
    #[error("the watch of {who} is broken: {what}")]
    BrokenWatch {
        /// Which watcher.
        who: String,
        /// What it got.
        what: String,
    },
    /// An answer does not hold what was acknowledged before the question.
    #[error(
        "{who} answered at revision {answered}, although {promised} had been acknowledged before it was asked"
    )]
    Stale {
        /// Who answered.
        who: String,
        /// The revision of the answer.
        answered: u64,
        /// The least it had to be.
        promised: u64,
    },
    /// One transaction happened twice.
    #[error("the transaction of {tag} happened at revision {first} and again at {second}")]
    Repeated {
        /// What it put.
        tag: String,
        /// Where first.
        first: u64,
        /// Where again.
        second: u64,
    },
    /// An acknowledged transaction never became part of the history.
    #[error("{what} at revision {revision} is not in the history, which ends at {end}")]
    Missing {
        /// What was acknowledged.
        what: String,
        /// At which revision.
        revision: u64,
        /// The last revision anybody has seen.
        end: u64,
    },
    /// A guard was decided wrongly.
    #[error("{what} was refused for a guard that held at every revision it may have met")]
    WrongRefusal {
        /// The transaction.
        what: String,
    },
    /// Something above the store broke one of its own rules.
    #[error("{0}")]
    Rule(String),
    /// Faults ended, time passed, and the cluster did not come to rest where it should.
    #[error("no progress after healing: {0}")]
    Stuck(String),
}

/// Real time's bound on an answer, taken when the question is asked.
#[derive(Clone, Copy, Debug)]
pub struct ReadBound {
    /// The highest revision that somebody had been told of by then.
    promised: u64,
    /// How often the store had been founded anew.
    recoveries: usize,
}

/// The record of one run.
#[derive(Default)]
pub struct ConsistencyChecker {
    history: History,
    leaders: BTreeMap<u64, MemberId>,
    /// The highest revision that any client has been told of.
    promised: u64,
    waiting: BTreeMap<u64, Vec<Observation>>,
    acknowledged: BTreeMap<u64, (u128, String)>,
    recoveries: usize,
    /// The revision that a survivor had, until it has told with what it goes on.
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

    /// How many observations were held against the history.
    #[must_use]
    pub fn checks(&self) -> u64 {
        self.checks
    }

    /// The established history.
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

    /// `member` says that it leads `term`.
    pub fn leads(&mut self, member: MemberId, term: u64) {
        let first = *self.leaders.entry(term).or_insert(member);
        if first != member {
            self.accuse(Violation::TwoLeaders { term, first, second: member });
        }
    }

    /// How many terms had a leader.
    #[must_use]
    pub fn terms_led(&self) -> usize {
        self.leaders.len()
    }

    /// A question is asked now.
    #[must_use]
    pub fn ask(&self) -> ReadBound {
        ReadBound { promised: self.promised, recoveries: self.recoveries }
    }

    /// A survivor goes on with what it has, up to this revision and perhaps a little more. What was told behind it may be lost, and
    /// what was asked before may be answered by either store, so neither counts any more. Whoever is told something else about what
    /// is asked from now on has met a second truth.
    pub fn recovered(&mut self, revision: u64) {
        self.recoveries += 1;
        self.survived = Some(revision);
        self.promised = self.promised.min(revision);
        self.history.cut(revision);
        drop(self.waiting.split_off(&(revision + 1)));
        drop(self.acknowledged.split_off(&(revision + 1)));
    }

    /// A watcher of everything begins with this view. The first of a store that was founded anew tells with what that goes on, as its
    /// revisions follow no others; says whether it is that one.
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

    /// Whether a question was asked of the store that there is now.
    fn counts(&self, asked: ReadBound) -> bool {
        asked.recoveries == self.recoveries
    }

    /// A watcher of everything delivered all of `revision`.
    pub fn delivered(&mut self, who: &str, revision: u64, facts: Vec<KeyChange>) {
        let verdict = self.history.deliver(who, revision, facts);
        self.judge(verdict);
        self.settle();
    }

    /// A transaction was answered. `applied` is the highest revision that any member is seen to have applied by then; one that
    /// applied more and lost power before its answer arrived is known by what it told.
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

    /// As [`ConsistencyChecker::answered`] for a transaction that was sent once: real time binds its revision.
    pub fn answered_first_try(&mut self, who: &str, asked: ReadBound, outcome: &Outcome) {
        if let Outcome::Committed { revision } = outcome
            && self.counts(asked)
        {
            self.judge(not_older(who, *revision, asked.promised + 1));
        }
    }

    /// A linearizable read was answered.
    pub fn read(&mut self, who: &str, asked: ReadBound, view: &View) {
        if !self.counts(asked) {
            return;
        }
        let revision = view.revision();
        self.judge(not_older(who, revision, asked.promised));
        self.promised = self.promised.max(revision.0);
        self.viewed(who, view);
    }

    /// A view was taken that promises nothing but to be the state at its revision.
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

    /// The run is over and every member has been read to its end: nothing may be left unexplained.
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

/// A record as the history would have it, to compare with one that was handed out.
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

    /// Member 1 deletes a key, refuses who needs it, and loses power before anybody sees how far it got.
    #[test]
    fn refusal_of_a_member_that_crashed_meanwhile_is_explained() {
        let (key, value) = ("/a/1", Bytes::from("#1.0"));
        let mut ledger = ConsistencyChecker::default();
        let put = Operation::Put { key: key.into(), value: value.clone() };
        let asked = ledger.ask();
        ledger.delivered("node 1", 1, vec![KeyChange { key: key.into(), value: Some(value) }]);
        let outcome = Outcome::Committed { revision: Revision(1) };
        ledger.answered("node 1", asked, &transaction(1, Vec::new(), vec![put]), &outcome, 1);
        let asked = ledger.ask();
        ledger.delivered("node 1", 2, vec![KeyChange { key: key.into(), value: None }]);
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
            vec![KeyChange { key: "/a/1".into(), value: Some(value) }],
        )
    }

    /// The first revision of a store that was founded anew.
    const FOUNDED: u64 = 1_000_000_001;

    /// What a survivor goes on with that had revision 1 only.
    fn left(value: &'static str) -> View {
        let (create_revision, mod_revision) = (Revision(1), Revision(1));
        let (key, value) = ("/a/1".into(), Bytes::from(value));
        let record = Record { key, value, create_revision, mod_revision, version: 1 };
        let mirror = WatchCache::new(MemberId(2), HistoryLimits::default());
        assert!(mirror.reset(Revision(FOUNDED), vec![record]));
        mirror.local()
    }

    #[test]
    fn recovery_excuses_what_was_acknowledged_before_it_and_nothing_else() {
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
    fn survivor_that_goes_on_with_something_else_than_it_had_is_found() {
        let mut ledger = ConsistencyChecker::default();
        ledger.delivered("node 1", 1, put("#1").1);
        ledger.recovered(1);
        assert!(ledger.begun("node 2", &left("#2")));
        assert!(matches!(ledger.violation(), Some(Violation::Contradiction { .. })));
    }

    #[test]
    fn refusal_that_no_revision_explains_is_a_violation() {
        let (key, value) = ("/a/1", Bytes::from("#1.0"));
        let mut ledger = ConsistencyChecker::default();
        ledger.delivered(
            "node 1",
            1,
            vec![KeyChange { key: key.into(), value: Some(value.clone()) }],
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
