//! Command-line options for a backup's location and encryption key.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use podium_backup::archive::Archive;
use podium_backup::bucket::{Link, read_credentials};
use podium_backup::format::ClusterIdentity;
use podium_backup::protection::{self, Protection};
use podium_backup::{Bucket, Directory, Key, ObjectSource, Reader};
use podium_client::exit::ExitReason;
use podium_tls::{Proxy, TrustStore};
use podium_types::kinds::podium::backup_plan::{BackupBucket, SOURCE};
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;

use super::jobs::read_plan;
use super::latest::Location;
use crate::connect::api::escaped;
use crate::connect::{Api, ClusterArgs};
use crate::progress;

/// The files of a recovery kit that name its bucket and hold its backup key.
pub(super) const BUCKET_FILE: &str = "bucket.json";
pub(super) const KEY_FILE: &str = "backup.key";
const HEADING: &str = "S3 options";
const ENDPOINT_VARIABLE: &str = "AWS_ENDPOINT_URL";
const BUFFER_BYTES: usize = 96 << 20;
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The backup key option.
#[derive(Debug, Args)]
pub(crate) struct KeyFile {
    /// Key file from `podium backup key`.
    #[arg(long, value_name = "FILE", default_value = KEY_FILE)]
    pub(super) key: PathBuf,
}

/// Options that select a backup.
#[derive(Debug, Args)]
pub(crate) struct Source {
    /// A file, `backupplan/cluster` for this cluster's bucket, a recovery kit, a copy of a bucket, or `s3://BUCKET/PREFIX`
    /// with `$AWS_ACCESS_KEY_ID`, `$AWS_SECRET_ACCESS_KEY` and any `$AWS_SESSION_TOKEN`.
    #[arg(value_name = "SOURCE")]
    from: String,
    /// Backup name. Defaults to the latest.
    #[arg(long, value_name = "NAME")]
    pub(super) backup: Option<String>,
    #[command(flatten)]
    pub(super) key: KeyFile,
    /// S3 endpoint, as in the BackupPlan's `spec.s3.endpoint`. Set `$SSL_CERT_FILE` for a private CA.
    #[arg(long, value_name = "URL", env = ENDPOINT_VARIABLE, help_heading = HEADING)]
    s3_endpoint: Option<String>,
    /// S3 region, as in `spec.s3.region`.
    #[arg(long, value_name = "REGION", env = "AWS_REGION", default_value = "us-east-1", help_heading = HEADING)]
    s3_region: String,
    /// Use virtual-hosted-style URLs, as in `spec.s3.virtualHosted`.
    #[arg(long, help_heading = HEADING)]
    s3_virtual_hosted: bool,
    #[command(flatten)]
    pub(super) cluster: ClusterArgs,
}

/// A bucket with its credentials, which are named as in the environment.
#[derive(Serialize, Deserialize)]
pub(super) struct BucketAccess {
    s3: BackupBucket,
    credentials: BTreeMap<String, String>,
    /// In a kit, the cluster that it is for.
    pub(super) cluster: Option<ClusterIdentity>,
}

/// An open source with its key.
pub(super) struct Storage {
    pub(super) key: Key,
    source: Arc<dyn ObjectSource>,
    /// The same source, if it is a bucket.
    pub(super) bucket: Option<Arc<Bucket>>,
    kit_cluster: Option<ClusterIdentity>,
}

impl KeyFile {
    pub(super) fn read(&self) -> anyhow::Result<Key> {
        read_key(&self.key)
    }
}

pub(super) fn read_key(file: &Path) -> anyhow::Result<Key> {
    anyhow::ensure!(
        file.try_exists()?,
        "the backup key {} does not exist: pass --key with the cluster's key file, which is also in its recovery \
         kit, or create a first key with `podium backup key FILE` if the cluster has none",
        file.display()
    );
    let context = || format!("read the backup key {}", file.display());
    Key::parse(&std::fs::read(file).with_context(context)?).with_context(context)
}

impl Source {
    pub(super) fn is_plan(&self) -> bool {
        self.from == SOURCE
    }

    /// The source as an argument of a suggested command.
    pub(super) fn argument(&self) -> &str {
        &self.from
    }

    pub(super) fn open(&self, dir: &Path) -> anyhow::Result<Storage> {
        let path = Path::new(&self.from);
        let kit_key = path.join(KEY_FILE);
        let has_own_key = self.key.key == Path::new(KEY_FILE) && kit_key.is_file();
        let key = read_key(if has_own_key { &kit_key } else { &self.key.key })?;
        if let Some(access) = self.find_bucket(dir)? {
            let bucket = Arc::new(access.connect(&key)?);
            return Ok(Storage {
                key,
                source: bucket.clone(),
                bucket: Some(bucket),
                kit_cluster: access.cluster,
            });
        }
        let source: Arc<dyn ObjectSource> = if path.is_dir() {
            Arc::new(Directory::open(path, &key))
        } else {
            let file = std::fs::File::open(path).with_context(|| self.from.clone())?;
            Arc::new(Archive::open(file).with_context(|| self.from.clone())?)
        };
        Ok(Storage { key, source, bucket: None, kit_cluster: None })
    }

    fn find_bucket(&self, dir: &Path) -> anyhow::Result<Option<BucketAccess>> {
        let in_kit = Path::new(&self.from).join(BUCKET_FILE);
        let mut access = if let Some(location) = self.from.strip_prefix("s3://") {
            return self.describe_bucket(location).map(Some);
        } else if self.is_plan() {
            let access = BucketAccess::read(&self.cluster.api(dir)?)?;
            access.context(
                "the cluster has no BackupPlan with a bucket: name a backup file instead",
            )?
        } else if in_kit.is_file() {
            serde_json::from_slice(&std::fs::read(&in_kit)?)
                .with_context(|| in_kit.display().to_string())?
        } else {
            return Ok(None);
        };
        // The plan's address may work only inside the cluster. `$AWS_ENDPOINT_URL` may be meant for another server, which
        // must not get these credentials.
        let is_from_environment = self.s3_endpoint == std::env::var(ENDPOINT_VARIABLE).ok();
        if let Some(endpoint) = self.s3_endpoint.clone().filter(|_| !is_from_environment) {
            access.s3.endpoint = endpoint;
        }
        Ok(Some(access))
    }

    /// Takes all but `BUCKET/PREFIX` from the options and the environment.
    fn describe_bucket(&self, location: &str) -> anyhow::Result<BucketAccess> {
        let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
        let endpoint = self.s3_endpoint.clone();
        let s3 = BackupBucket {
            endpoint: endpoint
                .ok_or_else(|| ExitReason::Usage.because("an S3 source requires --s3-endpoint"))?,
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
            region: self.s3_region.clone(),
            virtual_hosted: self.s3_virtual_hosted,
            ..BackupBucket::default()
        };
        let variables = std::env::vars_os();
        let credentials = variables
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Ok(BucketAccess { s3, credentials: credentials.collect(), cluster: None })
    }
}

impl BucketAccess {
    /// Reads the BackupPlan's bucket and its Secret. Returns `None` if the cluster backs up to no bucket.
    pub(super) fn read(api: &Api) -> anyhow::Result<Option<Self>> {
        let s3 = match read_plan(api) {
            Err(error) if ExitReason::of(&error) == ExitReason::NotFound => None,
            plan => plan?.spec.s3,
        };
        let Some(s3) = s3 else { return Ok(None) };
        let secret = api.read(&format!(
            "/api/v1/namespaces/kube-system/secrets/{}",
            escaped(&s3.secret_name)
        ))?;
        let decode = |value: &serde_json::Value| {
            String::from_utf8(STANDARD.decode(value.as_str()?).ok()?).ok()
        };
        let fields = secret["data"]
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(name, _)| name.starts_with("AWS_"));
        let credentials =
            fields.filter_map(|(name, value)| Some((name.clone(), decode(value)?))).collect();
        Ok(Some(Self { s3, credentials, cluster: None }))
    }

    /// Also starts a thread that reports the traffic.
    pub(super) fn connect(&self, key: &Key) -> anyhow::Result<Bucket> {
        let credentials = read_credentials(|name| self.credentials.get(name).cloned())
            .map_err(|name| ExitReason::Usage.because(format!("an S3 source requires ${name}")))?;
        let trust = TrustStore::system().and(STANDARD.decode(&self.s3.ca_bundle)?);
        let client = podium_tls::http_client(trust, &Proxy::from_env()).build()?;
        let link = Link::new(BUFFER_BYTES);
        let watched = Arc::downgrade(&link);
        std::thread::spawn(move || report_traffic(&watched));
        Ok(Bucket::new(client, &self.s3, Box::new(move || credentials.clone()), key, link)?)
    }
}

impl Storage {
    pub(super) fn reader(&self) -> Reader<'_> {
        Reader { key: &self.key, storage: &*self.source }
    }

    pub(super) fn locate(&self) -> Location<'_> {
        Location { bucket: self.bucket.as_deref(), kit_cluster: self.kit_cluster.as_ref() }
    }

    pub(super) fn require_bucket(&self) -> anyhow::Result<&Bucket> {
        self.bucket
            .as_deref()
            .ok_or_else(|| ExitReason::Usage.because("the source must be a bucket"))
    }

    /// Keeps every prune from deleting a backup, until the result is dropped.
    pub(super) fn hold<'a>(
        &'a self,
        runtime: &'a Runtime,
        backup: String,
    ) -> anyhow::Result<Option<Hold<'a>>> {
        let Some(bucket) = self.bucket.as_deref() else { return Ok(None) };
        let protection = Protection::hold_from(jiff::Timestamp::now());
        match runtime.block_on(protection::protect(&self.key, bucket, &backup, protection)) {
            Ok(()) => Ok(Some(Hold { key: &self.key, bucket, runtime, backup, protection })),
            Err(error) if error.is_damage() => {
                Err(error).context("the backup has just been pruned")
            }
            // The credentials may be read-only.
            Err(error) => {
                progress::note(format!(
                    "podium: warning: cannot keep the backup from being pruned: {}",
                    error.describe()
                ));
                Ok(None)
            }
        }
    }
}

pub(super) struct Hold<'a> {
    key: &'a Key,
    bucket: &'a Bucket,
    runtime: &'a Runtime,
    backup: String,
    protection: Protection,
}

impl Hold<'_> {
    /// Leaves the hold in place until it ends by itself, so that an unfinished restore can be repeated.
    pub(super) fn keep(hold: Option<Self>) {
        std::mem::forget(hold);
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        // After a failure, the hold ends by itself.
        drop(self.runtime.block_on(protection::release(
            self.key,
            self.bucket,
            &self.backup,
            self.protection,
        )));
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
pub(super) fn runtime() -> std::io::Result<Runtime> {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()
}
