//! Scenario for the selection of voters (control-plane machines): permanent failures, reboots, new machines, eligibility changes and quorum
//! loss, under continuous writes. The Raft membership must converge after each event.

use std::collections::BTreeSet;
use std::time::Duration;

use podium_api::User;
use podium_store::StoreHandle as _;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use serde_json::json;

use super::checker::{VoterChecker, able, follows, is_preferred, may_vote, roll};
use super::{FOUNDERS, NODES, PATIENCE, names};
use crate::api_client::{ApiClient, Request};
use crate::cluster::{Cluster, FIRST_CLIENT};
use crate::consistency::Violation;
use crate::executor;
use crate::heartbeat::name_of;
use crate::network::adapter::node_of;
use crate::recovery::{go_on, latest};
use crate::run::check;
use crate::runtime::Sleep;
use crate::workload::Clients;

/// The mean time between two steps: twice that of a store-only run.
const STEP: Duration = Duration::from_millis(440);
/// On average, a client acts in one step out of this many.
const CLIENT_ONE_IN: u64 = 2;
/// Convergence timeout. It allows two replacements, because the first candidate may be partitioned.
const FINDS_ITS_VOTERS: Duration = Duration::from_secs(300);

struct Scenario<'a> {
    cluster: &'a Cluster,
    clients: Clients,
    access: ApiClient,
    judge: VoterChecker,
    /// Machines that have booted at least once.
    known: BTreeSet<u16>,
}

/// Runs for as long as a store-only run of `steps` steps.
pub(crate) async fn live(cluster: &Cluster, steps: u64) -> Result<(), Violation> {
    let mut story = Scenario {
        cluster,
        clients: Clients::new(cluster.clone()),
        access: ApiClient::new(cluster.clone(), FIRST_CLIENT + 1, User::admin()),
        judge: VoterChecker::default(),
        known: BTreeSet::new(),
    };
    let end =
        executor::with(|core| core.now()) + STEP / 2 * u32::try_from(steps).unwrap_or(u32::MAX);
    for node in 1..=FOUNDERS + u16::try_from(below(4)).unwrap_or(0) {
        story.switch_on(node);
    }
    story.settle().await?;
    while executor::with(|core| core.now()) < end {
        story.pause(between(2, 20)).await?;
        match below(9) {
            0..4 => story.lose().await?,
            4 | 5 => story.reboot().await?,
            6 | 7 => story.say().await?,
            _ => story.lose_most().await?,
        }
        story.settle().await?;
    }
    story.prove().await
}

fn below(bound: u64) -> u64 {
    executor::with(|core| core.below(bound))
}

fn between(least: u64, most: u64) -> Duration {
    executor::with(|core| core.between(Duration::from_secs(least), Duration::from_secs(most)))
}

fn pick(of: &[u16]) -> Option<u16> {
    of.get(usize::try_from(below(of.len() as u64)).unwrap_or(0)).copied()
}

impl Scenario<'_> {
    /// Runs clients for one step and checks the invariants.
    async fn step(&mut self) -> Result<(), Violation> {
        Sleep::after(executor::with(|core| core.between(Duration::ZERO, STEP * 2))).await;
        if executor::with(|core| core.one_in(CLIENT_ONE_IN)) {
            self.clients.act();
        }
        self.judge.look(self.cluster)?;
        check(self.cluster)
    }

    async fn pause(&mut self, span: Duration) -> Result<(), Violation> {
        let end = executor::with(|core| core.now()) + span;
        while executor::with(|core| core.now()) < end {
            self.step().await?;
        }
        Ok(())
    }

    /// Waits for a condition while clients keep writing, which advances the watchers.
    async fn until(
        &mut self,
        what: &str,
        done: impl Fn(&Cluster) -> bool,
    ) -> Result<(), Violation> {
        let end = executor::with(|core| core.now()) + FINDS_ITS_VOTERS;
        while !done(self.cluster) {
            if executor::with(|core| core.now()) > end {
                return Err(Violation::Stuck(format!("{what}\n{}", self.cluster.describe())));
            }
            self.step().await?;
        }
        Ok(())
    }

    /// Waits until the voters are the machines that the selection rules call for.
    async fn settle(&mut self) -> Result<(), Violation> {
        let end = executor::with(|core| core.now()) + FINDS_ITS_VOTERS;
        while let Some(unrest) = self.unrest() {
            if executor::with(|core| core.now()) > end {
                let what = format!("{unrest}\n{}", self.cluster.describe());
                return Err(Violation::Stuck(what));
            }
            self.step().await?;
        }
        Ok(())
    }

    fn unrest(&self) -> Option<String> {
        let Some(roll) = roll(self.cluster) else { return Some("nobody leads".to_owned()) };
        let [voters] = roll.membership.voters.as_slice() else {
            return Some("a change of voters is half done".to_owned());
        };
        let wrong =
            |id: &&_| !follows(self.cluster, **id) || !may_vote(self.cluster, node_of(**id));
        if let Some(id) = voters.iter().find(wrong) {
            return Some(format!("{} votes and is away, or may not", names([id])));
        }
        let able = able(self.cluster);
        let expected = if able.len() < 5 { 3 } else { 5 };
        if voters.len() != expected {
            return Some(format!("of {} machines that may, {} vote", able.len(), names(voters)));
        }
        // A voter may be demoted for a preferred machine; that is not a demotion for rebooting.
        let voters: Vec<u16> = voters.iter().copied().map(node_of).collect();
        let is_ordinary = |node: &u16| !is_preferred(self.cluster, *node);
        let waits = able.iter().find(|node| !voters.contains(node) && !is_ordinary(node));
        waits
            .filter(|_| voters.iter().any(is_ordinary))
            .map(|node| format!("{} is preferred and does not vote", name_of(*node)))
    }

    fn voters(&self) -> Vec<u16> {
        let voters = roll(self.cluster).and_then(|roll| roll.membership.voters.last().cloned());
        voters.into_iter().flatten().map(node_of).collect()
    }

    /// Picks a replacement machine: unused, or destroyed and already replaced.
    fn newcomer(&self) -> Option<u16> {
        let members = roll(self.cluster)?.membership.members;
        let is_free = |node: &u16| {
            self.cluster.life(*node).is_none()
                && may_vote(self.cluster, *node)
                && !members.contains_key(&self.cluster.member(*node))
        };
        let new = (1..=NODES).find(|node| !self.known.contains(node));
        new.or_else(|| (1..=NODES).find(is_free))
    }

    /// Powers a machine on, with a new disk if it has run before.
    fn switch_on(&mut self, node: u16) {
        if self.known.insert(node) {
            self.cluster.boot(node);
        } else {
            self.boot_with_a_new_disk(node);
        }
    }

    /// Boots a machine with a new disk, unless it has already restarted itself with a blank one.
    fn boot_with_a_new_disk(&self, node: u16) {
        if self.cluster.life(node).is_none() {
            self.cluster.replace_disk(node);
            self.cluster.boot(node);
        }
    }

    /// Destroys a voter and adds a machine, sometimes behind a temporary one-way partition.
    async fn lose(&mut self) -> Result<(), Violation> {
        let Some(node) = self.newcomer() else { return self.reboot().await };
        let Some(victim) = pick(&self.voters()) else { return Ok(()) };
        tracing::info!(victim, "is lost for good");
        self.cluster.crash(victim);
        self.pause(between(0, 80)).await?;
        self.switch_on(node);
        if below(2) == 0 {
            return Ok(());
        }
        let is_there = |cluster: &Cluster| {
            let key = ObjectKey::new(resources::NODES, "", name_of(node));
            cluster.rules().objects().contains_key(&key)
        };
        self.until("a newcomer has no Node", is_there).await?;
        for other in (1..=NODES).filter(|other| *other != node) {
            self.cluster.network().cut(other, node);
        }
        self.pause(between(10, 30)).await?;
        self.cluster.network().mend();
        Ok(())
    }

    /// Fails a majority and recovers from a survivor. The others return with old or new disks.
    async fn lose_most(&mut self) -> Result<(), Violation> {
        self.settle().await?;
        let (cluster, mut lost) = (self.cluster, self.voters());
        let majority = lost.len() / 2 + 1;
        // A newly promoted voter may not know its role yet, and cannot be recovered.
        let knows = |node: &u16| {
            let status = cluster.store(*node).map(|store| store.status());
            status.is_some_and(|it| it.membership.is_voter(it.member))
        };
        let able: Vec<u16> = lost.iter().copied().filter(knows).collect();
        let Some(one) = pick(&able) else { return Ok(()) };
        lost.retain(|node| *node != one);
        let mut left = lost.split_off(majority.min(lost.len()));
        left.push(one);
        lost.iter().for_each(|node| cluster.crash(*node));
        self.pause(between(2, 10)).await?;
        let (survivor, had) = latest(cluster, &left);
        tracing::info!(survivor, ?lost, "goes on without most voters");
        cluster.recovered(had);
        go_on(cluster, survivor).await?;
        for node in lost {
            self.pause(between(0, 20)).await?;
            match below(2) {
                0 => self.boot_with_a_new_disk(node),
                _ => cluster.boot(node),
            }
        }
        Ok(())
    }

    /// Reboots a voter within the replacement timeout.
    async fn reboot(&mut self) -> Result<(), Violation> {
        // A preferred machine may have been restarting, and can still legitimately displace a voter.
        self.settle().await?;
        let Some(node) = pick(&self.voters()) else { return Ok(()) };
        self.judge.reboots = Some(node);
        self.cluster.crash(node);
        self.pause(between(2, PATIENCE.max_downtime.as_secs() * 3 / 4)).await?;
        self.cluster.boot(node);
        self.settle().await?;
        self.judge.reboots = None;
        Ok(())
    }

    /// Changes a machine's eligibility, keeping at least three eligible.
    async fn say(&mut self) -> Result<(), Violation> {
        let running = self.cluster.running();
        let Some(node) = pick(&running) else { return Ok(()) };
        let spare = able(self.cluster).len() > usize::from(FOUNDERS);
        let word = match below(4) {
            0 => "Preferred",
            1 if spare => "Denied",
            2 if spare => "Reserve",
            _ => "Allowed",
        };
        tracing::info!(node, word, "an administrator says");
        let key = ObjectKey::new(resources::MACHINES, "", name_of(node));
        let patch = json!({"spec": {"voting": word}});
        self.access.insist(Request::Patch { key, part: None, patch }).await;
        // Let the change propagate before checking against it.
        self.all_is_told().await
    }

    /// Checks that every voter serves reads, writes and the full history.
    async fn prove(&mut self) -> Result<(), Violation> {
        let end = executor::with(|core| core.now()) + FINDS_ITS_VOTERS;
        for node in self.voters() {
            while !self.clients.prove(node).await {
                if executor::with(|core| core.now()) > end {
                    let what = format!("node {node} votes, and takes no write or read");
                    return Err(Violation::Stuck(format!("{what}\n{}", self.cluster.describe())));
                }
                self.step().await?;
            }
        }
        self.all_is_told().await
    }

    async fn all_is_told(&mut self) -> Result<(), Violation> {
        let target = self.cluster.applied();
        let told = |cluster: &Cluster| cluster.ledger().history().end() >= target;
        self.until("what was written is not told", told).await
    }
}
