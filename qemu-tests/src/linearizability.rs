//! Linearizability checker for register histories (Herlihy and Wing, 1990).
//!
//! Linearizability is local, so each register is checked separately, by Wing and Gong's search with Lowe's memoization ("Testing for
//! linearizability", 2017), as in Porcupine and Knossos. An unanswered write may take effect at any time after its call, or never.
//!
//! Written values are unique, which keeps the search short: an unanswered write that was never read can be dropped, and one that was read
//! took effect before that read returned.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fmt;
use std::time::Duration;

/// A register operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// A read that returned this value. Registers start at 0.
    Read(u64),
    /// A write of this value.
    Write(u64),
}

/// One operation, as its client saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    pub client: usize,
    pub register: usize,
    pub action: Action,
    /// Invocation time, on a clock that all clients share.
    pub called: Duration,
    /// Response time; `None` for a write with an unknown outcome.
    pub answered: Option<Duration>,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { client, register, action, called, answered } = self;
        let (what, value) = match action {
            Action::Read(value) => ("reads", value),
            Action::Write(value) => ("writes", value),
        };
        write!(f, "{:9.3}s to ", called.as_secs_f64())?;
        match answered {
            Some(answered) => write!(f, "{:9.3}s", answered.as_secs_f64())?,
            None => write!(f, "   unknown")?,
        }
        write!(f, "  client {client} {what} {value} of register {register}")
    }
}

/// Evidence that a history is not linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub register: usize,
    /// Length of the longest linearizable prefix found.
    pub explained: usize,
    /// The operations that could not be linearized next, in call order.
    pub stuck: Vec<Operation>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "register {} is not linearizable: {} operations are explained, none of these can be next:",
            self.register, self.explained
        )?;
        self.stuck.iter().try_for_each(|operation| writeln!(f, "  {operation}"))
    }
}

impl std::error::Error for Violation {}

/// Checks each register's history and returns the first violation. Panics if a value was written twice to a register, which is a bug in the
/// test clients.
pub fn check(history: &[Operation]) -> Result<(), Violation> {
    let mut registers: BTreeMap<usize, Vec<Operation>> = BTreeMap::new();
    for operation in history {
        registers.entry(operation.register).or_default().push(*operation);
    }
    for (register, operations) in registers {
        let mut written = BTreeSet::new();
        for operation in &operations {
            if let Action::Write(value) = operation.action {
                assert!(
                    value != 0 && written.insert(value),
                    "{value} was written twice: {operation}"
                );
            }
        }
        Search::new(settle(operations)).run(register)?;
    }
    Ok(())
}

/// Returns the longest interval between consecutive write acknowledgements.
#[must_use]
pub fn longest_gap(history: &[Operation]) -> Duration {
    let writes = history.iter().filter(|it| matches!(it.action, Action::Write(_)));
    let mut answers: Vec<Duration> = writes.filter_map(|it| it.answered).collect();
    answers.sort_unstable();
    answers.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
}

/// Bounds unanswered writes by the reads that observed them, and drops those that were never read.
fn settle(operations: Vec<Operation>) -> Vec<Operation> {
    let mut first_read: BTreeMap<u64, Duration> = BTreeMap::new();
    for operation in &operations {
        if let (Action::Read(value), Some(answered)) = (operation.action, operation.answered) {
            first_read.entry(value).and_modify(|it| *it = (*it).min(answered)).or_insert(answered);
        }
    }
    let settled = operations.into_iter().filter_map(|mut operation| {
        if operation.answered.is_none() {
            match operation.action {
                Action::Write(value) => operation.answered = Some(*first_read.get(&value)?),
                // An unanswered read observed nothing.
                Action::Read(_) => return None,
            }
        }
        Some(operation)
    });
    settled.collect()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Edge {
    // At equal times a call sorts before a response, so the two operations overlap.
    Call,
    Answer,
}

/// Doubly linked list of calls and responses in time order. Linearized operations are removed from it.
struct Search {
    operations: Vec<Operation>,
    /// Index 0 is the list's head; `events[i - 1]` is entry i's.
    events: Vec<(Edge, usize)>,
    next: Vec<usize>,
    previous: Vec<usize>,
    /// The list index of each operation's response.
    answer_of: Vec<usize>,
}

impl Search {
    fn new(operations: Vec<Operation>) -> Self {
        let mut events: Vec<(Duration, Edge, usize)> = Vec::new();
        for (index, operation) in operations.iter().enumerate() {
            events.push((operation.called, Edge::Call, index));
            events.push((operation.answered.unwrap_or(Duration::MAX), Edge::Answer, index));
        }
        events.sort_unstable();
        let count = events.len();
        let mut answer_of = vec![0; operations.len()];
        for (position, (_, edge, index)) in events.iter().enumerate() {
            if *edge == Edge::Answer {
                answer_of[*index] = position + 1;
            }
        }
        Self {
            operations,
            events: events.into_iter().map(|(_, edge, index)| (edge, index)).collect(),
            next: (1..=count).chain([0]).collect(),
            previous: [count].into_iter().chain(0..count).collect(),
            answer_of,
        }
    }

    fn run(mut self, register: usize) -> Result<(), Violation> {
        let mut value = 0;
        let mut done = vec![0u64; self.operations.len().div_ceil(64)];
        let mut been = HashSet::new();
        let mut taken: Vec<(usize, u64)> = Vec::new();
        let mut best = Violation { register, explained: 0, stuck: Vec::new() };
        let mut entry = self.next[0];
        while self.next[0] != 0 {
            let (edge, index) = self.events[entry - 1];
            if edge == Edge::Call {
                let after = match self.operations[index].action {
                    Action::Write(written) => Some(written),
                    Action::Read(read) => (read == value).then_some(value),
                };
                if let Some(after) = after {
                    done[index / 64] |= 1 << (index % 64);
                    if been.insert((done.clone(), after)) {
                        taken.push((entry, value));
                        value = after;
                        self.take(entry, index);
                        entry = self.next[0];
                        continue;
                    }
                    done[index / 64] &= !(1 << (index % 64));
                }
                entry = self.next[entry];
                continue;
            }
            // Reached a pending response, so no open operation can be linearized next: backtrack.
            if taken.len() >= best.explained {
                best.explained = taken.len();
                best.stuck = self.open_before(entry);
            }
            let Some((last, before)) = taken.pop() else { return Err(best) };
            let (_, index) = self.events[last - 1];
            value = before;
            done[index / 64] &= !(1 << (index % 64));
            self.put_back(last, index);
            entry = self.next[last];
        }
        Ok(())
    }

    fn take(&mut self, call: usize, index: usize) {
        for entry in [call, self.answer_of[index]] {
            let (previous, next) = (self.previous[entry], self.next[entry]);
            self.next[previous] = next;
            self.previous[next] = previous;
        }
    }

    /// Undoes the last [`Self::take`].
    fn put_back(&mut self, call: usize, index: usize) {
        for entry in [self.answer_of[index], call] {
            let (previous, next) = (self.previous[entry], self.next[entry]);
            self.next[previous] = entry;
            self.previous[next] = entry;
        }
    }

    /// Returns the operations called before `entry` that are not yet linearized.
    fn open_before(&self, entry: usize) -> Vec<Operation> {
        let mut open = Vec::new();
        let mut at = self.next[0];
        while at != entry {
            open.push(self.operations[self.events[at - 1].1]);
            at = self.next[at];
        }
        open
    }
}

#[cfg(test)]
mod tests;
