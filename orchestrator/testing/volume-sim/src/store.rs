//! Model of the store and API: conditional commits that may be late, lost responses, and lagging node caches.

use std::sync::Arc;

use podium_replicated_volumes::planted_bugs::{self, Bug};
use podium_replicated_volumes::{Record, StoreCall, Timings};
use podium_types::kinds::podium::replicated_volume::{
    ReplicatedVolume, ReplicatedVolumeStatus, transition,
};

use crate::simulation::{Event, Message, NAMES, Node, Simulation, Time};

#[derive(Default)]
pub(crate) struct Store {
    /// All versions of the volume, indexed by revision.
    pub(crate) history: Vec<Arc<ReplicatedVolume>>,
    /// Whether the store was rolled back and the volume has not resumed yet.
    pub(crate) is_outdated: bool,
    pub(crate) lacks_quorum_until: Time,
    /// Whether requests are randomly delayed and lost, apart from named faults.
    pub(crate) is_unreliable: bool,
    /// Number of commits that validation would reject. Injected bugs may make them, so that the other checks are tested too.
    pub(crate) illegal: u64,
}

impl Store {
    pub(crate) fn revision(&self) -> u64 {
        self.history.len() as u64 - 1
    }

    pub(crate) fn volume(&self) -> &Arc<ReplicatedVolume> {
        self.history.last().expect("it is ordered first of all")
    }

    fn at(&self, revision: u64) -> Record {
        Record { revision, volume: Arc::clone(&self.history[revision as usize]) }
    }
}

impl Simulation {
    pub(crate) fn reaches_store(&self, node: Node) -> bool {
        let harms = &self.machines[node].harms;
        self.now
            >= self.store.lacks_quorum_until.max(harms.cut_until).max(harms.store_unreachable_until)
    }

    pub(crate) fn call(&mut self, node: Node, call: StoreCall) {
        let number = self.number();
        let Some(process) = &mut self.machines[node].process else { return };
        process.call = Some(number);
        let process = process.id;
        self.tell(
            Timings::default().store_call_timeout.as_millis() as Time,
            node,
            Message::Answer(number, None),
        );
        // A blocked request may wait in a socket or log, and commit long after its timeout.
        let delay = match self.reaches_store(node) {
            true => self.delay(15),
            false if self.store.is_unreliable && self.dice.one_in(3) => self.dice.within(1..12_000),
            false => return,
        };
        self.after(delay, node, Event::Call { process, number, call });
    }

    pub(crate) fn serve_call(&mut self, node: Node, process: u64, number: u64, call: StoreCall) {
        if self.now < self.store.lacks_quorum_until {
            return;
        }
        if let StoreCall::Commit(on, status) = call
            && on.revision == self.store.revision()
        {
            self.commit(node, status);
        }
        if !self.reaches_store(node) || (self.store.is_unreliable && self.dice.one_in(15)) {
            return self.count("answers lost");
        }
        let record = Some(self.store.at(self.store.revision())).filter(|it| concerns(it, node));
        let delay = self.delay(15);
        self.after(delay, node, Event::Process(process, Message::Answer(number, Some(record))));
    }

    fn commit(&mut self, node: Node, status: ReplicatedVolumeStatus) {
        let old = Arc::clone(self.store.volume());
        self.trace(node, || format!("commits {}", summary(&status)));
        if let Err(why) = transition::check_status(&old, NAMES[node], &status) {
            self.store.illegal += 1;
            if !Bug::ALL.iter().any(|bug| planted_bugs::active(*bug)) {
                return self.violate(format!("an illegal commit: {} {why}", NAMES[node]));
            }
        }
        self.count("commits");
        if let Some(rollback) = &status.rollback {
            if !rollback.resolved && !self.store.is_outdated {
                self.violate(format!("{} reports a rollback that did not happen", NAMES[node]));
            }
            self.store.is_outdated &= !rollback.resolved;
        }
        if let Some(writer) = status.writer.filter(|_| status.epoch > old.status.epoch) {
            self.count("takeovers");
            if old.is_loss_accepted(writer) {
                self.forgive_loss(node);
            }
        }
        self.write(ReplicatedVolume { status, ..ReplicatedVolume::clone(&old) });
        self.check_copies();
    }

    pub(crate) fn write(&mut self, volume: ReplicatedVolume) {
        self.store.history.push(Arc::new(volume));
        let record = self.store.at(self.store.revision());
        let before = self.store.at(record.revision.saturating_sub(1));
        for node in (0..NAMES.len()).filter(|it| concerns(&record, *it) || concerns(&before, *it)) {
            let delay = self.delay(30);
            self.after(delay, node, Event::Hear(record.clone()));
        }
    }

    pub(crate) fn catch_up(&mut self, node: Node) {
        let newest = self.store.revision();
        for revision in [newest.saturating_sub(self.dice.within(0..12)), newest] {
            let delay = self.delay(100);
            self.after(delay, node, Event::Hear(self.store.at(revision)));
        }
    }

    pub(crate) fn hear(&mut self, node: Node, record: Record) {
        if !self.reaches_store(node) {
            if record.revision == self.store.revision() {
                self.after(500, node, Event::Hear(record));
            }
        } else if let Some(reconciler) = self.reconciler(node) {
            reconciler.observe_cached(Some(record).filter(|it| concerns(it, node)));
            self.look(node);
        }
    }
}

fn concerns(record: &Record, node: Node) -> bool {
    record.volume.spec.copy_on(NAMES[node]).is_some()
}

/// Formats a ReplicatedVolume's status as one line.
pub(crate) fn summary(status: &ReplicatedVolumeStatus) -> String {
    let ReplicatedVolumeStatus { epoch, writer, open, serving, in_sync, bytes, copies, .. } =
        status;
    let mut line = format!(
        "epoch {epoch} writer {writer:?} open {open} serving {serving} in sync {in_sync:?} size {bytes}"
    );
    for copy in copies {
        let (offer, snapshot) = (copy.offer.as_ref(), copy.snapshot.as_ref());
        let parts = (copy.phase, copy.bytes, offer.map(|it| &it.name), snapshot.map(|it| it.phase));
        let joining = if copy.lag.joining { " joining" } else { "" };
        line += &format!("; {}: {parts:?}{joining} {}", copy.id, copy.message);
    }
    line
}
