//! `podium why` checks for cluster backups and restores. Reports backup problems from the status of the BackupPlan
//! object, and restores that have not finished.

use podium_remedy::{Remedy, remedy};
use podium_types::kind::resources;
use podium_types::kinds::batch::cron_job::Schedule;
use podium_types::kinds::podium::backup_plan::{CLUSTER, CONDITIONS, RESTORE_KEY, SOURCE};
use podium_types::{namespace, restore_hold};
use podium_views::RestoreRecord;
use serde_json::Value;

use crate::Reason;
use crate::namespace::ObjectCache;
use crate::objects::{BackupPlan, into_view};
use crate::trouble::{Finding, ObjectRef, Severity, Trouble, quote, shell_safe};

const RUN_SECONDS_MAX: i64 = 6 * 3600;
const RETRY: &str = "Fix the cause, then run `podium backup now`";
/// For each of [`CONDITIONS`]: the reason, summary and remedy to report when it is false.
const FAILURES: [(Reason, &str, &str); 4] = [
    (Reason::BackupFailed, "The last backup failed or is incomplete", RETRY),
    (
        Reason::RehearsalFailed,
        "The latest backup cannot be restored",
        "Run `podium backup now`, which uploads the damaged data again and repeats the restore test",
    ),
    (
        Reason::BackupFailed,
        "Not all workers have a recent copy of the cluster state",
        "Bring the workers back online, then run `podium backup now`",
    ),
    (
        Reason::BackupFailed,
        "Old backups are not being deleted",
        "Fix the cause, then run `podium backup prune`",
    ),
];

/// Returns the most severe backup or restore diagnosis, even if there is no BackupPlan.
pub(crate) fn diagnose(cache: &ObjectCache<'_>) -> Trouble {
    let subject = ObjectRef::new("BackupPlan", "", CLUSTER);
    if let Some(trouble) = check_restore(cache, &subject) {
        return trouble;
    }
    let Some(plan) = cache.get(resources::BACKUP_PLANS, "", CLUSTER).map(BackupPlan::from) else {
        return subject.report_healthy_as("No backups are scheduled.");
    };
    if plan.spec.suspend {
        let next = "Set spec.suspend to false once no other cluster writes to the same prefix in the bucket";
        return Finding::new(Reason::Paused, "the BackupPlan is suspended", next)
            .into_trouble(&subject, "No backups are taken");
    }
    let progress = plan.status.progress.as_ref();
    if let Some(progress) = progress
        && !progress.error.is_empty()
    {
        let next = "Check the bucket and the network; the task continues once it responds, and `podium \
            backup cancel` stops it";
        let summary = format!("The {} is waiting for the bucket", shell_safe(&progress.task));
        return Finding::new(Reason::BackupFailed, quote(&progress.error), next)
            .into_trouble(&subject, &summary);
    }
    for (kind, (reason, summary, next)) in CONDITIONS.into_iter().zip(FAILURES) {
        let condition = plan.status.conditions.get(kind);
        if condition.is_false() {
            let finding = Finding::new(reason, quote(&condition.message), next);
            return finding.since(condition.transition_time()).into_trouble(&subject, summary);
        }
    }
    if let Some(finding) = check_age(cache, &plan) {
        return finding.into_trouble(&subject, "The latest backup is old");
    }
    if let Some(first) = plan.status.damaged.first() {
        let because = format!(
            "data that these backups need is missing or corrupt: {}",
            quote(&plan.status.damaged.join(", "))
        );
        let next = remedy!(
            "`podium backup check {SOURCE} --backup {first}` shows which of its volumes are affected. To discard it, run `podium \
             backup delete {SOURCE} --backup {first}`, and then `podium backup prune`",
            SOURCE,
            first = shell_safe(first)
        );
        return Finding::new(Reason::RehearsalFailed, because, next)
            .into_trouble(&subject, "Older backups cannot be restored");
    }
    if let Some(finding) = check_rehearsal(&plan) {
        return finding.into_trouble(&subject, "The latest backup has not been verified");
    }
    match progress.and_then(|progress| progress.message.as_ref()) {
        Some(message) => subject.report_healthy(&format!("is running its {}", quote(message))),
        None => subject.report_healthy("is active"),
    }
}

/// Returns the argument that names the cluster's backups. Only the user knows the name of a file.
pub(crate) fn find_source(cache: &ObjectCache<'_>) -> podium_remedy::Value {
    let plan = cache.get(resources::BACKUP_PLANS, "", CLUSTER).map(BackupPlan::from);
    let has_bucket = plan.is_some_and(|plan| plan.spec.s3.is_some());
    podium_remedy::Value::or_placeholder(has_bucket.then_some(SOURCE), "BACKUP")
}

/// Returns the advice for the volumes of machines that may be gone for good.
pub(crate) fn advise_restore(cache: &ObjectCache<'_>, machines: &[&str]) -> Remedy {
    remedy!(
        "to start the applications elsewhere and lose the writes since the backup, run `podium backup restore {source} \
         --lost-machine {machines}`",
        source = find_source(cache),
        machines = machines.join(",")
    )
}

/// Reports a restore that has not finished, or a restored cluster that has not taken over from the original.
fn check_restore(cache: &ObjectCache<'_>, subject: &ObjectRef) -> Option<Trouble> {
    let stored = cache.context.state.get(RESTORE_KEY);
    let record = stored.and_then(|bytes| serde_json::from_slice::<Value>(bytes).ok());
    if let Some(restore) = record.map(into_view::<RestoreRecord>)
        && restore.phase != "Done"
    {
        let because = format!("the restore of {} has not finished", shell_safe(&restore.backup));
        let next = "Wait for the restore, or repeat its command if it was interrupted";
        let finding =
            Finding::new(Reason::Restoring, because, next).with_severity(Severity::Critical);
        return Some(finding.into_trouble(subject, "No controllers are running"));
    }
    let system_namespace = cache.get(resources::NAMESPACES, "", namespace::SYSTEM)?;
    if !restore_hold::is_held(&system_namespace) {
        return None;
    }
    let next = "Stop the original cluster, then run `podium backup take-over`";
    let finding = Finding::new(Reason::Paused, "the cluster is on hold after a restore", next);
    Some(finding.into_trouble(
        subject,
        "NFS and CSI volumes are not mounted, and address pools are not announced",
    ))
}

/// Reports a rehearsal that ended without a result.
fn check_rehearsal(plan: &BackupPlan) -> Option<Finding> {
    let rehearsed = plan.status.conditions.get(CONDITIONS[1]);
    rehearsed
        .is_unknown()
        .then(|| Finding::new(Reason::RehearsalFailed, quote(&rehearsed.message), RETRY))
}

/// Reports a backup that was due more than [`RUN_SECONDS_MAX`] ago. No condition shows that if the run hangs or never
/// starts.
fn check_age(cache: &ObjectCache<'_>, plan: &BackupPlan) -> Option<Finding> {
    // Without a bucket, no backup is due.
    plan.spec.s3?;
    let schedule = Schedule::parse(&plan.spec.schedule, plan.spec.time_zone.as_deref()).ok()?;
    let last_success = plan.status.backup.succeeded.get().or(plan.creation_timestamp())?;
    let due = schedule.next(last_success)?;
    if cache.is_within(RUN_SECONDS_MAX, Some(due)) {
        return None;
    }
    let because = format!("the one due at {due:.0} has not finished");
    let next = if plan.status.progress.is_some() {
        "Wait for the running task; `kubectl get backupplan` shows its progress"
    } else {
        "The leader starts it by itself; if it does not, check the voters with `podium why voters`"
    };
    Some(Finding::new(Reason::BackupOverdue, because, next).since(Some(due)))
}
