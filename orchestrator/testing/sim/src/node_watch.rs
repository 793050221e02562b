//! Simulated worker nodes, for testing their watch caches. A voter (control-plane machine) streams objects with the production
//! `NodeWatches` to each worker's `CacheWriter` and `WatchCache`. The cache's contents and events are checked against the store's history.
//!
//! As in the node daemon, a worker tries the voters in turn and leaves an unresponsive one. Its cache is empty after power loss.

mod channel;
mod checker;
mod watcher;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::rt::AsyncRuntime;
use podium_api::node_watch::{HEARTBEAT_INTERVAL, NodeDetail, NodeWatches, RETRY, STREAM_TIMEOUT};
use podium_bootstrap::BootstrapState;
use podium_store::{
    CacheUpdate, CacheWriter, HistoryLimits, Revision, StoreHandle, View, WatchCache,
};

use crate::api_client;
use crate::cluster::Cluster;
use crate::consistency::Violation;
use crate::executor;
use crate::fault::Fault;
use crate::heartbeat::name_of;
use crate::network::Work;
use crate::runtime::{SimRuntime, Sleep, spawn};
use crate::workload::Clients;
use channel::{ChannelReceiver, ChannelSender};
use checker::Verdict;

/// Connection timeout.
const DIAL: Duration = Duration::from_secs(5);

/// Time allowed for the caches to converge without faults.
const LIMIT: Duration = Duration::from_secs(120);

/// The watch caches of all running workers.
pub(crate) type Followers = BTreeMap<u16, Follower>;

/// Verification state for one node's watch cache.
#[derive(Default)]
pub(crate) struct Follower {
    /// The cache of the current boot.
    mirror: Option<WatchCache>,
    /// A voter's watch streams, while their reader runs.
    feeds: Weak<NodeWatches>,
    /// Cache states that wait for the history to reach their revision.
    held: VecDeque<CachedView>,
    /// Cache states that the history has not explained yet.
    doubtful: Vec<CachedView>,
}

struct CachedView {
    view: View,
    /// Upper bound on the sending voter's applied revision.
    judged_at: u64,
}

/// Keeps the worker's cache updated until the node crashes.
pub(crate) async fn follow(cluster: Cluster, node: u16) {
    let events = 4 << executor::with(|core| core.below(6));
    let limits = HistoryLimits { events, ..HistoryLimits::default() };
    let mirror = WatchCache::new(cluster.member(node), limits);
    cluster.followers().entry(node).or_default().mirror = Some(mirror.clone());
    drop(spawn(watcher::watch(cluster.clone(), node, mirror.clone())));
    let mut turn = 0;
    loop {
        if let Some(listener) = dial(&cluster, node, turn).await {
            session(&cluster, node, &mirror, listener).await;
        }
        turn += 1;
        Sleep::after(RETRY).await;
    }
}

/// Opens a session with a voter, beginning with the one whose turn it is.
async fn dial(cluster: &Cluster, node: u16, turn: usize) -> Option<ChannelReceiver<CacheUpdate>> {
    let voters = voters(cluster);
    for voter in voters.iter().cycle().skip(turn % voters.len().max(1)).take(voters.len()) {
        let (here, voter) = (cluster.clone(), *voter);
        let work: Work<Option<ChannelReceiver<CacheUpdate>>> = Arc::new(move || {
            let there = here.store(voter).is_some().then(|| {
                let (talker, listener) = channel::open(here.network(), voter, node);
                drop(spawn(serve(here.clone(), voter, node, talker)));
                listener
            });
            Box::pin(async move { there })
        });
        let exchange = cluster.network().exchange_once(node, voter, work);
        if let Ok(Ok(Some(listener))) = SimRuntime::timeout(DIAL, exchange).await {
            return Some(listener);
        }
    }
    None
}

fn voters(cluster: &Cluster) -> Vec<u16> {
    let census = cluster.census();
    let votes = |node: &u16| matches!(census.standing(*node), Some(BootstrapState::Member(_)));
    cluster.numbers().into_iter().filter(votes).collect()
}

/// The voter's side of a session.
async fn serve(cluster: Cluster, voter: u16, node: u16, mut talker: ChannelSender<CacheUpdate>) {
    let Some(feeds) = feeds(&cluster, voter) else { return };
    let Ok(mut feed) = feeds.open(&name_of(node), NodeDetail::Digests).await else { return };
    while let Ok(telling) = feed.next(Sleep::after(HEARTBEAT_INTERVAL)).await {
        for news in telling.into_news() {
            let said = SimRuntime::timeout(STREAM_TIMEOUT, talker.say(news)).await;
            if !matches!(said, Ok(true)) {
                return;
            }
        }
    }
}

/// Returns the watch streams of the voter's current boot. Must be called from one of its tasks.
fn feeds(cluster: &Cluster, voter: u16) -> Option<NodeWatches> {
    let running = cluster.followers().get(&voter).and_then(|it| it.feeds.upgrade());
    if let Some(feeds) = running {
        return Some(NodeWatches::clone(&feeds));
    }
    let feeds = NodeWatches::new(&api_client::pipeline(cluster, voter, cluster.store(voter)?));
    let kept = Arc::new(feeds.clone());
    cluster.followers().entry(voter).or_default().feeds = Arc::downgrade(&kept);
    drop(spawn(async move { NodeWatches::clone(&kept).run(Sleep::after).await }));
    Some(feeds)
}

/// The node's side of a session.
async fn session(
    cluster: &Cluster,
    node: u16,
    mirror: &WatchCache,
    mut listener: ChannelReceiver<CacheUpdate>,
) {
    let mut intake = CacheWriter::new(mirror.clone());
    while let Ok(Some(news)) = SimRuntime::timeout(STREAM_TIMEOUT, listener.hear()).await {
        let before = mirror.local().revision();
        let taken = intake.take(news);
        took(cluster, node, mirror, before);
        if let Err(error) = taken {
            tracing::info!(node, %error, "a session is ended");
            break;
        }
    }
    if mirror.local().revision() > Revision::ZERO {
        cluster.coverage().count(Fault::BrokenStream);
    }
}

/// Records a cache state, to be checked when the history reaches its revision.
fn took(cluster: &Cluster, node: u16, mirror: &WatchCache, before: Revision) {
    let view = mirror.local();
    if view.revision() < before {
        accuse(cluster, node, &format!("went back from {before} to {}", view.revision()));
    }
    if view.revision() == before {
        return;
    }
    let newest = view.range("").map(|record| record.mod_revision.0).max().unwrap_or(0);
    let judged_at = cluster.applied().max(newest).max(view.revision().0);
    if let Some(follower) = cluster.followers().get_mut(&node) {
        follower.held.push_back(CachedView { view, judged_at });
    }
}

fn accuse(cluster: &Cluster, node: u16, what: &str) {
    let what = format!("the mirror of node {node} {what}");
    cluster.ledger().accuse(Violation::Rule(what));
}

/// Checks the recorded cache states against the history.
pub(crate) fn check(cluster: &Cluster) {
    let mut followers = cluster.followers();
    for (node, follower) in &mut *followers {
        let ledger = cluster.ledger();
        let end = ledger.history().end();
        let mut broken = None;
        while let Some(held) = follower.held.pop_front_if(|held| held.judged_at <= end) {
            match checker::judge(&held.view, &name_of(*node), ledger.history()) {
                Verdict::Sound => {}
                Verdict::Unexplained(_) => follower.doubtful.push(held),
                Verdict::Broken(what) => broken = broken.or(Some(what)),
            }
        }
        drop(ledger);
        if let Some(what) = broken {
            accuse(cluster, *node, &what);
        }
    }
}

/// Checks that every cache converges once writes and faults stop.
pub(crate) async fn settle(cluster: &Cluster) -> Result<(), Violation> {
    let even = |cluster: &Cluster| {
        let end = cluster.applied();
        let census = cluster.census();
        let works = |node: &u16| matches!(census.standing(*node), Some(BootstrapState::Worker(_)));
        let followers = cluster.followers();
        let revision =
            |node: &u16| Some(followers.get(node)?.mirror.as_ref()?.local().revision().0);
        cluster.numbers().iter().filter(|node| works(node)).all(|it| revision(it) == Some(end))
    };
    cluster.wait_until("every worker has followed", LIMIT, even).await?;
    check(cluster);
    for (node, follower) in &mut *cluster.followers() {
        let now = follower.mirror.as_ref().map(StoreHandle::local);
        let late = follower.held.drain(..).chain(follower.doubtful.drain(..)).map(|held| held.view);
        for view in late.chain(now) {
            let verdict = checker::judge(&view, &name_of(*node), cluster.ledger().history());
            match verdict {
                Verdict::Sound => {}
                Verdict::Unexplained(what) | Verdict::Broken(what) => accuse(cluster, *node, &what),
            }
        }
    }
    Ok(())
}

/// Checks that workers leave a voter that is partitioned from the quorum but still reachable.
pub(crate) async fn leave_lost_voter(cluster: &Cluster) -> Result<(), Violation> {
    let voters = voters(cluster);
    let (lost, others) = {
        let index = executor::with(|core| core.below(voters.len() as u64));
        let lost = voters.get(usize::try_from(index).unwrap_or(0)).copied().unwrap_or_default();
        (lost, voters.into_iter().filter(|voter| *voter != lost).collect::<Vec<_>>())
    };
    let quorum = cluster.census().cluster().map_or(0, |set| set.machines.len() / 2 + 1);
    if others.len() < quorum {
        return Ok(());
    }
    for other in &others {
        cluster.network().cut(lost, *other);
        cluster.network().cut(*other, lost);
    }
    let clients = Clients::new(cluster.clone());
    let prove = async {
        for voter in others {
            while !clients.prove(voter).await {
                Sleep::after(RETRY).await;
            }
        }
    };
    let what = || Violation::Stuck("not every member that is left takes writes".to_owned());
    SimRuntime::timeout(LIMIT, prove).await.map_err(|_| what())?;
    settle(cluster).await?;
    cluster.network().heal();
    Ok(())
}
