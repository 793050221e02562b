//! Fault injection and the phases of one volume simulation run.

use crate::agent::Agent;
use crate::simulation::{Event, NAMES, Node, Simulation, Time};

/// The duration of the fault phase, in milliseconds.
const STORM: Time = 90_000;
/// The recovery timeout in milliseconds: over twice the maximum backoff of a failing replica.
const RECOVERY: Time = 300_000;
/// A node without heartbeats for this many milliseconds is declared dead.
const SILENCE: Time = 3_500;

/// A temporary fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    PowerCut,
    /// The node daemon is killed; the kernel and the pod keep running.
    NodeKilled,
    /// The whole machine pauses.
    Pause,
    /// The machine is fully disconnected.
    Cable,
    /// The machine reaches the store but no other replica.
    Overlay,
    /// The machine reaches the other replicas but not the store.
    StoreUnreachable,
    BadDisk,
    /// A healthy machine is declared dead.
    DeclaredDead,
    NoQuorum,
}

/// An injected defect in the kernel setup of `podium_disks::replicated`, which the model must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KernelDefect {
    /// md (Linux software RAID) drops a failed member without first suspending I/O.
    NoGates,
    /// A broken connection reconnects to the same export.
    Reconnects,
    /// A rejoining replica's own dirty bits are ignored.
    OwnBitsForgotten,
    /// A member is reported in sync before its disk is flushed.
    InSyncUnflushed,
    /// A new replica does not get the blocks that were written during its initial copy.
    SeedWithoutRecovery,
}

/// The end time of each fault on a machine.
#[derive(Default)]
pub(crate) struct ActiveFaults {
    /// Until then, requests of this machine to its own replica do not complete.
    pub(crate) hung_disk_until: Time,
    /// Until then, the node cannot find the volume's pods to kill them.
    pub(crate) unreadable_record_until: Time,
    pub(crate) is_off: bool,
    pub(crate) paused_until: Time,
    pub(crate) cut_until: Time,
    overlay_until: Time,
    pub(crate) store_unreachable_until: Time,
    pub(crate) bad_disk_until: Time,
    /// The interval in which the machine is declared dead.
    away: (Time, Time),
}

impl Simulation {
    pub(crate) fn live(&mut self) {
        self.store.is_unreliable = !self.dice.one_in(4);
        // Each seed uses its own subset of faults, because a constant fault can mask bugs.
        let all = [Fault::PowerCut, Fault::NodeKilled, Fault::Pause, Fault::Cable, Fault::Overlay];
        let all = all.into_iter().chain([
            Fault::StoreUnreachable,
            Fault::BadDisk,
            Fault::DeclaredDead,
            Fault::NoQuorum,
        ]);
        let faults: Vec<Fault> = all.filter(|_| !self.dice.one_in(3)).collect();
        let calm = self.dice.within(1_500..8_000);
        while self.now < STORM && self.report.violation.is_none() {
            // Half of the faults hit right after a commit, between two protocol steps.
            let (wait, revision) = (self.dice.within(0..calm), self.store.revision());
            let aims = self.dice.one_in(2);
            self.until(wait, |world| aims && world.store.revision() > revision);
            let wait = self.dice.within(0..60);
            self.pass(wait);
            match self.dice.pick(&faults).filter(|_| !self.dice.one_in(3)) {
                Some(fault) => self.strike(fault),
                None => self.lead_at_random(),
            }
        }
        self.store.is_unreliable = false;
        self.recover();
    }

    fn strike(&mut self, fault: Fault) {
        let anyone = self.dice.within(0..NAMES.len() as u64) as Node;
        let writer = self.machines.iter().position(|it| it.array.is_some());
        let node = writer.filter(|_| self.dice.one_in(3)).unwrap_or(anyone);
        let longest = self.dice.pick(&[500, 3_000, 10_000, 25_000]).unwrap_or_default();
        let all_at_once = fault == Fault::PowerCut && self.dice.one_in(6);
        for node in (0..NAMES.len()).filter(|it| all_at_once || *it == node) {
            let time = self.dice.within(1..longest);
            self.harm(node, fault, time);
        }
    }

    pub(crate) fn harm(&mut self, node: Node, fault: Fault, time: Time) {
        self.trace(node, || format!("suffers {fault:?} for {time} ms"));
        self.count("faults");
        let (end, machine) = (self.now + time, &mut self.machines[node]);
        let until = match fault {
            Fault::PowerCut if !machine.harms.is_off => {
                (machine.process, machine.offer, machine.array) = (None, None, None);
                (machine.agent, machine.harms.is_off) = (Agent::default(), true);
                machine.file.take_if(|file| !file.is_linked);
                machine.file.iter_mut().for_each(|file| file.lose_power(&mut self.dice));
                None
            }
            Fault::NodeKilled if machine.process.is_some() => {
                machine.process = None;
                None
            }
            Fault::PowerCut | Fault::NodeKilled => return,
            Fault::Pause => Some(&mut machine.harms.paused_until),
            Fault::Cable => Some(&mut machine.harms.cut_until),
            Fault::Overlay => Some(&mut machine.harms.overlay_until),
            Fault::StoreUnreachable => Some(&mut machine.harms.store_unreachable_until),
            Fault::BadDisk => Some(&mut machine.harms.bad_disk_until),
            Fault::NoQuorum => Some(&mut self.store.lacks_quorum_until),
            Fault::DeclaredDead => None,
        };
        until.into_iter().for_each(|until| *until = end.max(*until));
        match fault {
            Fault::DeclaredDead => machine.harms.away = (self.now, end),
            Fault::Overlay | Fault::BadDisk | Fault::NoQuorum => {}
            _ => machine.harms.away = (self.now + SILENCE, end),
        }
        self.after(time, node, Event::Mend(fault));
    }

    pub(crate) fn mend(&mut self, node: Node, fault: Fault) {
        let machine = &mut self.machines[node];
        if fault == Fault::PowerCut {
            (machine.harms.is_off, machine.boot) = (false, machine.boot + 1);
        }
        let starts = matches!(fault, Fault::PowerCut | Fault::NodeKilled);
        if starts && !machine.harms.is_off && machine.process.is_none() {
            self.start_process(node);
        }
    }

    pub(crate) fn are_linked(&self, one: Node, other: Node) -> bool {
        let is_cut = |node: Node| {
            let harms = &self.machines[node].harms;
            self.now < harms.cut_until.max(harms.overlay_until)
        };
        one == other || !(is_cut(one) || is_cut(other))
    }

    /// Returns whether the node has lost contact with the control plane.
    pub(crate) fn is_cut_off(&self, node: Node) -> bool {
        let harms = &self.machines[node].harms;
        self.away()[node] && self.now < harms.cut_until.max(harms.store_unreachable_until)
    }

    /// Returns which nodes are declared dead.
    pub(crate) fn away(&self) -> [bool; NAMES.len()] {
        self.machines.each_ref().map(|it| (it.harms.away.0..it.harms.away.1).contains(&self.now))
    }

    /// Checks that the volume heals, becomes idle and can be deleted after the faults end.
    fn recover(&mut self) {
        self.pass(30_000);
        let end = self.now + RECOVERY;
        while !self.is_whole() && self.report.violation.is_none() {
            if self.is_beyond_help() {
                return self.count("volumes whose files were all lost");
            }
            if self.now >= end {
                return self.violate("it does not become whole".to_owned());
            }
            self.lead_to_health();
            self.pass(1_000);
        }
        self.pass(5_000);
        let (revision, promised) = (self.store.revision(), self.promises.acknowledged);
        self.pass(35_000);
        if self.store.revision() != revision {
            self.violate("it is not left alone".to_owned());
        } else if self.placed.is_some() && self.promises.acknowledged == promised {
            self.violate("its pod does not write".to_owned());
        }
        self.placed = None;
        self.order(|spec| spec.erase = true);
        if !self.until(30_000, Self::is_erased) {
            self.violate("it is not erased".to_owned());
        }
    }
}
