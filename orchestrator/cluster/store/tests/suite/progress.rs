//! Distance, slow disks, contention and a full disk make the store slower, but never stuck. Time is virtual.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use futures::{FutureExt as _, TryFutureExt as _};
use podium_store::disk::memory::MemoryDisk;
use podium_store::{
    Config, Disk, DiskFile, FeatureLevel, Guard, LogLimits, MemberChange, MemberId, Outcome,
    StoreError, StoreHandle,
};
use tokio::time::{sleep, timeout};

use crate::cluster::{
    Cluster, Link, TokioStore, change, committed, config, eventually, member, put_one, small_log,
    transaction, write,
};
use crate::disks::log_files;

#[tokio::test(start_paused = true)]
async fn voters_300_ms_apart_serve_and_fail_over_at_default_timings() {
    let mut cluster = Cluster::start_as(3, LogLimits::default(), Config::new).await;
    *cluster.network.latency.lock().unwrap() = Duration::from_millis(152);
    for _ in 0..20 {
        let leader = cluster.leader().await.status();
        for store in cluster.stores.values() {
            let revision = write(store, "/a", "x").await;
            assert_eq!(store.read().await.unwrap().revision(), revision);
            assert_eq!(store.status().term, leader.term);
        }
        cluster.power_off(leader.member).await;
        write(cluster.stores.values().next().unwrap(), "/a", "y").await;
        cluster.open_as(Config::new(leader.member)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn consecutive_writes_on_the_leader_take_one_round_trip_each() {
    let (round_trip, writes) = (Duration::from_millis(40), 50);
    let cluster = Cluster::start_as(3, LogLimits::default(), Config::new).await;
    *cluster.network.latency.lock().unwrap() = round_trip / 2;
    let leader = cluster.leader().await;
    write(&leader, "/a", "x").await;
    let began = tokio::time::Instant::now();
    for _ in 0..writes {
        // A client's next request arrives after the leader has announced the previous commit.
        sleep(Duration::from_millis(1)).await;
        let (_, term) = leader.read_unconfirmed().await.unwrap();
        let outcome = leader.submit_in(term.unwrap(), put_one("/a", "x")).await.unwrap();
        assert!(matches!(outcome, Some(Outcome::Committed { .. })));
    }
    assert!(began.elapsed() < round_trip * writes * 11 / 10, "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn concurrent_writes_on_the_leader_take_little_more_than_one_round_trip() {
    let round_trip = Duration::from_millis(40);
    let cluster = Cluster::start_as(3, LogLimits::default(), Config::new).await;
    *cluster.network.latency.lock().unwrap() = round_trip / 2;
    let leader = cluster.leader().await;
    let writes = (0..600).map(async |number| {
        sleep(Duration::from_millis(number)).await;
        let began = tokio::time::Instant::now();
        write(&leader, &format!("/{number}"), "x").await;
        began.elapsed()
    });
    let latencies = join_all(writes).await;
    // The leader has measured the round trip by then.
    let slowest = latencies[300..].iter().max().unwrap();
    assert!(*slowest <= round_trip * 5 / 4, "{slowest:?}");
}

#[tokio::test(start_paused = true)]
async fn snapshot_is_installed_although_that_outlasts_every_timeout() {
    let cluster = Cluster::start(1, small_log()).await;
    let leader = cluster.leader().await;
    let leader_disk = &cluster.disks[&MemberId(1)];
    let first_segment = log_files(leader_disk).await.remove(0);
    for number in 0..100 {
        write(&leader, &format!("/{number}"), &"x".repeat(10_000)).await;
    }
    eventually("the purge", || leader_disk.contents(&first_segment).is_none()).await;
    let snapshot = leader_disk.contents("snapshot");

    let disk = MemoryDisk::new();
    let link = Arc::new(Link { from: MemberId(2), network: cluster.network.clone() });
    let learner = TokioStore::open(config(MemberId(2)), Arc::new(SlowReads(disk.clone())), link)
        .await
        .unwrap();
    cluster.network.attach(MemberId(2), learner.clone());
    change(&leader, MemberChange::AddLearner(member(2))).await;
    let installed = async {
        eventually("the last chunk", || learner.status().snapshot_percent == Some(100)).await;
        // The leader starts again after each interruption.
        while disk.contents("snapshot").is_none() {
            cluster.network.cut(MemberId(2));
            sleep(Duration::from_secs(1)).await;
            cluster.network.heal();
            sleep(Duration::from_secs(8)).await;
        }
    };
    timeout(Duration::from_secs(300), installed).await.unwrap();
    assert!(disk.contents("snapshot") == snapshot);
    assert_eq!(learner.read().await.unwrap().len(), 100);
    assert_eq!(learner.status().snapshot_percent, None);
}

#[tokio::test(start_paused = true)]
async fn conflicts_on_a_large_record_fail_no_other_write() {
    for level in [FeatureLevel::BYTE_LIMIT, FeatureLevel::EVENT_REVISIONS] {
        let cluster =
            Cluster::start_as(3, LogLimits::default(), |id| Config { offers: level, ..config(id) })
                .await;
        let store = cluster.follower().await;
        eventually("the level", || store.status().feature_level == level).await;
        write(&store, "/large", &"x".repeat(800_000)).await;
        let conflicts =
            (0..16).map(|_| transaction(vec![Guard::Absent("/large".into())], Vec::new()));
        let requests =
            conflicts.chain([put_one("/small", "x")]).map(|request| store.submit(request));
        let mut results = join_all(requests).await;
        committed(results.pop().unwrap().unwrap());
        assert!(results.iter().all(|result| matches!(result, Ok(Outcome::Refused { .. }))));
        assert_eq!(store.read().await.unwrap().get("/small").unwrap().version, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn leader_with_a_full_disk_hands_over() {
    let cluster = Cluster::start(3, small_log()).await;
    let full = cluster.leader().await.status().member;
    let client = cluster.follower().await;
    cluster.disks[&full].set_capacity(Some(0));
    let result = client.submit(put_one("/a", &"x".repeat(20_000))).await;
    assert!(
        matches!(result, Ok(_) | Err(StoreError::DiskFull { outcome_unknown: true })),
        "{result:?}"
    );
    let handed_over = eventually("another leader", || client.status().leader != Some(full));
    timeout(Duration::from_secs(2), handed_over).await.unwrap();
    write(&client, "/b", "x").await;
}

#[tokio::test(start_paused = true)]
async fn refusal_after_a_lost_reply_leaves_the_outcome_unknown() {
    let mut cluster = Cluster::start(1, small_log()).await;
    let leader = cluster.leader().await;
    cluster.open(MemberId(2)).await.unwrap();
    change(&leader, MemberChange::AddLearner(member(2))).await;
    let client = &cluster.stores[&MemberId(2)];
    client.read().await.unwrap();
    *cluster.network.latency.lock().unwrap() = Duration::from_millis(20);
    cluster.disks[&MemberId(1)].set_capacity(Some(0));
    let lose_reply = async {
        eventually("the first attempt", || leader.status().disk_full).await;
        cluster.network.cut(MemberId(2));
        sleep(Duration::from_millis(30)).await;
        cluster.network.heal();
    };
    let (result, ()) = tokio::join!(client.submit(put_one("/a", &"x".repeat(20_000))), lose_reply);
    assert!(matches!(result, Err(StoreError::DiskFull { outcome_unknown: true })), "{result:?}");
}

/// A disk or file on which each read of a new file takes ten seconds.
#[derive(Debug)]
struct SlowReads<T>(T);

impl Disk for SlowReads<MemoryDisk> {
    fn create(&self, name: &str) -> BoxFuture<'_, io::Result<Arc<dyn DiskFile>>> {
        self.0.create(name).map_ok(|file| Arc::new(SlowReads(file)) as _).boxed()
    }

    fn open(&self, name: &str) -> BoxFuture<'_, io::Result<Option<Arc<dyn DiskFile>>>> {
        self.0.open(name)
    }

    fn rename(&self, from: &str, to: &str) -> BoxFuture<'_, io::Result<()>> {
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> BoxFuture<'_, io::Result<()>> {
        self.0.remove(name)
    }

    fn list(&self) -> BoxFuture<'_, io::Result<Vec<String>>> {
        self.0.list()
    }

    fn sync_directory(&self) -> BoxFuture<'_, io::Result<()>> {
        self.0.sync_directory()
    }
}

impl DiskFile for SlowReads<Arc<dyn DiskFile>> {
    fn read(&self, offset: u64, length: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        sleep(Duration::from_secs(10)).then(move |()| self.0.read(offset, length)).boxed()
    }

    fn length(&self) -> BoxFuture<'_, io::Result<u64>> {
        self.0.length()
    }

    fn write(&self, offset: u64, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        self.0.write(offset, bytes)
    }

    fn reserve(&self, length: u64) -> BoxFuture<'_, io::Result<()>> {
        self.0.reserve(length)
    }

    fn truncate(&self, length: u64) -> BoxFuture<'_, io::Result<()>> {
        self.0.truncate(length)
    }

    fn sync(&self) -> BoxFuture<'_, io::Result<()>> {
        self.0.sync()
    }
}
