//! Command-line options for a backup's location and encryption key.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use podium_backup::archive::Archive;
use podium_backup::bucket::{Link, read_credentials};
use podium_backup::{Bucket, Key, ObjectSource};
use podium_client::exit::ExitReason;
use podium_tls::{Proxy, TrustStore};
use podium_types::kinds::podium::backup_plan::BackupBucket;

use crate::progress;

const HEADING: &str = "S3 options";
const BUFFER_BYTES: usize = 96 << 20;
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The backup key option.
#[derive(Debug, Args)]
pub(crate) struct KeyFile {
    /// Key file from `podium backup key`.
    #[arg(long, value_name = "FILE", default_value = "backup.key")]
    key: PathBuf,
}

/// Options that select a backup.
#[derive(Debug, Args)]
pub(crate) struct Source {
    /// A file, or `s3://BUCKET/PREFIX` with `$AWS_ACCESS_KEY_ID`, `$AWS_SECRET_ACCESS_KEY` and any `$AWS_SESSION_TOKEN`.
    #[arg(value_name = "SOURCE")]
    from: String,
    /// Backup name. Defaults to the latest.
    #[arg(long, value_name = "NAME")]
    pub(super) backup: Option<String>,
    #[command(flatten)]
    pub(super) key: KeyFile,
    /// S3 endpoint, as in the BackupPlan's `spec.s3.endpoint`. Set `$SSL_CERT_FILE` for a private CA.
    #[arg(long, value_name = "URL", env = "AWS_ENDPOINT_URL", help_heading = HEADING)]
    s3_endpoint: Option<String>,
    /// S3 region, as in `spec.s3.region`.
    #[arg(long, value_name = "REGION", env = "AWS_REGION", default_value = "us-east-1", help_heading = HEADING)]
    s3_region: String,
    /// Use virtual-hosted-style URLs, as in `spec.s3.virtualHosted`.
    #[arg(long, help_heading = HEADING)]
    s3_virtual_hosted: bool,
}

impl KeyFile {
    pub(super) fn read(&self) -> anyhow::Result<Key> {
        read_key(&self.key)
    }
}

pub(super) fn read_key(file: &Path) -> anyhow::Result<Key> {
    anyhow::ensure!(
        file.try_exists()?,
        "the backup key {} does not exist: pass --key, or create a first key with `podium backup key FILE`",
        file.display()
    );
    let context = || format!("read the backup key {}", file.display());
    Key::parse(&std::fs::read(file).with_context(context)?).with_context(context)
}

impl Source {
    pub(super) fn open(&self) -> anyhow::Result<(Key, Box<dyn ObjectSource>)> {
        let key = self.key.read()?;
        if let Some(bucket) = self.open_bucket(&key)? {
            return Ok((key, Box::new(bucket)));
        }
        let file = std::fs::File::open(&self.from).with_context(|| self.from.clone())?;
        Ok((key, Box::new(Archive::open(file).with_context(|| self.from.clone())?)))
    }

    /// Opens the S3 bucket that the source names, with credentials from the environment, and starts a thread that
    /// reports its traffic. Returns `None` if the source is a file.
    pub(super) fn open_bucket(&self, key: &Key) -> anyhow::Result<Option<Bucket>> {
        let Some(location) = self.from.strip_prefix("s3://") else { return Ok(None) };
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        let spec = BackupBucket {
            endpoint: self
                .s3_endpoint
                .clone()
                .ok_or_else(|| ExitReason::Usage.because("an S3 source requires --s3-endpoint"))?,
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
            region: self.s3_region.clone(),
            virtual_hosted: self.s3_virtual_hosted,
            ..BackupBucket::default()
        };
        let credentials = read_credentials(|name| std::env::var(name).ok())
            .map_err(|name| ExitReason::Usage.because(format!("an S3 source requires ${name}")))?;
        let client = podium_tls::http_client(TrustStore::system(), &Proxy::from_env()).build()?;
        let link = Link::new(BUFFER_BYTES);
        let watched = Arc::downgrade(&link);
        std::thread::spawn(move || report_traffic(&watched));
        Ok(Some(Bucket::new(client, &spec, Box::new(move || credentials.clone()), key, link)?))
    }
}

/// Shows the downloaded bytes, and warns once of each outage.
fn report_traffic(link: &Weak<Link>) {
    let mut was_failing = false;
    while let Some(link) = link.upgrade() {
        progress::set_detail("traffic", &format!("{} MiB downloaded", link.received_bytes() >> 20));
        let error = link.retried_error();
        if !was_failing && let Some(error) = &error {
            progress::note(format!("podium: warning: {error}; retrying"));
        }
        was_failing = error.is_some();
        std::thread::sleep(REPORT_INTERVAL);
    }
}

/// Creates a runtime with its own thread, so that downloads continue during blocking API calls.
pub(super) fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()
}
