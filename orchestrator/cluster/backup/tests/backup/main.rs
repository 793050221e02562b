//! Round-trip tests of the backup writer and reader, through a mock S3 bucket that checks signatures and through a file.

mod extended;
mod minio;
mod partial;
mod s3;

use std::collections::BTreeMap;
use std::io::Write as _;

use bytes::Bytes;
use futures::TryStreamExt as _;
use podium_backup::archive::{self, Archive};
use podium_backup::format::{BackupManifest, CHUNK_BYTES, Records, Volume};
use podium_backup::{BackupError, Bucket, Index, Key, Reader, Writer, prunable};
use podium_tls::{Proxy, TrustStore};
use podium_types::kinds::podium::backup_plan::BackupBucket;

const MIB: u64 = CHUNK_BYTES as u64;

/// The data to back up.
#[derive(Clone)]
struct Cluster {
    state: BTreeMap<String, Bytes>,
    /// Chunks of a 1 TiB volume.
    parts: Vec<(u64, Vec<u8>)>,
}

impl Cluster {
    fn of(maps: usize) -> Self {
        let map = |number| {
            (
                format!("/registry/core/configmaps/a/{number:04}"),
                format!(r#"{{"data":"value {number}"}}"#),
            )
        };
        let others = [
            ("/podium/authority", "swordfish"),
            ("/registry/core/secrets/a/b", r#"{"data":"swordfish"}"#),
        ];
        let state =
            (0..maps).map(map).chain(others.map(|(key, value)| (key.to_owned(), value.to_owned())));
        let parts = vec![(0, b"swordfish".repeat(100)), (MIB << 19, vec![1; 4096])];
        Self { state: state.map(|(key, value)| (key, value.into())).collect(), parts }
    }

    /// Writes all objects of a backup except its root (top-level) object.
    async fn write(&self, writer: &mut Writer<'_>, revision: u64) -> BackupManifest {
        let (mut root, mut index) = (
            BackupManifest { taken: 1_800_000_000, revision, ..BackupManifest::default() },
            Index::default(),
        );
        writer.state(&mut root, self.state.clone().into_iter()).await.expect("the state");
        for (at, data) in &self.parts {
            writer.part(&mut index, *at, data.clone().into()).await.expect("a part");
        }
        let volume = Volume {
            handle: "pvc-1".into(),
            node: "n1".into(),
            bytes: MIB << 20,
            ..Volume::default()
        };
        root.volumes.push(writer.volume(index, volume).await.expect("a volume"));
        root
    }

    async fn is_in(&self, reader: Reader<'_>, name: Option<&str>) {
        let root = reader.root(name).await.expect("a root");
        reader.rehearse(&root).await.expect("rehearsed");
        let state: Records = reader.state(&root).try_concat().await.expect("the state");
        assert_eq!(state, Vec::from_iter(self.state.clone()));
        assert_eq!(
            reader.parts(&root.volumes[0]).try_collect::<Vec<_>>().await.expect("parts"),
            self.parts
        );
    }
}

struct Fixture {
    key: Key,
    server: s3::Server,
    bucket: Bucket,
}

impl Fixture {
    fn new(secret: &str) -> Self {
        let (key, server) = (Key::new([1; 32]), s3::Server::start().expect("a server"));
        let at = BackupBucket {
            endpoint: format!("http://{}", server.address),
            bucket: "backups".into(),
            prefix: "/shop/".into(),
            region: "us-east-1".into(),
            ..BackupBucket::default()
        };
        let client = podium_tls::http_client(TrustStore::default(), &Proxy::default());
        let access = (s3::ACCESS_KEY.to_owned(), secret.to_owned());
        let bucket =
            Bucket::new(client.build().expect("a client"), &at, access, &key).expect("a bucket");
        Self { key, server, bucket }
    }

    fn reader(&self) -> Reader<'_> {
        Reader { key: &self.key, storage: &self.bucket }
    }

    async fn writer(&self) -> Writer<'_> {
        let mut writer = Writer::new(&self.key, &self.bucket);
        writer.reuse_chunks(&self.bucket).await.expect("a list");
        writer
    }

    /// Backs up the cluster. Returns the backup's name and the number of objects added.
    async fn back_up(&self, cluster: &Cluster, revision: u64) -> (String, usize) {
        let (before, mut writer) = (self.server.with(|it| it.len()), self.writer().await);
        let root = cluster.write(&mut writer, revision).await;
        writer.finish(&root).await.expect("a root");
        (root.name(), self.server.with(|it| it.len()) - before)
    }

    async fn prune(&self, keep: usize) -> Result<(), BackupError> {
        let own = self.reader().names().await?.pop().unwrap_or_default();
        for name in prunable(self.reader(), &own, keep).await?.concat() {
            self.bucket.delete(&name).await?;
        }
        Ok(())
    }
}

#[tokio::test]
async fn pruning_is_rejected_if_the_bucket_has_a_later_backup_of_another_cluster() {
    let (place, cluster) = (Fixture::new(s3::SECRET), Cluster::of(1));
    let (old, _) = place.back_up(&cluster, 9000).await;
    let (own, _) = place.back_up(&cluster, 10).await;
    let refusal = prunable(place.reader(), &own, 1).await.expect_err("it is not the latest");
    assert!(refusal.to_string().contains(&old), "{refusal}");
}

#[tokio::test]
async fn backup_stores_only_changed_nonzero_chunks() {
    let (place, first) = (Fixture::new(s3::SECRET), Cluster::of(500));
    let (name, objects) = place.back_up(&first, 9).await;
    assert!(objects > 15, "{objects}");
    let mut noisy = first.clone();
    noisy.parts.insert(1, (MIB, vec![0; 4096]));
    noisy.state.insert("/registry/core/events/a/b".into(), "{}".into());
    assert_eq!(place.back_up(&noisy, 10).await.1, 1, "a root");
    let mut changed = first.clone();
    changed.state.insert("/registry/core/configmaps/a/0100-new".into(), "{}".into());
    changed.parts[1].1[7] = 2;
    assert_eq!(place.back_up(&changed, 11).await.1, 5, "two chunks, their pages and a root");
    changed.is_in(place.reader(), None).await;
    first.is_in(place.reader(), Some(&name)).await;
}

#[tokio::test]
async fn bucket_contents_are_encrypted_and_tampering_is_detected() {
    let place = Fixture::new(s3::SECRET);
    place.back_up(&Cluster::of(3), 1).await;
    let rehearse = async || place.reader().rehearse(&place.reader().root(None).await?).await;
    let objects = place.server.with(|it| it.clone());
    for (name, sealed) in &objects {
        assert!(!sealed.windows(5).any(|it| it == b"sword" || it == b"pvc-1"), "{name}");
        let other = objects.values().find(|it| *it != sealed).expect("another");
        place.server.with(|it| it.insert(name.clone(), other.clone()));
        assert!(matches!(rehearse().await, Err(BackupError::Damaged(_))), "{name}");
        place.server.with(|it| it.remove(name));
        assert!(
            matches!(rehearse().await, Err(BackupError::Missing(_) | BackupError::Empty)),
            "{name}"
        );
        place.server.with(|it| it.insert(name.clone(), sealed.clone()));
    }
    rehearse().await.expect("as it was");
}

#[tokio::test]
async fn pruning_deletes_old_data_unless_kept_backup_is_unreadable() {
    let (place, mut cluster) = (Fixture::new(s3::SECRET), Cluster::of(3));
    let (_, objects) = place.back_up(&cluster, 1).await;
    cluster.parts[0].1 = vec![2; 9];
    let (name, _) = place.back_up(&cluster, 2).await;
    let mut cut_short = cluster.clone();
    cut_short.parts[0].1 = vec![3; 9];
    cut_short.write(&mut place.writer().await, 3).await;
    let root = format!("shop/{}/backups/{name}", place.key.fingerprint());
    let flip = || place.server.with(|it| it.get_mut(&root).expect("a root")[40] ^= 1);
    flip();
    assert!(matches!(place.prune(1).await, Err(BackupError::Damaged(_))));
    flip();
    place.prune(2).await.expect("pruned");
    assert_eq!(place.server.with(|it| it.len()), objects + 3);
    place.prune(1).await.expect("pruned");
    assert_eq!(place.server.with(|it| it.len()), objects);
    cluster.is_in(place.reader(), None).await;
}

#[tokio::test]
async fn unreadable_volume_keeps_its_last_backup() {
    let (place, cluster) = (Fixture::new(s3::SECRET), Cluster::of(3));
    place.back_up(&cluster, 1).await;
    for revision in [2, 3] {
        let mut writer = place.writer().await;
        let failed = vec![("pvc-1".to_owned(), "n1 is silent".to_owned())];
        let mut root = BackupManifest {
            volumes: Vec::new(),
            failed,
            ..cluster.write(&mut writer, revision).await
        };
        writer.carry_over(place.reader(), &mut root).await.expect("carried over");
        writer.finish(&root).await.expect("a root");
        place.prune(1).await.expect("pruned");
    }
    cluster.is_in(place.reader(), None).await;
}

#[tokio::test]
async fn s3_error_omits_request_signature() {
    let error = Fixture::new("another").reader().names().await.expect_err("refused");
    assert_eq!(error.to_string(), "the bucket returned 403 SignatureDoesNotMatch for backups/");
}

/// The fixture holds the first archive format and must never be regenerated.
#[tokio::test]
async fn v1_archive_is_readable_and_chunk_ids_are_stable() {
    let (key, cluster) = (Key::new([1; 32]), Cluster::of(3));
    let (sink, mut entries) = tokio::sync::mpsc::channel::<Vec<u8>>(64);
    let mut writer = Writer::new(&key, &sink);
    let root = cluster.write(&mut writer, 4711).await;
    writer.finish(&root).await.expect("a root");
    let mut written = archive::MAGIC.to_vec();
    written.extend(std::iter::from_fn(|| entries.try_recv().ok()).flatten());
    written.extend(archive::end(""));
    for bytes in [&include_bytes!("first.backup")[..], &written] {
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(bytes).expect("written");
        let archive = Archive::open(file).expect("an archive");
        let reader = Reader { key: &key, storage: &archive };
        assert_eq!(reader.root(Some("20270115T080000Z-4711")).await.expect("a root"), root);
        cluster.is_in(reader, None).await;
    }
}
