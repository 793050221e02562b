//! `podium why` checks for cluster backups and restores. Reports backup problems from the status of the BackupPlan object, and restores
//! that have not finished.

use podium_types::kind::resources;
use podium_types::kinds::batch::cron_job::Schedule;
use podium_types::kinds::podium::backup_plan::{CLUSTER, CONDITIONS, RESTORE_KEY};
use podium_types::time::time_of;
use podium_types::{namespace, restore_hold};
use serde_json::Value;

use crate::Reason;
use crate::namespace::ObjectCache;
use crate::summary::{condition, text, transition_time};
use crate::trouble::{Finding, ObjectRef, Severity, Trouble, quote, shell_safe};

const RUN_SECONDS_MAX: i64 = 6 * 3600;
/// For each of [`CONDITIONS`]: the reason, summary and remedy to report when it is false.
const FAILURES: [(Reason, &str, &str); 4] = [
    (
        Reason::BackupFailed,
        "The last backup failed or is incomplete",
        "Fix the cause, then run `podium backup now`",
    ),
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
pub(crate) fn plan(cache: &ObjectCache<'_>) -> Trouble {
    let about = ObjectRef::new("BackupPlan", "", CLUSTER);
    let mark = cache.context.state.get(RESTORE_KEY).and_then(|it| serde_json::from_slice(it).ok());
    if let Some(mark) = mark.filter(|it: &Value| it["phase"] != "Done") {
        let because =
            format!("the restore of {} has not finished", shell_safe(text(&mark, &["backup"])));
        let finding = Finding::new(
            Reason::Restoring,
            because,
            "Wait for `podium backup restore`, or run it again",
        );
        return finding.with(Severity::Critical).into_trouble(&about, "No controllers are running");
    }
    let system = cache.get(resources::NAMESPACES, "", namespace::SYSTEM);
    if system.is_some_and(|it| restore_hold::is_held(&it)) {
        let next = "Stop the original cluster, then run `podium backup take-over`";
        return Finding::new(Reason::Paused, "the cluster is on hold after a restore", next)
            .into_trouble(
                &about,
                "NFS and CSI volumes are not mounted, and address pools are not announced",
            );
    }
    let Some(plan) = cache.get(resources::BACKUP_PLANS, "", CLUSTER) else {
        return Trouble { cause: "No backups are scheduled.".to_owned(), ..about.fine("") };
    };
    if plan["spec"]["suspend"] == true {
        let next = "Set spec.suspend to false once no other cluster writes to the same prefix in the bucket";
        return Finding::new(Reason::Paused, "the BackupPlan is suspended", next)
            .into_trouble(&about, "No backups are taken");
    }
    let failure = |(kind, (reason, what, next)): (&str, (Reason, &str, &str))| {
        let failed = Some(condition(&plan, kind)).filter(|it| it["status"] == "False")?;
        Some(
            Finding::new(reason, quote(text(failed, &["message"])), next)
                .since(transition_time(failed))
                .into_trouble(&about, what),
        )
    };
    let progress = &plan["status"]["progress"];
    if !text(progress, &["error"]).is_empty() {
        let next = "Check the bucket and the network; the task continues once it responds, and `podium backup cancel` stops it";
        let summary =
            format!("The {} is waiting for the bucket", shell_safe(text(progress, &["task"])));
        return Finding::new(Reason::BackupFailed, quote(text(progress, &["error"])), next)
            .into_trouble(&about, &summary);
    }
    CONDITIONS
        .into_iter()
        .zip(FAILURES)
        .find_map(failure)
        .or_else(|| {
            check_age(cache, &plan)
                .map(|finding| finding.into_trouble(&about, "The latest backup is old"))
        })
        .or_else(|| {
            check_rehearsal(&plan).map(|finding| {
                finding.into_trouble(&about, "The latest backup has not been verified")
            })
        })
        .unwrap_or_else(|| match progress["message"].as_str() {
            Some(message) => about.fine(&format!("is running its {}", quote(message))),
            None => about.fine("is active"),
        })
}

/// Reports a rehearsal that ended without a result.
fn check_rehearsal(plan: &Value) -> Option<Finding> {
    let rehearsed = condition(plan, CONDITIONS[1]);
    let next = "Fix the cause, then run `podium backup now`";
    (rehearsed["status"] == "Unknown")
        .then(|| Finding::new(Reason::RehearsalFailed, quote(text(rehearsed, &["message"])), next))
}

/// Reports a backup that was due more than [`RUN_SECONDS_MAX`] ago. No condition shows that if the run hangs or never starts.
fn check_age(cache: &ObjectCache<'_>, plan: &Value) -> Option<Finding> {
    plan["spec"].get("s3")?;
    let schedule =
        Schedule::parse(text(plan, &["spec", "schedule"]), plan["spec"]["timeZone"].as_str())
            .ok()?;
    let last = time_of(&plan["status"]["backup"]["succeeded"])
        .or(podium_types::object::creation_timestamp(plan))?;
    let due = schedule.next(last)?;
    let finding = Finding::new(
        Reason::BackupOverdue,
        format!("the one due at {due:.0} has not finished"),
        if plan["status"]["progress"].is_object() {
            "Wait for the running task; `kubectl get backupplan` shows its progress"
        } else {
            "Run `podium backup now`"
        },
    );
    (!cache.is_within(RUN_SECONDS_MAX, Some(due))).then(|| finding.since(Some(due)))
}
