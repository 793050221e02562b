//! Simulation of what a hypervisor can do to voters: their disks return to earlier images, and copies take turns under one identity.
//!
//! While all voters are in contact, those that serve reads must agree on each revision. A diverged voter must keep its data, and either
//! choice of the administrator must lead to one history.

use std::collections::BTreeMap;
use std::time::Duration;

use podium_store::{LogLimits, Revision, Role, StoreHandle as _, View};

use crate::cluster::{Cluster, Setup, WorkloadKind};
use crate::consistency::Violation;
use crate::disk::DiskImage;
use crate::executor::{self, Executor};
use crate::planted_bugs::PlantedBugs;
use crate::recovery::{go_on, until, write};
use crate::runtime::{Sleep, spawn_in};

/// The keys with their revisions. Each key is written once.
type Contents = Vec<(Revision, String)>;

/// Runs one seed and returns its duration.
pub(crate) fn run(seed: u64, nodes: u16, mistakes: PlantedBugs) -> Result<Duration, Violation> {
    let executor = Executor::new(seed);
    let (cluster, result) = executor.block_on(async move {
        mistakes.plant();
        let log_limits =
            LogLimits { snapshot_records: 20 << draw(4), keep_records: 10, ..LogLimits::default() };
        let setup = Setup {
            load: WorkloadKind::Store,
            log_limits,
            encrypts: draw(2) == 0,
            work: Duration::ZERO,
        };
        let cluster = Cluster::new(nodes, setup);
        let result =
            Scenario { cluster: cluster.clone(), writes: 0, images: Vec::new() }.run().await;
        (cluster, result.map(|()| executor::with(|core| core.now())))
    });
    drop(executor);
    cluster.disband();
    result
}

struct Scenario {
    cluster: Cluster,
    writes: u64,
    /// Each has the disks of all nodes.
    images: Vec<BTreeMap<u16, DiskImage>>,
}

impl Scenario {
    async fn run(mut self) -> Result<(), Violation> {
        let all = self.cluster.numbers();
        self.boot(&all).await?;
        self.check_converged().await?;
        for _ in 0..3 {
            self.take_images();
            // The same elections before and after the rollback give both histories the same terms.
            if draw(2) == 0 {
                self.stop(&all).await;
                self.boot(&all).await?;
            }
            self.write_some(&all).await;
            // Returning to these images later is what a clone does when it takes its original's place.
            self.take_images();
            self.roll_back().await?;
            self.boot(&all).await?;
            self.cluster.network().heal();
            for _ in 0..4 {
                self.compare_reads().await?;
                self.write_some(&all).await;
            }
            if self.choose().await? {
                return Ok(());
            }
        }
        Ok(())
    }

    fn take_images(&mut self) {
        let disks = self
            .cluster
            .numbers()
            .into_iter()
            .filter_map(|node| Some((node, self.cluster.disk(node)?.take_image())));
        self.images.push(disks.collect());
    }

    /// Rolls some voters back. The others stay connected, are partitioned from them, or are off.
    async fn roll_back(&mut self) -> Result<(), Violation> {
        let (chosen, others): (Vec<u16>, Vec<u16>) =
            self.cluster.numbers().into_iter().partition(|_| draw(3) > 0);
        self.stop(&chosen).await;
        let images = &self.images[draw(self.images.len())];
        for node in &chosen {
            self.cluster.disk(*node).into_iter().for_each(|disk| disk.restore_image(&images[node]));
        }
        match draw(3) {
            0 => self.stop(&others).await,
            1 => {
                for (one, other) in
                    chosen.iter().flat_map(|one| others.iter().map(move |other| (*one, *other)))
                {
                    self.cluster.network().cut(one, other);
                    self.cluster.network().cut(other, one);
                }
            }
            _ => {}
        }
        self.boot(&chosen).await?;
        self.write_some(&chosen).await;
        Ok(())
    }

    /// Acts as the administrator. Returns whether the quorum was recovered from one voter.
    async fn choose(&mut self) -> Result<bool, Violation> {
        let cluster = self.cluster.clone();
        let has_role = |node: &u16, role: Role| {
            cluster.store(*node).is_some_and(|store| store.status().role == role)
        };
        Sleep::after(Duration::from_secs(35)).await;
        let diverged: Vec<u16> =
            cluster.numbers().into_iter().filter(|node| has_role(node, Role::Diverged)).collect();
        let has_quorum = self.compare_reads().await? > 0;
        if let Some(&kept) = diverged.first().filter(|_| !has_quorum || draw(4) == 0) {
            let before =
                cluster.store(kept).map(|store| list_contents(&store.local())).unwrap_or_default();
            go_on(&cluster, kept).await?;
            if !self.read(kept).await.is_some_and(|view| list_contents(&view).starts_with(&before))
            {
                return Err(Violation::Rule(format!(
                    "node {kept} has lost the history that was chosen"
                )));
            }
            let have_yielded = || {
                cluster
                    .numbers()
                    .iter()
                    .all(|node| *node == kept || has_role(node, Role::Superseded))
            };
            return until("the other voters yield", &cluster, have_yielded).await.map(|()| true);
        }
        for (life, store) in
            diverged.iter().filter_map(|node| cluster.life(*node).zip(cluster.store(*node)))
        {
            let result = spawn_in(life, async move { store.discard_history().await }).await;
            if !matches!(result, Ok(Ok(()))) {
                return Err(Violation::Stuck(format!("cannot discard a history: {result:?}")));
            }
        }
        self.stop(&diverged).await;
        self.boot(&diverged).await?;
        self.check_converged().await.map(|()| false)
    }

    async fn check_converged(&self) -> Result<(), Violation> {
        let cluster = &self.cluster;
        let is_settled = || {
            cluster
                .statuses()
                .iter()
                .all(|(_, status)| [Role::Leader, Role::Follower].contains(&status.role))
        };
        until("all voters take part", cluster, is_settled).await?;
        if self.compare_reads().await? < cluster.numbers().len() {
            return Err(Violation::Stuck(format!(
                "a voter does not serve\n{}",
                cluster.describe()
            )));
        }
        Ok(())
    }

    /// Returns the number of voters that serve.
    async fn compare_reads(&self) -> Result<usize, Violation> {
        let reads = self.cluster.numbers().into_iter().map(|node| self.read(node));
        let mut views: Vec<View> =
            futures::future::join_all(reads).await.into_iter().flatten().collect();
        views.sort_by_key(View::revision);
        for pair in views.windows(2) {
            let mut later = list_contents(&pair[1]);
            later.retain(|(revision, _)| *revision <= pair[0].revision());
            if later != list_contents(&pair[0]) {
                return Err(Violation::Rule(format!(
                    "two voters serve different data for revision {}",
                    pair[0].revision()
                )));
            }
        }
        Ok(views.len())
    }

    async fn read(&self, node: u16) -> Option<View> {
        let store = self.cluster.store(node)?;
        spawn_in(self.cluster.life(node)?, async move { store.read().await }).await.ok()?.ok()
    }

    async fn write_some(&mut self, nodes: &[u16]) {
        let Some(node) = nodes.get(draw(nodes.len().max(1))) else { return };
        for _ in 0..draw(4 << draw(5)) {
            self.writes += 1;
            if write(&self.cluster, *node, &format!("/written/{}", self.writes)).await.is_none() {
                return;
            }
        }
    }

    async fn stop(&self, nodes: &[u16]) {
        for node in nodes {
            self.cluster.crash(*node);
        }
        Sleep::after(Duration::from_millis(10 << draw(10))).await;
    }

    async fn boot(&self, nodes: &[u16]) -> Result<(), Violation> {
        for node in nodes {
            self.cluster.boot(*node);
        }
        until("the stores open", &self.cluster, || {
            nodes.iter().all(|node| self.cluster.store(*node).is_some())
        })
        .await
    }
}

fn list_contents(view: &View) -> Contents {
    let mut contents: Contents =
        view.range("").map(|record| (record.mod_revision, record.key.to_string())).collect();
    contents.sort();
    contents
}

fn draw(below: usize) -> usize {
    executor::with(|core| core.below(below as u64)) as usize
}
