//! Runs one job of the backup library on an image file or a synthetic repository, without a cluster.

mod synthetic;

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::anyhow;
use clap::{Args, Parser};
use futures::TryStreamExt as _;
use jiff::Timestamp;
use podium_backup::bucket::{Link, read_credentials};
use podium_backup::format::{BackupManifest, CHUNK_BYTES, Layout, Volume};
use podium_backup::{Bucket, Key, Repository, Writer};
use podium_types::kinds::podium::backup_plan::BackupBucket;

/// `backup-buffer-bytes` on the largest machines.
const BUFFER_BYTES: usize = 192 << 20;

#[derive(Parser)]
enum Job {
    Backup(ImageJob),
    Restore(ImageJob),
    Synthetic(synthetic::Job),
}

#[derive(Args)]
struct ImageJob {
    image: PathBuf,
    endpoint: String,
    prefix: String,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    match Job::parse() {
        Job::Backup(job) => job.back_up().await,
        Job::Restore(job) => job.restore().await,
        Job::Synthetic(job) => job.run().await,
    }
}

impl ImageJob {
    fn open_repository(&self) -> anyhow::Result<Repository> {
        let key = Key::new([1; 32]);
        let location = BackupBucket {
            endpoint: self.endpoint.clone(),
            bucket: "backups".into(),
            prefix: self.prefix.clone(),
            region: "us-east-1".into(),
            ..BackupBucket::default()
        };
        let credentials = read_credentials(|name| std::env::var(name).ok())
            .map_err(|name| anyhow!("${name} is not set"))?;
        let client = podium_tls::http_client(
            podium_tls::TrustStore::default(),
            &podium_tls::Proxy::default(),
        )
        .build()?;
        let bucket = Bucket::new(
            client,
            &location,
            Box::new(move || credentials.clone()),
            &key,
            Link::new(BUFFER_BYTES),
        )?;
        Ok(Repository {
            key,
            store: Arc::new(bucket),
            scratch: std::env::temp_dir(),
            reserved_percent: 0,
        })
    }

    async fn back_up(&self) -> anyhow::Result<()> {
        let now = Timestamp::now();
        let revision = now.as_millisecond().unsigned_abs();
        let mut writer = Writer::open(&self.open_repository()?, revision, now).await?;
        let image = File::open(&self.image)?;
        let bytes = image.metadata()?.len();
        for offset in (0..bytes).step_by(CHUNK_BYTES) {
            let mut data = vec![0; CHUNK_BYTES];
            image.read_exact_at(&mut data, offset)?;
            writer.part(offset, data.into()).await?;
        }
        let volumes = vec![writer.volume(Volume { bytes, ..Volume::default() }).await?];
        Ok(writer
            .finish(&BackupManifest {
                revision,
                volumes,
                layout: Layout::Packed,
                ..BackupManifest::default()
            })
            .await?)
    }

    async fn restore(&self) -> anyhow::Result<()> {
        let repository = self.open_repository()?;
        let volume = repository.reader().root(None).await?.volumes.remove(0);
        let image = File::create_new(&self.image)?;
        image.set_len(volume.bytes)?;
        let mut parts = repository.reader().parts(&volume);
        while let Some((offset, data)) = parts.try_next().await? {
            image.write_all_at(&data, offset)?;
        }
        Ok(())
    }
}
