//! The cluster's backups, as the leader has said in the BackupPlan; and a restore that was not brought to its end.

use podium_types::kind::resources;
use podium_types::kinds::podium::backup_plan::{CLUSTER, CONDITIONS, RESTORE_KEY};
use podium_types::{namespace, restore_hold};
use serde_json::Value;

use crate::Reason;
use crate::namespace::ObjectCache;
use crate::summary::{changed, condition, text};
use crate::trouble::{Finding, ObjectRef, Severity, Trouble, quote, word};

/// For each of [`CONDITIONS`]: what follows from its being false, and what to do.
const FAILURES: [(Reason, &str, &str); 3] = [
    (
        Reason::BackupFailed,
        "The last backup has not done all that it should",
        "Mend that, and then `podium backup now`",
    ),
    (
        Reason::RehearsalFailed,
        "The latest backup cannot be restored",
        "`podium backup now` writes everything anew, and rehearses again",
    ),
    (
        Reason::BackupFailed,
        "Not all workers have a recent copy of the state",
        "Bring them back, and then `podium backup now`",
    ),
];

/// The worst that is to be said, also if there is no plan.
pub(crate) fn plan(inquiry: &ObjectCache<'_>) -> Trouble {
    let about = ObjectRef::new("BackupPlan", "", CLUSTER);
    let mark = inquiry.look.state.get(RESTORE_KEY).and_then(|it| serde_json::from_slice(it).ok());
    if let Some(mark) = mark.filter(|it: &Value| it["phase"] != "Done") {
        let because = format!("the restore of {} is not done", word(text(&mark, &["backup"])));
        let finding =
            Finding::new(Reason::Restoring, because, "Wait for `podium restore`, or run it again");
        return finding.with(Severity::Critical).told(&about, "No controller runs");
    }
    let system = inquiry.get(resources::NAMESPACES, "", namespace::SYSTEM);
    if system.is_some_and(|it| restore_hold::is_held(&it)) {
        let next = "Stop the original cluster, then run `podium backup take-over`";
        return Finding::new(Reason::Paused, "the cluster is on hold after a restore", next).told(
            &about,
            "NFS and CSI volumes are not mounted, and address pools are not announced",
        );
    }
    let Some(plan) = inquiry.get(resources::BACKUP_PLANS, "", CLUSTER) else {
        return Trouble { cause: "No backups are planned.".to_owned(), ..about.fine("") };
    };
    if plan["spec"]["suspend"] == true {
        let next =
            "Set spec.suspend to false, once no other cluster writes to its folder of the bucket";
        return Finding::new(Reason::Paused, "the plan is suspended", next)
            .told(&about, "No backups are taken");
    }
    let failure = |(kind, (reason, what, next)): (&str, (Reason, &str, &str))| {
        let said = Some(condition(&plan, kind)).filter(|it| it["status"] == "False")?;
        Some(
            Finding::new(reason, quote(text(said, &["message"])), next)
                .since(changed(said))
                .told(&about, what),
        )
    };
    CONDITIONS
        .into_iter()
        .zip(FAILURES)
        .find_map(failure)
        .unwrap_or_else(|| about.fine("is followed"))
}
