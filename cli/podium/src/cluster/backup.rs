//! `podium backup`: sets the backup key, and creates, lists and verifies backups.
//!
//! The BackupPlan schedules automatic backups. [`restore`] restores one.

mod contents;
mod copy;
mod credentials;
pub(super) mod delivery;
mod inspect;
mod jobs;
mod kit;
mod latest;
mod lost;
mod machines;
mod members;
mod partial;
mod placement;
pub(crate) mod restore;
pub(crate) mod resume;
mod source;
mod take_over;
mod whole;

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use podium_backup::archive::Archive;
use podium_backup::{Key, Reader, wire};
use podium_client::exit::ExitReason;
use serde::Deserialize;
use serde_json::json;

use super::socket;
use crate::connect::{Api, ClusterArgs, api};
use crate::{output, progress, secret};
use source::{KeyFile, Source};

/// Connect and read timeout for a worker.
const WORKER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Set the backup encryption key, creating the key file if needed.
    Key(SetKeyArgs),
    /// Write all that a restore onto blank machines needs into a new, private directory.
    Kit(kit::Options),
    /// Save a backup to a file.
    Save(SaveArgs),
    /// Run the BackupPlan now and wait for it.
    Now(jobs::NowArgs),
    /// Stop the BackupPlan's running task. The next backup reuses what was uploaded.
    Cancel(ClusterArgs),
    /// Apply the BackupPlan's retention now, as after each scheduled backup, and wait for it.
    Prune(ClusterArgs),
    /// Destructive: delete the backup that `--backup` names from a bucket. Its space is freed after the next backup.
    Delete(inspect::DeleteArgs),
    /// Keep a backup in a bucket from expiring.
    Pin(Source),
    /// Let a pinned backup expire again.
    Unpin(Source),
    /// List the backups in a bucket or file.
    List(Source),
    /// Read an entire backup and verify it.
    Check(Source),
    /// List the objects, volumes and machine configs in a backup. Needs no cluster.
    Contents(contents::ListArgs),
    /// Write a backup's manifests, machine configs and volume images to files. Needs no cluster.
    Extract(contents::ExtractArgs),
    /// Copy a file or directory out of a volume in a backup. Needs no cluster.
    Cp(copy::Options),
    /// Restore a backup into a new, empty cluster, or some of its objects into a running one.
    Restore(Box<restore::Options>),
    /// Old spelling of `podium cluster resume`.
    #[command(hide = true)]
    Resume(resume::Options),
    /// Download a worker's backup of the cluster state. Works without any voter.
    Fetch(FetchArgs),
    /// Let a restored cluster use the original cluster's NFS and CSI volumes and addresses. Stop that cluster first.
    TakeOver(ClusterArgs),
}

/// Options of `podium backup key`.
#[derive(Debug, Args)]
pub(crate) struct SetKeyArgs {
    /// Key file. Store it outside the cluster: backups cannot be read without it.
    file: PathBuf,
    /// Replace the current key for good. Its backups are kept and no longer pruned.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Options of `podium backup save`.
#[derive(Debug, Args)]
pub(crate) struct SaveArgs {
    /// Output file, written once the backup is complete and verified.
    file: PathBuf,
    #[command(flatten)]
    key: KeyFile,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// Options of `podium backup fetch`.
#[derive(Debug, Args)]
pub(crate) struct FetchArgs {
    /// Output file, written once the backup is complete and verified.
    file: PathBuf,
    /// Address of the worker, such as `10.0.2.14`.
    #[arg(long = "worker", alias = "from", value_name = "ADDRESS", value_parser = socket::<{ wire::COPY_PORT }>)]
    from: SocketAddr,
    #[command(flatten)]
    key: KeyFile,
}

/// The cluster's backup key and restore features. Earlier releases omit the features that they lack.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct BackupSupport {
    /// Of the backup key, if one is set.
    fingerprint: Option<String>,
    restore_hold: bool,
    partial_restore: bool,
    resumable_restore: bool,
    checked_restore: bool,
    /// The store keys of the credentials that a restore does not replace.
    kept_keys: Option<Vec<String>>,
}

impl BackupSupport {
    fn read(api: &Api) -> anyhow::Result<Self> {
        api.read_as(&path(wire::KEY))
    }
}

pub(crate) fn run(dir: &Path, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::Key(options) => run_set_key(&options.cluster.api(dir)?, options),
        Command::Save(options) => save(&options.cluster.api(dir)?, options),
        Command::Now(arguments) => jobs::run_now(&arguments.cluster.api(dir)?, arguments),
        Command::Cancel(cluster) => jobs::cancel(&cluster.api(dir)?),
        Command::Prune(cluster) => jobs::prune(&cluster.api(dir)?),
        Command::Kit(options) => kit::run(dir, options),
        Command::Delete(arguments) => inspect::delete(dir, arguments),
        Command::Pin(source) => inspect::set_pin(dir, source, true),
        Command::Unpin(source) => inspect::set_pin(dir, source, false),
        Command::List(source) => inspect::list(dir, source),
        Command::Check(source) => {
            let storage = source.open(dir)?;
            inspect::check(storage.reader(), source.backup.as_deref(), storage.locate())?.print()
        }
        Command::Contents(arguments) => contents::list(dir, arguments),
        Command::Extract(arguments) => contents::extract(dir, arguments),
        Command::Cp(options) => copy::run(dir, options),
        Command::Restore(options) => restore::run(dir, options),
        Command::Resume(options) => resume::run(dir, options),
        Command::Fetch(options) => fetch(options),
        Command::TakeOver(cluster) => take_over::run(&cluster.api(dir)?),
    }
}

fn path(suffix: &str) -> String {
    format!("{}{suffix}", wire::PATH)
}

fn run_set_key(api: &Api, SetKeyArgs { file, replace, .. }: &SetKeyArgs) -> anyhow::Result<()> {
    let fingerprint = set_key(api, file, *replace, "")?;
    let summary = format!(
        "The backup key is {fingerprint}. Store {} outside the cluster: backups cannot be read without it.",
        file.display()
    );
    output::print_result(&json!({"fingerprint": fingerprint}), summary)
}

pub(super) fn read_key_fingerprint(api: &Api) -> anyhow::Result<Option<String>> {
    Ok(BackupSupport::read(api)?.fingerprint)
}

/// Sets the cluster's backup key from a file, which it creates if needed, and returns the fingerprint. `backup_timing`
/// tells the server when to make the next backup: it is a value such as [`wire::BACK_UP_NOW`], or empty for the
/// default.
pub(super) fn set_key(
    api: &Api,
    file: &Path,
    replace: bool,
    backup_timing: &str,
) -> anyhow::Result<String> {
    let current = read_key_fingerprint(api)?;
    let key_in_file = if file.exists() { Some(source::read_key(file)?) } else { None };
    if let Some(fingerprint) = &current
        && !replace
        && key_in_file.as_ref().is_none_or(|key| key.fingerprint() != *fingerprint)
    {
        anyhow::bail!(
            "the cluster already has the backup key {fingerprint}; pass --replace to use this key for future backups"
        );
    }
    let key = match key_in_file {
        Some(key) => key,
        None => {
            let key = Key::new(secret::random()?);
            secret::write(file, &key.text())?;
            std::fs::File::open(file)?.sync_all()?;
            key
        }
    };
    api::json(&api.request(
        "PUT",
        &format!("{}?{}={backup_timing}", path(wire::KEY), wire::ABOUT),
        "text/plain",
        key.text().as_bytes(),
    )?)?;
    if current.is_some_and(|fingerprint| fingerprint != key.fingerprint()) {
        progress::note("podium: warning: the existing backups need the old key, so keep it");
    }
    Ok(key.fingerprint())
}

fn save(api: &Api, SaveArgs { file, key, .. }: &SaveArgs) -> anyhow::Result<()> {
    let key = key.read()?;
    if let Some(fingerprint) = read_key_fingerprint(api)? {
        anyhow::ensure!(
            fingerprint == key.fingerprint(),
            "the key file does not match the cluster's backup key {fingerprint}"
        );
    }
    write_verified(file, &key, |output| match api.follow(&path(wire::ARCHIVE))? {
        Ok(stream) => progress::during("taking the backup", || stream.copy_to(output)),
        Err(refusal) => api::text(&refusal).map(drop),
    })
}

/// Downloads the copy of the backup that a worker holds, and verifies it before it replaces `file`.
fn fetch(FetchArgs { file, from, key }: &FetchArgs) -> anyhow::Result<()> {
    let key = key.read()?;
    write_verified(file, &key, |output| {
        let mut worker = TcpStream::connect_timeout(from, WORKER_TIMEOUT).map_err(|error| {
            ExitReason::Unreachable.because(format!(
                "cannot fetch a backup from {from} ({error}): check that it is a worker"
            ))
        })?;
        worker.set_read_timeout(Some(WORKER_TIMEOUT))?;
        worker.write_all(&key.download_token())?;
        // The limit exceeds any real store, and stops an endless response.
        let bytes = progress::during("fetching the backup", || {
            std::io::copy(&mut worker.take(16 << 30), output)
        })?;
        anyhow::ensure!(bytes > 0, "{from} has no backup for this key");
        Ok(())
    })
}

/// Verifies the downloaded backup, and only then renames it over the destination.
fn write_verified(
    file: &Path,
    key: &Key,
    write: impl FnOnce(&mut std::fs::File) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    crate::secret::refuse_overwrite(file)?;
    let folder =
        file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut temporary =
        tempfile::NamedTempFile::new_in(folder).with_context(|| folder.display().to_string())?;
    write(temporary.as_file_mut())?;
    temporary.as_file().sync_all()?;
    let checked = inspect::check(
        Reader { key, storage: &Archive::open(temporary.reopen()?)? },
        None,
        latest::Location::default(),
    )?;
    let mut file = file.to_owned();
    if !checked.is_complete() && file.try_exists()? {
        progress::note(format!(
            "podium: warning: {0} is left unchanged, and the new backup is in {0}.incomplete",
            file.display()
        ));
        file.as_mut_os_string().push(".incomplete");
    }
    temporary.persist(&file).with_context(|| file.display().to_string())?;
    std::fs::File::open(folder)?.sync_all()?;
    checked.print()
}
