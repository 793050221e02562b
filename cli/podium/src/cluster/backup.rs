//! `podium backup`: sets the backup key, and creates, lists and verifies backups.
//!
//! The BackupPlan schedules automatic backups. [`restore`] restores one.

mod contents;
mod partial;
pub(crate) mod restore;
pub(crate) mod resume;
mod source;
mod take_over;

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use podium_backup::archive::Archive;
use podium_backup::format::BackupManifest;
use podium_backup::{Key, Reader, wire};
use podium_client::exit::ExitReason;
use podium_types::kinds::podium::backup_plan::CONDITIONS;
use serde_json::{Value, json};

use super::objects::{list, text};
use super::socket;
use crate::connect::{Api, ClusterArgs, api};
use crate::{output, progress, secret};
use source::{KeyFile, Source, runtime};

const PLAN: &str = "/apis/podium.dev/v1/backupplans/cluster";
/// The first backup of large volumes takes hours.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Poll interval for the BackupPlan's status.
const PAUSE: Duration = Duration::from_millis(500);
/// Connect and read timeout for a worker.
const WORKER_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Set the backup encryption key, creating the key file if needed.
    Key(SetKeyArgs),
    /// Save a backup to a file.
    Save(SaveArgs),
    /// Run the BackupPlan now and wait for it.
    Now(ClusterArgs),
    /// List the backups in a bucket or file.
    List(Source),
    /// Read an entire backup and verify it.
    Check(Source),
    /// List the objects, volumes and machine configs in a backup. Needs no cluster.
    Contents(contents::ListArgs),
    /// Write a backup's manifests, machine configs and volume images to files. Needs no cluster.
    Extract(contents::ExtractArgs),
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
    /// Replace the current key. Its backups are kept and no longer pruned.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    at: ClusterArgs,
}

/// Options of `podium backup save`.
#[derive(Debug, Args)]
pub(crate) struct SaveArgs {
    /// Output file, written once the backup is complete and verified.
    file: PathBuf,
    #[command(flatten)]
    key: KeyFile,
    #[command(flatten)]
    at: ClusterArgs,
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

pub(crate) fn run(dir: &Path, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::Key(options) => give_key(&options.at.api(dir)?, options),
        Command::Save(options) => save(&options.at.api(dir)?, options),
        Command::Now(at) => now(&at.api(dir)?),
        Command::List(source) => show(source),
        Command::Check(source) => {
            let (key, shelf) = source.open()?;
            tell(&check(Reader { key: &key, storage: &*shelf }, source.backup.as_deref())?)
        }
        Command::Contents(arguments) => contents::list(arguments),
        Command::Extract(arguments) => contents::extract(arguments),
        Command::Restore(options) => restore::run(dir, options),
        Command::Resume(options) => resume::run(dir, options),
        Command::Fetch(options) => fetch(options),
        Command::TakeOver(at) => take_over::run(&at.api(dir)?),
    }
}

fn path(end: &str) -> String {
    format!("{}{end}", wire::PATH)
}

fn give_key(api: &Api, SetKeyArgs { file, replace, .. }: &SetKeyArgs) -> anyhow::Result<()> {
    let held = api.read(&path(wire::KEY))?;
    let own = file.exists().then(|| source::read_key(file)).transpose()?;
    let is_same = |held: &str| own.as_ref().is_some_and(|own| own.fingerprint() == held);
    if let Some(held) = held["fingerprint"].as_str().filter(|held| !is_same(held) && !replace) {
        anyhow::bail!(
            "the cluster already has the backup key {held}; pass --replace to use this key for future backups"
        );
    }
    let key = match own {
        Some(key) => key,
        None => {
            let key = Key::new(secret::random()?);
            secret::write(file, &key.text())?;
            std::fs::File::open(file)?.sync_all()?;
            key
        }
    };
    api::json(&api.request("PUT", &path(wire::KEY), "text/plain", key.text().as_bytes())?)?;
    let (fingerprint, file) = (key.fingerprint(), file.display());
    let words = format!(
        "The backup key is {fingerprint}. Store {file} outside the cluster: backups cannot be read without it."
    );
    output::print_result(&json!({"fingerprint": fingerprint}), words)
}

fn save(api: &Api, SaveArgs { file, key, .. }: &SaveArgs) -> anyhow::Result<()> {
    let key = key.read()?;
    if let Some(held) = api.read(&path(wire::KEY))?["fingerprint"].as_str() {
        anyhow::ensure!(
            held == key.fingerprint(),
            "the key file does not match the cluster's backup key {held}"
        );
    }
    keep(file, &key, |to| match api.follow(&path(wire::ARCHIVE))? {
        Ok(stream) => progress::during("taking the backup", || stream.copy_to(to)),
        Err(refusal) => api::text(&refusal).map(drop),
    })
}

fn fetch(FetchArgs { file, from, key }: &FetchArgs) -> anyhow::Result<()> {
    let key = key.read()?;
    keep(file, &key, |to| {
        let mut worker = TcpStream::connect_timeout(from, WORKER_TIMEOUT).map_err(|error| {
            ExitReason::Unreachable.because(format!(
                "cannot fetch a backup from {from} ({error}): check that it is a worker"
            ))
        })?;
        worker.set_read_timeout(Some(WORKER_TIMEOUT))?;
        worker.write_all(&key.ticket())?;
        // The limit exceeds any real store, and stops an endless response.
        let bytes = progress::during("fetching the backup", || {
            std::io::copy(&mut worker.take(16 << 30), to)
        })?;
        anyhow::ensure!(bytes > 0, "{from} has no backup for this key");
        Ok(())
    })
}

/// Verifies the downloaded backup, and only then renames it over the destination.
fn keep(
    file: &Path,
    key: &Key,
    write: impl FnOnce(&mut std::fs::File) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let folder = file.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut new =
        tempfile::NamedTempFile::new_in(folder).with_context(|| folder.display().to_string())?;
    write(new.as_file_mut())?;
    new.as_file().sync_all()?;
    let root = check(Reader { key, storage: &Archive::open(new.reopen()?)? }, None)?;
    new.persist(file).with_context(|| file.display().to_string())?;
    std::fs::File::open(folder)?.sync_all()?;
    tell(&root)
}

fn check(reader: Reader<'_>, name: Option<&str>) -> anyhow::Result<BackupManifest> {
    let rehearse = async {
        let root = reader.root(name).await?;
        reader.rehearse(&root).await?;
        anyhow::Ok(root)
    };
    let runtime = runtime()?;
    progress::during("checking the backup", || runtime.block_on(rehearse))
}

/// Prints a backup's summary, and then fails if a volume is missing from it.
fn tell(root: &BackupManifest) -> anyhow::Result<()> {
    let (object, words) = described(root);
    output::print_result(&object, format!("{words}; it can be restored"))?;
    if root.failed.is_empty() {
        return Ok(());
    }
    let lines: Vec<String> =
        root.failed.iter().map(|(_, why)| format!("\n  {}", output::sanitize(why))).collect();
    Err(ExitReason::Trouble
        .because(format!("the volumes of these claims could not be read:{}", lines.concat())))
}

fn described(root: &BackupManifest) -> (Value, String) {
    let BackupManifest { records, volumes, failed, .. } = root;
    let volume = |it: &podium_backup::format::Volume| json!({"handle": it.handle, "node": it.node, "bytes": it.bytes, "taken": it.taken});
    let object = json!({
        "name": root.name(), "records": records, "volumes": volumes.iter().map(volume).collect::<Vec<_>>(),
        "failed": failed.iter().map(|(handle, why)| json!({"handle": handle, "why": why})).collect::<Vec<_>>(),
    });
    let lacking =
        if failed.is_empty() { String::new() } else { format!(", failed: {}", failed.len()) };
    (object, format!("{}  records: {records}, volumes: {}{lacking}", root.name(), volumes.len()))
}

fn show(source: &Source) -> anyhow::Result<()> {
    let (key, shelf) = source.open()?;
    let (reader, runtime) = (Reader { key: &key, storage: &*shelf }, runtime()?);
    let mut names = runtime.block_on(reader.names())?;
    names.retain(|name| source.backup.as_ref().is_none_or(|wanted| wanted == name));
    if names.is_empty() {
        return Err(ExitReason::NotFound
            .because(format!("no backup found for the key {}", key.fingerprint())));
    }
    let one = |name: &String| match runtime.block_on(reader.root(Some(name))) {
        Ok(root) => described(&root),
        Err(error) => {
            (json!({"name": name, "error": error.to_string()}), format!("{name}  {error}"))
        }
    };
    let (backups, lines): (Vec<Value>, Vec<String>) = names.iter().map(one).unzip();
    output::print_result(&json!({"backups": backups}), lines.join("\n"))
}

fn now(api: &Api) -> anyhow::Result<()> {
    let requested = json!({"spec": {"requested": jiff::Timestamp::now().to_string()}});
    let plan = api.send("PATCH", PLAN, &requested).map_err(|error| match ExitReason::of(&error) {
ExitReason::NotFound => ExitReason::NotFound.because("the cluster has no BackupPlan: create one, or back up to a file with `podium backup save FILE`"),
_ => error,
})?;
    anyhow::ensure!(plan["spec"]["suspend"] != true, "the BackupPlan is suspended (spec.suspend)");
    let generation = plan["metadata"]["generation"].as_i64();
    let look = || {
        let plan = api.read(PLAN)?;
        let is_new = |it: &&Value| it["observedGeneration"].as_i64() >= generation;
        let said: Vec<Value> =
            list(&plan, "/status/conditions").iter().filter(is_new).cloned().collect();
        let wanted =
            match (plan["spec"]["s3"].is_null(), plan["status"]["backup"]["succeeded"].is_null()) {
                (true, _) => 1,
                // There is no backup to verify.
                (false, true) => CONDITIONS.len() - 1,
                (false, false) => CONDITIONS.len(),
            };
        Ok((said.len() >= wanted).then_some(said))
    };
    let said = progress::during("running the BackupPlan", || {
        progress::until(BACKUP_TIMEOUT, PAUSE, look)
    })?
    .ok_or_else(|| {
        ExitReason::Late.because(
            "timed out waiting for the backup; check its progress with `kubectl get backupplan`",
        )
    })?;
    let line = |it: &Value| {
        format!("{:12}{:7}{}", text(it, "/type"), text(it, "/status"), text(it, "/message"))
    };
    output::print_result(
        &json!({"conditions": said}),
        said.iter().map(line).collect::<Vec<_>>().join("\n"),
    )?;
    match said.iter().find(|it| it["status"] != "True") {
        Some(wrong) => {
            Err(ExitReason::Trouble
                .because(format!("the BackupPlan is not {}", text(wrong, "/type"))))
        }
        None => Ok(()),
    }
}
