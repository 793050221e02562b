//! Quorum recovery tests: one voter continues after the majority is lost.

use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::future::BoxFuture;
use podium_store::disk::memory::MemoryDisk;
use podium_store::{
    Config, Disk, DiskFile, LogLimits, MemberChange, MemberId, MembershipAdmin, NoTransport,
    Revision, Role, StoreError, StoreHandle, WatchError,
};

use crate::cluster::{
    Cluster, TokioStore, change, config, eventually, member, put_one, small_log, text, write,
};

/// Starts three members and returns the cluster, one member ID and the other two.
async fn three(log: LogLimits) -> (Cluster, MemberId, [MemberId; 2]) {
    let cluster = Cluster::start(3, log).await;
    let leader = cluster.leader().await;
    for number in 0..50 {
        write(&leader, &format!("/k/{number:02}"), "old").await;
    }
    let survivor = cluster.follower().await;
    eventually("the last write there", || survivor.local().revision() == Revision(50)).await;
    let survivor = survivor.status().member;
    let others: Vec<_> = cluster.stores.keys().copied().filter(|id| *id != survivor).collect();
    (cluster, survivor, others.try_into().unwrap())
}

/// Runs quorum recovery on the survivor.
async fn recover(cluster: &mut Cluster, survivor: MemberId) -> TokioStore {
    cluster.stores[&survivor].force_new_cluster().await.unwrap();
    cluster.power_off(survivor).await;
    cluster.open(survivor).await.unwrap();
    let store = cluster.stores[&survivor].clone();
    eventually("the survivor to lead", || store.status().role == Role::Leader).await;
    store
}

async fn takes_nothing(store: &TokioStore) {
    let refused = store.submit(put_one("/k/00", "second truth")).await.unwrap_err();
    assert!(matches!(refused, StoreError::Superseded), "{refused}");
    let refused = store.read().await.unwrap_err();
    assert!(matches!(refused, StoreError::Superseded), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivor_recovers_and_old_voters_are_fenced() {
    let (mut cluster, survivor, others) = three(small_log()).await;
    for other in others {
        cluster.power_off(other).await;
    }
    let store = recover(&mut cluster, survivor).await;
    assert_eq!(store.status().membership.members.len(), 1);
    assert_eq!(store.read().await.unwrap().range("/k/").count(), 50);
    write(&store, "/k/00", "new").await;

    // The old voters reach each other before they reach the survivor.
    cluster.network.cut(survivor);
    for other in others {
        cluster.open(other).await.unwrap();
    }
    cluster.network.heal();
    for other in others {
        let store = &cluster.stores[&other];
        eventually("them to hear of it", || {
            let role = store.status().role;
            assert_ne!(role, Role::Leader);
            role == Role::Superseded
        })
        .await;
        takes_nothing(store).await;
    }
    // The superseded state is persistent.
    for other in others {
        let disk = cluster.disks[&other].clone();
        let noted = || disk.after_power_cut().contents("superseded").is_some();
        eventually("it to be noted", noted).await;
        cluster.power_off(other).await;
    }
    cluster.network.cut(survivor);
    for other in others {
        cluster.open(other).await.unwrap();
        takes_nothing(&cluster.stores[&other]).await;
    }
    cluster.network.heal();
    write(&store, "/k/01", "new").await;
    let view = store.read().await.unwrap();
    assert_eq!(text(&view.get("/k/00").unwrap().value), "new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn surviving_majority_stops_on_learning_of_recovery() {
    let (mut cluster, survivor, others) = three(LogLimits::default()).await;
    cluster.network.cut(survivor);
    // An operator error: the majority is still running.
    let store = recover(&mut cluster, survivor).await;
    write(&cluster.leader().await, "/k/00", "of the others").await;
    write(&store, "/k/00", "of the survivor").await;
    cluster.network.heal();
    for other in others {
        let other = &cluster.stores[&other];
        eventually("them to hear of it", || other.status().role == Role::Superseded).await;
        takes_nothing(other).await;
    }
    assert_eq!(text(&store.read().await.unwrap().get("/k/00").unwrap().value), "of the survivor");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_machines_rejoin_and_vote_after_recovery() {
    let (mut cluster, survivor, others) = three(small_log()).await;
    for other in others {
        cluster.power_off(other).await;
    }
    let store = recover(&mut cluster, survivor).await;
    for id in [11, 12] {
        cluster.open(MemberId(id)).await.unwrap();
        change(&store, MemberChange::AddLearner(member(id))).await;
    }
    let voters = [survivor, MemberId(11), MemberId(12)];
    change(&store, MemberChange::SetVoters(voters.into())).await;
    // Members with the old data cannot affect the new cluster.
    for other in others {
        cluster.open(other).await.unwrap();
        let store = cluster.stores[&other].clone();
        eventually("them to hear of it", || store.status().role == Role::Superseded).await;
        cluster.power_off(other).await;
    }
    drop(store);
    cluster.power_off(survivor).await;
    let leader = cluster.leader().await;
    assert_eq!(leader.read().await.unwrap().range("/k/").count(), 50);
    write(&leader, "/k/00", "new").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_never_reuses_revisions_of_lost_voters() {
    let (mut cluster, survivor, others) = three(LogLimits::default()).await;
    for other in others {
        cluster.power_off(other).await;
    }
    let store = recover(&mut cluster, survivor).await;
    let at = write(&store, "/k/00", "new").await;
    assert!(at > Revision(1_000_000_000), "{at}");
    let refused = store.watch("/k/", Revision(60)).unwrap_err();
    assert!(matches!(refused, StoreError::TooOld { .. }), "{refused}");
    let mut watch = store.watch("/k/", at).unwrap();
    let next = write(&store, "/k/00", "newer").await;
    assert_eq!(watch.next().await.map(|event| event.revision), Ok::<_, WatchError>(next));
}

/// All peers that the voter knows have been removed, so its startup probe reaches none of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_voter_rejoins_after_all_its_peers_were_replaced() {
    let (mut cluster, away, others) = three(small_log()).await;
    cluster.power_off(away).await;
    let old = cluster.leader().await;
    let [four, five] = [4, 5].map(MemberId);
    for id in [four, five] {
        cluster.open(id).await.unwrap();
        change(&old, MemberChange::AddLearner(member(id.0))).await;
    }
    change(&old, MemberChange::SetVoters([away, old.status().member, four].into())).await;
    old.transfer_leadership(four).await.unwrap();
    let new = cluster.stores[&four].clone();
    eventually("another to lead", || new.status().role == Role::Leader).await;
    change(&new, MemberChange::SetVoters([away, four, five].into())).await;
    for other in others {
        cluster.power_off(other).await;
    }
    write(&new, "/k/00", "new").await;
    cluster.open(away).await.unwrap();
    let back = cluster.stores[&away].clone();
    let follows = || back.local().get("/k/00").is_some_and(|record| record.value == "new");
    eventually("it to follow", follows).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learner_replaces_the_only_voter_which_stops_on_its_return() {
    let mut cluster = Cluster::start(1, small_log()).await;
    let voter = cluster.leader().await;
    let (lost, survivor) = (voter.status().member, MemberId(2));
    cluster.open(survivor).await.unwrap();
    change(&voter, MemberChange::AddLearner(member(survivor.0))).await;
    let last = write(&voter, "/k/00", "old").await;
    let learner = cluster.stores[&survivor].clone();
    eventually("the copy", || learner.local().revision() == last).await;
    cluster.power_off(lost).await;

    let store = recover(&mut cluster, survivor).await;
    assert_eq!(store.read().await.unwrap().get("/k/00").unwrap().value, "old");
    write(&store, "/k/00", "new").await;

    // It starts by itself, because it cannot know of the recovery.
    cluster.network.cut(survivor);
    cluster.open(lost).await.unwrap();
    let returned = cluster.stores[&lost].clone();
    eventually("the old voter to lead", || returned.status().role == Role::Leader).await;
    cluster.network.heal();
    eventually("it to hear of the recovery", || returned.status().role == Role::Superseded).await;
    takes_nothing(&returned).await;
    assert_eq!(store.read().await.unwrap().get("/k/00").unwrap().value, "new");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn non_member_cannot_recover_quorum() {
    let disk: Arc<dyn Disk> = Arc::new(MemoryDisk::new());
    let blank = TokioStore::open(config(MemberId(1)), disk, Arc::new(NoTransport)).await.unwrap();
    let refused = blank.force_new_cluster().await.unwrap_err();
    assert!(matches!(refused, StoreError::Membership { .. }), "{refused}");
    blank.initialise(vec![member(1)]).await.unwrap();
    write(&blank, "/a", "1").await;
}

/// A disk that records what a power loss would leave before, during and after every operation.
#[derive(Debug, Clone)]
struct RecordingDisk {
    disk: MemoryDisk,
    cuts: Arc<Mutex<Vec<MemoryDisk>>>,
}

impl RecordingDisk {
    fn new(disk: MemoryDisk) -> Self {
        Self { disk, cuts: Arc::default() }
    }

    fn look(&self) {
        self.cuts.lock().unwrap().push(self.disk.after_power_cut());
    }

    /// Like [`RecordingDisk::look`], but includes the first half of the pending write.
    fn look_torn(&self, name: &str, offset: u64, bytes: &Bytes) {
        let cut = self.disk.after_power_cut();
        let (offset, half) = (offset as usize, bytes.slice(..bytes.len() / 2));
        if let Some(mut contents) = cut.contents(name) {
            contents.resize(contents.len().max(offset + half.len()), 0);
            contents[offset..offset + half.len()].copy_from_slice(&half);
            cut.set_contents(name, contents);
            self.cuts.lock().unwrap().push(cut);
        }
    }

    fn take(&self) -> Vec<MemoryDisk> {
        std::mem::take(&mut self.cuts.lock().unwrap())
    }

    fn file(&self, name: &str, file: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(RecordingFile { witness: self.clone(), name: name.to_owned(), file })
    }
}

impl Disk for RecordingDisk {
    fn open(&self, name: &str) -> BoxFuture<'_, io::Result<Option<Arc<dyn DiskFile>>>> {
        let name = name.to_owned();
        Box::pin(async move { Ok(self.disk.open(&name).await?.map(|file| self.file(&name, file))) })
    }

    fn create(&self, name: &str) -> BoxFuture<'_, io::Result<Arc<dyn DiskFile>>> {
        let name = name.to_owned();
        Box::pin(async move { Ok(self.file(&name, self.disk.create(&name).await?)) })
    }

    fn rename(&self, from: &str, to: &str) -> BoxFuture<'_, io::Result<()>> {
        self.look();
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> BoxFuture<'_, io::Result<()>> {
        self.look();
        self.disk.remove(name)
    }

    fn list(&self) -> BoxFuture<'_, io::Result<Vec<String>>> {
        self.disk.list()
    }

    fn sync_directory(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            self.look();
            self.disk.sync_directory().await?;
            self.look();
            Ok(())
        })
    }
}

#[derive(Debug)]
struct RecordingFile {
    witness: RecordingDisk,
    name: String,
    file: Arc<dyn DiskFile>,
}

impl DiskFile for RecordingFile {
    fn length(&self) -> BoxFuture<'_, io::Result<u64>> {
        self.file.length()
    }

    fn read(&self, offset: u64, length: usize) -> BoxFuture<'_, io::Result<Bytes>> {
        self.file.read(offset, length)
    }

    fn write(&self, offset: u64, bytes: Bytes) -> BoxFuture<'_, io::Result<()>> {
        self.witness.look_torn(&self.name, offset, &bytes);
        self.file.write(offset, bytes)
    }

    fn reserve(&self, length: u64) -> BoxFuture<'_, io::Result<()>> {
        self.file.reserve(length)
    }

    fn truncate(&self, length: u64) -> BoxFuture<'_, io::Result<()>> {
        self.file.truncate(length)
    }

    fn sync(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move {
            self.file.sync().await?;
            self.witness.look();
            Ok(())
        })
    }
}

/// Whether the disk opens as a recovered sole member. Asserts that all written data is present either way.
async fn goes_on_alone(disk: &MemoryDisk, me: MemberId) -> bool {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let config = Config { log: small_log(), ..config(me) };
    let store = TokioStore::open(config, disk, Arc::new(NoTransport)).await.unwrap();
    let alone = match store.status().membership.members.len() {
        1 => true,
        3 => false,
        other => panic!("{other} members"),
    };
    if alone {
        write(&store, "/k/new", "new").await;
        assert_eq!(store.read().await.unwrap().range("/k/").count(), 51);
    }
    store.shutdown().await;
    alone
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_is_atomic_under_power_loss() {
    let (mut cluster, survivor, _) = three(small_log()).await;
    // Applied entries may not be on disk yet.
    cluster.stores[&survivor].shutdown().await;
    cluster.power_off(survivor).await;
    let witness = RecordingDisk::new(cluster.disks[&survivor].clone());
    let open = async || {
        let config = Config { log: small_log(), ..config(survivor) };
        TokioStore::open(config, Arc::new(witness.clone()), Arc::new(NoTransport)).await.unwrap()
    };
    let store = open().await;
    witness.take();
    store.force_new_cluster().await.unwrap();
    let ordering = witness.take();
    let store = open().await;
    eventually("the survivor to lead", || store.status().role == Role::Leader).await;
    store.shutdown().await;
    let founding = witness.take();

    let mut outcomes = Vec::new();
    for cut in &ordering {
        outcomes.push(goes_on_alone(cut, survivor).await);
    }
    assert!(outcomes.is_sorted(), "it came to be, and was taken back: {outcomes:?}");
    assert_eq!((outcomes.first(), outcomes.last()), (Some(&false), Some(&true)));
    assert!(founding.len() > 5, "{} cuts", founding.len());
    for (number, cut) in founding.iter().enumerate() {
        assert!(goes_on_alone(cut, survivor).await, "cut {number} of {}", founding.len());
    }
}
