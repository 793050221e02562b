//! Idle resource usage of a single-member store. This is a separate test binary because it measures the whole process.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use podium_store::disk::os::OsDisk;
use podium_store::{Config, Member, MemberId, NoTransport, Role, Store, StoreHandle, TokioRuntime};

async fn leader(folder: &Path) -> Store<TokioRuntime> {
    let id = MemberId(1);
    let disk = Arc::new(OsDisk::open(folder.to_owned()).unwrap());
    let store =
        Store::<TokioRuntime>::open(Config::new(id), disk, Arc::new(NoTransport)).await.unwrap();
    store.initialise(vec![Member { id, public_key: Vec::new() }]).await.unwrap();
    while store.status().role != Role::Leader {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    store
}

#[tokio::test]
async fn single_member_store_is_small_and_sleeps_when_idle() {
    let folder = tempfile::tempdir().unwrap();
    let store = leader(folder.path()).await;
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let resident = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    let kibibytes: u64 = resident.split_whitespace().next().unwrap().parse().unwrap();
    // An empty log segment and history take about 2 MiB. Tables for all histogram widths would take 25 MB.
    assert!(kibibytes < 12 << 10, "{kibibytes} KiB");

    // The feature level announcement after the first maintenance round causes one more wakeup.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    let metrics = tokio::runtime::Handle::current().metrics();
    let before = metrics.worker_park_count(0);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let woken = metrics.worker_park_count(0) - before;
    // Expect only maintenance once a second and this test. Raft ticks would add at least 50 wakeups a second.
    assert!(woken < 20, "woken {woken} times in 2 s");
    store.read().await.unwrap();
}
