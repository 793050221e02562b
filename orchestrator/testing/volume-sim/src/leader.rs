//! Models of the cluster's leader and administrator in the replicated volume simulation. To provoke bugs, they make any spec change that
//! the API accepts, at any time.

use std::sync::Arc;

use podium_types::kinds::podium::allotment::AllotmentPhase;
use podium_types::kinds::podium::replicated_volume::{
    AcceptedLoss, CopyId, CopyOrder, MIN_IN_SYNC, ReplicatedVolume, ReplicatedVolumeSpec,
    SnapshotOrder, SnapshotPhase, transition,
};

use crate::disk::{BLOCKS, File};
use crate::invariants::SOURCE;
use crate::simulation::{NAMES, Node, Simulation};

const FIRST_SIZE: u64 = 5;

fn node_of(copy: &CopyOrder) -> Node {
    NAMES.iter().position(|name| *name == copy.node_name).expect("one of ours")
}

fn add_copy(spec: &mut ReplicatedVolumeSpec) {
    let Some(name) = NAMES.iter().find(|name| spec.copy_on(name).is_none()) else { return };
    spec.last_copy += 1;
    let node_name = (*name).to_owned();
    spec.copies.push(CopyOrder { id: spec.last_copy, node_name, ..CopyOrder::default() });
}

impl Simulation {
    pub(crate) fn order_volume(&mut self, copies: Option<u32>) {
        let replicas = copies.unwrap_or_else(|| self.dice.within(2..4) as u32);
        let mut spec = ReplicatedVolumeSpec { bytes: FIRST_SIZE, replicas, ..Default::default() };
        (0..replicas).for_each(|_| add_copy(&mut spec));
        if copies.is_none() && self.dice.one_in(4) {
            "snapshot".clone_into(&mut spec.source);
            self.promises.acknowledged = File::new(FIRST_SIZE, SOURCE).durable;
        }
        self.placed = Some(0);
        self.write(ReplicatedVolume { spec, ..ReplicatedVolume::default() });
        if copies.is_none() && self.dice.one_in(4) {
            let minimum = self.dice.within(2..u64::from(replicas) + 1);
            self.set_min_in_sync(minimum);
        }
    }

    pub(crate) fn set_min_in_sync(&mut self, minimum: u64) {
        let mut volume = ReplicatedVolume::clone(self.store.volume());
        volume.metadata.annotations = Some([(MIN_IN_SYNC.to_owned(), minimum.to_string())].into());
        self.write(volume);
    }

    /// Changes the spec if validation allows it.
    pub(crate) fn order(&mut self, change: impl FnOnce(&mut ReplicatedVolumeSpec)) {
        let old = Arc::clone(self.store.volume());
        let mut spec = old.spec.clone();
        change(&mut spec);
        let is_let = transition::check_spec(Some(&old), &spec).is_ok();
        if is_let && spec != old.spec && self.now >= self.store.lacks_quorum_until {
            self.trace(0, || format!("the leader orders {spec:?}"));
            self.write(ReplicatedVolume { spec, ..ReplicatedVolume::clone(&old) });
        }
    }

    pub(crate) fn order_snapshot(&mut self, copy: CopyId) {
        let name = format!("s{}", self.number());
        let order = SnapshotOrder { name: name.clone(), copy };
        self.order(|spec| spec.snapshot = Some(order.clone()));
        if self.store.volume().spec.snapshot == Some(order) {
            self.promises.snapshot = Some((name, self.promises.acknowledged));
        }
    }

    pub(crate) fn order_erasure(&mut self, id: CopyId) {
        // Until a replica is in sync, only the first can receive the volume's source data.
        if !self.store.volume().status.in_sync.is_empty() {
            self.order(|spec| spec.copies.iter_mut().for_each(|it| it.erase |= it.id == id));
        }
    }

    pub(crate) fn order_copy(&mut self) {
        self.order(add_copy);
    }

    pub(crate) fn lead_at_random(&mut self) {
        self.tidy();
        let volume = Arc::clone(self.store.volume());
        let members: Vec<&CopyOrder> = volume.spec.members().collect();
        let Some(copy) = self.dice.pick(&members) else { return };
        let (node, is_off) = (node_of(copy), self.machines[node_of(copy)].harms.is_off);
        match self.dice.within(0..20) {
            0..7 => self.place(Some(node)),
            7 => self.place(None),
            8..11 if members.len() <= volume.spec.replicas as usize => self.order_copy(),
            8..12 if members.len() > 1 => self.order_erasure(copy.id),
            12 if volume.spec.bytes > volume.committed_bytes() => {
                self.order(|spec| spec.bytes -= 1);
            }
            12 => self.order(|spec| spec.bytes = (spec.bytes + 1).min(BLOCKS as u64)),
            13..16 if volume.spec.snapshot.is_none() => self.order_snapshot(copy.id),
            16 if self.dice.one_in(2) => {
                self.trace(node, || "loses its file".to_owned());
                self.machines[node].file.iter_mut().for_each(|file| file.is_linked = false);
            }
            // The Machine is deleted, and returns with the same name and disk.
            17 if is_off => {
                self.order(|spec| spec.copies.retain(|it| it.id != copy.id || it.id == 1));
            }
            _ => self.accept_loss(copy.id),
        }
    }

    fn place(&mut self, node: Option<Node>) {
        self.trace(node.unwrap_or_default(), || format!("the pod is placed on {node:?}"));
        self.placed = node;
    }

    /// Accepts data loss, but only if no in-sync replica is writable, because nothing fences a lone primary.
    fn accept_loss(&mut self, copy: CopyId) {
        let volume = Arc::clone(self.store.volume());
        let mut in_sync = volume.spec.members().filter(|it| volume.status.in_sync.contains(&it.id));
        let is_gone = |it: &CopyOrder| {
            let machine = &self.machines[node_of(it)];
            let is_lost = !volume.is_in_sync(it.id) && machine.offer.is_none();
            machine.harms.is_off || (is_lost && machine.array.is_none())
        };
        if in_sync.all(is_gone) && !volume.status.in_sync.contains(&copy) {
            let loss = AcceptedLoss { copy, epoch: volume.status.epoch };
            self.order(|spec| spec.accepted_loss = Some(loss));
        }
    }

    /// Removes completed requests from the spec.
    fn tidy(&mut self) {
        let volume = Arc::clone(self.store.volume());
        let status = &volume.status;
        self.order(|spec| {
            let is_erased = |id| status.copy(id).phase == Some(AllotmentPhase::Erased);
            spec.copies.retain(|it| !is_erased(it.id) || status.writer == Some(it.id));
            spec.snapshot.take_if(|order| {
                let said = status.copy(order.copy).snapshot.iter();
                let mut said = said.filter(|it| it.name == order.name);
                said.any(|it| it.phase != SnapshotPhase::Detached)
                    || !volume.spec.is_member(order.copy)
            });
        });
    }

    /// Heals the volume as the real leader would, and accepts any unavoidable loss.
    pub(crate) fn lead_to_health(&mut self) {
        self.tidy();
        let volume = Arc::clone(self.store.volume());
        let is_lost =
            |it: &&CopyOrder| volume.status.copy(it.id).phase == Some(AllotmentPhase::Lost);
        volume.spec.members().filter(is_lost).for_each(|it| self.order_erasure(it.id));
        if volume.spec.members().count() < volume.spec.replicas as usize {
            self.order_copy();
        }
        if volume.in_sync().next().is_none() {
            self.place(None);
            self.heirs().first().into_iter().for_each(|id| self.accept_loss(*id));
        } else if self
            .placed
            .is_some_and(|it| !volume.spec.members().any(|copy| node_of(copy) == it))
        {
            self.place(volume.in_sync().next().map(node_of));
        }
    }

    /// Returns the replicas that could be promoted, in sync or not.
    fn heirs(&self) -> Vec<CopyId> {
        let volume = self.store.volume();
        let has_file = |it: &&CopyOrder| self.observe(node_of(it)).bytes.is_some();
        let heirs = volume.spec.members().filter(has_file).map(|it| it.id);
        heirs.filter(|id| volume.status.copy(*id).was_in_sync).collect()
    }

    pub(crate) fn is_beyond_help(&self) -> bool {
        self.heirs().is_empty() && !self.store.volume().status.in_sync.is_empty()
    }

    /// Returns whether the status matches the spec.
    pub(crate) fn is_whole(&self) -> bool {
        let volume = self.store.volume();
        let (spec, status) = (&volume.spec, &volume.status);
        let has_pod = |node: Node| self.machines[node].agent.has_pod;
        volume.in_sync().count() == spec.copies.len()
            && spec.copies.len() >= spec.replicas as usize
            && spec.copies.iter().all(|it| self.observe(node_of(it)).bytes.is_some())
            && status.bytes >= spec.bytes
            && spec.snapshot.is_none()
            && volume.writer().map(node_of) == self.placed
            && self.placed.is_none_or(has_pod)
    }

    pub(crate) fn is_erased(&self) -> bool {
        let volume = self.store.volume();
        let is_erased = |copy: &CopyOrder| {
            let machine = &self.machines[node_of(copy)];
            volume.status.copy(copy.id).phase == Some(AllotmentPhase::Erased)
                && machine.file.as_ref().is_none_or(|it| !it.is_linked)
        };
        volume.spec.copies.iter().all(is_erased)
            && self.machines.iter().all(|it| it.array.is_none() && it.offer.is_none())
    }
}
