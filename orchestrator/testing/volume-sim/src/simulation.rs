//! State and event loop of the volume simulation: machines, virtual time and each node's reconciler.

use std::collections::BTreeMap;
use std::time::Duration;

use podium_replicated_volumes::{
    ClusterView, DiskOperation, Identity, IoHoldOperation, Record, StoreCall, Timings,
    VolumeReconciler,
};
use podium_types::Now;
use podium_types::kinds::podium::replicated_volume::rollback::ReplicaHistory;

use crate::Report;
use crate::agent::Agent;
use crate::disk::File;
use crate::faults::{ActiveFaults, Fault, KernelDefect};
use crate::invariants::Invariants;
use crate::raid::{Array, Packet};
use crate::rng::Rng;
use crate::store::Store;

/// A virtual time or duration, in milliseconds.
pub(crate) type Time = u64;
/// A machine, identified by its index in [`NAMES`].
pub(crate) type Node = usize;

/// The node names. There is one more node than a volume has replicas, so that replicas can move.
pub(crate) const NAMES: [&str; 4] = ["n0", "n1", "n2", "n3"];

/// The interval of a machine's background kernel and pod activity, in milliseconds.
const TICK: Time = 250;

/// The state of one simulation.
pub(crate) struct Simulation {
    pub(crate) now: Time,
    pub(crate) dice: Rng,
    events: BTreeMap<(Time, u64), (Node, Event)>,
    /// The last allocated ID.
    numbers: u64,
    pub(crate) machines: [Machine; NAMES.len()],
    pub(crate) store: Store,
    /// The node on which the pod should run.
    pub(crate) placed: Option<Node>,
    pub(crate) promises: Invariants,
    pub(crate) flaw: Option<KernelDefect>,
    pub(crate) is_traced: bool,
    pub(crate) report: Report,
}

#[derive(Default)]
pub(crate) struct Machine {
    pub(crate) boot: u64,
    /// The node daemon, if it is running.
    pub(crate) process: Option<Process>,
    pub(crate) file: Option<File>,
    pub(crate) history: Option<ReplicaHistory>,
    pub(crate) offer: Option<u64>,
    pub(crate) array: Option<Array>,
    pub(crate) agent: Agent,
    pub(crate) harms: ActiveFaults,
}

#[derive(Default)]
pub(crate) struct Process {
    pub(crate) id: u64,
    pub(crate) reconciler: Option<VolumeReconciler>,
    /// The pending store request.
    pub(crate) call: Option<u64>,
    pub(crate) is_working: bool,
    look_at: Time,
}

pub(crate) enum Event {
    Tick,
    /// A message for the process with this ID, if it is still running.
    Process(u64, Message),
    /// A request from a node daemon reaches the store.
    Call {
        process: u64,
        number: u64,
        call: StoreCall,
    },
    /// An update reaches the node's cache.
    Hear(Record),
    Request(Packet),
    /// A disk response; `None` if the disk failed.
    Reply(Packet, Option<u64>),
    Mend(Fault),
}

pub(crate) enum Message {
    Look,
    /// The response to this store request; `None` on timeout.
    Answer(u64, Option<Option<Record>>),
    Work(DiskOperation),
    /// The second half of [`DiskOperation::Close`].
    TakeDown,
    Worked(Result<(), String>),
    Gate(IoHoldOperation),
    GateWorked(bool),
}

impl Simulation {
    /// Creates a simulation with a newly requested volume. The seed chooses the replica count by default.
    pub(crate) fn new(seed: u64, copies: Option<u32>) -> Self {
        let mut world = Self {
            now: 0,
            dice: Rng(seed),
            events: BTreeMap::new(),
            numbers: 0,
            machines: Default::default(),
            store: Store::default(),
            placed: None,
            promises: Invariants::default(),
            flaw: None,
            is_traced: false,
            report: Report::default(),
        };
        world.order_volume(copies);
        for node in 0..NAMES.len() {
            world.start_process(node);
            let phase = world.dice.within(0..TICK);
            world.after(phase, node, Event::Tick);
        }
        world
    }

    pub(crate) fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    pub(crate) fn after(&mut self, delay: Time, node: Node, event: Event) {
        let key = (self.now + delay, self.number());
        self.events.insert(key, (node, event));
    }

    /// Sends a delayed message to the node's current process.
    pub(crate) fn tell(&mut self, delay: Time, node: Node, message: Message) {
        if let Some(process) = &self.machines[node].process {
            self.after(delay, node, Event::Process(process.id, message));
        }
    }

    /// Draws a delay, usually within `usual` but sometimes far longer during faults.
    pub(crate) fn delay(&mut self, usual: Time) -> Time {
        let is_slow = self.store.is_unreliable && self.dice.one_in(25);
        self.dice.within(1..if is_slow { 3_000 } else { usual })
    }

    pub(crate) fn count(&mut self, what: &'static str) {
        *self.report.counts.entry(what).or_default() += 1;
    }

    pub(crate) fn trace(&mut self, node: Node, what: impl FnOnce() -> String) {
        if self.is_traced {
            self.report.trace.push(format!("{:>7} {} {}", self.now, NAMES[node], what()));
        }
    }

    /// Runs until `holds`, a violation or `limit`, and returns whether the condition holds.
    pub(crate) fn until(&mut self, limit: Time, holds: impl Fn(&Self) -> bool) -> bool {
        let end = self.now + limit;
        while self.report.violation.is_none() && !holds(self) {
            let Some(next) = self.events.first_entry().filter(|it| it.key().0 <= end) else {
                self.now = end;
                return false;
            };
            let ((at, _), (node, event)) = next.remove_entry();
            self.now = at;
            self.happen(node, event);
        }
        self.report.violation.is_none()
    }

    /// Returns the store to an earlier revision. Its connections break, and the node daemons restart.
    #[cfg(test)]
    pub(crate) fn roll_back_store(&mut self, revision: u64) {
        self.store.history.truncate(revision as usize + 1);
        self.store.is_outdated = true;
        self.events.retain(|_, (_, event)| !matches!(event, Event::Hear(_) | Event::Call { .. }));
        for node in 0..NAMES.len() {
            let delay = self.dice.within(1..3_000);
            self.harm(node, Fault::NodeKilled, delay);
        }
    }

    pub(crate) fn pass(&mut self, time: Time) {
        self.until(time, |_| false);
    }

    fn happen(&mut self, node: Node, event: Event) {
        let paused_for = self.machines[node].harms.paused_until.saturating_sub(self.now);
        match event {
            Event::Call { process, number, call } => self.serve_call(node, process, number, call),
            Event::Mend(fault) => self.mend(node, fault),
            event if paused_for > 0 => self.after(paused_for, node, event),
            Event::Tick => {
                self.after(TICK, node, Event::Tick);
                self.tick_array(node);
                self.tick_agent(node);
            }
            Event::Process(id, message) => {
                if self.machines[node].process.as_ref().is_some_and(|it| it.id == id) {
                    self.receive(node, message);
                }
            }
            Event::Hear(record) => self.hear(node, record),
            Event::Request(packet) => self.serve_request(node, packet),
            Event::Reply(packet, value) => self.take_reply(node, packet, value),
        }
    }

    /// Starts the node daemon, whose cache may be older than its predecessor's.
    pub(crate) fn start_process(&mut self, node: Node) {
        let id = self.number();
        self.machines[node].process = Some(Process { id, ..Process::default() });
        self.machines[node].agent.call = None;
        self.reconciler(node);
        self.look(node);
        self.catch_up(node);
    }

    /// Returns a running process's reconciler, creating it if needed.
    pub(crate) fn reconciler(&mut self, node: Node) -> Option<&mut VolumeReconciler> {
        let Machine { process, boot, history, .. } = &mut self.machines[node];
        Some(process.as_mut()?.reconciler.get_or_insert_with(|| {
            let (name, boot) = (NAMES[node].to_owned(), boot.to_string());
            VolumeReconciler::new(
                Identity { node: name.clone(), boot, address: name },
                Timings::default(),
            )
            .with_history(history.clone())
        }))
    }

    fn receive(&mut self, node: Node, message: Message) {
        let now = Duration::from_millis(self.now);
        let Some(process) = &mut self.machines[node].process else { return };
        let Some(reconciler) = &mut process.reconciler else { return };
        match message {
            Message::Look if process.look_at > self.now => return,
            Message::Look => {}
            Message::Answer(number, _) if process.call != Some(number) => return,
            Message::Answer(_, answer) => {
                process.call = None;
                match answer {
                    Some(record) => reconciler.store_call_completed(record, now),
                    None => reconciler.store_call_failed(now),
                }
            }
            Message::Work(work) => return self.work(node, work),
            Message::TakeDown => return self.take_down(node),
            Message::Gate(work) => return self.work_on_gate(node, work),
            Message::Worked(outcome) => {
                process.is_working = false;
                reconciler.disk_operation_completed(outcome, now);
            }
            Message::GateWorked(is_done) => reconciler.io_hold_operation_completed(is_done, now),
        }
        self.look(node);
    }

    /// Runs one reconcile pass.
    pub(crate) fn look(&mut self, node: Node) {
        let (seen, away) = (self.observe(node), self.away());
        let is_away = |name: &str| NAMES.iter().zip(away).any(|(it, is)| is && *it == name);
        let is_cut_off = self.is_cut_off(node);
        let around = ClusterView { is_partitioned: &|| is_cut_off, is_down: &is_away };
        let now = Now { monotonic: Duration::from_millis(self.now), wall: Default::default() };
        let Some(process) = &mut self.machines[node].process else { return };
        let Some(reconciler) = &mut process.reconciler else { return };
        let (plan, answer) = (reconciler.plan(&seen, around, now), reconciler.take_mount_result());
        let pause = plan.requeue_after.as_millis() as Time;
        process.look_at = self.now + pause;
        process.is_working |= plan.disk_operation.is_some();
        let history = reconciler.history().cloned();
        if reconciler.is_done() {
            process.reconciler = None;
        }
        self.machines[node].history = history;
        self.tell(pause, node, Message::Look);
        if let Some(call) = plan.store_call {
            self.call(node, call);
        }
        if let Some(work) = plan.disk_operation {
            self.trace(node, || format!("begins {work:?}"));
            let delay = self.delay(30);
            self.tell(delay, node, Message::Work(work));
        }
        if let Some(work) = plan.io_hold {
            self.trace(node, || format!("begins {work:?}"));
            let delay = self.delay(20);
            self.tell(delay, node, Message::Gate(work));
        }
        if let Some(answer) = answer {
            self.answer_agent(node, answer.is_ok());
        }
    }
}
