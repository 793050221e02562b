//! The cluster and the trigger of a backup, and their effects on pruning and on the latest backup.

use podium_backup::format::{Provenance, Trigger};

use super::memory::Memory;
use super::*;

/// Writes a backup whose volume has as many chunks as `minutes`, this long after [`NOW`].
async fn back_up(
    repository: &Repository,
    provenance: Option<Provenance>,
    minutes: u8,
    revision: u64,
) -> String {
    let mut writer = Writer::open(repository, revision, NOW).await.unwrap();
    let root = Cluster::with_chunks(minutes.into()).write(&mut writer, revision).await.unwrap();
    let root = BackupManifest { taken: root.taken + 60 * i64::from(minutes), provenance, ..root };
    writer.finish(&root).await.unwrap();
    root.name()
}

fn own(trigger: Trigger) -> Provenance {
    Provenance { cluster: CLUSTER.clone(), trigger }
}

#[tokio::test]
async fn unscheduled_backups_leave_the_scheduled_one_and_its_data() {
    for scheduled in [None, Some(own(Trigger::Scheduled))] {
        let (_memory, repository) = Memory::create();
        let mut names = vec![back_up(&repository, scheduled, 9, 1).await];
        for (number, trigger) in
            (2..).zip([Trigger::Manual, Trigger::Manual, Trigger::Other, Trigger::Other])
        {
            names.push(back_up(&repository, Some(own(trigger)), 10 + number, number.into()).await);
        }
        prune_with(&repository, 1, |pruner| pruner.retention.scope = Expiry::None).await.unwrap();
        assert_eq!(repository.reader().names().await.unwrap(), names);
        prune(&repository, 1).await.unwrap();
        let retained = [0, 2, 4].map(|index| names[index].clone());
        assert_eq!(repository.reader().names().await.unwrap(), retained);
        Cluster::with_chunks(9).assert_is_in(repository.reader(), Some(&names[0])).await;
    }
}

#[tokio::test]
async fn latest_backup_is_not_that_of_a_predecessor_with_higher_revisions() {
    let (memory, repository) = Memory::create();
    let predecessor = ClusterIdentity { uid: "old".to_owned(), created: 0 };
    let provenance = Provenance { cluster: predecessor, trigger: Trigger::Scheduled };
    let old = back_up(&repository, Some(provenance), 1, 900).await;
    back_up(&repository, Some(own(Trigger::Scheduled)), 2, 10).await;
    let latest = back_up(&repository, Some(own(Trigger::Scheduled)), 3, 20).await;
    Cluster::with_chunks(3).assert_is_in(repository.reader(), None).await;

    assert_eq!(prune(&repository, 1).await.unwrap().foreign, 1);
    assert_eq!(repository.reader().names().await.unwrap(), [latest.clone(), old.clone()]);
    Cluster::with_chunks(1).assert_is_in(repository.reader(), Some(&old)).await;
    Cluster::with_chunks(3).assert_is_in(repository.reader(), None).await;

    for (name, contents) in &mut memory.lock().objects {
        if name.ends_with(&latest) {
            contents.truncate(40);
        }
    }
    let error = repository.reader().root(None).await.unwrap_err();
    assert!(error.is_damage(), "an older backup must not stand in: {error}");
}
