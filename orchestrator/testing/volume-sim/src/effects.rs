//! Simulated disk and kernel operations of a replicated volume: a model of what `podium_disks::replicated` does and reports.

use podium_replicated_volumes::planted_bugs::{self, Bug};
use podium_replicated_volumes::{
    DiskOperation, IoHoldOperation, ObservedVolume, OpenVolume, RaidMember as ObservedMember,
    RaidMemberState,
};
use podium_types::kinds::podium::replicated_volume::{CopyId, CopyOffer};

use crate::disk::{BLOCKS, File, Request};
use crate::faults::KernelDefect;
use crate::invariants::SOURCE;
use crate::raid::{Array, MemberState, RaidMember, Task};
use crate::simulation::{Message, NAMES, Node, Simulation};

/// The result of a disk operation, with the reason if it failed.
type Outcome = Result<(), &'static str>;

impl Simulation {
    pub(crate) fn observe(&self, node: Node) -> ObservedVolume {
        let machine = &self.machines[node];
        let is_working = machine.process.as_ref().is_some_and(|it| it.is_working);
        let leg = |leg: &RaidMember| ObservedMember {
            export_name: leg.offer.map(|it| it.to_string()),
            connected: leg.connection.is_some(),
            completions: [
                None,
                (leg.node == node && self.now < machine.harms.hung_disk_until).then_some(0),
            ],
            state: match leg.member {
                _ if leg.is_held => RaidMemberState::Held,
                _ if leg.is_damaged => RaidMemberState::Damaged,
                MemberState::Not if is_working => RaidMemberState::Syncing { left_bytes: 0 },
                MemberState::Not => RaidMemberState::Failed,
                MemberState::Seeding(block) => {
                    RaidMemberState::Seeding { left_bytes: (BLOCKS - block) as u64 }
                }
                MemberState::Behind(left) => {
                    RaidMemberState::Syncing { left_bytes: left.count_ones().into() }
                }
                MemberState::InSync => RaidMemberState::InSync,
            },
        };
        let open = machine.array.as_ref().map(|array| OpenVolume {
            raid_slots: array.width,
            bytes: array.size,
            mounted: array.is_mounted,
            raid_members: array.legs.iter().map(|(id, it)| (*id, leg(it))).collect(),
        });
        let bytes = machine.file.as_ref().filter(|it| it.is_linked).map(|it| it.size);
        ObservedVolume {
            bytes,
            export_name: bytes.and(machine.offer).map(|it| it.to_string()),
            open_volume: open,
            has_nfs_server: false,
        }
    }

    pub(crate) fn work(&mut self, node: Node, work: DiskOperation) {
        let is_mounted = self.array(node).map(|it| it.is_mounted);
        let outcome = match &work {
            DiskOperation::Make { bytes, source, .. } => self.make(node, *bytes, source),
            DiskOperation::Enlarge(bytes) => {
                self.file(node).map(|it| it.size = it.size.max(*bytes))
            }
            DiskOperation::Reserve(_) => self.file(node).map(drop),
            DiskOperation::Erase => self.erase(node),
            DiskOperation::Export => self.offer(node),
            DiskOperation::Fence => self.fence(node),
            DiskOperation::Open { own, width } => self.open(node, *own, *width),
            DiskOperation::CopyOut { name, .. } if is_mounted != Some(true) => {
                self.copy_out(node, name)
            }
            DiskOperation::Join { leg, offer, .. } => match self.lay(node, *leg, offer.as_ref()) {
                Ok(()) => return self.pass_gates(node, work),
                failed => failed,
            },
            _ if is_mounted.is_some() => return self.pass_gates(node, work),
            DiskOperation::Close
            | DiskOperation::Unmount
            | DiskOperation::Thaw
            | DiskOperation::Freeze => Ok(()),
            _ => Err("it is closed"),
        };
        self.worked(node, outcome);
    }

    fn pass_gates(&mut self, node: Node, work: DiskOperation) {
        if let Some(process) = &self.machines[node].process {
            self.enqueue(node, Task::Work(process.id, work));
        }
    }

    fn worked(&mut self, node: Node, outcome: Outcome) {
        if let Err(why) = outcome {
            self.trace(node, || format!("fails: {why}"));
        }
        let delay = self.delay(30);
        self.tell(delay, node, Message::Worked(outcome.map_err(str::to_owned)));
    }

    /// Completes an operation after the RAID members have responded with `value` or failed.
    pub(crate) fn finish_work(
        &mut self,
        node: Node,
        process: u64,
        work: DiskOperation,
        value: Option<u64>,
    ) {
        let forgets = self.flaw == Some(KernelDefect::OwnBitsForgotten);
        let trusts_seed = self.flaw == Some(KernelDefect::SeedWithoutRecovery);
        let sizes = self.machines.each_ref().map(|it| it.file.as_ref().map_or(0, |it| it.size));
        let machine = &mut self.machines[node];
        let runs = machine.process.as_ref().is_some_and(|it| it.id == process);
        let Some(array) = machine.array.as_mut().filter(|_| runs) else { return };
        let is_well = array.legs.values().all(|it| it.member == MemberState::InSync && !it.is_held);
        let mut outcome = Ok(());
        match (work, value) {
            (DiskOperation::Close | DiskOperation::Unmount, _) if machine.agent.has_pod => {
                outcome = Err("it is busy");
            }
            (DiskOperation::Close, _) => {
                array.is_mounted = false;
                array.legs.values_mut().for_each(|leg| leg.member = MemberState::Not);
                return self.tell(20, node, Message::TakeDown);
            }
            (DiskOperation::Unmount, _) => array.is_mounted = false,
            (DiskOperation::Thaw, _) => array.is_frozen = false,
            (_, None) => outcome = Err("no copy answers"),
            (DiskOperation::Mount, _) => array.is_mounted = true,
            (DiskOperation::Freeze, _) => array.is_frozen = true,
            (DiskOperation::CopyOut { name, .. }, _) => outcome = self.copy_out(node, &name),
            (DiskOperation::Join { leg, whole: true, .. }, _) => {
                array.legs.entry(leg).and_modify(|leg| leg.member = MemberState::Seeding(0));
                self.count("whole resyncs");
            }
            (DiskOperation::Join { leg, .. }, Some(bits)) => {
                array.bits |= if forgets { 0 } else { bits as u8 };
                // While bits are merged, md reads from its first slot, which any member may have.
                let is_behind =
                    |member: &RaidMember| matches!(member.member, MemberState::Behind(1..));
                let reads_old_data = bits != 0 && array.legs.values().any(is_behind);
                array.recover(leg, array.bits);
                if reads_old_data {
                    self.violate(format!(
                        "a stale read: {} merges dirty bits during a resync",
                        NAMES[node]
                    ));
                }
                self.count("partial resyncs");
            }
            (DiskOperation::Seed(id), _) => {
                match array.legs.get_mut(&id).map(|leg| &mut leg.member) {
                    Some(MemberState::Seeding(block)) if *block as u64 + 1 < array.size => {
                        *block += 1;
                    }
                    _ => array.recover(id, if trusts_seed { 0 } else { array.bits }),
                }
            }
            (DiskOperation::SetWidth(width), _) if is_well && array.legs.len() <= width => {
                array.width = width;
            }
            (DiskOperation::Grow(size), _)
                if is_well && array.legs.values().all(|it| sizes[it.node] >= size) =>
            {
                array.size = array.size.max(size);
                self.count("growths");
            }
            _ => outcome = Err("md refuses"),
        }
        self.worked(node, outcome);
    }

    pub(crate) fn take_down(&mut self, node: Node) {
        self.machines[node].array = None;
        self.worked(node, Ok(()));
    }

    pub(crate) fn work_on_gate(&mut self, node: Node, work: IoHoldOperation) {
        let mut is_done = true;
        match work {
            IoHoldOperation::Reconnect(id, offer) => {
                let (target, offer) = place(&offer);
                let has_leg = self.array(node).is_some_and(|it| it.legs.contains_key(&id));
                is_done = has_leg && self.answers(node, target, offer);
                if is_done {
                    self.count("heals");
                    self.lead_to(node, id, offer);
                }
            }
            IoHoldOperation::DropMember(id) => {
                self.count("legs given up");
                self.give_up(node, id);
            }
            IoHoldOperation::Kill(_) => {
                is_done = self.now >= self.machines[node].harms.unreadable_record_until;
                if is_done {
                    self.kill_pod(node);
                } else {
                    self.count("failed kills");
                }
            }
            // Fail the members one by one with the local one last, which is the worst order.
            IoHoldOperation::Abandon => {
                let legs = self.array(node).into_iter().flat_map(|it| &it.legs);
                if let Some((&id, _)) = legs.max_by_key(|(_, leg)| leg.offer.is_some()) {
                    self.give_up(node, id);
                    let delay = self.delay(100);
                    return self.tell(delay, node, Message::Gate(IoHoldOperation::Abandon));
                }
            }
        }
        let delay = self.delay(20);
        self.tell(delay, node, Message::GateWorked(is_done));
    }

    fn disk(&self, node: Node) -> Outcome {
        if self.now < self.machines[node].harms.bad_disk_until {
            Err("the disk fails")
        } else {
            Ok(())
        }
    }

    fn file(&mut self, node: Node) -> Result<&mut File, &'static str> {
        self.disk(node)?;
        self.machines[node].file.as_mut().filter(|it| it.is_linked).ok_or("there is no file")
    }

    fn has_own_leg(&self, node: Node) -> bool {
        self.machines[node].array.iter().flat_map(|it| it.legs.values()).any(|it| it.node == node)
    }

    fn make(&mut self, node: Node, bytes: u64, source: &str) -> Outcome {
        self.disk(node)?;
        if self.file(node).is_err() {
            self.machines[node].file =
                Some(File::new(bytes, if source.is_empty() { 0 } else { SOURCE }));
            // The export of a lost file does not apply to its replacement.
            self.machines[node].offer = None;
        }
        Ok(())
    }

    fn erase(&mut self, node: Node) -> Outcome {
        self.disk(node)?;
        if self.has_own_leg(node) || self.observe(node).export_name.is_some() {
            return Err("it is in use");
        }
        self.machines[node].file.iter_mut().for_each(|file| file.is_linked = false);
        Ok(())
    }

    fn fence(&mut self, node: Node) -> Outcome {
        self.machines[node].offer = None;
        self.disk(node)?;
        self.machines[node].file.iter_mut().for_each(|file| _ = file.serve(Request::Flush));
        Ok(())
    }

    fn offer(&mut self, node: Node) -> Outcome {
        if self.has_own_leg(node) {
            return Err("it is in use");
        }
        self.fence(node)?;
        self.file(node)?;
        self.machines[node].offer = Some(self.number());
        Ok(())
    }

    fn open(&mut self, node: Node, own: CopyId, width: usize) -> Outcome {
        if !planted_bugs::active(Bug::OpenUnfenced) {
            self.fence(node)?;
        }
        let (size, bits) = self.file(node).map(|it| (it.size, it.bits))?;
        self.promises.generation += 1;
        let generation = self.promises.generation;
        self.machines[node].array =
            Some(Array { generation, size, width, bits, ..Array::default() });
        self.add_leg(node, own, (node, None), MemberState::InSync);
        self.count("opens");
        Ok(())
    }

    fn lay(&mut self, node: Node, id: CopyId, offer: Option<&CopyOffer>) -> Outcome {
        let (target, offer) = offer.map_or((node, None), place);
        if offer.is_none() {
            self.fence(node)?;
            self.file(node)?;
        }
        let size = self.machines[target].file.as_ref().map_or(0, |it| it.size);
        let array = self.array(node).ok_or("it is closed")?;
        if array.legs.contains_key(&id) || array.legs.len() >= array.width || size < array.size {
            return Err("md has no place for it");
        }
        if !self.answers(node, target, offer) {
            return Err("it cannot be reached");
        }
        self.add_leg(node, id, (target, offer), MemberState::Not);
        Ok(())
    }

    fn add_leg(&mut self, node: Node, id: CopyId, at: (Node, Option<u64>), member: MemberState) {
        let (connection, heard_at) = (Some(self.number()), self.now);
        let leg = RaidMember {
            node: at.0,
            offer: at.1,
            connection,
            heard_at,
            is_held: false,
            is_damaged: false,
            member,
        };
        self.array(node).map(|array| array.legs.insert(id, leg));
    }

    fn copy_out(&mut self, node: Node, name: &str) -> Outcome {
        let is_mounted = self.array(node).is_some_and(|it| it.is_mounted);
        if !is_mounted && (self.has_own_leg(node) || self.machines[node].offer.is_some()) {
            return Err("it is in use");
        }
        let blocks = self.file(node)?.cached;
        self.check_snapshot(name, &blocks);
        Ok(())
    }
}

fn place(offer: &CopyOffer) -> (Node, Option<u64>) {
    let node = NAMES.iter().position(|name| *name == offer.address).expect("one of ours");
    (node, Some(offer.name.parse().expect("a number")))
}
