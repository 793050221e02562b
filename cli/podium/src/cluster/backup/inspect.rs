//! `podium backup list`, `check`, `pin` and `delete`, and the reports of volumes that a backup lacks.

use std::path::Path;

use anyhow::{bail, ensure};
use clap::Args;
use podium_backup::format::{BackupManifest, Provenance};
use podium_backup::gaps::{self, Claims, Gap, Machines, OtherStorage};
use podium_backup::protection::{self, Protection, list_roots};
use podium_backup::{BackupError, Reader, delete_backup, series};
use podium_client::exit::ExitReason;
use podium_remedy::remedy;
use serde_json::{Value, json};

use super::latest::{self, Location, Purpose};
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
    claims: Claims,
    machines: Machines,
}

/// Fails if the backup is damaged. In a `bucket`, the damage is marked, so that no later backup shares it.
pub(super) fn check(
    reader: Reader<'_>,
    name: Option<&str>,
    location: Location<'_>,
) -> anyhow::Result<Checked> {
    let bucket = location.bucket;
    let runtime = runtime()?;
    let root = latest::read_root(reader, location, &runtime, name, &Purpose::Read)?;
    let report =
        progress::during("checking the backup", || runtime.block_on(reader.verify(&root, 0)))?;
    if report.damage.is_empty() {
        return Ok(Checked { root, claims: report.claims, machines: report.machines });
    }
    let mut lines = vec![format!(
        "the backup {} is damaged:\n  {}",
        root.name(),
        report.describe_damage().join("\n  ")
    )];
    let mut others = progress::during("checking the other backups", || {
        runtime.block_on(reader.list_affected(&report))
    })?;
    others.retain(|other| *other != root.name());
    if !others.is_empty() {
        lines.push(format!("These backups are damaged too: {}.", others.join(", ")));
    }
    if let Some(bucket) = bucket {
        // If the credentials are read-only, the rehearsal of that command marks the damage, and starts another backup.
        drop(runtime.block_on(report.mark_damaged_packs(bucket)));
        lines.push("Run `podium backup now`, which uploads the damaged data again.".to_owned());
    }
    bail!(lines.join("\n"))
}

impl Checked {
    pub(super) fn is_complete(&self) -> bool {
        self.root.failed.is_empty()
    }

    /// Prints the summary, and then fails if a volume is missing or stale.
    pub(super) fn print(&self) -> anyhow::Result<()> {
        let gaps = gaps::list(&self.root);
        let (mut object, summary) = describe(&self.root);
        let mut omissions = describe_omissions(&self.root, &self.claims, &mut object);
        let without_config = self.machines.list_without_config();
        object["machinesWithoutConfig"] = json!(without_config);
        if !without_config.is_empty() {
            omissions.push_str("\nThe configs of these machines are not included: ");
            omissions.push_str(&without_config.join(", "));
        }
        let verdict = if gaps.is_empty() { "it can be restored" } else { "it is incomplete" };
        output::print_result(&object, format!("{summary}; {verdict}{omissions}"))?;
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

/// Returns one line for each kind of claims whose data a backup never has, and adds them to `result`.
pub(super) fn describe_omissions(
    root: &BackupManifest,
    claims: &Claims,
    result: &mut Value,
) -> String {
    let excluded = claims.list_excluded(root);
    result["excluded"] = json!(excluded);
    result["otherStorage"] = json!(claims.others);
    let lists = [
        ("Excluded, and Lost after a restore", excluded.join(", ")),
        (
            "Not included, because they are directories of machines; their pods wait after a restore",
            claims.list_on(OtherStorage::Directory).join(", "),
        ),
        (
            "Not included, because they are on NFS or CSI storage",
            claims.list_on(OtherStorage::External).join(", "),
        ),
    ];
    let lines = lists.iter().filter(|(_, names)| !names.is_empty());
    lines.map(|(heading, names)| format!("\n{heading}: {names}")).collect()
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
pub(super) fn list(dir: &Path, source: &Source) -> anyhow::Result<()> {
    let storage = source.open(dir)?;
    let reader = storage.reader();
    let runtime = runtime()?;
    let mut names = runtime.block_on(reader.names())?;
    names.retain(|name| source.backup.as_ref().is_none_or(|selected| selected == name));
    if names.is_empty() {
        return Err(ExitReason::NotFound.because(match &source.backup {
            Some(name) => format!("the source has no backup {name}"),
            None => {
                format!("{}; it has no directory {}", BackupError::Empty, storage.key.fingerprint())
            }
        }));
    }
    let roots = runtime.block_on(list_roots(reader.storage))?;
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
                let is_pinned = roots
                    .iter()
                    .any(|it| it.backup == *name && it.protection == Some(Protection::Pin));
                backup["pinned"] = json!(is_pinned);
                if is_pinned {
                    summary.push_str(", pinned");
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

/// Pins or unpins the named backup, or else the latest.
pub(super) fn set_pin(dir: &Path, source: &Source, is_pinned: bool) -> anyhow::Result<()> {
    let storage = source.open(dir)?;
    let bucket = storage.require_bucket()?;
    let runtime = runtime()?;
    let purpose = Purpose::read_from(dir, source)?;
    let name = latest::read_root(
        storage.reader(),
        storage.locate(),
        &runtime,
        source.backup.as_deref(),
        &purpose,
    )?
    .name();
    let summary = if is_pinned {
        runtime.block_on(protection::protect(&storage.key, bucket, &name, Protection::Pin))?;
        remedy!(
            "Pinned {name}. It stays until `podium backup unpin {source} --backup {name}`, with the same options.",
            name,
            source = source.argument()
        )
        .to_string()
    } else {
        let roots = runtime.block_on(list_roots(bucket))?;
        let has_pin = roots
            .iter()
            .any(|root| root.backup == name && root.protection == Some(Protection::Pin));
        ensure!(
            has_pin,
            remedy!(
                "{name} is not pinned; `podium backup list {source}` shows those that are",
                name,
                source = source.argument()
            )
        );
        runtime.block_on(protection::release(&storage.key, bucket, &name, Protection::Pin))?;
        format!("Unpinned {name}. It expires like the others.")
    };
    output::print_result(&json!({"backup": name, "pinned": is_pinned}), summary)
}

/// Deletes one backup from a bucket, after confirmation.
pub(super) fn delete(
    dir: &Path,
    DeleteArgs { source, confirmation }: &DeleteArgs,
) -> anyhow::Result<()> {
    let name = source
        .backup
        .as_ref()
        .ok_or_else(|| ExitReason::Usage.because("name the backup to delete with --backup"))?;
    let storage = source.open(dir)?;
    let bucket = storage.require_bucket()?;
    let runtime = runtime()?;
    let backups = runtime.block_on(storage.reader().list())?;
    if backups.iter().all(|backup| backup.name != *name) {
        return Err(ExitReason::NotFound.because(format!("the bucket has no backup {name}")));
    }
    let roots = runtime.block_on(list_roots(bucket))?;
    let protections: Vec<Protection> =
        roots.iter().filter(|it| it.backup == *name).filter_map(|it| it.protection).collect();
    ensure!(
        !protections.contains(&Protection::Pin),
        remedy!(
            "{name} is pinned; first run `podium backup unpin {source} --backup {name}` with the same options",
            name,
            source = source.argument()
        )
    );
    progress::note(format!(
        "The backup {name} will be lost. {} other backups remain.",
        backups.len() - 1
    ));
    if protections.iter().any(|hold| hold.applies_at(jiff::Timestamp::now())) {
        progress::note("A restore of it is running, or has not succeeded.");
    }
    if !source.is_plan()
        && series::list(&backups, None).last().is_some_and(|newest| newest.latest == *name)
    {
        progress::note(
            "It is the latest. Run `podium backup now` afterwards, so that the BackupPlan has one again.",
        );
    }
    confirmation.require("Delete it?")?;
    for hold in protections {
        runtime.block_on(protection::release(&storage.key, bucket, name, hold))?;
    }
    runtime.block_on(delete_backup(bucket, name))?;
    if source.is_plan() && super::jobs::replace_latest(&source.cluster.api(dir)?, name)? {
        progress::note("It was the latest, so the BackupPlan takes a new one.");
    }
    output::print_result(&json!({"deleted": name}), format!("Deleted {name}."))
}
