//! Fault injector (a nemesis, as in Jepsen): starts seeded, overlapping faults of limited duration.
//!
//! It stays within the store's fault model: bits flip on one disk at a time, only after the previous member has been repaired, and never on
//! more than one copy of committed data.

use std::time::Duration;

use podium_store::Role;

use crate::cluster::Cluster;
use crate::disk;
use crate::executor::{self, Core, Incarnation};
use crate::fault::Fault;
use crate::network;
use crate::runtime::{Sleep, spawn_in};

/// The shortest and longest time that a fault lasts.
const LASTS: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(20));

/// Enough time for restarted nodes to elect a leader and commit writes.
const RECOVERY_TIME: Duration = Duration::from_secs(8);

/// The fault injector of one cluster, which chooses faults at random.
pub struct Nemesis {
    cluster: Cluster,
    /// The node with a corrupted disk, until it is repaired.
    damaged: Option<u16>,
    last_flip: Duration,
    /// Each crash happens in the middle of a write.
    tears_writes: bool,
}

impl Nemesis {
    #[must_use]
    pub fn new(cluster: Cluster) -> Self {
        Self { cluster, damaged: None, last_flip: Duration::ZERO, tears_writes: false }
    }

    /// Makes each crash wait for the node's next write, and tear it. A crash at a random time rarely meets one.
    pub fn tear_writes(&mut self) {
        self.tears_writes = true;
    }

    /// Injects one random fault.
    pub fn strike(&mut self) {
        let (kind, node, lasts) = executor::with(|core| {
            let numbers = self.cluster.numbers();
            let node = numbers[pick(core, numbers.len())];
            (core.below(12), node, core.between(LASTS.0, LASTS.1))
        });
        tracing::info!(kind, node, ?lasts, "fault");
        match kind {
            0 | 1 => self.crash(node, lasts),
            2 if self.tears_writes => self.crash_all_twice(lasts),
            2 => self.crash_many(lasts),
            3 => self.partition(lasts),
            4 => self.cut_one_way(node, lasts),
            5 | 6 => self.trouble_network(lasts),
            7 | 8 => self.trouble_disk(node, lasts),
            9 => executor::with(|core| self.freeze(core, node, lasts / 4)),
            10 => self.jump_clock(node),
            _ => self.flip(node, lasts),
        }
    }

    fn crash(&self, node: u16, off: Duration) {
        if self.tears_writes {
            let faults = disk::DiskFaults { tears_write: true, ..disk::DiskFaults::default() };
            return self.set_disk_faults(node, faults, off);
        }
        self.cluster.crash(node);
        let cluster = self.cluster.clone();
        later(off, move || cluster.boot(node));
    }

    /// Simulates a rack power failure: several nodes crash at once, and occasionally all.
    fn crash_many(&self, off: Duration) {
        for node in self.cluster.numbers() {
            let (hit, off) = executor::with(|core| {
                (!core.one_in(3), core.between(Duration::from_millis(50), off))
            });
            if hit {
                self.crash(node, off);
            }
        }
    }

    /// Tears a write on every node that makes one, and cuts the power of all again once they have appended to their recovered logs.
    fn crash_all_twice(&self, off: Duration) {
        for node in self.cluster.numbers() {
            self.crash(node, off);
            let cluster = self.cluster.clone();
            later(off + RECOVERY_TIME, move || {
                cluster.crash(node);
                later(LASTS.0, move || cluster.boot(node));
            });
        }
    }

    fn partition(&self, lasts: Duration) {
        let numbers = self.cluster.numbers();
        let sides: Vec<bool> =
            executor::with(|core| numbers.iter().map(|_| core.one_in(2)).collect());
        for (from, left) in numbers.iter().zip(&sides) {
            for (to, right) in numbers.iter().zip(&sides) {
                if left != right {
                    self.cluster.network().cut(*from, *to);
                }
            }
        }
        self.mend_later(lasts);
    }

    fn cut_one_way(&self, node: u16, lasts: Duration) {
        let outwards = executor::with(|core| core.one_in(2));
        for other in self.cluster.numbers() {
            if other == node || executor::with(|core| core.one_in(4)) {
                continue;
            }
            let (from, to) = if outwards { (node, other) } else { (other, node) };
            self.cluster.network().cut(from, to);
        }
        self.mend_later(lasts);
    }

    fn mend_later(&self, lasts: Duration) {
        let network = self.cluster.network().clone();
        later(lasts, move || network.mend());
    }

    fn trouble_network(&self, lasts: Duration) {
        let weather = executor::with(|core| network::NetworkFaults {
            lose_one_in: 4 * core.below(6),
            duplicate_one_in: 4 * core.below(4),
            delay_one_in: 2 * core.below(6),
            late_by: core.between(Duration::from_millis(20), Duration::from_secs(3)),
            latency: Duration::from_millis(50 * core.below(4)),
        });
        let network = self.cluster.network().clone();
        network.set_weather(weather);
        later(lasts, move || network.set_weather(network::NetworkFaults::default()));
    }

    fn trouble_disk(&self, node: u16, lasts: Duration) {
        let faults = executor::with(|core| disk::DiskFaults::draw(core));
        self.set_disk_faults(node, faults, lasts);
    }

    /// Sets the faults for a time, and then boots the node if they have cut its power.
    fn set_disk_faults(&self, node: u16, faults: disk::DiskFaults, lasts: Duration) {
        let Some(disk) = self.cluster.disk(node) else { return };
        disk.set_weather(faults);
        let cluster = self.cluster.clone();
        later(lasts, move || {
            disk.set_weather(disk::DiskFaults::default());
            cluster.boot(node);
        });
    }

    fn freeze(&self, core: &Core, node: u16, lasts: Duration) {
        if self.cluster.life(node).is_some() {
            self.cluster.coverage().count(Fault::Freeze);
            core.freeze(node, lasts);
        }
    }

    fn jump_clock(&self, node: u16) {
        let (ahead, milliseconds) = executor::with(|core| {
            let magnitude = core.below(34);
            (core.one_in(2), i64::try_from(core.below(1 << (magnitude + 1))).unwrap_or(0))
        });
        let fault = if ahead { Fault::ClockJumpAhead } else { Fault::ClockJumpBack };
        self.cluster.coverage().count(fault);
        let milliseconds = if ahead { milliseconds } else { -milliseconds };
        executor::with(|core| core.clock(node, |clock| clock.jump(milliseconds)));
    }

    /// Flips a bit on a powered-off node's disk and boots it.
    fn flip(&mut self, node: u16, off: Duration) {
        if self.cluster.numbers().len() < 3 || !self.is_sound() {
            return;
        }
        self.cluster.crash(node);
        self.damaged = Some(node);
        self.last_flip = executor::with(|core| core.now());
        let cluster = self.cluster.clone();
        later(off.min(Duration::from_secs(3)), move || {
            if cluster.life(node).is_none()
                && let Some(disk) = cluster.disk(node)
            {
                executor::with(|core| {
                    disk.cut_power(core);
                    disk.flip_bit(core, |_| true)
                });
            }
            cluster.boot(node);
        });
    }

    /// Returns whether all members are running, voting and caught up, so that one may be corrupted.
    fn is_sound(&mut self) -> bool {
        let statuses = self.cluster.statuses();
        let rested = executor::with(|core| core.now()) > self.last_flip + Duration::from_secs(30);
        let highest = statuses.iter().map(|(_, status)| status.applied_index).max().unwrap_or(0);
        let sound = rested
            && statuses.len() == self.cluster.numbers().len()
            && statuses.iter().all(|(_, status)| {
                matches!(status.role, Role::Leader | Role::Follower)
                    && status.applied_index + 16 >= highest
            });
        if sound {
            self.damaged = None;
        }
        sound
    }
}

fn pick(core: &Core, count: usize) -> usize {
    usize::try_from(core.below(count as u64)).unwrap_or(0)
}

/// Schedules an action on the harness clock.
fn later(after: Duration, act: impl FnOnce() + Send + 'static) {
    drop(spawn_in(Incarnation::HARNESS, async move {
        Sleep::after(after).await;
        act();
    }));
}
