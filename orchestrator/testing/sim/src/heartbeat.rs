//! Node heartbeats over the simulated network, using the production `podium_controllers::machines::node_health`.
//!
//! Every node sends to every other, because all are voters here. Heartbeats queue as in a socket, so a paused node receives them all when
//! it resumes.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};

use futures::future::{Either, select};
use podium_controllers::machines::node_health::{Heartbeat, PeerTracker, Timings};
use podium_std_ext::MutexExt as _;

use crate::api_client::now_of;
use crate::cluster::Cluster;
use crate::executor::Incarnation;
use crate::runtime::{Sleep, spawn_in};
use crate::service_tables::ServiceTables;

/// The name of the Node object for a simulated node's number.
pub(crate) fn name_of(node: u16) -> String {
    format!("node-{node}")
}

/// Heartbeat state for one boot of a node. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Heartbeats {
    state: Arc<Mutex<State>>,
    tables: ServiceTables,
}

#[derive(Default)]
struct State {
    inbox: VecDeque<HeartbeatMessage>,
    inbox_waker: Option<Waker>,
    /// The received heartbeats, queued for the controllers while this node is the leader.
    beats: VecDeque<Heartbeat>,
    beats_waker: Option<Waker>,
    listens: bool,
}

enum HeartbeatMessage {
    /// A heartbeat, with the revision of the sender's service table.
    Beat(Heartbeat, u64),
    /// A heartbeat response from the node with this number.
    Answer(u16),
}

impl Heartbeats {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock_unpoisoned()
    }

    /// Returns the node's service table and its peers' revisions.
    pub(crate) fn tables(&self) -> &ServiceTables {
        &self.tables
    }

    /// Starts queueing heartbeats for [`Heartbeats::next`].
    pub(crate) fn begin_to_listen(&self) {
        let mut state = self.state();
        state.listens = true;
        state.beats.clear();
    }

    /// Waits for the next received heartbeat.
    pub(crate) async fn next(self) -> Heartbeat {
        poll_fn(|context| self.poll_beat(context)).await
    }

    fn poll_beat(&self, context: &mut Context<'_>) -> Poll<Heartbeat> {
        let mut state = self.state();
        match state.beats.pop_front() {
            Some(beat) => Poll::Ready(beat),
            None => {
                state.beats_waker = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    fn poll_arrival(&self, context: &mut Context<'_>) -> Poll<HeartbeatMessage> {
        let mut state = self.state();
        match state.inbox.pop_front() {
            Some(arrival) => Poll::Ready(arrival),
            None => {
                state.inbox_waker = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    fn arrived(&self, arrival: HeartbeatMessage) {
        let mut state = self.state();
        state.inbox.push_back(arrival);
        if let Some(waker) = state.inbox_waker.take() {
            drop(state);
            waker.wake();
        }
    }

    fn pass_on(&self, beat: Heartbeat) {
        let mut state = self.state();
        if !state.listens {
            return;
        }
        state.beats.push_back(beat);
        if let Some(waker) = state.beats_waker.take() {
            drop(state);
            waker.wake();
        }
    }

    /// Sends and receives heartbeats until the node crashes.
    pub(crate) async fn beat(self, cluster: Cluster, node: u16) {
        let timings = Timings::default();
        let mut hearing = PeerTracker::new(timings);
        let me = name_of(node);
        loop {
            let beat = hearing.build_heartbeat(&me, true, now_of(node).monotonic);
            for to in cluster.numbers().into_iter().filter(|to| *to != node) {
                send(&cluster, (node, to), beat.clone(), self.tables.programmed());
            }
            let mut pause = std::pin::pin!(Sleep::after(timings.heartbeat_interval));
            while let Either::Left((arrival, _)) =
                select(poll_fn(|context| self.poll_arrival(context)), &mut pause).await
            {
                let now = now_of(node).monotonic;
                match arrival {
                    HeartbeatMessage::Answer(from) => hearing.record_contact(&name_of(from), now),
                    HeartbeatMessage::Beat(beat, programmed) => {
                        hearing.record_contact(&beat.from, now);
                        self.tables.told(&beat.from, programmed);
                        self.pass_on(beat);
                    }
                }
            }
        }
    }
}

/// Sends one heartbeat and its reply, which survive the sender's crash.
fn send(cluster: &Cluster, (from, to): (u16, u16), beat: Heartbeat, programmed: u64) {
    let cluster = cluster.clone();
    drop(spawn_in(Incarnation::HARNESS, async move {
        if !cluster.network().carries(from, to).await {
            return;
        }
        let Some(there) = cluster.pulse(to) else { return };
        there.arrived(HeartbeatMessage::Beat(beat, programmed));
        if cluster.network().carries(to, from).await
            && let Some(here) = cluster.pulse(from)
        {
            here.arrived(HeartbeatMessage::Answer(to));
        }
    }));
}
