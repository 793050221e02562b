//! Simulated network that delays, reorders, duplicates and drops messages.
//!
//! A request's handler runs as a task of the receiver. In-flight messages survive their sender's crash. Losses show only as timeouts,
//! except that a dead node refuses immediately. `adapter` implements the store's `Transport` trait.

pub mod adapter;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::BoxFuture;
use podium_std_ext::MutexExt as _;

use crate::executor::{self, Incarnation};
use crate::fault::{Coverage, Fault};
use crate::runtime::{Sleep, spawn_in};

/// Range of one-way latency within a rack.
const USUAL_DELAY: (Duration, Duration) = (Duration::from_micros(100), Duration::from_millis(2));

/// Latency that counts as a delay fault: more than a heartbeat interval tolerates.
const NOTABLE_DELAY: Duration = Duration::from_millis(300);

/// Timeout for a connection without a response.
const LOST_AFTER: Duration = Duration::from_secs(5);

/// The reason why a request got no reply. Except after `Refused`, the request may have been executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeliveryError {
    /// The connection was refused, so the request had no effect.
    #[error("the connection was refused")]
    Refused,
    /// The connection broke after the request was sent.
    #[error("the connection broke")]
    Broken,
}

/// The simulated network between all nodes. Clones share state.
#[derive(Clone)]
pub struct Network {
    state: Arc<Mutex<State>>,
    coverage: Coverage,
}

/// The active network faults. A rate of 0 means never.
#[derive(Clone, Copy, Debug, Default)]
pub struct NetworkFaults {
    /// One message in this many is lost.
    pub lose_one_in: u64,
    /// One request in this many arrives twice.
    pub duplicate_one_in: u64,
    /// One message in this many takes up to `late_by`.
    pub delay_one_in: u64,
    /// How late a delayed message may be.
    pub late_by: Duration,
    /// One-way latency that is added to every message.
    pub latency: Duration,
}

#[derive(Default)]
struct State {
    lives: BTreeMap<u16, Incarnation>,
    cuts: BTreeSet<(u16, u16)>,
    weather: NetworkFaults,
    sent: BTreeMap<(u16, u16), u64>,
    arrived: BTreeMap<(u16, u16), u64>,
}

/// One direction of a request and reply exchange.
#[derive(Clone, Copy)]
struct Hop {
    from: u16,
    to: u16,
    lost: Fault,
}

/// A request handler, called once per delivery.
pub type Work<T> = Arc<dyn Fn() -> BoxFuture<'static, T> + Send + Sync>;

impl Network {
    /// A network without nodes.
    #[must_use]
    pub fn new(coverage: Coverage) -> Self {
        Self { state: Arc::default(), coverage }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock_unpoisoned()
    }

    /// Routes the node's address to this boot.
    pub fn plug(&self, life: Incarnation) {
        self.state().lives.insert(life.node, life);
    }

    /// Sets the active network faults.
    pub fn set_weather(&self, weather: NetworkFaults) {
        self.state().weather = weather;
    }

    /// Drops all messages from `from` to `to`, but not in the other direction.
    pub fn cut(&self, from: u16, to: u16) {
        self.state().cuts.insert((from, to));
    }

    /// Clears all partitions and other network faults.
    pub fn heal(&self) {
        let mut state = self.state();
        state.cuts.clear();
        state.weather = NetworkFaults::default();
    }

    /// Clears all partitions.
    pub fn mend(&self) {
        self.state().cuts.clear();
    }

    /// Runs `work` on `to` and waits for the result. After [`DeliveryError`] the outcome is unknown, unless the request was refused.
    pub async fn exchange<T: Send + 'static>(
        &self,
        from: u16,
        to: u16,
        work: Work<T>,
    ) -> Result<T, DeliveryError> {
        let rate = self.state().weather.duplicate_one_in;
        let copies = if executor::with(|core| core.one_in(rate)) { 2 } else { 1 };
        self.send(from, to, work, copies).await
    }

    /// Like [`Network::exchange`], but never duplicates the request.
    pub async fn exchange_once<T: Send + 'static>(
        &self,
        from: u16,
        to: u16,
        work: Work<T>,
    ) -> Result<T, DeliveryError> {
        self.send(from, to, work, 1).await
    }

    async fn send<T: Send + 'static>(
        &self,
        from: u16,
        to: u16,
        work: Work<T>,
        copies: u64,
    ) -> Result<T, DeliveryError> {
        let (reply, answer) = oneshot::channel();
        let reply = Arc::new(Mutex::new(Some(reply)));
        for copy in 0..copies {
            if copy > 0 {
                self.coverage.count(Fault::Duplication);
            }
            let (network, work, reply) = (self.clone(), work.clone(), reply.clone());
            drop(spawn_in(Incarnation::HARNESS, async move {
                network.carry(from, to, work, reply).await;
            }));
        }
        drop(reply);
        answer.await.unwrap_or(Err(DeliveryError::Broken))
    }

    async fn carry<T: Send + 'static>(&self, from: u16, to: u16, work: Work<T>, reply: Reply<T>) {
        if !self.travel(Hop { from, to, lost: Fault::LostRequest }).await {
            Sleep::after(LOST_AFTER).await;
            return;
        }
        let life = self.state().lives.get(&to).copied();
        let life = life.filter(|life| executor::with(|core| !core.is_dead(*life)));
        let outcome = match life {
            None => Err(DeliveryError::Refused),
            Some(life) => {
                spawn_in(life, async move { work().await }).await.map_err(|_| DeliveryError::Broken)
            }
        };
        if !self.travel(Hop { from: to, to: from, lost: Fault::LostReply }).await {
            Sleep::after(LOST_AFTER).await;
            return;
        }
        let sender = reply.lock_unpoisoned().take();
        if let Some(sender) = sender {
            drop(sender.send(outcome));
        }
    }

    /// Sends a one-way message and returns whether it arrived.
    pub(crate) async fn carries(&self, from: u16, to: u16) -> bool {
        self.travel(Hop { from, to, lost: Fault::LostRequest }).await
    }

    /// Waits for one direction's latency and returns whether the message arrived.
    async fn travel(&self, leg: Hop) -> bool {
        let link = (leg.from, leg.to);
        let (weather, sequence) = {
            let mut state = self.state();
            let sequence = state.sent.entry(link).or_default();
            *sequence += 1;
            (state.weather, *state.sent.get(&link).unwrap_or(&0))
        };
        let (delay, lost) = executor::with(|core| {
            let mut delay = weather.latency + core.between(USUAL_DELAY.0, USUAL_DELAY.1);
            if core.one_in(weather.delay_one_in) {
                delay += core.between(Duration::ZERO, weather.late_by);
            }
            (delay, core.one_in(weather.lose_one_in))
        });
        if delay > NOTABLE_DELAY {
            self.coverage.count(Fault::Delay);
        }
        if lost {
            self.coverage.count(leg.lost);
            return false;
        }
        if self.is_cut(link) {
            return false;
        }
        Sleep::after(delay).await;
        if self.is_cut(link) {
            return false;
        }
        let mut state = self.state();
        let newest = state.arrived.entry(link).or_default();
        if *newest > sequence {
            self.coverage.count(Fault::Reordering);
        } else {
            *newest = sequence;
        }
        true
    }

    fn is_cut(&self, (from, to): (u16, u16)) -> bool {
        let state = self.state();
        if !state.cuts.contains(&(from, to)) {
            return false;
        }
        let both_ways = state.cuts.contains(&(to, from));
        self.coverage.count(if both_ways { Fault::Partition } else { Fault::OneWayCut });
        true
    }
}

type Reply<T> = Arc<Mutex<Option<oneshot::Sender<Result<T, DeliveryError>>>>>;
