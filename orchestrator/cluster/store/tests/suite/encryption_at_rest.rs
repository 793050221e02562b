//! Tests of data at rest: no plaintext, nothing readable with a retired key, and bounded disk writes.

use std::sync::Arc;
use std::time::Duration;

use podium_store::disk::memory::MemoryDisk;
use podium_store::{
    Config, Disk, Encryption, LogLimits, MemberId, NoTransport, Role, StoreError, StoreHandle,
    Timings,
};

use crate::cluster::{
    Cluster, TokioStore, config, eventually, member, small_log, text, timings, write,
};

const SECRET: &str = "what-a-thief-must-not-read";

/// Enables encryption from the start, or from the first rotation.
fn with_keys(id: MemberId, begins: bool) -> Config {
    let begins_seconds = begins.then_some(1000);
    let encryption = Some(Encryption { random: Encryption::system_random, begins_seconds });
    Config { encryption, ..config(id) }
}

async fn open(disk: &MemoryDisk, config: Config) -> Result<TokioStore, StoreError> {
    let store = TokioStore::open(config, Arc::new(disk.clone()), Arc::new(NoTransport)).await?;
    if store.status().role == Role::Blank {
        store.initialise(vec![member(1)]).await?;
    }
    Ok(store)
}

async fn shows_secret(disk: &MemoryDisk) -> bool {
    let files = disk.list().await.unwrap().into_iter().filter_map(|name| disk.contents(&name));
    files.into_iter().any(|bytes| bytes.windows(SECRET.len()).any(|it| it == SECRET.as_bytes()))
}

async fn rotated(store: &TokioStore, number: u64) {
    let is_done = || store.key().is_some_and(|key| key.number == number && key.alone);
    eventually("the former key to go", is_done).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_versions_can_read_the_store_only_until_it_is_encrypted() {
    let (disk, id) = (MemoryDisk::new(), MemberId(1));
    for (number, config) in [config(id), with_keys(id, false), config(id)].into_iter().enumerate() {
        let store = open(&disk, config).await.unwrap();
        store.snapshot().await.unwrap();
        write(&store, &format!("/{number}"), SECRET).await;
        store.shutdown().await;
    }
    assert!(shows_secret(&disk).await);
    let store = open(&disk, with_keys(id, false)).await.unwrap();
    store.rotate_key(0, 2000).await.unwrap();
    rotated(&store, 1).await;
    write(&store, "/3", SECRET).await;
    store.shutdown().await;
    let disk = disk.after_power_cut();
    assert!(!shows_secret(&disk).await);
    let refused = open(&disk, config(id)).await.unwrap_err();
    assert!(matches!(refused, StoreError::Damaged { .. }), "{refused}");
    let view = open(&disk, with_keys(id, false)).await.unwrap().read().await.unwrap();
    assert_eq!(view.range("").map(|record| text(&record.value)).collect::<Vec<_>>(), [SECRET; 4]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_files_are_unreadable_after_key_rotation() {
    let (disk, config) = (MemoryDisk::new(), with_keys(MemberId(1), true));
    let store = open(&disk, config.clone()).await.unwrap();
    write(&store, "/deleted", SECRET).await;
    let freed = disk.after_power_cut();
    store.rotate_key(5, 2000).await.unwrap();
    rotated(&store, 5).await;
    assert!(open(&freed.after_power_cut(), config.clone()).await.is_ok());
    freed.set_contents("keys", disk.contents("keys").unwrap());
    let refused = open(&freed, config).await.unwrap_err();
    assert!(refused.to_string().contains("its key is missing"), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn key_rotation_completes_without_loss_after_power_loss() {
    for from_clear in [true, false] {
        let config = Config { log: small_log(), ..with_keys(MemberId(1), !from_clear) };
        let (disk, number) = (MemoryDisk::new(), if from_clear { 1 } else { 2 });
        let store = open(&disk, config.clone()).await.unwrap();
        for key in 0..50 {
            write(&store, &format!("/{key}"), &SECRET.repeat(20)).await;
        }
        store.snapshot().await.unwrap();
        write(&store, "/last", SECRET).await;
        disk.record_power_cuts();
        store.rotate_key(0, 2000).await.unwrap();
        rotated(&store, number).await;
        let cuts = disk.power_cuts();
        assert!(cuts.len() >= 9, "keys, log, snapshot, removal, keys: {}", cuts.len());
        for disk in cuts {
            let store = open(&disk, config.clone()).await.unwrap();
            assert_eq!(store.read().await.unwrap().len(), 51);
            rotated(&store, number).await;
            assert!(!shows_secret(&disk).await);
            store.shutdown().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_with_mixed_keys_rotate_and_catch_up_under_writes() {
    let config = |id: MemberId| with_keys(id, id.0 != 3);
    let mut cluster = Cluster::start_as(3, small_log(), config).await;
    for away in (1..=3).map(MemberId) {
        cluster.power_off(away).await;
        let leader = cluster.leader().await;
        for number in 0..90 {
            write(&leader, &format!("/{}/{number}", away.0), SECRET).await;
            if number % 30 == 0 && leader.key().is_some() {
                leader.rotate_key(0, 2000).await.unwrap();
            }
        }
        leader.snapshot().await.unwrap();
        cluster.open_as(config(away)).await.unwrap();
        assert_eq!(cluster.stores[&away].read().await.unwrap().len() as u64, away.0 * 90);
    }
    for (id, disk) in &cluster.disks {
        assert_eq!(shows_secret(disk).await, id.0 == 3);
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_writes_are_proportional_to_changes() {
    let store = open(&MemoryDisk::new(), config(MemberId(1))).await.unwrap();
    let (value, mut snapshots) = ("x".repeat(256 * 1024), std::collections::BTreeSet::new());
    // Write 32 MiB, then change twice that. A snapshot every 2 MiB would make 32.
    for number in 0..384 {
        write(&store, &format!("/{}", number % 128), &value).await;
        tokio::time::sleep(config(MemberId(1)).timings.maintenance * 2).await;
        let status = store.status();
        if number >= 128 {
            snapshots.insert(status.snapshot_index);
            assert!(status.log_bytes < status.state_bytes as u64 / 2 + (1 << 20), "{status:?}");
        }
    }
    assert!((4..=7).contains(&snapshots.len()), "{snapshots:?}");
    assert_eq!(LogLimits::default().for_state(1 << 30).snapshot_bytes, 1 << 29);
}

#[tokio::test(start_paused = true)]
async fn idle_members_sync_nothing() {
    let (history, compaction) = (Duration::from_secs(2), Duration::from_secs(1));
    let timings = Timings { history, compaction, ..timings() };
    let config = |id| Config { timings, ..with_keys(id, true) };
    let cluster = Cluster::start_as(3, LogLimits::default(), config).await;
    let leader = cluster.leader().await;
    let revision = write(&leader, "/a", "1").await;
    eventually("its history to be given up", || leader.status().oldest == revision).await;
    // Give the other members time to persist the entry.
    tokio::time::sleep(compaction).await;
    let syncs = || cluster.disks.values().map(MemoryDisk::syncs).sum::<usize>();
    let before = syncs();
    tokio::time::sleep(history * 5).await;
    assert_eq!(syncs(), before);
}
