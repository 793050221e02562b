//! Failover time guarantees at the default timings, checked in virtual time.
//!
//! A cluster runs a Deployment. After a node loses power, its pods must be bound to other nodes in time. Short outages on a lossy network
//! must evict nothing, and an overloaded leader must mark no node unreachable. [`leader_stability`] covers write outages, and
//! [`crate::recovery`] quorum loss.

mod leader_stability;
mod undelete;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use podium_api::User;
use podium_controllers::machines::node_lifecycle::taint;
use podium_store::LogLimits;
use podium_types::kind::resources;
use serde_json::json;

use crate::api_client::{ApiClient, Request};
use crate::cluster::{Cluster, FIRST_CLIENT, Setup, WorkloadKind};
use crate::consistency::Violation;
use crate::executor::{self, Executor, Incarnation};
use crate::heartbeat::name_of;
use crate::invariants::{is_deleting, is_over, text};
use crate::network::NetworkFaults;
use crate::planted_bugs::PlantedBugs;
use crate::recovery;
use crate::run::set_running;
use crate::runtime::{Sleep, spawn_in};
use crate::users::Users;

/// A failover guarantee that must hold at the default timings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guarantee {
    /// Pods of a dead machine are bound elsewhere within five seconds.
    Machine,
    /// Pods are rebound within eight seconds if the leader failed, alone or with another machine.
    Leader,
    /// Writes resume within a second of a leader failure, at p99.
    Succession,
    /// Writes resume within 50 ms of a leadership transfer, at p99.
    HandOver,
    /// Neither two-second disk stalls nor 30% CPU steal cause an election.
    Tenure,
    /// Two-second outages and 20% message loss evict no pod within a minute.
    Silence,
    /// A leader that is overloaded for 30 seconds still processes all heartbeats.
    Work,
    /// A forced recovery causes no split brain, whichever machines return.
    Recovery,
    /// Voters whose disks were rolled back or copied never mix their histories.
    Rollback,
    /// Power loss during the deletion of a namespace or during its undelete loses nothing.
    Undelete,
}

impl Guarantee {
    pub const ALL: [Self; 10] = [
        Self::Machine,
        Self::Leader,
        Self::Succession,
        Self::HandOver,
        Self::Tenure,
        Self::Silence,
        Self::Work,
        Self::Recovery,
        Self::Rollback,
        Self::Undelete,
    ];

    /// Returns the maximum allowed duration, if the guarantee has one.
    #[must_use]
    pub fn limit(self) -> Option<Duration> {
        match self {
            Self::Machine => Some(Duration::from_secs(5)),
            Self::Leader => Some(Duration::from_secs(8)),
            // Allows for one split vote.
            Self::Succession | Self::HandOver => Some(Duration::from_secs(3)),
            Self::Tenure
            | Self::Silence
            | Self::Work
            | Self::Recovery
            | Self::Rollback
            | Self::Undelete => None,
        }
    }

    /// Returns the p99 limit, if it is lower than the maximum.
    #[must_use]
    pub fn usual_limit(self) -> Option<Duration> {
        match self {
            Self::Succession => Some(Duration::from_secs(1)),
            Self::HandOver => Some(Duration::from_millis(50)),
            Self::Machine
            | Self::Leader
            | Self::Tenure
            | Self::Silence
            | Self::Work
            | Self::Recovery
            | Self::Rollback
            | Self::Undelete => None,
        }
    }

    /// Returns the controller processing time per work item.
    fn work(self) -> Duration {
        match self {
            Self::Machine | Self::Leader | Self::Silence => Duration::from_millis(1),
            Self::Work => 2 * WRITES,
            Self::Succession
            | Self::HandOver
            | Self::Tenure
            | Self::Recovery
            | Self::Rollback
            | Self::Undelete => Duration::ZERO,
        }
    }

    /// Returns the command that reproduces one seed.
    #[must_use]
    pub fn repeat(self, seed: u64) -> String {
        format!("make loss GUARANTEE={self} SEED={seed}")
    }

    /// Checks the guarantee with one seed. Returns the recovery time, or the run length if no failover is expected.
    pub fn holds(self, seed: u64, mistakes: PlantedBugs) -> Result<Duration, Violation> {
        let nodes = [3, 3, 5, 3, 3, 5, 3, 7][usize::try_from(seed % 8).unwrap_or(0)];
        set_running(Some(self.repeat(seed)));
        let took = match self {
            Self::Succession | Self::HandOver | Self::Tenure => {
                leader_stability::prove(seed, nodes, self, mistakes)
            }
            Self::Rollback => crate::rollback::run(seed, nodes, mistakes),
            Self::Recovery => recovery::recover(seed, nodes, mistakes),
            Self::Machine | Self::Leader | Self::Silence | Self::Work | Self::Undelete => {
                lose(seed, nodes, self, mistakes)
            }
        };
        set_running(None);
        let took = took?;
        match self.limit().filter(|limit| took > *limit) {
            None => Ok(took),
            Some(limit) => {
                let what = format!("with {nodes} nodes it took {took:?}, longer than {limit:?}");
                Err(Violation::Rule(what))
            }
        }
    }
}

impl fmt::Display for Guarantee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Machine => "machine",
            Self::Leader => "leader",
            Self::Succession => "succession",
            Self::HandOver => "hand-over",
            Self::Tenure => "tenure",
            Self::Silence => "silence",
            Self::Work => "work",
            Self::Recovery => "recovery",
            Self::Rollback => "rollback",
            Self::Undelete => "undelete",
        })
    }
}

/// How long a cluster may take to start, or to recover from a failure.
const PATIENCE: Duration = Duration::from_secs(120);
const LOOK: Duration = Duration::from_millis(10);
/// The length of each short node outage, and the total time for which such outages are injected.
const SILENCE: Duration = Duration::from_secs(2);
const SILENCES: Duration = Duration::from_secs(60);
/// Write interval and duration of the overload, which lasts three times the node timeout.
const WRITES: Duration = Duration::from_millis(50);
const OVERWORK: Duration = Duration::from_secs(32);

/// Runs one seed of a machine failure in a cluster of `nodes` machines.
fn lose(
    seed: u64,
    nodes: u16,
    guarantee: Guarantee,
    mistakes: PlantedBugs,
) -> Result<Duration, Violation> {
    let executor = Executor::new(seed);
    let (cluster, result) = executor.block_on(async move {
        mistakes.plant();
        let setup = Setup {
            load: if guarantee == Guarantee::Undelete {
                WorkloadKind::Claims
            } else {
                WorkloadKind::Orchestrator
            },
            log_limits: LogLimits::default(),
            encrypts: false,
            work: guarantee.work(),
        };
        let cluster = Cluster::new(nodes, setup);
        let result = story(&cluster, guarantee).await;
        (cluster, result)
    });
    let violation = cluster.ledger().violation().cloned();
    drop(executor);
    cluster.disband();
    violation.map_or(result, Err)
}

async fn story(cluster: &Cluster, guarantee: Guarantee) -> Result<Duration, Violation> {
    for node in cluster.numbers() {
        cluster.boot(node);
    }
    for host in cluster.hosts().values() {
        host.calm();
    }
    Users::new(cluster.clone()).prepare().await;
    if guarantee == Guarantee::Undelete {
        return undelete::check(cluster).await;
    }
    let replicas = 2 * cluster.numbers().len();
    let access = ApiClient::new(cluster.clone(), FIRST_CLIENT + 2, User::admin());
    let request =
        Request::Create { resource: resources::DEPLOYMENTS, object: deployment(replicas) };
    access.insist(request).await;
    let ready = |cluster: &Cluster| serving(cluster) == replicas;
    cluster.wait_until("all replicas are ready", PATIENCE, ready).await?;
    Sleep::after(executor::with(|core| {
        core.between(Duration::from_secs(5), Duration::from_secs(8))
    }))
    .await;
    match guarantee {
        Guarantee::Silence => endure(cluster).await,
        Guarantee::Work => overwork(cluster, &access).await,
        _ => replace(cluster, victims(cluster, guarantee), replicas).await,
    }
}

/// Chooses the machines to fail: a follower, or the leader plus one more in clusters of five or more.
fn victims(cluster: &Cluster, guarantee: Guarantee) -> BTreeSet<u16> {
    let leader = cluster.leader();
    let mut others = cluster.numbers();
    others.retain(|node| Some(*node) != leader);
    let count = others.len() as u64;
    let other = others[usize::try_from(executor::with(|core| core.below(count))).unwrap_or(0)];
    if guarantee != Guarantee::Leader {
        return [other].into();
    }
    leader.into_iter().chain((count >= 4).then_some(other)).collect()
}

async fn replace(
    cluster: &Cluster,
    victims: BTreeSet<u16>,
    replicas: usize,
) -> Result<Duration, Violation> {
    let began = executor::with(|core| core.now());
    let names: BTreeSet<String> = victims.iter().copied().map(name_of).collect();
    for node in victims {
        cluster.crash(node);
    }
    loop {
        if let Some(violation) = cluster.ledger().violation() {
            return Err(violation.clone());
        }
        let took = executor::with(|core| core.now()).saturating_sub(began);
        if bound_elsewhere(cluster, &names) == replicas {
            return Ok(took);
        }
        if took > PATIENCE {
            let what = format!("pods of {names:?} are not replaced\n{}", cluster.describe());
            return Err(Violation::Stuck(what));
        }
        Sleep::after(LOOK).await;
    }
}

async fn endure(cluster: &Cluster) -> Result<Duration, Violation> {
    let began = executor::with(|core| core.now());
    let network = cluster.network().clone();
    network.set_weather(NetworkFaults { lose_one_in: 5, ..NetworkFaults::default() });
    loop {
        let took = executor::with(|core| core.now()).saturating_sub(began);
        if took >= SILENCES {
            return Ok(took);
        }
        let numbers = cluster.numbers();
        let (silent, frozen, pause) = executor::with(|core| {
            let silent = usize::try_from(core.below(numbers.len() as u64)).unwrap_or(0);
            let pause = core.between(Duration::from_secs(1), Duration::from_secs(9));
            (numbers[silent], core.one_in(3), pause)
        });
        if frozen {
            executor::with(|core| core.freeze(silent, SILENCE));
        } else {
            for other in numbers.into_iter().filter(|other| *other != silent) {
                network.cut(silent, other);
                network.cut(other, silent);
            }
        }
        Sleep::after(SILENCE).await;
        network.mend();
        Sleep::after(pause).await;
        nobody_was_evicted(cluster, silent)?;
    }
}

/// Overloads the controllers with writes while all nodes send heartbeats.
async fn overwork(cluster: &Cluster, access: &ApiClient) -> Result<Duration, Violation> {
    let began = executor::with(|core| core.now());
    let mut count = 0;
    loop {
        let took = executor::with(|core| core.now()).saturating_sub(began);
        if took >= OVERWORK {
            return Ok(took);
        }
        let object = json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": format!("work-{count}"), "namespace": "default"},
        });
        count += 1;
        let access = access.clone();
        drop(spawn_in(Incarnation::HARNESS, async move {
            access.call(Request::Create { resource: resources::CONFIG_MAPS, object }).await;
        }));
        Sleep::after(WRITES).await;
        nobody_is_unreachable(cluster)?;
    }
}

fn nobody_is_unreachable(cluster: &Cluster) -> Result<(), Violation> {
    if let Some(violation) = cluster.ledger().violation() {
        return Err(violation.clone());
    }
    let rules = cluster.rules();
    let unreachable = rules
        .of("nodes")
        .find(|(_, node)| taints(node).any(|taint| taint["key"] == taint::UNREACHABLE));
    match unreachable {
        Some((key, _)) => Err(Violation::Rule(format!("{key} beats and was called unreachable"))),
        None => Ok(()),
    }
}

fn taints(node: &serde_json::Value) -> impl Iterator<Item = &serde_json::Value> {
    node.pointer("/spec/taints").and_then(|taints| taints.as_array()).into_iter().flatten()
}

fn nobody_was_evicted(cluster: &Cluster, silent: u16) -> Result<(), Violation> {
    if let Some(violation) = cluster.ledger().violation() {
        return Err(violation.clone());
    }
    let rules = cluster.rules();
    let expelled = rules
        .of("nodes")
        .find(|(_, node)| taints(node).any(|taint| taint["effect"] == "NoExecute"));
    let deleted = rules.of("pods").find(|(_, pod)| is_deleting(pod));
    match expelled.or(deleted) {
        Some((key, _)) => {
            Err(Violation::Rule(format!("{key} was given up; node {silent} was silent last")))
        }
        None => Ok(()),
    }
}

fn deployment(replicas: usize) -> serde_json::Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "main", "image": "image:1"}]},
            },
        },
    })
}

fn serving(cluster: &Cluster) -> usize {
    let rules = cluster.rules();
    let ready = |pod: &serde_json::Value| {
        let conditions = pod.pointer("/status/conditions").and_then(|it| it.as_array());
        let mut conditions = conditions.into_iter().flatten();
        conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
    };
    rules.of("pods").filter(|(_, pod)| !is_deleting(pod) && !is_over(pod) && ready(pod)).count()
}

fn bound_elsewhere(cluster: &Cluster, lost: &BTreeSet<String>) -> usize {
    let rules = cluster.rules();
    let bound = |pod: &serde_json::Value| {
        let node = text(pod, "/spec/nodeName");
        !node.is_empty() && !lost.contains(node)
    };
    rules.of("pods").filter(|(_, pod)| !is_deleting(pod) && !is_over(pod) && bound(pod)).count()
}
