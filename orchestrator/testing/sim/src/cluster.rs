//! Simulated cluster: boots, crashes and restarts nodes that run the production store on simulated disks.
//!
//! It routes messages to each node's current store and reports member status to the consistency checker. `nemesis` injects faults and
//! `workload` runs clients.

mod audit;
mod start;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use podium_api::registry::Registry;
use podium_std_ext::MutexExt as _;
use podium_store::{LogLimits, Member, MemberId, Revision, Status, Store, StoreHandle, View, era};

use crate::agent::host::{Host, RunningPods};
use crate::bootstrap::{self, BootstrapChecker, Discovery};
use crate::consistency::{ConsistencyChecker, KeyChange, Violation};
use crate::disk::SimDisk;
use crate::executor::{self, Incarnation, NodeClock};
use crate::fault::{Coverage, Fault};
use crate::heartbeat::Heartbeats;
use crate::invariants::Invariants;
use crate::network::Network;
use crate::network::adapter::{Serve, member_of, node_of};
use crate::node_watch::Followers;
use crate::runtime::{SimRuntime, Sleep};
use crate::upgrade::Fleet;
use crate::versions::Versions;

/// The production Raft store on the simulated runtime.
pub type SimStore = Arc<Store<SimRuntime>>;

/// First network address of the clients, which are not members.
pub const FIRST_CLIENT: u16 = 1_000;

/// A simulated cluster with its network, disks and checkers. Clones share state.
#[derive(Clone)]
pub struct Cluster {
    nodes: Arc<Mutex<BTreeMap<u16, Node>>>,
    network: Network,
    coverage: Coverage,
    ledger: Arc<Mutex<ConsistencyChecker>>,
    rules: Arc<Mutex<Invariants>>,
    census: Arc<Mutex<BootstrapChecker>>,
    followers: Arc<Mutex<Followers>>,
    fleet: Arc<Mutex<Fleet>>,
    /// The latest recovery epoch, which each forced quorum recovery advances; see [`podium_store::era`].
    era: Arc<AtomicU64>,
    /// Node versions for store-only runs. Other runs use the current version everywhere.
    versions: Arc<Mutex<Versions>>,
    setup: Setup,
}

/// The configuration of a simulated cluster.
#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub load: WorkloadKind,
    /// Log compaction thresholds.
    pub log_limits: LogLimits,
    /// Whether members encrypt their disks, and change their keys often.
    pub encrypts: bool,
    /// Simulated controller processing time per work item.
    pub work: Duration,
}

/// The components and workload that run on top of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkloadKind {
    /// Only the store, which clients use directly.
    Store,
    /// The API, the controllers, the scheduler and an agent (kubelet) on each node, driven by simulated API users.
    Orchestrator,
    /// The orchestrator with StatefulSets, DaemonSets, Jobs and CronJobs.
    Workloads,
    /// The orchestrator with oversubscribed tenants and an autoscaled service.
    Tenants,
    /// The orchestrator with PVCs, volume drivers and an administrator.
    Claims,
    /// Cluster bootstrap from blank machines, followed by [`WorkloadKind::Store`].
    Forming,
    /// The controllers with voter selection, while machines are destroyed and replaced.
    Voters,
    /// The controllers with rolling OS upgrades.
    Upgrade,
}

impl WorkloadKind {
    /// Whether each node runs an agent (kubelet) in this workload.
    pub(crate) fn runs_pods(self) -> bool {
        matches!(self, Self::Orchestrator | Self::Workloads | Self::Tenants | Self::Claims)
    }
}

impl fmt::Display for WorkloadKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Store => "store",
            Self::Orchestrator => "orchestrator",
            Self::Workloads => "workloads",
            Self::Tenants => "tenants",
            Self::Claims => "claims",
            Self::Forming => "forming",
            Self::Voters => "voters",
            Self::Upgrade => "upgrade",
        })
    }
}

struct Node {
    disk: SimDisk,
    /// The machine's identity directory, which is on the same simulated drive as its store.
    identity: SimDisk,
    /// Number of disk replacements.
    generation: u16,
    /// Discovery sessions of the current boot.
    meeting: Option<Discovery>,
    host: Option<Host>,
    /// Whether this node is the leader and its controllers are idle.
    idle: bool,
    life: Option<Incarnation>,
    store: Option<SimStore>,
    /// Kind registry, cached per boot because each request builds its own pipeline.
    registry: Registry,
    /// Heartbeat receiver of the current boot.
    pulse: Option<Heartbeats>,
    /// The highest revision and term observed in the current boot.
    seen: MemberProgress,
}

#[derive(Clone, Copy, Default)]
struct MemberProgress {
    applied: u64,
    term: u64,
}

impl Cluster {
    /// Creates a cluster of `count` powered-off nodes with empty disks.
    #[must_use]
    pub fn new(count: u16, setup: Setup) -> Self {
        let coverage = Coverage::default();
        // The other clusters use the newest feature level.
        let has_skew = setup.load == WorkloadKind::Store && executor::with(|core| core.one_in(2));
        let changing = (1..=count).filter(|_| has_skew);
        let cluster = Self {
            nodes: Arc::default(),
            network: Network::new(coverage.clone()),
            coverage,
            ledger: Arc::default(),
            rules: Arc::default(),
            census: Arc::default(),
            followers: Arc::default(),
            fleet: Arc::default(),
            era: Arc::default(),
            versions: Arc::new(Mutex::new(Versions::new(changing))),
            setup,
        };
        let running = RunningPods::default();
        for number in 1..=count {
            let disk = SimDisk::new(number, cluster.coverage.clone());
            let host =
                setup.load.runs_pods().then(|| Host::new(number, running.clone(), cluster.clone()));
            let node = Node {
                disk,
                identity: SimDisk::new(number, cluster.coverage.clone()),
                generation: 0,
                meeting: None,
                host,
                idle: false,
                life: None,
                store: None,
                registry: Registry::default(),
                pulse: None,
                seen: MemberProgress::default(),
            };
            cluster.lock().insert(number, node);
            if setup.load == WorkloadKind::Forming {
                cluster.identify(number, 0);
            }
        }
        cluster
    }

    /// Records the machine identity for a node's disk generation.
    fn identify(&self, node: u16, generation: u16) {
        let machine = executor::with(|core| bootstrap::machine(core, node, generation));
        self.census().install(node, machine);
    }

    /// Wipes a powered-off node's store, which changes its member ID, and returns its generation.
    pub(crate) fn forget_store(&self, node: u16) -> Option<u16> {
        let mut nodes = self.lock();
        let slot = nodes.get_mut(&node)?;
        slot.disk.wipe();
        slot.identity.wipe();
        slot.generation += 1;
        Some(slot.generation)
    }

    /// Replaces the disk of a powered-off node with an empty one.
    pub(crate) fn replace_disk(&self, node: u16) {
        let Some(generation) = self.forget_store(node) else { return };
        tracing::info!(node, generation, "a new disk");
        self.coverage.count(Fault::ReplacedDisk);
        self.identify(node, generation);
    }

    /// Returns the record of bootstrap messages.
    pub(crate) fn census(&self) -> MutexGuard<'_, BootstrapChecker> {
        self.census.lock_unpoisoned()
    }

    /// Returns the software version that each node runs, for version skew runs.
    fn versions(&self) -> MutexGuard<'_, Versions> {
        self.versions.lock_unpoisoned()
    }

    /// Returns the workers' watch caches.
    pub(crate) fn followers(&self) -> MutexGuard<'_, Followers> {
        self.followers.lock_unpoisoned()
    }

    /// Returns the OS versions that the machines have installed and run, for upgrade runs.
    pub(crate) fn fleet(&self) -> MutexGuard<'_, Fleet> {
        self.fleet.lock_unpoisoned()
    }

    /// Drops all nodes after a run, to break their reference cycle with the cluster.
    pub fn disband(&self) {
        let nodes = std::mem::take(&mut *self.lock());
        drop(nodes);
    }

    #[must_use]
    pub fn load(&self) -> WorkloadKind {
        self.setup.load
    }

    /// Returns the controller processing time per work item.
    pub(crate) fn work(&self) -> Duration {
        self.setup.work
    }

    /// Returns the API objects according to the canonical history.
    pub fn rules(&self) -> MutexGuard<'_, Invariants> {
        self.rules.lock_unpoisoned()
    }

    /// Returns a node's simulated runtime, if it runs pods.
    pub(crate) fn host(&self, node: u16) -> Option<Host> {
        self.lock().get(&node)?.host.clone()
    }

    /// Returns the simulated runtimes of all nodes.
    pub(crate) fn hosts(&self) -> BTreeMap<u16, Host> {
        self.lock()
            .iter()
            .filter_map(|(number, node)| Some((*number, node.host.clone()?)))
            .collect()
    }

    /// Records whether the node is the leader with idle controllers.
    pub(crate) fn set_idle(&self, node: u16, idle: bool) {
        if let Some(node) = self.lock().get_mut(&node) {
            node.idle = idle;
        }
    }

    /// Whether there is a leader and its controllers are idle.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        let leader = self.leader();
        leader.is_some_and(|leader| self.lock().get(&leader).is_some_and(|node| node.idle))
    }

    /// Returns whether this term predates the current recovery epoch, so that the member's state is stale.
    pub(crate) fn is_past(&self, term: u64) -> bool {
        era(term) < self.era.load(Ordering::Relaxed)
    }

    /// Records a forced recovery from a survivor at this revision.
    pub(crate) fn recovered(&self, revision: Revision) {
        self.coverage.count(Fault::LostQuorum);
        self.ledger().recovered(revision.0);
    }

    /// Records the initial view of a watcher that feeds the consistency checker.
    fn begun(&self, who: &str, view: &View) {
        if self.ledger().begun(who, view) {
            *self.rules() = Invariants::of_survivor(view);
        }
    }

    /// Records all changes of one revision, from a watcher that feeds the consistency checker.
    fn delivered(&self, who: &str, revision: u64, facts: Vec<KeyChange>) {
        tracing::trace!(who, revision, ?facts, "delivered");
        let mut ledger = self.ledger();
        let before = ledger.history().end();
        ledger.delivered(who, revision, facts);
        if ledger.history().end() == before {
            return;
        }
        let at = executor::with(|core| core.now());
        let mut rules = self.rules();
        let history = ledger.history();
        let mut ends =
            (before + 1..=history.end()).filter(|revision| history.ends_transaction(*revision));
        let verdict = ends
            .try_for_each(|revision| rules.deliver(revision, &history.transaction(revision).1, at));
        drop(rules);
        if let Err(violation) = verdict {
            ledger.accuse(violation);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u16, Node>> {
        self.nodes.lock_unpoisoned()
    }

    /// Returns the consistency checker.
    pub fn ledger(&self) -> MutexGuard<'_, ConsistencyChecker> {
        self.ledger.lock_unpoisoned()
    }

    /// The network between the nodes.
    #[must_use]
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Returns the counts of faults that took effect.
    #[must_use]
    pub fn coverage(&self) -> &Coverage {
        &self.coverage
    }

    /// The nodes' numbers, in order.
    #[must_use]
    pub fn numbers(&self) -> Vec<u16> {
        self.lock().keys().copied().collect()
    }

    /// A node's disk.
    #[must_use]
    pub fn disk(&self, node: u16) -> Option<SimDisk> {
        self.lock().get(&node).map(|node| node.disk.clone())
    }

    /// Returns a node's identity directory.
    pub(crate) fn identity(&self, node: u16) -> Option<SimDisk> {
        self.lock().get(&node).map(|node| node.identity.clone())
    }

    /// Returns a node's current Raft member ID.
    pub(crate) fn member(&self, node: u16) -> MemberId {
        member_of(node, self.lock().get(&node).map_or(0, |node| node.generation))
    }

    /// Returns a node's current boot, if it is running.
    #[must_use]
    pub fn life(&self, node: u16) -> Option<Incarnation> {
        let life = self.lock().get(&node)?.life?;
        executor::with(|core| (!core.is_dead(life)).then_some(life))
    }

    /// The store that runs on a node.
    #[must_use]
    pub fn store(&self, node: u16) -> Option<SimStore> {
        self.life(node)?;
        self.lock().get(&node)?.store.clone()
    }

    /// Returns the kinds that a node's API serves.
    pub(crate) fn registry(&self, node: u16) -> Registry {
        self.lock().get(&node).map(|node| node.registry.clone()).unwrap_or_default()
    }

    /// The numbers of the running nodes.
    #[must_use]
    pub fn running(&self) -> Vec<u16> {
        self.numbers().into_iter().filter(|node| self.life(*node).is_some()).collect()
    }

    /// Returns the initial members.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        self.numbers()
            .into_iter()
            .map(|node| Member { id: self.member(node), public_key: Vec::new() })
            .collect()
    }

    /// Returns whether no leader has existed yet. Only then may a blank member bootstrap.
    #[must_use]
    pub fn founding(&self) -> bool {
        self.ledger().terms_led() == 0
    }

    /// The node that considers itself the leader; of several, the one with the highest term.
    #[must_use]
    pub fn leader(&self) -> Option<u16> {
        let stores = self.numbers().into_iter().filter_map(|node| Some((node, self.store(node)?)));
        stores
            .map(|(node, store)| (node, store.standing()))
            .filter(|(_, standing)| standing.leads)
            .max_by_key(|(_, standing)| standing.term)
            .map(|(node, _)| node)
    }

    /// Returns the status of every running member.
    #[must_use]
    pub fn statuses(&self) -> Vec<(u16, Status)> {
        self.numbers()
            .into_iter()
            .filter_map(|node| Some((node, self.store(node)?.status())))
            .collect()
    }

    /// Checks a member's Raft status with the consistency checker.
    pub fn observe(&self, node: u16) {
        let Some(store) = self.store(node) else { return };
        let (standing, applied) = (store.standing(), store.local().revision().0);
        if standing.leads {
            let member = self.member(node);
            self.era.fetch_max(era(standing.term), Ordering::Relaxed);
            self.ledger().leads(member, standing.term);
        }
        let seen = MemberProgress { applied, term: standing.term };
        let back = {
            let mut nodes = self.lock();
            let Some(node) = nodes.get_mut(&node) else { return };
            let before = std::mem::replace(&mut node.seen, seen);
            seen.applied < before.applied || seen.term < before.term
        };
        if back {
            let what = format!("node {node} went back to revision {applied} or term {}", seen.term);
            self.ledger().accuse(Violation::Rule(what));
        }
    }

    /// The highest revision that any member is known to have applied.
    #[must_use]
    pub fn applied(&self) -> u64 {
        let seen: Vec<MemberProgress> = self.lock().values().map(|node| node.seen).collect();
        let stores = self.numbers().into_iter().filter_map(|node| self.store(node));
        let now = stores.map(|store| MemberProgress {
            term: store.standing().term,
            applied: store.local().revision().0,
        });
        let counts = |seen: &MemberProgress| !self.is_past(seen.term);
        seen.into_iter().chain(now).filter(counts).map(|seen| seen.applied).max().unwrap_or(0)
    }

    /// Cuts a node's power, which may lose unsynced writes.
    pub fn crash(&self, node: u16) {
        if self.life(node).is_some() {
            tracing::info!(node, "crash");
            self.coverage.count(Fault::Crash);
            executor::with(|core| core.request_crash(node));
        }
    }

    /// Boots a node unless it is running.
    pub fn boot(&self, node: u16) {
        if self.life(node).is_some() {
            return;
        }
        let life = {
            let mut nodes = self.lock();
            let Some(slot) = nodes.get_mut(&node) else { return };
            slot.store = None;
            slot.registry = Registry::default();
            slot.pulse = None;
            slot.meeting = None;
            slot.seen = MemberProgress::default();
            slot.idle = false;
            let first = slot.life.is_none();
            let clock = self.draw_clock();
            let life = executor::with(|core| {
                if !first {
                    slot.disk.cut_power(core);
                    slot.identity.cut_power(core);
                    if let Some(host) = &slot.host {
                        host.lose_power();
                    }
                    self.coverage.count(Fault::Restart);
                    if self.versions().restart(node) {
                        self.coverage.count(Fault::VersionChanged);
                    }
                }
                core.boot(node, clock)
            });
            slot.life = Some(life);
            life
        };
        tracing::info!(node, boot = life.boot, "boot");
        self.network.plug(life);
        start::start(self.clone(), life);
    }

    /// Draws a random node clock. Most are accurate; some drift by up to 1 %, ten times as much as cheap crystals, and some are wrong by
    /// years.
    fn draw_clock(&self) -> NodeClock {
        executor::with(|core| {
            let drift = if core.one_in(4) {
                i32::try_from(core.below(20_001)).unwrap_or(0) - 10_000
            } else {
                0
            };
            if drift != 0 {
                self.coverage.count(Fault::ClockDrift);
            }
            let offset = if core.one_in(8) {
                -1_000 * i64::try_from(core.below(1_700_000_000)).unwrap_or(0)
            } else {
                0
            };
            NodeClock::new(core.now(), drift, offset)
        })
    }

    fn install(&self, life: Incarnation, store: &SimStore) {
        if let Some(node) = self.lock().get_mut(&life.node)
            && node.life == Some(life)
        {
            node.store = Some(store.clone());
        }
    }

    /// Registers the node's discovery handler.
    pub(crate) fn meet_with(&self, node: u16, meeting: &Discovery) {
        if let Some(node) = self.lock().get_mut(&node) {
            node.meeting = Some(meeting.clone());
        }
    }

    /// Returns a running node's discovery handler.
    pub(crate) fn meeting(&self, node: u16) -> Option<Discovery> {
        self.life(node)?;
        self.lock().get(&node)?.meeting.clone()
    }

    /// Registers the node's heartbeat receiver.
    pub(crate) fn hear_with(&self, node: u16, pulse: &Heartbeats) {
        if let Some(node) = self.lock().get_mut(&node) {
            node.pulse = Some(pulse.clone());
        }
    }

    /// Returns a running node's heartbeat receiver.
    pub(crate) fn pulse(&self, node: u16) -> Option<Heartbeats> {
        self.life(node)?;
        self.lock().get(&node)?.pulse.clone()
    }

    /// Returns the Raft message handler of a member.
    fn serve(&self, member: MemberId) -> Option<Serve> {
        let node = node_of(member);
        let store = self.store(node).filter(|_| self.member(node) == member)?;
        let cluster = self.clone();
        Some(Arc::new(move |from: MemberId, message| {
            let (store, cluster) = (store.clone(), cluster.clone());
            Box::pin(async move {
                let reply = store.serve(from, message).await;
                cluster.observe(node);
                reply
            })
        }))
    }

    /// Polls `done` ten times a second. After `limit`, returns [`Violation::Stuck`] with `what` and the members' states.
    pub async fn wait_until(
        &self,
        what: &str,
        limit: Duration,
        done: impl Fn(&Self) -> bool,
    ) -> Result<(), Violation> {
        let deadline = executor::with(|core| core.now()) + limit;
        while !done(self) {
            if let Some(violation) = self.ledger().violation() {
                return Err(violation.clone());
            }
            if executor::with(|core| core.now()) > deadline {
                return Err(Violation::Stuck(format!(
                    "{what} within {limit:?}\n{}",
                    self.describe()
                )));
            }
            Sleep::after(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Describes the state of each node, one per line.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut lines = Vec::new();
        for node in self.numbers() {
            let line = match self.store(node) {
                None if self.life(node).is_some() => "starting".to_owned(),
                None => "off".to_owned(),
                Some(store) => {
                    let status = store.status();
                    format!(
                        "{:?} term {} leader {:?} applied {} index {} last {} snapshot {} full {} {}",
                        status.role,
                        status.term,
                        status.leader.map(node_of),
                        status.applied,
                        status.applied_index,
                        status.last_index,
                        status.snapshot_index,
                        status.disk_full,
                        status.stopped.unwrap_or_default(),
                    )
                }
            };
            lines.push(format!("  node {node}: {line}"));
        }
        lines.join("\n")
    }
}
