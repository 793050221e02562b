//! Simulation runs that measure how long a leader failover takes, and check that a healthy leader is not replaced.
//!
//! Each surviving node runs a sequential writer. A failed leader drops messages silently. These runs do not use the [`crate::consistency`]
//! checker.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join, join_all};
use podium_store::{LogLimits, MembershipAdmin as _, StoreHandle as _};

use super::{Guarantee, victims};
use crate::cluster::{Cluster, Setup, WorkloadKind};
use crate::consistency::Violation;
use crate::disk::DiskFaults;
use crate::executor::{self, Executor};
use crate::planted_bugs::PlantedBugs;
use crate::recovery::{until, write};
use crate::runtime::{Sleep, spawn_in};

/// Write intervals for failover runs and for stability runs.
const PAUSES: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(200));
/// Range of the warm-up before the leader stops.
const BEFORE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(400));
/// A write sent this long after the leader stopped can only be acknowledged by a new leader.
const AFTER: Duration = Duration::from_millis(100);
/// Duration of the faults in a stability run.
const TROUBLE: Duration = Duration::from_secs(60);
/// How long a disk stalls.
const STALL: Duration = Duration::from_secs(2);
/// Range of each CPU steal. It is followed by 7/3 as much run time, for 30% steal.
const STOLEN: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(300));

/// Returns the longest write outage, or the length of a stability run.
pub(super) fn prove(
    seed: u64,
    nodes: u16,
    guarantee: Guarantee,
    mistakes: PlantedBugs,
) -> Result<Duration, Violation> {
    let executor = Executor::new(seed);
    let (cluster, result) = executor.block_on(async move {
        mistakes.plant();
        let log_limits = LogLimits::default();
        let setup =
            Setup { load: WorkloadKind::Store, log_limits, encrypts: false, work: Duration::ZERO };
        let cluster = Cluster::new(nodes, setup);
        let result = story(&cluster, guarantee).await;
        (cluster, result)
    });
    drop(executor);
    cluster.disband();
    result
}

async fn story(cluster: &Cluster, guarantee: Guarantee) -> Result<Duration, Violation> {
    for node in cluster.numbers() {
        cluster.boot(node);
    }
    let followed = || {
        let statuses = cluster.statuses();
        let leaders: BTreeSet<_> = statuses.iter().map(|(_, status)| status.leader).collect();
        statuses.len() == cluster.numbers().len() && leaders.len() == 1 && !leaders.contains(&None)
    };
    until("all follow one leader", cluster, followed).await?;
    if guarantee == Guarantee::Tenure {
        return stay(cluster).await;
    }
    let hands_over = guarantee == Guarantee::HandOver;
    let gone = if hands_over { BTreeSet::new() } else { victims(cluster, Guarantee::Leader) };
    let before = term(cluster);
    let goes = now() + executor::with(|core| core.between(BEFORE.0, BEFORE.1));
    let staying = cluster.numbers().into_iter().filter(|node| !gone.contains(node));
    let writers = staying.map(|node| longest_wait(cluster, node, (PAUSES.0, goes + AFTER)));
    let leave = async {
        Sleep::after(goes.saturating_sub(now())).await;
        gone.iter().for_each(|node| cut_power(cluster, *node));
        if hands_over {
            hand_over(cluster).await;
        }
    };
    let (waits, ()) = join(join_all(writers), leave).await;
    let waits = waits.into_iter().collect::<Result<Vec<_>, _>>()?;
    if term(cluster) == before {
        let what = format!("no other leads\n{}", cluster.describe());
        return Err(Violation::Stuck(what));
    }
    Ok(waits.into_iter().max().unwrap_or_default())
}

/// Returns the highest term of any member.
fn term(cluster: &Cluster) -> Option<u64> {
    let stores = cluster.numbers().into_iter().filter_map(|node| cluster.store(node));
    stores.map(|store| store.standing().term).max()
}

fn now() -> Duration {
    executor::with(|core| core.now())
}

/// Writes until a request sent after `end` succeeds, and returns the longest gap between responses.
async fn longest_wait(
    cluster: &Cluster,
    node: u16,
    (pause, end): (Duration, Duration),
) -> Result<Duration, Violation> {
    let (mut longest, mut answered) = (Duration::ZERO, now());
    for number in 0_u64.. {
        let sent = now();
        if write(cluster, node, &format!("/written/{node}/{number}")).await.is_some() {
            longest = longest.max(now().saturating_sub(answered));
            answered = now();
            if sent > end {
                break;
            }
        } else if sent > end + TROUBLE {
            let what = format!("nobody can write at node {node}\n{}", cluster.describe());
            return Err(Violation::Stuck(what));
        }
        Sleep::after(pause).await;
    }
    Ok(longest)
}

/// Powers a node off so that connections time out instead of being refused.
fn cut_power(cluster: &Cluster, node: u16) {
    for other in cluster.numbers() {
        cluster.network().cut(node, other);
        cluster.network().cut(other, node);
    }
    cluster.crash(node);
}

/// Transfers leadership, as at shutdown.
async fn hand_over(cluster: &Cluster) {
    let Some((life, store)) =
        cluster.leader().and_then(|leader| Some((cluster.life(leader)?, cluster.store(leader)?)))
    else {
        return;
    };
    let asked = spawn_in(life, async move {
        if let Some(heir) = store.roll().and_then(|roll| roll.successor()) {
            // A failure shows up as a long write outage.
            let _ = store.transfer_leadership(heir).await;
        }
    });
    drop(asked.await);
}

/// Injects disk stalls and CPU steal, and checks that the leader and term are unchanged.
async fn stay(cluster: &Cluster) -> Result<Duration, Violation> {
    let (before, end) = (term(cluster), now() + TROUBLE);
    let numbers = cluster.numbers();
    let writers =
        join_all(numbers.iter().map(|node| longest_wait(cluster, *node, (PAUSES.1, end))));
    let stalls = join_all(numbers.iter().map(|node| stall(cluster, *node, end)));
    let thefts = join_all(numbers.iter().map(|node| steal(*node, end)));
    let (waits, _) = join(writers, join(stalls, thefts)).await;
    waits.into_iter().collect::<Result<Vec<_>, _>>()?;
    match term(cluster) {
        after if after == before => Ok(TROUBLE),
        after => Err(Violation::Rule(format!(
            "a leader that was well was deposed: term {before:?} became {after:?}\n{}",
            cluster.describe()
        ))),
    }
}

async fn stall(cluster: &Cluster, node: u16, end: Duration) {
    let Some(disk) = cluster.disk(node) else { return };
    while now() < end {
        Sleep::after(executor::with(|core| core.between(STALL, 5 * STALL))).await;
        disk.set_weather(DiskFaults { slowness: STALL, ..DiskFaults::default() });
        Sleep::after(STALL).await;
        disk.set_weather(DiskFaults::default());
    }
}

async fn steal(node: u16, end: Duration) {
    while now() < end {
        let piece = executor::with(|core| {
            let piece = core.between(STOLEN.0, STOLEN.1);
            core.freeze(node, piece);
            piece
        });
        Sleep::after(piece * 10 / 3).await;
    }
}
