//! Safety checks of the replicated volume simulation.

use crate::disk::{BLOCKS, Blocks};
use crate::raid::MemberState;
use crate::simulation::{NAMES, Node, Simulation};
use crate::store::summary;

/// The stamp (content version) of each block of a volume's source data.
pub(crate) const SOURCE: u64 = 2;

/// The durability guarantees given so far.
#[derive(Default)]
pub(crate) struct Invariants {
    /// How many times the volume has been opened.
    pub(crate) generation: u64,
    /// Writes up to this generation (count of volume opens) were discarded when an administrator accepted data loss.
    forgiven: u64,
    /// The stamp (content version) of each block's last acknowledged write. No block may be older.
    pub(crate) acknowledged: Blocks,
    /// The pending snapshot, and the acknowledged state when it was requested.
    pub(crate) snapshot: Option<(String, Blocks)>,
}

/// Returns the first block that is older than its acknowledged version.
fn lacks(blocks: &Blocks, promised: &Blocks) -> Option<usize> {
    (0..BLOCKS).find(|block| blocks[*block] < promised[*block])
}

impl Simulation {
    pub(crate) fn violate(&mut self, what: String) {
        let record = summary(&self.store.volume().status);
        self.report.violation.get_or_insert(format!("at {} ms: {what} ({record})", self.now));
    }

    /// Records a completed flush that started when `newest` was the latest generation.
    pub(crate) fn acknowledge(&mut self, node: Node, newest: u64) {
        let machine = &self.machines[node];
        let Some(array) = machine.array.as_ref().filter(|_| machine.agent.has_pod) else { return };
        if array.generation < newest {
            return self
                .violate(format!("two writers: {} flushes behind a successor", NAMES[node]));
        }
        let replicas = array.legs.values().filter(|leg| leg.member == MemberState::InSync).count();
        if replicas.max(1) < self.store.volume().min_in_sync() {
            return self
                .violate(format!("too few replicas: {} flushes to {replicas}", NAMES[node]));
        }
        if array.generation > self.promises.forgiven {
            let promised = self.promises.acknowledged.iter_mut();
            promised.zip(array.written).for_each(|(it, written)| *it = written.max(*it));
        }
        self.count("flushes");
        self.check_copies();
    }

    /// Resets the expectations to this node's stale replica after an administrator accepted data loss.
    pub(crate) fn forgive_loss(&mut self, node: Node) {
        self.count("losses accepted");
        self.promises.forgiven = self.promises.generation;
        self.promises.acknowledged = Blocks::default();
        self.promises.snapshot = None;
        let size = self.machines[node].file.as_ref().map_or(BLOCKS, |it| it.size as usize);
        for file in self.machines.iter_mut().filter_map(|it| it.file.as_mut()) {
            file.cached[size..].fill(0);
            file.durable[size..].fill(0);
        }
    }

    pub(crate) fn check_copies(&mut self) {
        if self.store.is_outdated {
            return;
        }
        let volume = self.store.volume();
        let (status, promised) = (&volume.status, &self.promises.acknowledged);
        let has_one = volume.spec.members().any(|it| status.in_sync.contains(&it.id));
        if status.epoch > 0 && !has_one && !volume.spec.erase {
            return self.violate("no copy is in sync".to_owned());
        }
        let lost = NAMES.iter().zip(&self.machines).find_map(|(name, machine)| {
            volume.in_sync().find(|it| it.node_name == *name)?;
            Some((
                name,
                lacks(&machine.file.as_ref().filter(|it| it.is_linked)?.durable, promised)?,
            ))
        });
        if let Some((name, block)) = lost {
            self.violate(format!("a lost write: {name} is in sync, and lacks block {block}"));
        }
    }

    /// Checks that an idle array's in-sync replicas are equal, unless another primary could have written to them.
    pub(crate) fn check_equal(&mut self, node: Node) {
        let Some(array) = &self.machines[node].array else { return };
        let legs = array.legs.values().filter(|leg| leg.member == MemberState::InSync);
        let mut copies = legs.filter_map(|leg| {
            let machine = &self.machines[leg.node];
            let is_its = leg.offer.is_none() || machine.offer == leg.offer;
            machine.file.as_ref().filter(|_| is_its).map(|it| &it.cached[..array.size as usize])
        });
        let first = copies.next();
        if copies.any(|other| Some(other) != first) {
            self.violate(format!("copies differ that {} takes for in sync", NAMES[node]));
        }
    }

    pub(crate) fn check_snapshot(&mut self, name: &str, blocks: &Blocks) {
        let Some((_, promised)) = self.promises.snapshot.take_if(|it| it.0 == name) else { return };
        self.count("snapshots");
        if let Some(block) = lacks(blocks, &promised) {
            self.violate(format!("a lost write: snapshot {name} lacks block {block}"));
        }
    }
}
