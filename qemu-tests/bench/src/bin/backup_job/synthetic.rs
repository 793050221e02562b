//! A repository with a year of nightly backups of a full, incompressible volume, in which 1 % of the chunks change at random each day.
//!
//! Roots, pages and hashes are real files. Packs are only listed, and are built when read. An unchanged chunk has 8 bytes in place of 64 KiB,
//! which leaves the index its real size.

use std::fs::{self, File};
use std::io::{BufReader, Read as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use clap::{Args, ValueEnum};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt as _};
use jiff::Timestamp;
use podium_backup::format::{BackupManifest, ClusterIdentity, Layout, Volume};
use podium_backup::packed::CHUNK_BYTES;
use podium_backup::packed::synthetic::{
    PACK_CHUNKS, PAGE_CHUNKS, build_chunk, build_pack, build_page, build_root, name_pack,
};
use podium_backup::series::ListedBackup;
use podium_backup::{
    BackupError, Expiry, Key, ListedObject, ObjectSink, ObjectSource, ObjectStore, Pruner,
    Repository, Retention, Writer,
};
use podium_types::kinds::podium::backup_plan::BackupPlanSpec;

const DAYS: u64 = 365;
const PACKS: &str = "v2/packs/";
/// One pack in this many has not been compacted yet.
const UNCOMPACTED_EVERY: u32 = 2000;
/// It makes uploads overlap, so that their buffers count.
const UPLOAD_TIME: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, ValueEnum)]
enum Step {
    Create,
    Backup,
    Prune,
}

#[derive(Args)]
pub(crate) struct Job {
    step: Step,
    gibibytes: usize,
    directory: PathBuf,
}

struct Store {
    key: Key,
    directory: PathBuf,
    /// The number of chunks in the volume.
    chunks: u32,
}

impl Job {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let key = Key::new([1; 32]);
        let store = Arc::new(Store {
            key: key.clone(),
            directory: self.directory.clone(),
            chunks: u32::try_from(self.gibibytes * PAGE_CHUNKS)?,
        });
        let repository =
            Repository { key, store: store.clone(), scratch: self.directory, reserved_percent: 0 };
        let spec = BackupPlanSpec {
            keep_daily: 7,
            keep_weekly: 4,
            keep_monthly: 12,
            ..BackupPlanSpec::default()
        };
        let retention = Retention {
            spec: &spec,
            cluster: &ClusterIdentity { uid: String::new(), created: 0 },
            scope: Expiry::All,
            now: Timestamp::UNIX_EPOCH,
        };
        let started = Instant::now();
        match self.step {
            Step::Create => return store.create(retention),
            Step::Backup => store.back_up(&repository).await?,
            Step::Prune => {
                let pruner = Pruner {
                    repository: &repository,
                    retention,
                    revision: u64::MAX,
                    known_revision: 0,
                    is_known_damaged: false,
                    is_full: false,
                    confirm: &|| Box::pin(async { Ok(()) }),
                };
                let report = pruner.run().await?;
                ensure!(report.deleted > 0 && report.freed_bytes > 0, "{report:?}");
            }
        }
        let status = fs::read_to_string("/proc/self/status")?;
        let peak = status.lines().find_map(|line| {
            line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok()
        });
        println!("{} MiB, {} s", peak.context("no VmHWM")? >> 10, started.elapsed().as_secs());
        Ok(())
    }
}

fn build_manifest(day: u64, volumes: Vec<Volume>) -> BackupManifest {
    BackupManifest {
        taken: day.cast_signed() * 86_400,
        revision: day + 1,
        volumes,
        layout: Layout::Packed,
        ..BackupManifest::default()
    }
}

/// Chooses the chunk that changes on this day in a block of 100.
fn choose_changed(day: u64, block: usize) -> usize {
    let mixed = (day << 32 | block as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    ((mixed ^ mixed >> 29).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 32) as usize % 100
}

impl Store {
    fn count_packs(&self) -> u32 {
        (self.chunks + self.chunks / 100 * DAYS as u32).div_ceil(PACK_CHUNKS)
    }

    fn write(&self, name: &str, contents: &[u8]) -> std::io::Result<()> {
        let path = self.directory.join(name);
        fs::create_dir_all(path.parent().unwrap_or(&path))?;
        fs::write(path, contents)
    }

    fn create(&self, retention: Retention<'_>) -> anyhow::Result<()> {
        let names = (0..DAYS).map(|day| build_manifest(day, Vec::new()).name());
        let backups: Vec<_> = names.map(|name| ListedBackup { name, provenance: None }).collect();
        let retained = retention.select(&backups);
        let mut serials: Vec<u32> = (0..self.chunks).collect();
        let mut next_serial = self.chunks;
        for day in 0..DAYS {
            for (number, block) in serials.chunks_exact_mut(100).enumerate() {
                block[choose_changed(day, number)] = next_serial;
                next_serial += 1;
            }
            if !retained.contains(&backups[day as usize].name) {
                continue;
            }
            let mut volume = Volume::default();
            for (page, number) in serials.chunks(PAGE_CHUNKS).zip(0..) {
                let (id, objects) = build_page(&self.key, number, page, day == DAYS - 1);
                objects.iter().try_for_each(|(name, contents)| self.write(name, contents))?;
                volume.pages.push(id);
            }
            let (name, contents) = build_root(&self.key, &build_manifest(day, vec![volume]))?;
            self.write(&name, &contents)?;
        }
        self.write("serials", &serials.into_iter().flat_map(u32::to_le_bytes).collect::<Vec<_>>())?;
        println!("{} backups, {} packs", retained.len(), self.count_packs());
        Ok(())
    }

    async fn back_up(&self, repository: &Repository) -> anyhow::Result<()> {
        let mut noise = vec![0; CHUNK_BYTES];
        File::open("/dev/urandom")?.read_exact(&mut noise)?;
        let mut serials = BufReader::new(File::open(self.directory.join("serials"))?);
        let mut writer = Writer::open(repository, DAYS + 1, Timestamp::UNIX_EPOCH).await?;
        for position in 0..self.chunks as usize {
            let mut serial = [0; 4];
            serials.read_exact(&mut serial)?;
            let mut contents = build_chunk(u32::from_le_bytes(serial)).to_vec();
            if position % 100 == choose_changed(DAYS, position / 100) {
                contents.extend_from_slice(&noise[contents.len()..]);
            }
            writer.part((position * CHUNK_BYTES) as u64, contents.into()).await?;
        }
        let volume = writer.volume(Volume::default()).await?;
        writer.finish(&build_manifest(DAYS, vec![volume])).await?;
        let packs = fs::read_dir(self.directory.join(PACKS))?.count() as u32;
        ensure!(
            packs < self.chunks / 100 / PACK_CHUNKS + 20,
            "{packs} new packs: unchanged chunks were uploaded"
        );
        Ok(())
    }
}

impl ObjectSource for Store {
    fn list<'a>(&'a self, prefix: &'a str) -> BoxStream<'a, Result<ListedObject, BackupError>> {
        let describe = |number: u32| {
            let bytes = if number.is_multiple_of(UNCOMPACTED_EVERY) { 8 << 20 } else { 0 };
            Ok(ListedObject { name: name_pack(number), bytes })
        };
        let packs = (0..if prefix == PACKS { self.count_packs() } else { 0 }).map(describe);
        // A prefix without objects has no directory.
        let files =
            fs::read_dir(self.directory.join(prefix)).into_iter().flatten().map(move |entry| {
                let entry = entry?;
                Ok(ListedObject {
                    name: format!("{prefix}{}", entry.file_name().display()),
                    bytes: entry.metadata()?.len(),
                })
            });
        stream::iter(packs.chain(files)).boxed()
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<u8>, BackupError>> {
        let contents = fs::read(self.directory.join(name))
            .ok()
            .or_else(|| Some(build_pack(&self.key, name)?.into()));
        Box::pin(std::future::ready(contents.ok_or_else(|| BackupError::Missing(name.to_owned()))))
    }

    fn buffer_bytes(&self) -> usize {
        crate::BUFFER_BYTES
    }
}

impl ObjectSink for Store {
    fn put<'a>(&'a self, name: &'a str, sealed: Bytes) -> BoxFuture<'a, Result<(), BackupError>> {
        Box::pin(async move {
            if !name.starts_with(PACKS) {
                return Ok(self.write(name, &sealed)?);
            }
            tokio::time::sleep(UPLOAD_TIME).await;
            Ok(self.write(name, &[])?)
        })
    }
}

impl ObjectStore for Store {
    fn delete<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), BackupError>> {
        let path = self.directory.join(name);
        Box::pin(async move { if path.exists() { Ok(fs::remove_file(path)?) } else { Ok(()) } })
    }
}
