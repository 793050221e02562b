//! `podium backup kit`: writes the recovery kit, a directory with all that a restore onto blank machines needs apart from
//! the backup itself. It serves as `--credentials`, and as the source of the restore if the backups are in a bucket.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::Args;
use podium_backup::format::ClusterIdentity;
use podium_backup::{Key, Reader};
use podium_client::credentials::{self, Credentials};
use podium_init::config::document::Document;
use podium_remedy::remedy;
use serde_json::json;

use super::read_key_fingerprint;
use super::source::{BUCKET_FILE, BucketAccess, KEY_FILE, KeyFile, runtime};
use crate::connect::{ClusterArgs, SecretsDir};
use crate::{output, progress, secret};

const MACHINE_CONFIG: &str = "machine.yaml";

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Directory to create. Its files give full access to the cluster and its backups.
    directory: PathBuf,
    #[command(flatten)]
    key: KeyFile,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(super) fn run(dir: &Path, Options { directory, key, cluster }: &Options) -> anyhow::Result<()> {
    ensure!(
        fs::symlink_metadata(directory).is_err(),
        "{} exists; choose another name, because older backups may need the key in it",
        directory.display()
    );
    let key_file = key.key.display();
    let key = key.read()?;
    let selected = cluster.api(dir)?;
    let name = &selected.context().name;
    let folder = cluster.folder(dir, name);
    // This proves that the cluster still accepts the token and the admin key.
    let api = SecretsDir::for_folder(&folder, selected.addresses())
        .api(dir)
        .context("the kit needs the cluster's current credentials")?;
    let fingerprint = read_key_fingerprint(&api)?.with_context(|| {
        remedy!("the cluster has no backup key: run `podium backup key {key_file}`", key_file)
    })?;
    ensure!(
        fingerprint == key.fingerprint(),
        "the key file does not match the cluster's backup key {fingerprint}"
    );
    let mut files = read_credentials(&folder, name)?;
    files.push((KEY_FILE.to_owned(), key.text()));
    let mut bucket = BucketAccess::read(&api)?;
    if let Some(bucket) = &mut bucket {
        bucket.cluster = ClusterIdentity::of(&api.read("/api/v1/namespaces/kube-system")?);
        warn_if_unusable(bucket, &key)?;
        files.push((BUCKET_FILE.to_owned(), serde_json::to_string_pretty(bucket)?));
    }
    files.push(("README.txt".to_owned(), format_instructions(name, bucket.is_some())));
    write_directory(directory, &files)?;
    let scope = if bucket.is_some() {
        ""
    } else {
        " The cluster backs up to no bucket, so you also need a backup file."
    };
    let summary = format!(
        "Wrote {}. Store it outside the cluster and apart from the backups, and write a new one when a key or the bucket changes.{scope}",
        directory.display()
    );
    output::print_result(
        &json!({"files": files.iter().map(|(name, _)| name).collect::<Vec<_>>()}),
        summary,
    )
}

/// Returns the names and contents of the credentials, and of a config for the blank machines.
fn read_credentials(folder: &Path, cluster: &str) -> anyhow::Result<Vec<(String, String)>> {
    let read = |name: &str| {
        fs::read_to_string(folder.join(name))
            .with_context(|| folder.join(name).display().to_string())
    };
    let mut files = Vec::new();
    for name in credentials::FILES {
        files.push((name.to_owned(), read(name)?));
    }
    let current = Credentials::open(folder)?.machine_config(cluster, 1)?;
    let mut config = if folder.join(MACHINE_CONFIG).exists() {
        Document::from_yaml(&read(MACHINE_CONFIG)?)?
    } else {
        current.clone()
    };
    config.cluster.admin_key = current.cluster.admin_key;
    // A restore needs a cluster without objects of its own.
    config.cluster.manifests = None;
    files.push((MACHINE_CONFIG.to_owned(), config.to_yaml()?));
    Ok(files)
}

fn warn_if_unusable(access: &BucketAccess, key: &Key) -> anyhow::Result<()> {
    let bucket = access.connect(key)?;
    let runtime = runtime()?;
    match progress::during("reading the bucket", || {
        runtime.block_on(Reader { key, storage: &bucket }.names())
    }) {
        Ok(names) if names.is_empty() => {
            progress::note("podium: warning: the bucket has no backup yet");
        }
        Ok(_) => {}
        Err(error) => progress::note(format!(
            "podium: warning: this computer cannot read the bucket, so a restore may need --s3-endpoint: {}",
            error.describe()
        )),
    }
    Ok(())
}

/// The directory appears only when it is complete.
fn write_directory(directory: &Path, files: &[(String, String)]) -> anyhow::Result<()> {
    let parent = directory
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let temporary =
        tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir_in(parent);
    let temporary = temporary.with_context(|| parent.display().to_string())?;
    for (name, text) in files {
        secret::write(&temporary.path().join(name), text)?;
    }
    File::open(temporary.path())?.sync_all()?;
    fs::rename(temporary.path(), directory).with_context(|| directory.display().to_string())?;
    Ok(File::open(parent)?.sync_all()?)
}

fn format_instructions(cluster: &str, has_bucket: bool) -> String {
    let source = if has_bucket { "." } else { "BACKUP_FILE" };
    format!(
        "Recovery kit of the cluster {cluster}. It gives full access to the cluster and its backups.\n\n\
         If the cluster still runs and you only need access, follow \"After losing a laptop\" in the manual. To restore it:\n\n\
         1. In {MACHINE_CONFIG}, set cluster.expect to the number of blank machines, or to 3 if there are more.\n\
         2. Install the machines with that config, and with the backup's version of Podium or a later one.\n\
         3. When all have joined, run these commands in this directory, with the address of one machine:\n\n   \
         podium backup restore {source} --credentials . --endpoint ADDRESS --dry-run\n   \
         podium backup restore {source} --credentials . --endpoint ADDRESS\n   \
         podium kubeconfig --merge --credentials . --endpoint ADDRESS\n"
    )
}
