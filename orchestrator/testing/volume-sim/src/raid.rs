//! Model of the kernel on the node that writes to a replicated volume: an md RAID 1 array, an I/O hold for each member (a device that
//! queues I/O while the replica is unreachable), and connections to the exported replicas.
//!
//! The model handles one request at a time. It sets a block's dirty bit on all members before writing, and clears the bits when all are in
//! sync.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use podium_replicated_volumes::{DiskOperation, Timings};
use podium_types::kinds::podium::replicated_volume::CopyId;

use crate::disk::{BLOCKS, Blocks, Request};
use crate::faults::KernelDefect;
use crate::simulation::{Event, Node, Simulation, Time};

/// The time after which undelivered packets are dropped, in milliseconds.
const PACKETS_LIVE: Time = 30_000;

#[derive(Default)]
pub(crate) struct Array {
    /// The number of times that the volume has been opened, including this one.
    pub(crate) generation: u64,
    pub(crate) size: u64,
    pub(crate) width: usize,
    pub(crate) bits: u8,
    pub(crate) is_mounted: bool,
    pub(crate) is_frozen: bool,
    pub(crate) legs: BTreeMap<CopyId, RaidMember>,
    pub(crate) queue: VecDeque<Task>,
    pub(crate) flight: Option<InFlightIo>,
    /// Writes that have completed for the pod.
    pub(crate) written: Blocks,
}

pub(crate) struct RaidMember {
    pub(crate) node: Node,
    /// The remote export; `None` for the local file.
    pub(crate) offer: Option<u64>,
    /// The connection ID; `None` if it is broken.
    pub(crate) connection: Option<u64>,
    pub(crate) heard_at: Time,
    pub(crate) is_held: bool,
    pub(crate) is_damaged: bool,
    pub(crate) member: MemberState,
}

/// The state of a RAID member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MemberState {
    Not,
    /// Not a member yet: the node is copying all blocks to the replica. The value is the next block to copy.
    Seeding(usize),
    /// Out of sync, with the bitmap of blocks to copy.
    Behind(u8),
    InSync,
}

#[derive(Debug, Clone)]
pub(crate) enum Task {
    Write(usize, u64),
    /// A flush, with the latest generation at its start.
    Flush(u64),
    Mark,
    Clear,
    /// The next resync step for this member.
    Resync(CopyId),
    Copy(CopyId, usize, u64),
    /// The second half of a [`DiskOperation::Seed`], which writes the block that was read. The first value is the ID of the requesting
    /// process.
    Seed(u64, CopyId, usize, u64),
    /// A disk operation that needs the RAID members, with the ID of the process that requested it.
    Work(u64, DiskOperation),
}

pub(crate) struct InFlightIo {
    number: u64,
    task: Task,
    request: Request,
    waits_for: BTreeSet<CopyId>,
    /// The first member's response.
    value: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Packet {
    writer: Node,
    target: Node,
    offer: Option<u64>,
    connection: u64,
    flight: u64,
    request: Request,
    sent_at: Time,
}

impl Array {
    pub(crate) fn is_idle(&self) -> bool {
        self.flight.is_none() && self.queue.is_empty()
    }

    /// Adds a member to the array and resynchronizes these blocks.
    pub(crate) fn recover(&mut self, id: CopyId, blocks: u8) {
        let member = MemberState::Behind(self.all_blocks() & blocks);
        self.legs.entry(id).and_modify(|leg| leg.member = member);
        self.queue.push_front(Task::Mark);
    }

    fn all_blocks(&self) -> u8 {
        u8::MAX >> (BLOCKS as u64 - self.size)
    }

    fn legs_that(&self, are: impl Fn(MemberState) -> bool) -> BTreeSet<CopyId> {
        self.legs.iter().filter(|(_, leg)| are(leg.member)).map(|(id, _)| *id).collect()
    }

    /// Returns a task's request and target members, or `None` if it is obsolete or must wait for another task.
    fn requests(&mut self, task: &Task) -> Option<(Request, BTreeSet<CopyId>)> {
        let mut in_sync = self.legs_that(|it| it == MemberState::InSync);
        let all = if in_sync.is_empty() {
            [].into()
        } else {
            self.legs_that(|it| matches!(it, MemberState::Behind(_) | MemberState::InSync))
        };
        let only = |id: &CopyId| self.legs.contains_key(id).then_some(*id).into_iter().collect();
        Some(match task {
            Task::Write(block, _) if self.bits & (1 << block) == 0 => {
                self.bits |= 1 << block;
                self.queue.push_front(task.clone());
                self.queue.push_front(Task::Mark);
                return None;
            }
            Task::Write(block, stamp) => (Request::Write(*block, *stamp), all),
            Task::Mark => (Request::WriteBits(self.bits), all),
            Task::Clear if in_sync.len() < self.width => return None,
            Task::Clear => {
                self.bits = 0;
                (Request::WriteBits(0), all)
            }
            Task::Resync(id) => match self.legs.get(id)?.member {
                MemberState::Behind(0) => (Request::Flush, only(id)),
                MemberState::Behind(left) => {
                    (Request::Read(left.trailing_zeros() as usize), [in_sync.pop_first()?].into())
                }
                MemberState::Not | MemberState::Seeding(_) | MemberState::InSync => return None,
            },
            Task::Copy(id, block, stamp) => (Request::Write(*block, *stamp), only(id)),
            Task::Work(_, DiskOperation::Join { leg, .. }) => (Request::ReadBits, only(leg)),
            Task::Work(_, DiskOperation::Seed(id)) => match self.legs.get(id).map(|leg| leg.member)
            {
                Some(MemberState::Seeding(block)) => {
                    (Request::Read(block), in_sync.into_iter().take(1).collect())
                }
                _ => (Request::Flush, [].into()),
            },
            Task::Seed(_, id, block, stamp) => {
                let waiting = self.legs_that(|it| it == MemberState::Seeding(*block));
                (
                    Request::Write(*block, *stamp),
                    waiting.into_iter().filter(|it| it == id).collect(),
                )
            }
            Task::Flush(_) | Task::Work(..) => (Request::Flush, all),
        })
    }
}

impl Simulation {
    pub(crate) fn array(&mut self, node: Node) -> Option<&mut Array> {
        self.machines[node].array.as_mut()
    }

    pub(crate) fn enqueue(&mut self, node: Node, task: Task) {
        if let Some(array) = self.array(node) {
            array.queue.push_back(task);
        }
        self.go_on(node);
    }

    /// Completes finished tasks and starts the next.
    pub(crate) fn go_on(&mut self, node: Node) {
        loop {
            let number = self.number();
            let Some(array) = self.array(node) else { return };
            if let Some(flight) = array.flight.take_if(|it| it.waits_for.is_empty()) {
                self.finish(node, flight);
                continue;
            }
            if array.flight.is_some() {
                return;
            }
            let Some(task) = array.queue.pop_front() else { return self.check_equal(node) };
            let Some((request, legs)) = array.requests(&task) else { continue };
            let waits_for = legs.clone();
            array.flight = Some(InFlightIo { number, task, request, waits_for, value: None });
            legs.into_iter().for_each(|leg| self.send(node, leg));
        }
    }

    fn finish(&mut self, node: Node, InFlightIo { task, request, value, .. }: InFlightIo) {
        let flushes = self.flaw != Some(KernelDefect::InSyncUnflushed);
        let Some(array) = self.array(node) else { return };
        match (task, request, value) {
            // Unlike md's recovery, seeding lets the pod write between its read and its write.
            (Task::Work(process, DiskOperation::Seed(id)), Request::Read(block), Some(stamp)) => {
                array.queue.push_back(Task::Seed(process, id, block, stamp));
            }
            (Task::Seed(process, id, ..), ..) => {
                self.finish_work(node, process, DiskOperation::Seed(id), value);
            }
            (Task::Work(process, work), ..) => self.finish_work(node, process, work, value),
            (_, _, None) | (Task::Mark | Task::Clear, ..) => {}
            (Task::Write(block, stamp), ..) => array.written[block] = stamp,
            (Task::Flush(newest), ..) => self.acknowledge(node, newest),
            (Task::Resync(id), Request::Read(block), Some(stamp)) => {
                array.queue.push_front(Task::Copy(id, block, stamp));
            }
            (Task::Resync(id), ..) => {
                array.legs.entry(id).and_modify(|leg| leg.member = MemberState::InSync);
            }
            (Task::Copy(id, block, _), ..) => {
                let Some(RaidMember { member, .. }) = array.legs.get_mut(&id) else { return };
                let MemberState::Behind(left) = member else { return };
                *left &= !(1 << block);
                if *left == 0 && !flushes {
                    *member = MemberState::InSync;
                }
                self.count("blocks resynced");
            }
        }
    }

    /// Sends the pending request to a member, unless its I/O is held.
    pub(crate) fn send(&mut self, writer: Node, id: CopyId) {
        let Some(Array { legs, flight: Some(flight), .. }) = &self.machines[writer].array else {
            return;
        };
        let Some(leg) = legs.get(&id).filter(|it| !it.is_held && flight.waits_for.contains(&id))
        else {
            return;
        };
        let Some(connection) = leg.connection else { return };
        let (target, offer, request) = (leg.node, leg.offer, flight.request);
        let (flight, sent_at) = (flight.number, self.now);
        let packet = Packet { writer, target, offer, connection, flight, request, sent_at };
        let delay = self.dice.within(1..12);
        self.after(delay, target, Event::Request(packet));
    }

    /// Returns whether a packet is delivered now. Otherwise it is retransmitted, even if the remote connection has changed.
    fn passes(&mut self, packet: Packet, to: Node, again: Event) -> bool {
        let passes = self.are_linked(packet.writer, packet.target);
        if !passes && self.now < packet.sent_at + PACKETS_LIVE {
            let delay = self.dice.within(200..2_500);
            self.after(delay, to, again);
        }
        passes
    }

    pub(crate) fn serve_request(&mut self, node: Node, packet: Packet) {
        if !self.passes(packet, node, Event::Request(packet)) {
            return;
        }
        if packet.offer.is_none() && self.now < self.machines[node].harms.hung_disk_until {
            return self.after(1_000, node, Event::Request(packet));
        }
        let machine = &mut self.machines[node];
        let mut own = machine.array.iter().flat_map(|it| it.legs.values());
        let is_let_in = match packet.offer {
            Some(_) => machine.offer == packet.offer,
            None => own.any(|leg| leg.connection == Some(packet.connection)),
        };
        let Some(file) = machine.file.as_mut().filter(|_| is_let_in) else { return };
        let value = (self.now >= machine.harms.bad_disk_until).then(|| file.serve(packet.request));
        let delay = self.dice.within(1..12);
        self.after(delay, packet.writer, Event::Reply(packet, value));
    }

    pub(crate) fn take_reply(&mut self, node: Node, packet: Packet, value: Option<u64>) {
        if !self.passes(packet, node, Event::Reply(packet, value)) {
            return;
        }
        let Some(array) = self.array(node) else { return };
        let mut legs = array.legs.iter();
        let Some((&id, _)) = legs.find(|it| it.1.connection == Some(packet.connection)) else {
            return;
        };
        let Some(flight) = array.flight.as_mut().filter(|it| it.number == packet.flight) else {
            return;
        };
        if value.is_none() {
            return self.hold(node, id);
        }
        flight.waits_for.remove(&id);
        flight.value = flight.value.or(value);
        self.go_on(node);
    }

    fn hold(&mut self, node: Node, id: CopyId) {
        let has_gates = self.flaw != Some(KernelDefect::NoGates);
        let Some(array) = self.array(node) else { return };
        array.legs.entry(id).and_modify(|leg| leg.is_held = true);
        if !has_gates {
            array.legs.entry(id).and_modify(|leg| leg.member = MemberState::Not);
            array.flight.iter_mut().for_each(|flight| _ = flight.waits_for.remove(&id));
            self.go_on(node);
        }
    }

    pub(crate) fn give_up(&mut self, node: Node, id: CopyId) {
        let Some(array) = self.array(node) else { return };
        array.legs.remove(&id);
        array.flight.iter_mut().for_each(|flight| _ = flight.waits_for.remove(&id));
        self.go_on(node);
    }

    /// Reconnects a member and releases its held I/O.
    pub(crate) fn lead_to(&mut self, node: Node, id: CopyId, offer: Option<u64>) {
        let (connection, now) = (Some(self.number()), self.now);
        let Some(leg) = self.array(node).and_then(|it| it.legs.get_mut(&id)) else { return };
        (leg.offer, leg.connection, leg.heard_at, leg.is_held) = (offer, connection, now, false);
        self.send(node, id);
    }

    /// Returns whether the target currently serves this export.
    pub(crate) fn answers(&self, writer: Node, target: Node, offer: Option<u64>) -> bool {
        let machine = &self.machines[target];
        self.are_linked(writer, target)
            && self.now >= machine.harms.paused_until
            && machine.offer == offer
    }

    /// Sends keep-alives, advances a resync and clears dirty bits.
    pub(crate) fn tick_array(&mut self, node: Node) {
        let Some(array) = &self.machines[node].array else { return };
        let (now, limit) =
            (self.now, Timings::default().replica_timeout.as_millis() as Time * 3 / 2);
        let remote = array.legs.iter().filter(|(_, leg)| leg.offer.is_some());
        let remote: Vec<_> =
            remote.map(|(id, it)| (*id, self.answers(node, it.node, it.offer))).collect();
        let reconnects = self.flaw == Some(KernelDefect::Reconnects);
        for (id, answers) in remote {
            let Some(leg) = self.array(node).and_then(|it| it.legs.get_mut(&id)) else { continue };
            match (leg.connection, leg.offer) {
                (Some(_), _) if answers => leg.heard_at = now,
                (Some(_), _) if now >= leg.heard_at + limit => {
                    leg.connection = None;
                    self.hold(node, id);
                }
                (None, offer) if answers && reconnects => self.lead_to(node, id, offer),
                _ => {}
            }
        }
        let clears = self.dice.one_in(6);
        let Some(array) = self.array(node).filter(|it| it.is_idle()) else { return };
        let behind = array.legs_that(|it| matches!(it, MemberState::Behind(_)));
        array.queue.extend(behind.into_iter().flat_map(|id| [Task::Resync(id), Task::Resync(id)]));
        array.queue.extend((clears && array.bits != 0).then_some(Task::Clear));
        self.go_on(node);
    }
}
