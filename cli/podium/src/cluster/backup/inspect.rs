//! `podium backup list`, `check` and `delete`, and the reports of volumes that a backup lacks.

use anyhow::ensure;
use clap::Args;
use podium_backup::format::{BackupManifest, Provenance};
use podium_backup::gaps::{self, Gap};
use podium_backup::{Reader, delete_backup, series};
use podium_client::exit::ExitReason;
use serde_json::{Value, json};

use super::latest::{self, Purpose};
use super::source::{Source, runtime};
use crate::confirm::Confirmation;
use crate::{output, progress};

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// A backup without damage.
pub(super) struct Checked {
    root: BackupManifest,
    excluded: Vec<String>,
}

pub(super) fn check(reader: Reader<'_>, name: Option<&str>) -> anyhow::Result<Checked> {
    let runtime = runtime()?;
    let root = latest::read_root(reader, &runtime, name, &Purpose::Read)?;
    let report =
        progress::during("checking the backup", || runtime.block_on(reader.verify(&root, 0)))?;
    ensure!(
        report.damage.is_empty(),
        "the backup {} is damaged:\n  {}\nIn a bucket, new backups share the damage until a rehearsal finds it: run `podium backup now` twice.",
        root.name(),
        report.describe_damage().join("\n  ")
    );
    Ok(Checked { excluded: report.claims.list_excluded(&root), root })
}

impl Checked {
    pub(super) fn is_complete(&self) -> bool {
        self.root.failed.is_empty()
    }

    /// Prints the summary, and then fails if a volume is missing or stale.
    pub(super) fn print(&self) -> anyhow::Result<()> {
        let gaps = gaps::list(&self.root);
        let (mut object, summary) = describe(&self.root);
        object["excluded"] = json!(self.excluded);
        let verdict = if gaps.is_empty() { "it can be restored" } else { "it is incomplete" };
        output::print_result(
            &object,
            format!("{summary}; {verdict}{}", format_excluded(&self.excluded)),
        )?;
        if gaps.is_empty() {
            return Ok(());
        }
        Err(ExitReason::Trouble.because(format!(
            "the volumes of these claims could not be read:{}",
            format_gaps(&gaps)
        )))
    }
}

/// Formats one indented line for each gap.
pub(super) fn format_gaps(gaps: &[Gap<'_>]) -> String {
    let format = |gap: &Gap<'_>| {
        format!("\n  {gap} ({}: {})", gap.handle, gap.cause.replace(char::is_control, " "))
    };
    gaps.iter().map(format).collect()
}

pub(super) fn format_excluded(claims: &[String]) -> String {
    if claims.is_empty() {
        String::new()
    } else {
        format!("\nExcluded, and Lost after a restore: {}", claims.join(", "))
    }
}

pub(super) fn encode_gaps(root: &BackupManifest) -> Value {
    let encode = |(gap, (_, why)): (Gap<'_>, &(String, String))| json!({"handle": gap.handle, "why": why, "claim": gap.claim, "carriedFrom": gap.carried_from});
    gaps::list(root).into_iter().zip(&root.failed).map(encode).collect()
}

/// Warns of each handle in `--without-volumes` that the backup does not have.
pub(super) fn warn_of_unknown(root: &BackupManifest, handles: &[String]) {
    let saved = root
        .volumes
        .iter()
        .map(|volume| &volume.handle)
        .chain(root.failed.iter().map(|(handle, _)| handle));
    for handle in handles.iter().filter(|handle| saved.clone().all(|saved| saved != *handle)) {
        progress::note(format!(
            "podium: warning: --without-volumes: the backup has no volume {handle}"
        ));
    }
}

/// Fails if the restore would start a pod on data from an older backup, unless that is allowed.
pub(super) fn check_stale(mut gaps: Vec<Gap<'_>>, is_allowed: bool) -> anyhow::Result<()> {
    gaps.retain(|gap| gap.carried_from.is_some());
    if gaps.is_empty() {
        return Ok(());
    }
    let problem = format!("the backup has only older data of these volumes:{}", format_gaps(&gaps));
    if is_allowed {
        progress::note(format!("podium: warning: {problem}"));
        return Ok(());
    }
    let handles: Vec<&str> = gaps.iter().map(|gap| gap.handle).collect();
    Err(ExitReason::Trouble.because(format!(
        "{problem}\nPass --stale-volumes to use that data, or --without-volumes {}",
        handles.join(",")
    )))
}

/// Returns a backup's summary as JSON and as one line of text.
fn describe(root: &BackupManifest) -> (Value, String) {
    let BackupManifest { records, volumes, failed, .. } = root;
    let encoded: Value = volumes.iter().map(|volume| json!({"handle": volume.handle, "node": volume.node, "bytes": volume.bytes, "taken": volume.taken})).collect();
    let object = json!({"name": root.name(), "records": records, "volumes": encoded, "failed": encode_gaps(root)});
    let failed =
        if failed.is_empty() { String::new() } else { format!(", failed: {}", failed.len()) };
    (object, format!("{}  records: {records}, volumes: {}{failed}", root.name(), volumes.len()))
}

/// Prints a summary of each backup, and then fails if any cannot be read.
pub(super) fn list(source: &Source) -> anyhow::Result<()> {
    let (key, storage) = source.open()?;
    let reader = Reader { key: &key, storage: &*storage };
    let runtime = runtime()?;
    let mut names = runtime.block_on(reader.names())?;
    names.retain(|name| source.backup.as_ref().is_none_or(|selected| selected == name));
    if names.is_empty() {
        return Err(ExitReason::NotFound
            .because(format!("no backup found for the key {}", key.fingerprint())));
    }
    let mut backups = Vec::new();
    let mut lines = Vec::new();
    let mut unreadable = 0;
    for name in &names {
        let (backup, line) = match runtime.block_on(reader.root(Some(name))) {
            Ok(root) => {
                let (mut backup, mut summary) = describe(&root);
                if let Some(Provenance { cluster, trigger }) = &root.provenance {
                    backup["cluster"] = json!(cluster.uid);
                    backup["trigger"] = json!(trigger);
                    let trigger = backup["trigger"].as_str().unwrap_or_default();
                    summary = format!("{summary}, trigger: {trigger}, cluster: {:.8}", cluster.uid);
                }
                let line =
                    gaps::list(&root).iter().fold(summary, |line, gap| format!("{line}; {gap}"));
                (backup, line)
            }
            Err(error) => {
                unreadable += 1;
                (json!({"name": name, "error": error.to_string()}), format!("{name}  {error}"))
            }
        };
        backups.push(backup);
        lines.push(line);
    }
    output::print_result(&json!({"backups": backups}), lines.join("\n"))?;
    anyhow::ensure!(unreadable == 0, "{unreadable} backups cannot be read");
    Ok(())
}

/// Deletes one backup from a bucket, after confirmation.
pub(super) fn delete(DeleteArgs { source, confirmation }: &DeleteArgs) -> anyhow::Result<()> {
    let name = source
        .backup
        .as_ref()
        .ok_or_else(|| ExitReason::Usage.because("name the backup to delete with --backup"))?;
    let key = source.key.read()?;
    let bucket = source
        .open_bucket(&key)?
        .ok_or_else(|| ExitReason::Usage.because("the source must be s3://BUCKET/PREFIX"))?;
    let runtime = runtime()?;
    let backups = runtime.block_on(Reader { key: &key, storage: &bucket }.list())?;
    if backups.iter().all(|backup| backup.name != *name) {
        return Err(ExitReason::NotFound.because(format!("the bucket has no backup {name}")));
    }
    progress::note(format!(
        "The backup {name} will be lost. {} other backups remain.",
        backups.len() - 1
    ));
    if series::list(&backups, None).last().is_some_and(|newest| newest.latest == *name) {
        progress::note(
            "It is the latest. The BackupPlan reports it as restorable until you run `podium backup now`.",
        );
    }
    confirmation.require("Delete it?")?;
    runtime.block_on(delete_backup(&bucket, name))?;
    output::print_result(&json!({"deleted": name}), format!("Deleted {name}."))
}
