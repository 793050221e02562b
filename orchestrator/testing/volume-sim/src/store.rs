//! The store and the API before it: commits that are guarded by a revision and may be late, answers that get lost, and nodes' parts of
//! the state that lag.

use std::sync::Arc;

use podium_replicated_volumes::planted_bugs::{self, Bug};
use podium_replicated_volumes::{Record, StoreCall, Timings};
use podium_types::kinds::podium::replicated_volume::{
    ReplicatedVolume, ReplicatedVolumeStatus, transition,
};

use crate::simulation::{Event, Message, NAMES, Node, Simulation, Time};

/// See the module.
#[derive(Default)]
pub(crate) struct Store {
    /// The volume as it has ever been; a revision is a place in this.
    history: Vec<Arc<ReplicatedVolume>>,
    pub(crate) lacks_quorum_until: Time,
    /// Things are late and get lost without a fault that has a name.
    pub(crate) is_moody: bool,
    /// How many commits the API would have refused, which a planted bug is let make: the other checks are to find it, too.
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
        self.now >= self.store.lacks_quorum_until.max(harms.cut_until).max(harms.deaf_until)
    }

    pub(crate) fn call(&mut self, node: Node, call: StoreCall) {
        let number = self.number();
        let Some(process) = &mut self.machines[node].process else { return };
        process.call = Some(number);
        let process = process.id;
        self.tell(Timings::default().call.as_millis() as Time, node, Message::Answer(number, None));
        // One that does not get through may wait in a socket or a log, and be made long after it was given up.
        let delay = match self.reaches_store(node) {
            true => self.delay(15),
            false if self.store.is_moody && self.dice.one_in(3) => self.dice.within(1..12_000),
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
        if !self.reaches_store(node) || (self.store.is_moody && self.dice.one_in(15)) {
            return self.count("answers lost");
        }
        let record = Some(self.store.at(self.store.revision())).filter(|it| concerns(it, node));
        let delay = self.delay(15);
        self.after(delay, node, Event::Process(process, Message::Answer(number, Some(record))));
    }

    fn commit(&mut self, node: Node, status: ReplicatedVolumeStatus) {
        let old = Arc::clone(self.store.volume());
        self.trace(node, || format!("commits {}", summary(&status)));
        if let Err(why) = transition::check_record(&old, NAMES[node], &status) {
            self.store.illegal += 1;
            if !Bug::ALL.iter().any(|bug| planted_bugs::active(*bug)) {
                return self.violate(format!("an illegal commit: {} {why}", NAMES[node]));
            }
        }
        self.count("commits");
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
        } else if let Some(keeper) = self.keeper(node) {
            keeper.hear(Some(record).filter(|it| concerns(it, node)));
            self.look(node);
        }
    }
}

fn concerns(record: &Record, node: Node) -> bool {
    record.volume.spec.copy_on(NAMES[node]).is_some()
}

/// A record in one line.
pub(crate) fn summary(status: &ReplicatedVolumeStatus) -> String {
    let ReplicatedVolumeStatus { epoch, writer, open, serving, in_sync, bytes, copies } = status;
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
