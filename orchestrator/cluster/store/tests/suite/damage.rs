//! Damage is never made worse: a member starts with all of its data, is repaired, or leaves its files alone.

use std::collections::BTreeMap;

use podium_store::disk::memory::MemoryDisk;
use podium_store::{Disk, LogLimits, MemberChange, MemberId, Role, StoreError, StoreHandle};

use crate::cluster::{Cluster, change, eventually, member, write};
use crate::disks::{flip, log_files, open_alone};

const LOG: LogLimits = LogLimits {
    segment_bytes: 1024,
    snapshot_bytes: 1 << 20,
    snapshot_records: 1000,
    keep_records: 30,
};

/// Writes `covered` keys, a snapshot and ten more keys.
async fn write_sole_member(covered: usize) -> MemoryDisk {
    let disk = MemoryDisk::new();
    let store = open_alone(&disk, LOG).await.unwrap();
    store.initialise(vec![member(1)]).await.unwrap();
    let first_segment = log_files(&disk).await.remove(0);
    for number in 0..covered + 10 {
        if number == covered {
            store.snapshot().await.unwrap();
        }
        write(&store, &format!("/{number}"), &format!("value-{number}.")).await;
    }
    eventually("the purge", || covered < 60 || disk.contents(&first_segment).is_none()).await;
    eventually("the saved membership", || disk.contents("members").is_some()).await;
    store.shutdown().await;
    disk
}

async fn read_data_files(disk: &MemoryDisk) -> BTreeMap<String, Vec<u8>> {
    let names = disk.list().await.unwrap().into_iter().filter(|name| name != "vote");
    names.map(|name| (name.clone(), disk.contents(&name).unwrap())).collect()
}

#[tokio::test(start_paused = true)]
async fn sole_member_with_any_flipped_bit_has_all_data_or_changes_nothing() {
    let intact = write_sole_member(80).await;
    let (mut started, mut refused) = (0, 0);
    for (name, contents) in read_data_files(&intact).await {
        for offset in (0..contents.len()).step_by(7) {
            let disk = intact.after_power_cut();
            let mut flipped = contents.clone();
            flipped[offset] ^= 1;
            disk.set_contents(&name, flipped);
            let before = read_data_files(&disk).await;
            match open_alone(&disk, LOG).await {
                Ok(store) => {
                    assert_eq!(store.read().await.unwrap().len(), 90, "{name} at {offset}");
                    store.shutdown().await;
                    started += 1;
                }
                Err(error) => {
                    assert!(matches!(error, StoreError::Damaged { .. }), "{error}");
                    assert!(read_data_files(&disk).await == before, "{name} at {offset}");
                    refused += 1;
                }
            }
        }
    }
    assert!(started > 100 && refused > 100, "{started} started, {refused} refused");
}

#[tokio::test(start_paused = true)]
async fn sole_member_starts_if_only_one_copy_of_a_value_is_corrupt() {
    let intact = write_sole_member(25).await;
    let mut cases = 0;
    for (name, contents) in read_data_files(&intact).await {
        for value in (0..25).map(|number| format!("value-{number}.")) {
            if !String::from_utf8_lossy(&contents).contains(&value) {
                continue;
            }
            let disk = intact.after_power_cut();
            flip(&disk, &name, value.as_bytes());
            for keys in [35, 36] {
                let store = open_alone(&disk, LOG).await.unwrap();
                assert_eq!(store.read().await.unwrap().len(), keys, "{value} in {name}");
                write(&store, "/later", "x").await;
                store.shutdown().await;
            }
            cases += 1;
        }
    }
    assert_eq!(cases, 50);
}

#[tokio::test(start_paused = true)]
async fn first_member_of_a_grown_cluster_sets_its_log_aside_and_is_repaired() {
    let mut cluster = Cluster::start(1, LOG).await;
    let leader = cluster.leader().await;
    for number in 0..40 {
        write(&leader, &format!("/{number}"), &format!("value-{number}.")).await;
    }
    for id in [2, 3] {
        cluster.open(MemberId(id)).await.unwrap();
        change(&leader, MemberChange::AddLearner(member(id))).await;
    }
    let first = MemberId(1);
    let saved = cluster.disks[&first].contents("members");
    change(&leader, MemberChange::SetVoters([1, 2, 3].map(MemberId).into())).await;
    eventually("the saved membership", || cluster.disks[&first].contents("members") != saved).await;
    cluster.power_off(first).await;
    let disk = cluster.disks[&first].clone();
    let segments = log_files(&disk).await;
    flip(&disk, &segments[0], b"value-1.");
    let before = read_data_files(&disk).await;

    cluster.open(first).await.unwrap();
    let store = cluster.stores[&first].clone();
    assert_eq!(store.status().membership.members.len(), 3);
    assert_eq!(cluster.stores[&MemberId(2)].find_damaged_voters().await, [first]);
    eventually("the repair", || store.status().role == Role::Follower).await;
    assert_eq!(store.read().await.unwrap().len(), 40);
    for name in segments {
        assert_eq!(disk.contents(&format!("damaged-1-{name}")).as_ref(), before.get(&name));
    }
}
