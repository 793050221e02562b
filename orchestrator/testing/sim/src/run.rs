//! One simulation run: bootstrap, random client actions and faults, then recovery and a liveness check.

use std::cell::RefCell;
use std::fmt;
use std::time::Duration;

use openraft::rt::AsyncRuntime;
use podium_store::{LogLimits, Role, StoreHandle};

use crate::bootstrap;
use crate::cluster::{Cluster, Setup, WorkloadKind};
use crate::consistency::Violation;
use crate::convergence;
use crate::executor::{self, Executor};
use crate::fault::Coverage;
use crate::nemesis::Nemesis;
use crate::planted_bugs::PlantedBugs;
use crate::runtime::{SimRuntime, Sleep};
use crate::upgrade;
use crate::users::Users;
use crate::voters;
use crate::workload::Clients;

/// The default number of steps, which makes a run last more than ten virtual minutes.
pub const USUAL_STEPS: u64 = 3_000;

/// The minimum virtual duration of a run of [`USUAL_STEPS`] steps.
pub const USUAL_TIME: Duration = Duration::from_secs(600);

/// Seeds from this value on enable encryption. Encryption changes the disk operations, so enabling it for lower seeds would change their
/// runs.
pub const ENCRYPTED_SEEDS: u64 = 1_000_000_000;

/// Of this many consecutive seeds of the store workload, the last tears a write with every crash.
const TEARING_PERIOD: u64 = 8;

/// The mean time between two steps.
const STEP: Duration = Duration::from_millis(220);

/// On average, one step in this many injects a fault.
const FAULT_ONE_IN: u64 = 60;

/// How long the members may take to agree and to accept a write after all faults have ended.
const RECOVERY: Duration = Duration::from_secs(120);

/// Convergence timeout. The longest container backoff is five minutes.
const REST: Duration = Duration::from_secs(900);

/// Allowed number of busy loops that forced virtual time forward.
const MOST_SPINS: u64 = 3;

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub seed: u64,
    /// The number of client actions and faults.
    pub steps: u64,
    /// Node count. By default the seed chooses 3 to 7, or 3 to 5 for bootstrap runs. Voter selection runs have a fixed count.
    pub nodes: Option<u16>,
    /// Injected bugs.
    pub mistakes: PlantedBugs,
    /// The workload; chosen by the seed if unset.
    pub load: Option<WorkloadKind>,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    pub options: Options,
    /// Hash of the execution trace, equal for equal options.
    pub trace_hash: u64,
    /// How much virtual time passed.
    pub virtual_time: Duration,
    /// The number of task polls.
    pub polls: u64,
    /// Number of checked observations.
    pub checks: u64,
    /// Transactions that the store committed.
    pub revisions: u64,
    /// Number of terms with a leader.
    pub terms: usize,
    /// How often each kind of fault took effect.
    pub coverage: Coverage,
    /// The first violation, if any.
    pub violation: Option<Violation>,
}

impl Report {
    /// Returns whether the run covered less virtual time than expected.
    #[must_use]
    pub fn is_short(&self) -> bool {
        self.violation.is_none()
            && self.options.steps >= USUAL_STEPS
            && self.virtual_time < USUAL_TIME
    }
}

thread_local! {
    static RUNNING: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Returns the command that reproduces this thread's run, for panic reports.
#[must_use]
pub fn running() -> Option<String> {
    RUNNING.with(|running| running.borrow().clone())
}

/// Sets the command that reproduces this thread's run.
pub(crate) fn set_running(repeat: Option<String>) {
    RUNNING.with(|running| *running.borrow_mut() = repeat);
}

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "make sim SEED={} STEPS={}", self.seed, self.steps)?;
        if let Some(nodes) = self.nodes {
            write!(f, " NODES={nodes}")?;
        }
        if let Some(load) = self.load {
            write!(f, " LOAD={load}")?;
        }
        if let Some(bug) = self.mistakes.name() {
            write!(f, " BUG={bug}")?;
        }
        Ok(())
    }
}

/// Runs one seed to its end, or to the first violation.
#[must_use]
pub fn run(options: Options) -> Report {
    set_running(Some(options.to_string()));
    let executor = Executor::new(options.seed);
    let (cluster, result) = executor.block_on(async move {
        let cluster = found(options);
        let result = story(&cluster, options).await;
        (cluster, result)
    });
    let core = executor.core();
    let ledger = cluster.ledger();
    let report = Report {
        options,
        trace_hash: core.trace_hash(),
        virtual_time: core.now(),
        polls: core.polls(),
        checks: ledger.checks(),
        revisions: ledger.history().transactions(),
        terms: ledger.terms_led(),
        coverage: cluster.coverage().clone(),
        violation: ledger.violation().cloned().or(result.err()),
    };
    drop(ledger);
    drop(executor);
    cluster.disband();
    set_running(None);
    report
}

fn found(options: Options) -> Cluster {
    let (nodes, setup) = executor::with(|core| {
        let (size, other) = (core.below(8), core.below(3));
        // A run with an orchestrator costs six times as much as one without.
        let load = options.load.unwrap_or(match core.below(12) {
            0 => WorkloadKind::Orchestrator,
            1 | 2 => WorkloadKind::Forming,
            3 => WorkloadKind::Voters,
            4 => WorkloadKind::Upgrade,
            5 => WorkloadKind::Workloads,
            _ => WorkloadKind::Store,
        });
        let other = usize::try_from(other).unwrap_or(0);
        let nodes = options.nodes.unwrap_or(match (load, size) {
            (WorkloadKind::Voters, _) => voters::NODES,
            (_, 0..5) => 3,
            (WorkloadKind::Forming, 5) => 4,
            (_, 5 | 6) | (WorkloadKind::Forming, _) => 5,
            _ => [4, 6, 7][other],
        });
        let nodes = match load {
            WorkloadKind::Forming => nodes.min(bootstrap::MOST_NODES),
            WorkloadKind::Voters => voters::NODES,
            WorkloadKind::Store
            | WorkloadKind::Orchestrator
            | WorkloadKind::Workloads
            | WorkloadKind::Tenants
            | WorkloadKind::Claims
            | WorkloadKind::Upgrade => nodes,
        };
        let log_limits = draw_limits(core, load);
        let work = if load.runs_pods() { draw_work(core) } else { Duration::ZERO };
        (nodes, Setup { load, log_limits, encrypts: options.seed >= ENCRYPTED_SEEDS, work })
    });
    Cluster::new(nodes, setup)
}

/// Draws the controller time per work item: usually under a millisecond, sometimes enough to build a backlog.
fn draw_work(core: &executor::Core) -> Duration {
    let most = if core.one_in(4) { 50 } else { 1 };
    core.between(Duration::ZERO, Duration::from_millis(most))
}

/// Draws small log limits, because a run's 1,000 to 2,000 records would never trigger a snapshot otherwise. Orchestrator runs write four
/// times as much and get higher limits.
fn draw_limits(core: &executor::Core, load: WorkloadKind) -> LogLimits {
    let scale = if load.runs_pods() || load == WorkloadKind::Upgrade { 4 } else { 1 };
    LogLimits {
        segment_bytes: (scale * 16 * 1024) << core.below(4),
        snapshot_bytes: (scale * 64 * 1024) << core.below(5),
        snapshot_records: scale * (50 + core.below(500)),
        keep_records: core.below(100),
    }
}

async fn story(cluster: &Cluster, options: Options) -> Result<(), Violation> {
    options.mistakes.plant();
    if cluster.load() == WorkloadKind::Forming && !bootstrap::form(cluster).await? {
        bootstrap::live(cluster, options.steps).await?;
        cluster.ledger().close();
        return check(cluster);
    }
    if cluster.load() == WorkloadKind::Voters {
        voters::live(cluster, options.steps).await?;
        cluster.ledger().close();
        return check(cluster);
    }
    if cluster.load() == WorkloadKind::Upgrade {
        upgrade::live(cluster, options.steps).await?;
        cluster.ledger().close();
        return check(cluster);
    }
    for node in cluster.numbers() {
        cluster.boot(node);
    }
    let mut nemesis = Nemesis::new(cluster.clone());
    if cluster.load() == WorkloadKind::Store && options.seed % TEARING_PERIOD == TEARING_PERIOD - 1
    {
        nemesis.tear_writes();
    }
    let clients = Clients::new(cluster.clone());
    let users = Users::new(cluster.clone());
    if cluster.load().runs_pods() {
        users.prepare().await;
    }
    if cluster.load() == WorkloadKind::Orchestrator {
        users.make_pool().await;
    }
    if cluster.load() == WorkloadKind::Tenants {
        users.move_in().await;
    }
    if cluster.load() == WorkloadKind::Claims {
        users.offer_storage().await;
    }
    for _ in 0..options.steps {
        Sleep::after(executor::with(|core| core.between(Duration::ZERO, STEP * 2))).await;
        if executor::with(|core| core.one_in(FAULT_ONE_IN)) {
            nemesis.strike();
        } else {
            match cluster.load() {
                WorkloadKind::Store
                | WorkloadKind::Forming
                | WorkloadKind::Voters
                | WorkloadKind::Upgrade => clients.act(),
                WorkloadKind::Orchestrator if executor::with(|core| core.one_in(6)) => users.act(),
                WorkloadKind::Workloads if executor::with(|core| core.one_in(15)) => {
                    users.run_workloads();
                }
                WorkloadKind::Claims if executor::with(|core| core.one_in(15)) => {
                    users.use_claims();
                }
                WorkloadKind::Tenants if executor::with(|core| core.one_in(200)) => users.reweigh(),
                WorkloadKind::Orchestrator
                | WorkloadKind::Workloads
                | WorkloadKind::Tenants
                | WorkloadKind::Claims => {}
            }
        }
        check(cluster)?;
    }
    mend(cluster).await;
    prove(cluster).await?;
    if cluster.load().runs_pods() {
        come_to_rest(cluster, &users).await?;
    }
    check(cluster)?;
    cluster.ledger().close();
    check(cluster)
}

/// Checks the safety invariants after a step.
pub(crate) fn check(cluster: &Cluster) -> Result<(), Violation> {
    for node in cluster.numbers() {
        cluster.observe(node);
    }
    if executor::with(|core| core.spins()) > MOST_SPINS {
        return Err(Violation::Stuck("tasks wake each other without end".to_owned()));
    }
    if cluster.load() == WorkloadKind::Workloads {
        let (hosts, rules) = (cluster.hosts(), cluster.rules());
        rules.workloads.judge_hosts(&hosts, rules.objects()).map_err(Violation::Rule)?;
    }
    match cluster.ledger().violation() {
        Some(violation) => Err(violation.clone()),
        None => Ok(()),
    }
}

/// Stops injecting faults, and waits for those in progress to end.
pub(crate) async fn mend(cluster: &Cluster) {
    // The longest fault that the nemesis may have begun ends by itself within this.
    Sleep::after(Duration::from_secs(25)).await;
    cluster.network().heal();
    for node in cluster.numbers() {
        if let Some(disk) = cluster.disk(node) {
            disk.set_weather(crate::disk::DiskFaults::default());
        }
        cluster.boot(node);
        executor::with(|core| core.clock(node, executor::NodeClock::correct));
    }
}

/// Checks that the members agree and accept writes.
pub(crate) async fn prove(cluster: &Cluster) -> Result<(), Violation> {
    let everyone = cluster.numbers().len();
    let settled = |cluster: &Cluster| {
        let statuses = cluster.statuses();
        let voting = |role| matches!(role, Role::Leader | Role::Follower);
        statuses.len() == everyone
            && statuses.iter().all(|(_, status)| voting(status.role))
            && cluster.leader().is_some()
    };
    cluster.wait_until("all members follow one leader", RECOVERY, settled).await?;
    prove_progress(cluster).await
}

/// Checks that the cluster converges and stays converged without faults or user actions.
async fn come_to_rest(cluster: &Cluster, users: &Users) -> Result<(), Violation> {
    for host in cluster.hosts().values() {
        host.calm();
    }
    if SimRuntime::timeout(RECOVERY, users.uncordon_all()).await.is_err() {
        return Err(Violation::Stuck("nodes cannot be uncordoned".to_owned()));
    }
    if cluster.load() == WorkloadKind::Workloads {
        users.see_minutes_served().await?;
    }
    if cluster.load() == WorkloadKind::Tenants {
        // Tenants are oversubscribed, so only their fair shares can converge.
        users.see_fair_shares().await?;
        return users.see_autoscaler_settle(REST).await;
    }
    let deadline = executor::with(|core| core.now()) + REST;
    loop {
        check(cluster)?;
        let unrest = convergence::unrest(&cluster.rules(), &cluster.hosts());
        let Some(unrest) =
            unrest.or_else(|| (!cluster.is_idle()).then(|| "the driver has work".to_owned()))
        else {
            return Ok(());
        };
        if executor::with(|core| core.now()) > deadline {
            return Err(Violation::Stuck(format!("{unrest}\n{}", cluster.describe())));
        }
        Sleep::after(Duration::from_secs(2)).await;
    }
}

async fn prove_progress(cluster: &Cluster) -> Result<(), Violation> {
    let clients = Clients::new(cluster.clone());
    let prove = async {
        for node in cluster.numbers() {
            while !clients.prove(node).await {
                Sleep::after(Duration::from_millis(500)).await;
            }
        }
    };
    if SimRuntime::timeout(RECOVERY, prove).await.is_err() {
        let what = format!("not every member takes writes and reads\n{}", cluster.describe());
        return Err(Violation::Stuck(what));
    }
    let target = cluster.applied();
    let agree = |cluster: &Cluster| {
        cluster.statuses().iter().all(|(_, status)| status.applied.0 >= target)
            && cluster.ledger().history().end() >= target
    };
    cluster.wait_until("all members apply the same history", RECOVERY, agree).await?;
    for node in cluster.numbers() {
        if let Some(store) = cluster.store(node) {
            cluster.ledger().viewed(&format!("node {node} in the end"), &store.local());
        }
    }
    Ok(())
}
