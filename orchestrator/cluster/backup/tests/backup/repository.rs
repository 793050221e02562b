//! Writing and reading of the packed layout.

use futures::StreamExt as _;

use super::memory::Memory;
use super::*;

async fn measure_backup(
    memory: &Memory,
    repository: &Repository,
    cluster: &Cluster,
    revision: u64,
) -> usize {
    let before = memory.lock().uploaded_bytes;
    cluster.back_up(repository, revision).await.unwrap();
    memory.lock().uploaded_bytes - before
}

#[tokio::test]
async fn backup_uploads_only_new_chunks_wherever_the_old_ones_move() {
    let (memory, repository) = Memory::create();
    let mut cluster = Cluster { state: Cluster::of(500).state, ..Cluster::with_chunks(100) };
    cluster.parts.extend((100..200).map(|number| (number << 25, noise(7, CHUNK_BYTES))));
    assert_eq!(measure_backup(&memory, &repository, &cluster, 1).await / CHUNK_BYTES, 100);
    let mut noisy = cluster.clone();
    noisy.parts.push((MIB << 19, vec![0; 4096]));
    noisy.state.insert("/registry/core/events/a/b".into(), "{}".into());
    assert!(measure_backup(&memory, &repository, &noisy, 2).await < 1000, "two roots");
    cluster.assert_is_in(repository.reader(), None).await;
    cluster.parts[3].1 = cluster.parts[90].1.clone();
    cluster.parts[50].1[7] ^= 1;
    assert_eq!(measure_backup(&memory, &repository, &cluster, 3).await / CHUNK_BYTES, 1);
    cluster.assert_is_in(repository.reader(), None).await;
}

#[tokio::test]
async fn state_of_several_pages_is_read_in_key_order() {
    let (_, repository) = Memory::create();
    let mut cluster = Cluster::of(100);
    for (revision, numbers) in [(1, 0..12), (2, 3..5)] {
        cluster.state.extend(numbers.map(|number| {
            (format!("/large/{number}"), noise(revision * 100 + number, 900_000).into())
        }));
        cluster.back_up(&repository, revision).await.unwrap();
        cluster.assert_is_in(repository.reader(), None).await;
    }
    assert!(repository.reader().root(None).await.unwrap().state.len() > 1);
}

#[tokio::test]
async fn backup_that_is_interrupted_again_and_again_sends_no_finished_pack_twice() {
    let (memory, repository) = Memory::create();
    let cluster = Cluster::with_chunks(400);
    let mut attempts = 0;
    while repository.reader().names().await.unwrap().is_empty() {
        attempts += 1;
        assert!(attempts < 10);
        memory.lock().changes_left = Some(6);
        let _ = cluster.back_up(&repository, attempts).await;
        memory.lock().changes_left = None;
        prune(&repository, 1).await.unwrap();
    }
    assert!(attempts > 2 && memory.lock().uploaded_bytes < 402 * CHUNK_BYTES);
    cluster.assert_is_in(repository.reader(), None).await;
}

#[tokio::test]
async fn read_from_any_cursor_completes_the_volume() {
    let (_, repository) = Memory::create();
    let mut cluster = Cluster::with_chunks(110);
    cluster.parts.iter_mut().for_each(|(offset, _)| *offset *= 20);
    cluster.back_up(&repository, 1).await.unwrap();
    cluster.parts[60].1[0] ^= 1;
    let names = [
        cluster.back_up(&repository, 2).await,
        Cluster::with_chunks(4).back_up_loosely(&repository, 3).await,
    ];
    for name in names {
        let volume =
            repository.reader().root(Some(&name.unwrap())).await.unwrap().volumes.remove(0);
        let read = async |cursor| {
            repository.reader().batches(&volume, cursor).try_collect::<Vec<_>>().await.unwrap()
        };
        let all = read(0).await;
        for (index, batch) in all.iter().enumerate() {
            let rest = read(batch.cursor).await;
            let chunks: BTreeMap<_, _> =
                all[..=index].iter().chain(&rest).flat_map(|batch| batch.chunks.clone()).collect();
            assert!(chunks.len() as u64 == volume.chunks && index + rest.len() <= all.len());
        }
    }
}

#[tokio::test]
async fn read_survives_the_compaction_of_its_packs() {
    let (_, repository) = Memory::create();
    let mut cluster = Cluster::with_chunks(120);
    cluster.back_up(&repository, 1).await.unwrap();
    cluster.parts.retain(|(offset, _)| offset / MIB % 6 == 5);
    cluster.back_up(&repository, 2).await.unwrap();
    let root = repository.reader().root(None).await.unwrap();
    let mut parts = repository
        .reader()
        .parts(&root.volumes[0])
        .map(|part| part.map(|(offset, data)| (offset, data.to_vec())).unwrap());
    let mut read = vec![parts.next().await.unwrap()];
    assert!(prune(&repository, 1).await.unwrap().freed_bytes >= 100 * CHUNK_BYTES as u64);
    read.extend(parts.collect::<Vec<_>>().await);
    assert!(read == cluster.parts);
}

#[tokio::test]
async fn damage_to_any_object_is_harmless_or_found_and_the_next_backup_resends_only_that() {
    let (memory, repository) = Memory::create();
    let cluster = Cluster::with_chunks(40);
    cluster.back_up(&repository, 1).await.unwrap();
    let intact = memory.lock().objects.clone();
    for (name, sealed) in &intact {
        assert!(
            !sealed[..sealed.len().min(9999)]
                .windows(5)
                .any(|text| text == b"sword" || text == b"pvc-1"),
            "{name}"
        );
        let flip = |index: usize| {
            Some([&sealed[..index], &[!sealed[index]], &sealed[index + 1..]].concat().into())
        };
        let other = intact.values().find(|other| *other != sealed).cloned();
        for damaged in [
            None,
            other,
            flip(2),
            flip(40),
            flip(sealed.len() - 20),
            Some(sealed.slice(..sealed.len() - 1)),
        ] {
            memory.lock().objects = intact.clone();
            memory.lock().change(name, damaged).unwrap();
            let reader = repository.reader();
            let report = reader.verify(&reader.root(None).await.unwrap(), 0).await.unwrap();
            let is_essential = name.contains("/packs/") || name.contains("/pages/");
            assert_eq!(report.damage.len(), usize::from(is_essential), "{name}");
            report.mark_damaged_packs(&*repository.store).await.unwrap();
            assert_eq!(prune(&repository, 1).await.is_err(), is_essential, "{name}");
            assert!(
                measure_backup(&memory, &repository, &cluster, 2).await < sealed.len() + 2500,
                "{name}"
            );
            prune(&repository, 1).await.unwrap();
            cluster.assert_is_in(reader, None).await;
            assert!(memory.lock().objects.keys().all(|name| !name.contains("/damaged/")));
        }
    }
}

#[tokio::test]
async fn backup_is_not_committed_if_a_reused_object_disappears_meanwhile() {
    for kind in ["/packs/", "/pages/"] {
        let (memory, repository) = Memory::create();
        let first = Cluster::of(3).back_up(&repository, 1).await.unwrap();
        let writer = Writer::open(&repository, 2, NOW).await.unwrap();
        memory.lock().objects.retain(|name, _| !name.contains(kind));
        assert!(matches!(Cluster::of(3).commit(writer, 2).await, Err(BackupError::Missing(_))));
        assert_eq!(repository.reader().names().await.unwrap(), [first]);
    }
}

#[tokio::test]
async fn unreadable_volume_keeps_its_last_backup_even_if_an_older_release_prunes() {
    let (memory, repository) = Memory::create();
    let cluster = Cluster::of(3);
    cluster.back_up_loosely(&repository, 1).await.unwrap();
    for revision in [2, 3] {
        let mut writer = Writer::open(&repository, revision, NOW).await.unwrap();
        assert_eq!(writer.reuse("pvc-1").await.unwrap().is_some(), revision == 3);
        let mut root = Cluster::with_chunks(1).write(&mut writer, revision).await.unwrap();
        root.volumes.clear();
        root.failed.push(("pvc-1".to_owned(), "shop/db: n1 is unreachable".to_owned()));
        writer.carry_over(&repository, &mut root).await.expect("carried over");
        writer.finish(&root).await.expect("a root");
        // These are the only prefixes that 0.3.0 deletes from.
        memory
            .lock()
            .objects
            .retain(|name, _| !name.starts_with("chunks/") && !name.starts_with("backups/"));
        prune(&repository, 1).await.expect("pruned");
        cluster.assert_is_in(repository.reader(), None).await;
    }
}

#[tokio::test]
async fn lost_or_truncated_pack_is_neither_carried_over_nor_reused_nor_verified() {
    for remains in [None, Some(Bytes::from(vec![0; 1000]))] {
        let (memory, repository) = Memory::create();
        Cluster::with_chunks(1).back_up(&repository, 1).await.unwrap();
        Cluster::with_chunks(2).back_up(&repository, 2).await.unwrap();
        let pack =
            memory.lock().objects.keys().rfind(|name| name.contains("/packs/")).unwrap().clone();
        memory.lock().change(&pack, remains).unwrap();
        let reader = repository.reader();
        assert_eq!(
            reader.verify(&reader.root(None).await.unwrap(), 2).await.unwrap().damage.len(),
            1
        );

        let mut writer = Writer::open(&repository, 3, NOW).await.unwrap();
        let mut root = Cluster::with_chunks(2).write(&mut writer, 3).await.unwrap();
        reader.rehearse(&root).await.unwrap();
        root.volumes.clear();
        root.failed.push(("pvc-1".to_owned(), "shop/db: n1 is unreachable".to_owned()));
        writer.carry_over(&repository, &mut root).await.unwrap();
        writer.finish(&root).await.unwrap();
        prune(&repository, 1).await.unwrap();
        Cluster::with_chunks(1).assert_is_in(reader, None).await;
    }
}

#[tokio::test]
async fn intact_volume_is_carried_over_although_the_other_of_its_pod_is_lost() {
    let (memory, repository) = Memory::create();
    let mut writer = Writer::open(&repository, 1, NOW).await.unwrap();
    let mut root = Cluster::of(3).write(&mut writer, 1).await.unwrap();
    writer.part(0, noise(1, 99).into()).await.unwrap();
    root.volumes.push(
        writer.volume(Volume { handle: "pvc-2".into(), ..root.volumes[0].clone() }).await.unwrap(),
    );
    writer.finish(&root).await.unwrap();
    let pack = memory.lock().objects.keys().rfind(|name| name.contains("/packs/")).unwrap().clone();
    memory.lock().objects.remove(&pack);
    let failed = ["pvc-1", "pvc-2"].map(|handle| (handle.to_owned(), String::new())).into();
    let mut next = BackupManifest { revision: 2, failed, ..BackupManifest::default() };
    Writer::open(&repository, 2, NOW)
        .await
        .unwrap()
        .carry_over(&repository, &mut next)
        .await
        .unwrap();
    assert_eq!(next.volumes, root.volumes[..1]);
}
