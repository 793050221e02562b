//! Simulation of quorum recovery under continuous writes: a majority of the voters (control-plane machines) fails, the cluster is recovered
//! from one survivor, and the failed voters return.
//!
//! The survivor must keep its data and have every acknowledged write sent after the recovery. Other earlier writes may be lost. This run
//! checks unique keys; [`crate::voters`] tests recovery with the full [`crate::consistency`] checker.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use openraft::rt::AsyncRuntime;
use podium_std_ext::MutexExt as _;
use podium_store::{
    LogLimits, Operation, Outcome, Revision, Role, StoreHandle, Transaction, TransactionId, era,
};

use crate::cluster::{Cluster, FIRST_CLIENT, Setup, SimStore, WorkloadKind};
use crate::consistency::Violation;
use crate::executor::{self, Executor, Incarnation};
use crate::network::{NetworkFaults, Work};
use crate::planted_bugs::PlantedBugs;
use crate::runtime::{SimRuntime, Sleep, spawn_in};

/// How long a client waits for an answer.
const ANSWER: Duration = Duration::from_secs(8);
/// Timeout for any wait.
const PATIENCE: Duration = Duration::from_secs(120);
const LOOK: Duration = Duration::from_millis(10);
const PREFIX: &str = "/written/";

/// An acknowledged write.
struct AcknowledgedWrite {
    key: String,
    /// The virtual time at which the write was sent.
    sent: Duration,
    revision: Revision,
    by: u16,
}

/// Clients that write new keys.
#[derive(Clone)]
struct Writers {
    cluster: Cluster,
    acknowledged: Arc<Mutex<Vec<AcknowledgedWrite>>>,
}

/// Runs one seed and returns the write outage.
pub(crate) fn recover(seed: u64, nodes: u16, mistakes: PlantedBugs) -> Result<Duration, Violation> {
    let executor = Executor::new(seed);
    let (cluster, result) = executor.block_on(async move {
        mistakes.plant();
        let log_limits =
            LogLimits { snapshot_records: 200, keep_records: 20, ..LogLimits::default() };
        let setup =
            Setup { load: WorkloadKind::Store, log_limits, encrypts: false, work: Duration::ZERO };
        let cluster = Cluster::new(nodes, setup);
        let result = story(&cluster).await;
        (cluster, result)
    });
    drop(executor);
    cluster.disband();
    result
}

async fn story(cluster: &Cluster) -> Result<Duration, Violation> {
    for node in cluster.numbers() {
        cluster.boot(node);
    }
    let writers = Writers { cluster: cluster.clone(), acknowledged: Arc::default() };
    drop(spawn_in(Incarnation::HARNESS, writers.clone().run()));
    until("somebody leads", cluster, || cluster.leader().is_some()).await?;
    pause(2, 10).await;

    let (lost, left) = draw_lost(cluster);
    let began = executor::with(|core| core.now());
    for node in &lost {
        Sleep::after(executor::with(|core| core.between(Duration::ZERO, LOOK * 50))).await;
        cluster.crash(*node);
    }
    pause(1, 10).await;
    let (survivor, had) = latest(cluster, &left);
    go_on(cluster, survivor).await?;
    let recovered = executor::with(|core| core.now());
    pause(0, 10).await;

    let late_by = Duration::from_secs(1);
    let weather = NetworkFaults {
        lose_one_in: 10,
        duplicate_one_in: 10,
        delay_one_in: 5,
        late_by,
        latency: Duration::ZERO,
    };
    cluster.network().set_weather(weather);
    for node in &lost {
        Sleep::after(executor::with(|core| core.between(Duration::ZERO, LOOK * 200))).await;
        cluster.boot(*node);
    }
    pause(10, 40).await;
    cluster.network().heal();
    writers.judge(survivor, had, recovered).await?;
    let others = || cluster.numbers().into_iter().filter(|node| *node != survivor);
    let knows = |node: u16| {
        let store = cluster.store(node);
        store.is_some_and(|store| store.status().role == Role::Superseded)
    };
    until("the lost know that they are", cluster, || others().all(knows)).await?;
    writers.judge(survivor, had, recovered).await?;
    Ok(recovered.saturating_sub(began))
}

async fn pause(least: u64, most: u64) {
    let (least, most) = (Duration::from_secs(least), Duration::from_secs(most));
    Sleep::after(executor::with(|core| core.between(least, most))).await;
}

pub(crate) async fn until(
    what: &str,
    cluster: &Cluster,
    done: impl Fn() -> bool,
) -> Result<(), Violation> {
    let end = executor::with(|core| core.now()) + PATIENCE;
    while !done() {
        if executor::with(|core| core.now()) > end {
            return Err(Violation::Stuck(format!("{what}\n{}", cluster.describe())));
        }
        Sleep::after(LOOK).await;
    }
    Ok(())
}

/// Writes a key through one node. Returns the revision if the write was acknowledged.
pub(crate) async fn write(cluster: &Cluster, by: u16, key: &str) -> Option<Revision> {
    let id = executor::with(|core| u128::from(core.random()) << 64 | u128::from(core.random()));
    let put = Operation::Put { key: key.into(), value: Bytes::new() };
    let transaction =
        Transaction { id: TransactionId(id), guards: Vec::new(), operations: vec![put] };
    let there = cluster.clone();
    let work: Work<Option<Outcome>> = Arc::new(move || {
        let (store, transaction) = (there.store(by), transaction.clone());
        Box::pin(async move { store?.submit(transaction).await.ok() })
    });
    let exchange = cluster.network().exchange(FIRST_CLIENT, by, work);
    match SimRuntime::timeout(ANSWER, exchange).await {
        Ok(Ok(Some(Outcome::Committed { revision }))) => Some(revision),
        Ok(_) | Err(_) => None,
    }
}

/// Splits the nodes into two lists: the smallest possible majority, which will fail, and the survivors.
fn draw_lost(cluster: &Cluster) -> (Vec<u16>, Vec<u16>) {
    let mut left = cluster.numbers();
    let majority = left.len() / 2 + 1;
    let draw = |_| {
        let at = executor::with(|core| core.below(left.len() as u64));
        left.swap_remove(usize::try_from(at).unwrap_or(0))
    };
    let lost = (0..majority).map(draw).collect();
    (lost, left)
}

/// Returns the most up-to-date survivor and its revision.
pub(crate) fn latest(cluster: &Cluster, left: &[u16]) -> (u16, Revision) {
    let end = |node: &u16| cluster.store(*node).map(|store| store.last_position());
    let survivor = left.iter().copied().max_by_key(end).unwrap_or_default();
    let had = cluster.store(survivor).map(|store| store.local().revision()).unwrap_or_default();
    (survivor, had)
}

/// Forces recovery on the survivor, sometimes with a power cut during it.
pub(crate) async fn go_on(cluster: &Cluster, survivor: u16) -> Result<(), Violation> {
    let era_of = |store: SimStore| era(store.standing().term);
    let before = cluster.store(survivor).map(era_of);
    let mut cut = executor::with(|core| core.one_in(3));
    while cluster.store(survivor).map(era_of) <= before {
        let (Some(life), Some(store)) = (cluster.life(survivor), cluster.store(survivor)) else {
            return Err(Violation::Stuck(format!("the survivor is off\n{}", cluster.describe())));
        };
        let told = spawn_in(life, async move { store.force_new_cluster().await });
        let soon = executor::with(|core| core.between(Duration::ZERO, LOOK * 4));
        // The node restarts whether or not the command finished.
        let done = SimRuntime::timeout(if cut { soon } else { PATIENCE }, told).await;
        if !cut && !matches!(done, Ok(Ok(Ok(())))) {
            return Err(Violation::Stuck(format!("the survivor does not go on: {done:?}")));
        }
        cut = false;
        cluster.crash(survivor);
        Sleep::after(LOOK).await;
        cluster.boot(survivor);
        until("the survivor is on again", cluster, || cluster.store(survivor).is_some()).await?;
    }
    let leads = || cluster.store(survivor).is_some_and(|store| store.standing().leads);
    until("the survivor leads", cluster, leads).await
}

impl Writers {
    fn lock(&self) -> MutexGuard<'_, Vec<AcknowledgedWrite>> {
        self.acknowledged.lock_unpoisoned()
    }

    /// Writes a new key through a random node, several times a second, until the run ends.
    async fn run(self) {
        for number in 0_u64.. {
            Sleep::after(executor::with(|core| core.between(LOOK, LOOK * 20))).await;
            let nodes = self.cluster.numbers();
            let at = executor::with(|core| core.below(nodes.len() as u64));
            let by = usize::try_from(at).ok().and_then(|at| nodes.get(at)).copied();
            let writer = self.clone();
            drop(spawn_in(Incarnation::HARNESS, async move {
                writer.write(by.unwrap_or_default(), format!("{PREFIX}{number}")).await;
            }));
        }
    }

    async fn write(&self, by: u16, key: String) {
        let sent = executor::with(|core| core.now());
        if let Some(revision) = write(&self.cluster, by, &key).await {
            self.lock().push(AcknowledgedWrite { key, sent, revision, by });
        }
    }

    /// Checks the acknowledged writes against the survivor's store.
    async fn judge(
        &self,
        survivor: u16,
        had: Revision,
        recovered: Duration,
    ) -> Result<(), Violation> {
        let cluster = self.cluster.clone();
        let work: Work<Option<BTreeSet<String>>> = Arc::new(move || {
            let store = cluster.store(survivor);
            Box::pin(async move {
                let view = store?.read().await.ok()?;
                Some(view.range(PREFIX).map(|record| record.key.to_string()).collect())
            })
        });
        // What is acknowledged from now on is not looked at.
        let acknowledged = std::mem::take(&mut *self.lock());
        let there = self.cluster.network().exchange(FIRST_CLIENT, survivor, work).await;
        let Ok(Some(there)) = there else {
            return Err(Violation::Stuck("the survivor does not answer".to_owned()));
        };
        for AcknowledgedWrite { key, sent, revision, by } in acknowledged {
            let kept = there.contains(&key);
            if !kept && sent >= recovered {
                let what =
                    format!("node {by} acknowledged {key} after the recovery, and it is gone");
                return Err(Violation::Rule(what));
            }
            if !kept && revision <= had {
                let what =
                    format!("{key} of revision {revision} is gone, and the survivor had {had}");
                return Err(Violation::Rule(what));
            }
        }
        Ok(())
    }
}
