//! BackupPlan, our own kind: `podium.dev/v1`, cluster-scoped. When the cluster is backed up and where to, and what has come of it.
//!
//! There is one, named `cluster`. The key of the backups is no part of it, nor of any other object.
//!
//! Deliberately elsewhere: what is due (`podium_backup::schedule`), and the backups themselves (`podium_backup`).

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::telemetry_export::check_receiver;
use crate::defaults::absent;
use crate::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use crate::kinds::batch::cron_job::{Schedule, ScheduleError};
use crate::object::{at, child_mut, list_at, map_of};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource};
use crate::table::{self, AGE, Column, NAME, name, since_creation, string};
use crate::validation::{Path, Report, text};
use crate::{GroupResource, names};

/// `backupplans.podium.dev`
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "backupplans");

/// What the one object is called.
pub const CLUSTER: &str = "cluster";
/// The conditions: of the last backup to the bucket, its rehearsal, and the copies of the workers.
pub const CONDITIONS: [&str; 3] = ["BackedUp", "Rehearsed", "WorkersKeep"];
/// Where the store says that a backup is being restored into it, or was. It is no object.
pub const RESTORE_KEY: &str = "/podium/restore";

/// The fields that are schedules, and their defaults.
const SCHEDULES: [(&str, &str); 3] = [
    ("schedule", "0 3 * * *"),
    ("rehearsalSchedule", "0 4 * * 0"),
    ("workerSchedule", "@every 6h"),
];

/// See the module.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupPlan {
    /// Standard metadata.
    pub metadata: ObjectMeta,
    /// What is wanted.
    pub spec: BackupPlanSpec,
    /// What has come of it.
    pub status: BackupPlanStatus,
}

/// When, and where to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupPlanSpec {
    /// When a backup goes to the bucket.
    pub schedule: String,
    /// When the latest is read and checked.
    pub rehearsal_schedule: String,
    /// When the workers get the state.
    pub worker_schedule: String,
    /// Of all three; UTC if there is none.
    pub time_zone: Option<String>,
    /// How many backups stay in the bucket.
    pub keep: usize,
    /// Nothing is begun.
    pub suspend: bool,
    /// Without it, only workers keep anything.
    pub s3: Option<BackupBucket>,
}

/// A bucket of a server that speaks S3.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupBucket {
    /// `https://s3.eu-central-1.amazonaws.com`
    pub endpoint: String,
    /// Its name.
    pub bucket: String,
    /// The folder in it.
    pub prefix: String,
    /// For signatures.
    pub region: String,
    /// The bucket is a part of the host's name, and not of the path.
    pub virtual_hosted: bool,
    /// In `kube-system`, with the credentials.
    pub secret_name: String,
    /// PEM, in base64.
    pub ca_bundle: String,
}

/// What the leader says.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupPlanStatus {
    /// A leader has begun to change the bucket, and has not said that it is done.
    pub writing: bool,
    /// The name of the latest backup there.
    pub latest: String,
    /// Of backups.
    pub backup: BackupRun,
    /// Of rehearsals.
    pub rehearsal: BackupRun,
    /// Of the workers' copies.
    pub workers: BackupRun,
    /// [`CONDITIONS`].
    pub conditions: Vec<Value>,
}

/// When something was done last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupRun {
    /// When the last attempt ended.
    pub tried: Option<Timestamp>,
    /// When the last one ended that has got to its end.
    pub succeeded: Option<Timestamp>,
    /// The plan's, when the last attempt began.
    pub generation: i64,
}

impl BackupRun {
    /// Whether the last attempt has not got to its end.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.tried != self.succeeded
    }
}

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        counts_generations: true,
        ..ResourceDefinition::new(RESOURCE, "BackupPlan", BackupPlanRules)
    }
}

struct BackupPlanRules;

impl Rules for BackupPlanRules {
    fn set_defaults(&self, object: &mut Value) {
        let spec = child_mut(map_of(object), "spec");
        for (field, default) in SCHEDULES {
            absent(spec, field, default);
        }
        absent(spec, "keep", 14);
        if let Some(Value::Object(bucket)) = spec.get_mut("s3") {
            absent(bucket, "region", "us-east-1");
        }
    }

    fn name_reasons(&self, name: &str) -> Vec<String> {
        let reason = format!("there is one BackupPlan, and its name is {CLUSTER:?}");
        if name == CLUSTER { Vec::new() } else { vec![reason] }
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let (path, spec) = (Path::Root.child("spec"), at(object, &["spec"]));
        for (field, _) in SCHEDULES {
            if let Err(error) = Schedule::parse(text(spec, field), None) {
                report.invalid(&path.child(field), text(spec, field), &error.to_string());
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
        if spec["s3"].is_object() {
            check_bucket(report, &path.child("s3"), &spec["s3"]);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Latest", "The latest backup in the bucket."),
            string("Backed-up", "Whether the last backup has everything."),
            string("Rehearsed", "Whether the last rehearsal has read everything."),
            string("Workers-keep", "Whether all workers have the state."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let conditions = list_at(object, &["status", "conditions"]);
        let standing = |kind: &str| {
            let found = conditions.iter().find(|it| it["type"] == kind);
            table::text(found.unwrap_or(&Value::Null), &["status"], "<none>")
        };
        let mut cells = vec![name(object), table::text(object, &["status", "latest"], "<none>")];
        cells.extend(CONDITIONS.map(standing));
        cells.push(since_creation(object, now));
        cells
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
        report.invalid(&path.child("prefix"), prefix, "may have letters, digits, '-', '_' and '/'");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::kinds::podium::identity_provider::tests::refused;

    #[test]
    fn a_plan_is_refused_by_the_field_that_is_wrong() {
        let spec =
            json!({"s3": {"endpoint": "https://s3.example", "bucket": "b", "secretName": "s"}});
        let refused = |place, value| refused("BackupPlan", spec.clone(), place, value);
        assert_eq!(refused("timeZone", json!("Europe/Berlin")), [""; 0]);
        for (place, value) in [
            ("schedule", json!("daily")),
            ("workerSchedule", json!("@every 1s")),
            ("timeZone", json!("Moon")),
            ("keep", json!(0)),
            ("s3.endpoint", json!("s3://b")),
            ("s3.bucket", json!("a/b")),
            ("s3.secretName", json!("")),
            ("s3.prefix", json!("../a")),
        ] {
            assert_eq!(refused(place, value), [format!("spec.{place}")]);
        }
    }
}
