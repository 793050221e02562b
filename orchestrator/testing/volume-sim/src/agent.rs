//! Model of a node agent (kubelet), and of a pod that writes to and flushes the simulated replicated volume.

use podium_replicated_volumes::MountRequest;

use crate::raid::Task;
use crate::simulation::{Node, Simulation, Time};

/// The timeout for a volume driver call, in milliseconds.
const PATIENCE: Time = 20_000;

/// Agent state. Its records and the pod survive a daemon restart, but a pending call does not.
#[derive(Default)]
pub(crate) struct Agent {
    pub(crate) has_pod: bool,
    is_staged: bool,
    /// Whether the pod was killed and the volume must be released.
    is_leaving: bool,
    /// The pending driver call and its deadline.
    pub(crate) call: Option<(MountRequest, Time)>,
}

impl Simulation {
    pub(crate) fn tick_agent(&mut self, node: Node) {
        self.tick_pod(node);
        let (is_placed, knows) = (self.placed == Some(node), self.reaches_store(node));
        let machine = &mut self.machines[node];
        let agent = &mut machine.agent;
        let wish = match agent.call {
            _ if machine.process.is_none() => return,
            Some((_, deadline)) if self.now < deadline => return,
            Some(_) => None,
            None if agent.is_leaving || (agent.is_staged && knows && !is_placed) => {
                (agent.has_pod, agent.is_leaving) = (false, true);
                Some(MountRequest::Unmount)
            }
            None if is_placed && knows && !agent.has_pod => {
                agent.is_staged = true;
                Some(MountRequest::Mount)
            }
            None => return,
        };
        agent.call = wish.map(|wish| (wish, self.now + PATIENCE));
        self.trace(node, || format!("wishes {wish:?}"));
        if let Some(reconciler) = self.reconciler(node) {
            reconciler.request(wish);
        }
        self.look(node);
    }

    pub(crate) fn answer_agent(&mut self, node: Node, is_done: bool) {
        let agent = &mut self.machines[node].agent;
        match agent.call.take().filter(|_| is_done) {
            Some((MountRequest::Mount, _)) => agent.has_pod = true,
            Some((MountRequest::Unmount, _)) => {
                (agent.is_staged, agent.is_leaving) = (false, false);
            }
            None => {}
        }
    }

    pub(crate) fn kill_pod(&mut self, node: Node) {
        let agent = &mut self.machines[node].agent;
        if std::mem::take(&mut agent.has_pod) {
            agent.is_leaving = true;
            self.count("pods killed");
        }
    }

    /// Issues a few writes and usually a flush, unless the queue is long.
    fn tick_pod(&mut self, node: Node) {
        let machine = &self.machines[node];
        let Some(array) = machine.array.as_ref().filter(|_| machine.agent.has_pod) else { return };
        if array.is_frozen || array.queue.len() > 4 || self.dice.one_in(4) {
            return;
        }
        let (generation, size) = (array.generation, array.size);
        for _ in 0..self.dice.within(1..3) {
            let (block, stamp) =
                (self.dice.within(0..size), (generation << 32) + 2 * self.number());
            self.enqueue(node, Task::Write(block as usize, stamp));
        }
        if !self.dice.one_in(3) {
            self.enqueue(node, Task::Flush(self.promises.generation));
        }
    }
}
