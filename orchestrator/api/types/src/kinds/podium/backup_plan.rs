//! BackupPlan (`podium.dev/v1`, cluster-scoped): the schedule, destination and results of cluster backups.
//!
//! It is a singleton named `cluster`. The key that encrypts the backups is not stored in it or in any other object.
//!
//! Scheduling is in `podium_backup::schedule`, and the backups themselves are in `podium_backup`.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::telemetry_export::check_receiver;
use crate::defaults::set_default;
use crate::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use crate::kinds::batch::cron_job::{Schedule, ScheduleError};
use crate::object::{at, child_mut, ensure_map, list_at};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource, SystemWrites};
use crate::table::{self, AGE, Column, NAME, age_cell, name, string};
use crate::validation::{Path, Report, text};
use crate::{GroupResource, names, quantity, time};

/// The API resource `backupplans.podium.dev`.
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "backupplans");

/// The name of the cluster's only BackupPlan.
pub const CLUSTER: &str = "cluster";
/// The argument of `podium backup` commands that stands for the bucket of the plan.
pub const SOURCE: &str = "backupplan/cluster";
/// The condition types of a BackupPlan. They report on the last backup to the bucket, on its restore test, on the
/// copies of the cluster state that workers keep, and on pruning.
pub const CONDITIONS: [&str; 4] = ["BackedUp", "Rehearsed", "WorkersKeep", "Pruned"];
/// The names of those tasks in the status and in metrics.
pub const TASKS: [&str; 4] = ["backup", "rehearsal", "workers", "prune"];
/// Annotations that run one task whenever their value changes.
pub const RUN_BACKUP: &str = "podium.dev/run-backup";
pub const RUN_PRUNE: &str = "podium.dev/run-prune";
/// The annotation that cancels the run with this [ID](BackupProgress::id).
pub const CANCEL: &str = "podium.dev/cancel";
/// The annotation of a claim whose value `false` excludes its volume from backups.
pub const BACKUP_ANNOTATION: &str = "podium.dev/backup";
/// The pod annotation with the command that runs before its volumes are captured, as a JSON array.
pub const PRE_BACKUP_HOOK: &str = "podium.dev/pre-backup";
/// The same for the command that runs afterwards.
pub const POST_BACKUP_HOOK: &str = "podium.dev/post-backup";
/// With less, concurrent requests would look stalled.
const LEAST_RATE: i64 = 64 << 10;
/// The store key that marks a running or finished restore. It is not an API object.
pub const RESTORE_KEY: &str = "/podium/restore";

/// The fields that are schedules, and their defaults.
const SCHEDULES: [(&str, &str); 3] = [
    ("schedule", "0 3 * * *"),
    ("rehearsalSchedule", "0 4 * * 0"),
    ("workerSchedule", "@every 6h"),
];

/// The cluster's backup configuration and status.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupPlan {
    pub metadata: ObjectMeta,
    pub spec: BackupPlanSpec,
    pub status: BackupPlanStatus,
}

/// The backup schedules and destination.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupPlanSpec {
    /// Schedule for backups to the bucket.
    pub schedule: String,
    /// Schedule for reading and verifying the latest backup.
    pub rehearsal_schedule: String,
    /// Schedule for copying the cluster state to the workers.
    pub worker_schedule: String,
    /// Time zone of all three schedules. Defaults to UTC.
    pub time_zone: Option<String>,
    /// Number of backups to retain in the bucket.
    pub keep: usize,
    /// Backups younger than this period are retained too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_for: Option<String>,
    /// The numbers of days, weeks and months whose last backup is retained too.
    pub keep_daily: usize,
    pub keep_weekly: usize,
    pub keep_monthly: usize,
    /// A quantity of bytes per second, or null.
    pub rate_limit: Value,
    /// Changing it runs all tasks.
    pub requested: String,
    /// Prevents new tasks from starting.
    pub suspend: bool,
    /// The destination bucket. If unset, only workers keep copies.
    pub s3: Option<BackupBucket>,
}

/// A bucket on an S3-compatible server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupBucket {
    /// The server's URL, such as `https://s3.eu-central-1.amazonaws.com`.
    pub endpoint: String,
    pub bucket: String,
    /// The key prefix in the bucket.
    pub prefix: String,
    /// The region used in request signatures.
    pub region: String,
    /// Whether to use virtual-hosted-style instead of path-style addressing.
    pub virtual_hosted: bool,
    /// The Secret in `kube-system` that holds the credentials.
    pub secret_name: String,
    /// The CA bundle for verifying the server: PEM, encoded in base64.
    pub ca_bundle: String,
}

/// The backup status reported by the leader.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupPlanStatus {
    /// Whether a leader has started modifying the bucket and has not reported completion.
    pub writing: bool,
    /// The name of the latest backup in the bucket.
    pub latest: String,
    /// The last backup to the bucket.
    pub backup: BackupRun,
    /// The last restore test.
    pub rehearsal: BackupRun,
    /// The last copy of the cluster state to the workers.
    pub workers: BackupRun,
    pub prune: BackupRun,
    /// The name of the last backup in which a rehearsal found no damage.
    pub verified: String,
    /// The machines that the last backup could not reach. It is repeated once when one of them returns.
    pub awaited_machines: Vec<String>,
    /// The retained backups whose data the last prune found missing or marked as damaged.
    pub damaged: Vec<String>,
    pub progress: Option<BackupProgress>,
    /// The plan's conditions, whose types are listed in [`CONDITIONS`].
    pub conditions: Vec<Value>,
}

/// The task that is running.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupProgress {
    /// It stays the same when another leader continues the run.
    pub id: String,
    /// One of [`TASKS`].
    pub task: String,
    pub started: Timestamp,
    pub message: String,
    /// The error of a request that is being retried, or empty.
    pub error: String,
}

/// The last run of a backup task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupRun {
    /// When the last attempt ended.
    pub tried: Option<Timestamp>,
    /// When the last successful attempt ended.
    pub succeeded: Option<Timestamp>,
    /// The plan's generation when the last attempt started.
    pub generation: i64,
    /// The request that the last attempt has answered.
    pub request: String,
}

impl BackupRun {
    /// Whether the last attempt failed to complete.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.tried != self.succeeded
    }
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        has_generation: true,
        system_writes: Some(SystemWrites::Exempt),
        ..ResourceDefinition::new(RESOURCE, "BackupPlan", BackupPlanRules)
    }
}

struct BackupPlanRules;

impl Rules for BackupPlanRules {
    fn set_defaults(&self, object: &mut Value) {
        let spec = child_mut(ensure_map(object), "spec");
        for (field, default) in SCHEDULES {
            set_default(spec, field, default);
        }
        set_default(spec, "keep", 14);
        if let Some(Value::Object(bucket)) = spec.get_mut("s3") {
            set_default(bucket, "region", "us-east-1");
        }
    }

    fn name_errors(&self, name: &str) -> Vec<String> {
        let reason = format!("the BackupPlan is a singleton and must be named {CLUSTER:?}");
        if name == CLUSTER { Vec::new() } else { vec![reason] }
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        for (field, _) in SCHEDULES {
            let schedule = text(spec, field);
            let is_new = old.is_none_or(|old| old["spec"][field] != schedule);
            match Schedule::parse(schedule, None) {
                Err(error) => report.invalid(&path.child(field), schedule, &error.to_string()),
                // A date that never comes is the only way to turn one of the other tasks off.
                Ok(times)
                    if field == "schedule"
                        && is_new
                        && times.next(Timestamp::UNIX_EPOCH).is_none() =>
                {
                    report.invalid(
                        &path.child(field),
                        schedule,
                        "names a date that does not exist",
                    );
                }
                Ok(_) => {}
            }
        }
        if let Err(error @ ScheduleError::Zone) =
            Schedule::parse(SCHEDULES[0].1, spec["timeZone"].as_str())
        {
            report.invalid(&path.child("timeZone"), text(spec, "timeZone"), &error.to_string());
        }
        if let Some(keep) = spec["keep"].as_i64().filter(|keep| *keep < 1) {
            report.invalid(&path.child("keep"), keep, "must be at least 1");
        }
        if let Some(period) =
            spec["keepFor"].as_str().filter(|period| time::parse_period(period).is_none())
        {
            report.invalid(&path.child("keepFor"), period, time::PERIOD_SYNTAX);
        }
        for field in ["keepDaily", "keepWeekly", "keepMonthly"] {
            if let Some(count) = spec[field].as_i64().filter(|count| *count < 0) {
                report.invalid(&path.child(field), count, "must be at least 0");
            }
        }
        if let Some(rate) =
            quantity::from_value(&spec["rateLimit"]).filter(|rate| rate.value() < LEAST_RATE)
        {
            report.invalid(
                &path.child("rateLimit"),
                rate.to_string().as_str(),
                "must be at least 64Ki (bytes per second)",
            );
        }
        if spec["s3"].is_object() {
            check_bucket(report, &path.child("s3"), &spec["s3"]);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Latest", "The latest backup in the bucket."),
            string("Backed-up", "Whether the last backup is complete."),
            string("Rehearsed", "Whether the last restore test succeeded."),
            string("Workers-keep", "Whether all workers have a copy of the cluster state."),
            AGE,
            string("Pruned", "Whether the last prune succeeded."),
            string("Progress", "The task that is running."),
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let conditions = list_at(object, &["status", "conditions"]);
        let status_cell = |kind: &str| {
            let condition = conditions.iter().find(|condition| condition["type"] == kind);
            table::text(condition.unwrap_or(&Value::Null), &["status"], "<none>")
        };
        let [backed_up, rehearsed, workers, pruned] = CONDITIONS.map(status_cell);
        let latest = table::text(object, &["status", "latest"], "<none>");
        let progress = table::text(object, &["status", "progress", "message"], "<none>");
        vec![
            name(object),
            latest,
            backed_up,
            rehearsed,
            workers,
            age_cell(object, now),
            pruned,
            progress,
        ]
    }
}

fn check_bucket(report: &mut Report, path: &Path<'_>, bucket: &Value) {
    check_receiver(report, path, bucket, &["https", "http"]);
    for field in ["bucket", "secretName"] {
        match text(bucket, field) {
            "" => report.required(&path.child(field), ""),
            _ => report.name(&path.child(field), &bucket[field], names::dns_subdomain),
        }
    }
    let prefix = text(bucket, "prefix");
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_/".contains(&byte);
    if !prefix.bytes().all(is_plain) {
        report.invalid(
            &path.child("prefix"),
            prefix,
            "may contain only letters, digits, '-', '_' and '/'",
        );
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::kinds::podium::identity_provider::tests::invalid_fields;

    #[test]
    fn backup_plan_validation_names_the_invalid_field() {
        let spec =
            json!({"s3": {"endpoint": "https://s3.example", "bucket": "b", "secretName": "s"}});
        let refused = |place, value| invalid_fields("BackupPlan", spec.clone(), place, value);
        assert_eq!(refused("timeZone", json!("Europe/Berlin")), [""; 0]);
        for (place, value) in [
            ("schedule", json!("daily")),
            ("workerSchedule", json!("@every 1s")),
            ("timeZone", json!("Moon")),
            ("keep", json!(0)),
            ("keepWeekly", json!(-1)),
            ("rateLimit", json!("10m")),
            ("s3.endpoint", json!("s3://b")),
            ("s3.bucket", json!("a/b")),
            ("s3.secretName", json!("")),
            ("s3.prefix", json!("../a")),
        ] {
            assert_eq!(refused(place, value), [format!("spec.{place}")]);
        }
    }
}
