//! The schema of when the cluster is backed up, and where to.

use serde_json::{Value, json};

use super::{CONDITION, TIME, flag, kind, list, number, object, own, text};

/// By their short names.
pub(super) fn definitions() -> [(&'static str, Value); 5] {
    let plan = kind(
        "BackupPlan",
        "BackupPlan says when the cluster is backed up, and where to. It needs a key: `podium backup key`.",
        "cluster",
        [
            "When, and where to. After each change everything is done once.",
            "What has come of it. Read-only.",
        ],
    );
    let spec = json!({
        "schedule": text("When a backup goes to the bucket, as for a CronJob. Default: 0 3 * * *."),
        "rehearsalSchedule": text("When the latest backup is read whole, checked and thrown away. Default: 0 4 * * 0."),
        "workerSchedule": text("When every worker gets the state, encrypted. Default: @every 6h."),
        "timeZone": text("Of the schedules. Default: UTC."),
        "keep": number("int32", "How many backups stay in the bucket. Default: 14."),
        "suspend": flag("Whether nothing is begun. A restore sets it."),
        "requested": text("Any text: another one has everything done now."),
        "s3": own("BackupBucket", "Where backups go. Without it, only workers keep the state."),
    });
    let bucket = json!({
        "endpoint": text("https:// or http://, a host, and a port if need be."),
        "bucket": text("Its name. It has to be there."),
        "prefix": text("The folder in it. No two clusters with one key may have the same."),
        "region": text("Default: us-east-1."),
        "virtualHosted": flag("Whether the bucket is named in front of the host, and not in the path."),
        "secretName": text("A Secret in kube-system with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."),
        "caBundle": {
            "type": "string", "format": "byte",
            "description": "Who vouches for its certificate, in PEM, beside the machine's authorities.",
        },
    });
    let status = json!({
        "writing": flag("Whether a leader has begun to change the bucket, and has not said that it is done."),
        "latest": text("The name of the latest backup in the bucket."),
        "backup": own("BackupRun", "Of backups to the bucket."),
        "rehearsal": own("BackupRun", "Of rehearsals."),
        "workers": own("BackupRun", "Of the workers' copies."),
        "conditions": list(&json!({"$ref": CONDITION}), "BackedUp, Rehearsed and WorkersKeep."),
    });
    let run = json!({
        "tried": {"$ref": TIME, "description": "When the last attempt ended."},
        "succeeded": {"$ref": TIME, "description": "When the last one ended that has got to its end."},
        "generation": number("int64", "That of the plan, when the last attempt began."),
    });
    [
        ("BackupPlan", plan),
        ("BackupPlanSpec", object("BackupPlanSpec says when, and where to.", &spec)),
        ("BackupBucket", object("BackupBucket is a bucket of a server that speaks S3.", &bucket)),
        ("BackupPlanStatus", object("BackupPlanStatus is what the leader says.", &status)),
        ("BackupRun", object("BackupRun says when something was done last.", &run)),
    ]
}
