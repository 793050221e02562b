//! Tests of the backup writer, reader and pruner: in memory, through a file, a mock S3 server that checks signatures,
//! and MinIO.

mod bucket;
mod memory;
mod minio;
mod provenance;
mod proxy;
mod pruning;
mod repository;
mod s3;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use futures::TryStreamExt as _;
use jiff::Timestamp;
use podium_backup::archive::{self, Archive};
use podium_backup::format::{BackupManifest, ClusterIdentity, Records, Volume};
use podium_backup::packed::CHUNK_BYTES;
use podium_backup::{
    BackupError, Expiry, Key, ObjectStore, PruneReport, Pruner, Reader, Repository, Retention,
    Writer,
};
use podium_types::kinds::podium::backup_plan::BackupPlanSpec;

const MIB: u64 = 1 << 20;
const NOW: Timestamp = Timestamp::constant(1_800_000_000, 0);
static CLUSTER: LazyLock<ClusterIdentity> =
    LazyLock::new(|| ClusterIdentity { uid: "own".to_owned(), created: NOW.as_second() });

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

    /// A cluster with this many incompressible chunks.
    fn with_chunks(count: u64) -> Self {
        Self {
            parts: (0..count).map(|number| (number * MIB, noise(number, CHUNK_BYTES))).collect(),
            ..Self::of(3)
        }
    }

    /// Writes all objects of a backup except its root (top-level) object.
    async fn write(
        &self,
        writer: &mut Writer<'_>,
        revision: u64,
    ) -> Result<BackupManifest, BackupError> {
        let mut root =
            BackupManifest { taken: NOW.as_second(), revision, ..BackupManifest::default() };
        writer.state(&mut root, self.state.clone().into_iter()).await?;
        for (at, data) in &self.parts {
            writer.part(*at, data.clone().into()).await?;
        }
        let volume = Volume {
            handle: "pvc-1".into(),
            node: "n1".into(),
            bytes: MIB << 20,
            ..Volume::default()
        };
        root.volumes.push(writer.volume(volume).await?);
        writer.flush().await?;
        Ok(root)
    }

    async fn back_up(&self, repository: &Repository, revision: u64) -> Result<String, BackupError> {
        self.commit(Writer::open(repository, revision, NOW).await?, revision).await
    }

    /// Writes a backup as the releases up to 0.3.0 did.
    async fn back_up_loosely(
        &self,
        repository: &Repository,
        revision: u64,
    ) -> Result<String, BackupError> {
        self.commit(Writer::new(&repository.key, &*repository.store), revision).await
    }

    async fn commit(&self, mut writer: Writer<'_>, revision: u64) -> Result<String, BackupError> {
        let root = self.write(&mut writer, revision).await?;
        writer.finish(&root).await?;
        Ok(root.name())
    }

    async fn assert_is_in(&self, reader: Reader<'_>, name: Option<&str>) {
        let root = reader.root(name).await.expect("a root");
        let state: Records = reader.state(&root).try_concat().await.expect("the state");
        assert!(state == Vec::from_iter(self.state.clone()));
        let parts = reader.parts(&root.volumes[0]).map_ok(|(offset, data)| (offset, data.to_vec()));
        let mut parts: Vec<_> = parts.try_collect().await.expect("parts");
        parts.sort();
        assert!(parts == self.parts && root.volumes[0].chunks == parts.len() as u64);
    }
}

fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut data = vec![0; bytes];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut data);
    data
}

fn open_repository(store: Arc<dyn ObjectStore>) -> Repository {
    Repository { key: Key::new([1; 32]), store, scratch: std::env::temp_dir(), reserved_percent: 0 }
}

async fn prune(repository: &Repository, keep: usize) -> Result<PruneReport, BackupError> {
    prune_with(repository, keep, |_| {}).await
}

async fn prune_with(
    repository: &Repository,
    keep: usize,
    adjust: fn(&mut Pruner<'_>),
) -> Result<PruneReport, BackupError> {
    let retention = Retention {
        spec: &BackupPlanSpec { keep, ..BackupPlanSpec::default() },
        cluster: &CLUSTER,
        scope: Expiry::All,
        now: NOW,
    };
    let mut pruner = Pruner {
        repository,
        retention,
        revision: 5000,
        known_revision: 0,
        is_known_damaged: false,
        is_full: false,
        confirm: &|| Box::pin(async { Ok(()) }),
    };
    adjust(&mut pruner);
    pruner.run().await
}

fn open_archive(bytes: &[u8]) -> Archive {
    let mut file = tempfile::tempfile().expect("a file");
    file.write_all(bytes).expect("written");
    Archive::open(file).expect("an archive")
}

/// The fixture holds the first archive format and must never be regenerated.
#[tokio::test]
async fn v1_archive_is_readable_and_chunk_ids_are_stable() {
    let (key, cluster) = (Key::new([1; 32]), Cluster::of(3));
    let (sink, mut entries) = tokio::sync::mpsc::channel::<Vec<u8>>(64);
    let mut writer = Writer::new(&key, &sink);
    let root = cluster.write(&mut writer, 4711).await.unwrap();
    writer.finish(&root).await.expect("a root");
    let mut written = archive::MAGIC.to_vec();
    written.extend(std::iter::from_fn(|| entries.try_recv().ok()).flatten());
    written.extend(archive::end(""));
    for bytes in [&include_bytes!("first.backup")[..], &written] {
        let archive = open_archive(bytes);
        let reader = Reader { key: &key, storage: &archive };
        assert_eq!(reader.root(Some("20270115T080000Z-4711")).await.expect("a root"), root);
        reader.rehearse(&root).await.unwrap();
        cluster.assert_is_in(reader, None).await;
    }
}

/// The fixture holds the objects of a bucket in the first packed layout, and must never be regenerated.
#[tokio::test]
async fn first_packed_layout_is_readable() {
    let archive = open_archive(include_bytes!("packed.backup"));
    Cluster::of(3).assert_is_in(Reader { key: &Key::new([1; 32]), storage: &archive }, None).await;
}
