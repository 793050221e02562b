//! Pruning: what it frees, when it refuses, and power loss in the middle.

use futures::FutureExt as _;
use podium_backup::format::revision_of;
use podium_backup::protection::{Protection, protect, release};
use podium_backup::{Directory, VolumeReader, delete_backup};

use super::memory::Memory;
use super::*;

#[tokio::test]
async fn pruning_deletes_nothing_when_in_doubt() {
    let (memory, repository) = Memory::create();
    let mut names = Vec::new();
    for revision in 1..=3 {
        names.push(Cluster::with_chunks(revision).back_up(&repository, revision).await.unwrap());
    }
    memory.lock().objects.retain(|name, _| !name.starts_with("v2/pages/0000000000000002"));
    let before = memory.lock().objects.clone();
    assert!(
        matches!(prune(&repository, 2).await, Err(BackupError::RetainedUnreadable(name, _)) if name == names[1])
    );
    assert!(matches!(
        prune_with(&repository, 1, |pruner| pruner.revision = 2).await,
        Err(BackupError::Foreign(_))
    ));
    let superseded = prune_with(&repository, 1, |pruner| {
        pruner.confirm = &|| Box::pin(async { Err(BackupError::Superseded) });
    });
    assert!(matches!(superseded.await, Err(BackupError::Superseded)));
    let unmarked = prune_with(&repository, 1, |pruner| {
        (pruner.known_revision, pruner.is_known_damaged) = (3, true);
    });
    assert!(matches!(unmarked.await, Err(BackupError::LatestDamaged(_))));
    assert!(memory.lock().objects == before);

    delete_backup(&*memory, &names[1]).await.unwrap();
    assert_eq!(prune(&repository, 2).await.unwrap().retained, 2);
    Cluster::of(3).back_up_loosely(&repository, 4).await.unwrap();
    memory.lock().objects.retain(|name, _| !name.contains("Z-"));
    assert_eq!(prune(&repository, 1).await.unwrap(), PruneReport::default(), "no root is listed");
}

#[tokio::test]
async fn damaged_last_copy_is_retained_until_the_volume_is_backed_up_again() {
    let (memory, repository) = Memory::create();
    Cluster::with_chunks(1).back_up(&repository, 1).await.unwrap();
    let lost = memory.lock().objects.keys().rfind(|name| name.contains("/packs/")).unwrap().clone();
    let last = Cluster::with_chunks(2).back_up(&repository, 2).await.unwrap();
    prune(&repository, 1).await.unwrap();
    let contents = memory.lock().objects.remove(&lost).unwrap();
    for revision in 3..=5 {
        let mut writer = Writer::open(&repository, revision, NOW).await.unwrap();
        let failed = vec![("pvc-1".to_owned(), "shop/db: n1 is unreachable".to_owned())];
        let mut root = BackupManifest { revision, failed, ..BackupManifest::default() };
        root.taken = repository.reader().root(None).await.unwrap().taken;
        writer.state(&mut root, std::iter::empty()).await.unwrap();
        writer.carry_over(&repository, &mut root).await.unwrap();
        writer.finish(&root).await.unwrap();
        let report = prune(&repository, 1).await.unwrap();
        assert_eq!((report.retained, report.last_copies), (2, vec![last.clone()]));
    }
    memory.lock().objects.insert(lost, contents);
    Cluster::with_chunks(2).assert_is_in(repository.reader(), Some(&last)).await;
    Cluster::with_chunks(2).back_up(&repository, 6).await.unwrap();
    assert_eq!(prune(&repository, 1).await.unwrap().retained, 1);
}

#[tokio::test]
async fn full_bucket_is_compacted_at_the_cost_of_an_unfinished_backup() {
    let (memory, repository) = Memory::create();
    let mut cluster = Cluster::with_chunks(300);
    cluster.back_up(&repository, 1).await.unwrap();
    cluster.parts.retain(|(offset, _)| !(offset / MIB).is_multiple_of(3));
    cluster.back_up(&repository, 2).await.unwrap();
    memory.lock().quota = Some(375 * CHUNK_BYTES);
    cluster.parts.extend((300..420).map(|number| (number * MIB, noise(number, CHUNK_BYTES))));
    assert!(cluster.back_up(&repository, 3).await.unwrap_err().is_full());
    let used = memory.lock().measure("");
    memory.lock().quota = Some(used);
    prune_with(&repository, 1, |pruner| pruner.is_full = true).await.unwrap();
    cluster.back_up(&repository, 4).await.unwrap();
    cluster.assert_is_in(repository.reader(), None).await;
}

#[tokio::test]
async fn unfinished_backup_is_deleted_only_from_a_full_bucket_after_a_day() {
    const LATER: Timestamp = Timestamp::constant(1_800_090_000, 0);
    let (memory, repository) = Memory::create();
    Cluster::of(3).write(&mut Writer::open(&repository, 1, NOW).await.unwrap(), 1).await.unwrap();
    prune_with(&repository, 1, |pruner| pruner.is_full = true).await.unwrap();
    prune_with(&repository, 1, |pruner| pruner.retention.now = LATER).await.unwrap();
    prune_with(&repository, 1, |pruner| {
        (pruner.is_full, pruner.retention.now, pruner.known_revision) = (true, LATER, 1);
    })
    .await
    .unwrap();
    assert!(memory.lock().measure("v2/packs/") > 0);
    prune_with(&repository, 1, |pruner| (pruner.is_full, pruner.retention.now) = (true, LATER))
        .await
        .unwrap();
    assert_eq!(memory.lock().measure("v2/packs/"), 0);
}

/// Backups and prunes lose power at seeded points. The requests that a prune had in flight arrive after the next
/// backup.
async fn run_sequence(seed: u64) -> usize {
    let mut random = noise(seed, 4096).into_iter();
    let mut draw = |below: u64| u64::from(random.next().unwrap()) % below;
    let (memory, repository) = Memory::create();
    let mut cluster = Cluster {
        parts: (0..24).map(|number| (number << 27, noise(number, 6000))).collect(),
        ..Cluster::of(3)
    };
    let mut history = BTreeMap::new();
    let mut late_requests: Vec<(String, Option<Bytes>)> = Vec::new();
    let mut interrupted_prunes = 0;
    for revision in 1..=12 {
        // Few values, so that pruned contents return.
        (0..draw(16)).for_each(|_| cluster.parts[draw(24) as usize].1 = noise(draw(48), 6000));
        history.insert(revision, cluster.clone());
        if revision <= 2 {
            cluster.back_up_loosely(&repository, revision).await.unwrap();
            continue;
        }
        memory.lock().changes_left = Some(draw(30));
        let result = cluster.back_up(&repository, revision).await;
        assert!(matches!(result, Ok(_) | Err(BackupError::Stalled)), "{result:?}");
        memory.lock().changes_left = None;
        memory.lock().in_flight.clear();
        late_requests
            .into_iter()
            .for_each(|(name, data)| memory.lock().change(&name, data).unwrap());

        let keep = 1 + draw(3) as usize;
        let before = repository.reader().names().await.unwrap();
        memory.lock().changes_left = Some(draw(24));
        let result = prune(&repository, keep).await;
        assert!(matches!(result, Ok(_) | Err(BackupError::Stalled)), "{result:?}");
        interrupted_prunes += usize::from(result.is_err());
        late_requests = std::mem::take(&mut memory.lock().in_flight);
        let listed = repository.reader().names().await.unwrap();
        assert!(listed.ends_with(&before[before.len().saturating_sub(keep)..]));
        for name in listed {
            history[&revision_of(&name).unwrap()]
                .assert_is_in(repository.reader(), Some(&name))
                .await;
        }
    }
    memory.lock().changes_left = None;
    cluster.back_up(&repository, 13).await.unwrap();
    prune(&repository, 1).await.unwrap();
    cluster.assert_is_in(repository.reader(), None).await;
    let stored = memory.lock();
    assert!(
        stored.measure("chunks/") == 0 && stored.measure("") < 2 * 24 * 6000,
        "{}",
        stored.measure("")
    );
    interrupted_prunes
}

async fn run_sequences(seeds: u64) {
    let mut interrupted_prunes = 0;
    for seed in 0..seeds {
        println!("seed {seed}");
        interrupted_prunes += run_sequence(seed).await;
    }
    println!("{interrupted_prunes} prunes lost power");
    assert!(interrupted_prunes as u64 > 2 * seeds);
}

#[tokio::test]
async fn power_loss_damages_no_listed_backup() {
    run_sequences(10).await;
}

mod long {
    #[tokio::test]
    async fn power_loss_damages_no_listed_backup() {
        super::run_sequences(300).await;
    }
}

#[tokio::test]
async fn pinned_or_held_backup_outlives_its_retention_and_its_original_roots() {
    let (memory, repository) = Memory::create();
    let mut names = Vec::new();
    for revision in 1..=4 {
        let cluster = Cluster { parts: vec![(0, noise(revision, CHUNK_BYTES))], ..Cluster::of(3) };
        names.push((cluster.back_up(&repository, revision).await.unwrap(), cluster));
    }
    let protections =
        [Protection::Pin, Protection::hold_from(NOW), Protection::Hold(NOW.as_second())];
    for ((name, _), protection) in names.iter().zip(protections) {
        protect(&repository.key, &*memory, name, protection).await.unwrap();
    }
    // Release 0.4.0 expires the original, and keeps the copy.
    delete_backup(&*memory, &names[0].0).await.unwrap();
    let report = prune(&repository, 1).await.unwrap();
    assert_eq!(
        (report.protected, report.deleted),
        (vec![names[0].0.clone(), names[1].0.clone()], 1)
    );
    for ((name, cluster), protection) in names[..2].iter().zip(protections) {
        release(&repository.key, &*memory, name, protection).await.unwrap();
        cluster.assert_is_in(repository.reader(), Some(name)).await;
    }
    assert_eq!(prune(&repository, 1).await.unwrap().retained, 1);
    assert_eq!(repository.reader().names().await.unwrap(), [names[3].0.clone()]);
    assert!(protect(&repository.key, &*memory, &names[0].0, Protection::Pin).await.is_err());
}

#[tokio::test]
async fn prune_keeps_the_data_of_a_backup_that_is_held_after_its_mark_phase() {
    let (memory, repository) = Memory::create();
    let first = Cluster::with_chunks(2);
    let name = first.back_up(&repository, 1).await.unwrap();
    Cluster::of(3).back_up(&repository, 2).await.unwrap();
    let confirm = || protect(&repository.key, &*memory, &name, Protection::hold_from(NOW)).boxed();
    let spec = &BackupPlanSpec { keep: 1, ..BackupPlanSpec::default() };
    let retention = Retention { spec, cluster: &CLUSTER, scope: Expiry::All, now: NOW };
    let pruner = Pruner {
        repository: &repository,
        retention,
        revision: 9,
        known_revision: 0,
        is_known_damaged: false,
        is_full: false,
        confirm: &confirm,
    };
    assert!(matches!(pruner.run().await, Err(BackupError::Superseded)));
    first.assert_is_in(repository.reader(), Some(&name)).await;
}

#[tokio::test]
async fn older_backups_that_share_damage_are_named() {
    let (memory, repository) = Memory::create();
    let mut names = vec![Cluster::of(3).back_up(&repository, 1).await.unwrap()];
    for revision in 2..=3 {
        names.push(Cluster::with_chunks(3).back_up(&repository, revision).await.unwrap());
    }
    let is_shared = |name: &&String| name.starts_with("v2/packs/0000000000000002");
    let pack = memory.lock().objects.keys().rfind(is_shared).unwrap().clone();
    memory.lock().objects.insert(pack, vec![0; 300_000].into());
    let reader = repository.reader();
    let report = reader.verify(&reader.root(None).await.unwrap(), 0).await.unwrap();
    assert_eq!(reader.list_affected(&report).await.unwrap(), names[1..]);
    report.mark_damaged_packs(&*memory).await.unwrap();
    Cluster::with_chunks(3).back_up(&repository, 4).await.unwrap();
    assert_eq!(prune(&repository, 9).await.unwrap().damaged, [names[2].clone(), names[1].clone()]);
}

#[tokio::test]
async fn copy_of_a_bucket_is_read_at_any_offset() {
    let (memory, repository) = Memory::create();
    let cluster = Cluster::with_chunks(3);
    let names =
        [cluster.back_up_loosely(&repository, 1).await, cluster.back_up(&repository, 2).await];
    let copy = tempfile::tempdir().unwrap();
    for (name, contents) in &memory.lock().objects {
        let path = copy.path().join(repository.key.fingerprint()).join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, contents).unwrap();
    }
    let reader =
        Reader { key: &repository.key, storage: &Directory::open(copy.path(), &repository.key) };
    for name in names {
        let root = reader.root(Some(&name.unwrap())).await.unwrap();
        let mut volume = VolumeReader::open(reader, &root.volumes[0]).await.unwrap();
        let mut data = [1; 20];
        volume.read_at(&mut data, 2 * MIB - 10).await.unwrap();
        assert_eq!(data[..], [&[0; 10], &cluster.parts[2].1[..10]].concat());
        assert!(volume.read_at(&mut data, (MIB << 20) - 10).await.is_err());
    }
}
