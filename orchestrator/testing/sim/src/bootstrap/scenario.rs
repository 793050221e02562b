//! Bootstrap scenario: machines boot at different times under faults, and must then form one cluster or report why not.

use std::time::Duration;

use super::convergence;
use super::nemesis::Nemesis;
use crate::cluster::Cluster;
use crate::consistency::Violation;
use crate::executor;
use crate::fault::Fault;
use crate::run::check;
use crate::runtime::Sleep;

/// The number of simulation steps in the bootstrap phase.
const STEPS: u64 = 150;
/// Mean step interval.
const STEP: Duration = Duration::from_millis(200);
/// On average, one step in this many injects a fault.
const FAULT_ONE_IN: u64 = 4;
/// Maximum boot delay after the first machine.
const LATE: Duration = Duration::from_secs(20);

/// Runs the scenario. Returns whether all nodes became members, so that the store workload can follow.
pub(crate) async fn form(cluster: &Cluster) -> Result<bool, Violation> {
    let began = executor::with(|core| core.now());
    let mut off: Vec<(Duration, u16)> = cluster
        .numbers()
        .into_iter()
        .map(|node| {
            let late = executor::with(|core| match core.below(3) {
                0 => Duration::ZERO,
                1 => core.between(Duration::ZERO, Duration::from_secs(3)),
                _ => core.between(Duration::ZERO, LATE),
            });
            (began + late, node)
        })
        .collect();
    let mut nemesis = Nemesis::new(cluster.clone());
    for _ in 0..STEPS {
        switch_on(cluster, &mut off);
        Sleep::after(executor::with(|core| core.between(Duration::ZERO, STEP * 2))).await;
        if executor::with(|core| core.one_in(FAULT_ONE_IN)) {
            nemesis.strike();
        }
        let half = cluster.census().newly_half_accepted(&cluster.running());
        for _ in 0..half {
            cluster.coverage().count(Fault::HalfAccepted);
        }
        check(cluster)?;
    }
    mend(cluster).await;
    convergence::wait(cluster).await?;
    check(cluster)?;
    Ok(convergence::all_are_members(cluster))
}

fn switch_on(cluster: &Cluster, off: &mut Vec<(Duration, u16)>) {
    let now = executor::with(|core| core.now());
    off.retain(|(at, node)| {
        let due = *at <= now;
        if due && cluster.life(*node).is_none() {
            if cluster.running().iter().any(|other| other != node) {
                cluster.coverage().count(Fault::LateBoot);
            }
            cluster.boot(*node);
        }
        !due
    });
}

/// Stops injecting faults, and waits for those in progress to end.
pub(super) async fn mend(cluster: &Cluster) {
    Sleep::after(Nemesis::longest() + Duration::from_secs(1)).await;
    cluster.network().heal();
    for node in cluster.numbers() {
        for disk in cluster.disk(node).into_iter().chain(cluster.identity(node)) {
            disk.set_weather(crate::disk::DiskFaults::default());
        }
        cluster.boot(node);
    }
}
