//! ClusterUpgrade (`podium.dev/v1`, cluster-scoped): the desired OS version of all machines.
//!
//! It is a singleton named `cluster`. A rollback sets another version on the same object, so there are never several
//! upgrades to order.
//!
//! The rollout is in `podium_controllers::machines::cluster_upgrade`, and the node installs the image.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::os::{LossKind, OsImage, OsRelease, version_numbers};
use crate::GroupResource;
use crate::defaults::set_default;
use crate::object::{annotation, at, child_mut, ensure_map, i64_at, list_at};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource, SystemWrites};
use crate::schema::{MergeMarker, by};
use crate::table::{AGE, Column, NAME, NONE, age_cell, name, string, text as text_cell};
use crate::validation::{Path, Report, items, text};

/// `clusterupgrades.podium.dev`
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "clusterupgrades");

/// The singleton's name.
pub const CLUSTER: &str = "cluster";
/// Changing this annotation retries a version that has failed.
pub const RETRY_ANNOTATION: &str = "podium.dev/asked";
/// The valid days of a maintenance window, in weekday order.
pub const DAYS: [&str; 7] = ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"];
/// The valid keys of `spec.architectures`.
pub const ARCHITECTURES: [&str; 2] = ["amd64", "arm64"];
/// The default maxUnavailable.
const DEFAULT_MAX_UNAVAILABLE: i32 = 1;
/// Default soak time on the first machine for a version from a release channel. A full day includes both night and peak
/// load.
const WAIT_HOURS: i32 = 24;
/// Longer versions would need other file names on the boot partition, which could not be renamed in a single write.
const VERSION_BYTES: usize = 10;
const SIGNATURE_BYTES: usize = 64;
const DIGEST_RULE: &str = "must be sha256: and 64 hexadecimal digits in lower case";

const MERGE: &[MergeMarker] = &[("ClusterUpgradeStatus", "conditions", by("type"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        has_generation: true,
        merge_markers: MERGE,
        system_writes: Some(SystemWrites::Exempt),
        ..ResourceDefinition::new(RESOURCE, "ClusterUpgrade", ClusterUpgradeRules)
    }
}

struct ClusterUpgradeRules;

impl Rules for ClusterUpgradeRules {
    fn set_defaults(&self, object: &mut Value) {
        let spec = child_mut(ensure_map(object), "spec");
        set_default(spec, "apply", true);
        set_default(spec, "maxUnavailable", DEFAULT_MAX_UNAVAILABLE);
        if let Some(Value::Object(channel)) = spec.get_mut("channel") {
            set_default(channel, "waitHours", WAIT_HOURS);
        }
    }

    fn changes_generation(&self, new: &Value, old: &Value) -> bool {
        new.get("spec") != old.get("spec")
            || annotation(new, RETRY_ANNOTATION) != annotation(old, RETRY_ANNOTATION)
    }

    fn name_errors(&self, name: &str) -> Vec<String> {
        let reason = format!("the ClusterUpgrade is a singleton and must be named {CLUSTER:?}");
        if name == CLUSTER { Vec::new() } else { vec![reason] }
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        check_release(report, &path, spec);
        let max_unavailable = &spec["maxUnavailable"];
        if max_unavailable.as_i64().is_some_and(|max_unavailable| max_unavailable < 1) {
            report.invalid(
                &path.child("maxUnavailable"),
                max_unavailable.clone(),
                "must be greater than 0",
            );
        }
        let losses = path.child("acceptedLosses");
        for (index, name) in items(spec, "acceptedLosses").iter().enumerate() {
            if name.as_str().and_then(LossKind::split).is_none() {
                report.invalid(&losses.index(index), name.clone(), LossKind::NAME_RULE);
            }
        }
        check_substitutes(report, &path.child("substitutes"), &spec["substitutes"]);
        if let Some(channel) = spec.get("channel") {
            check_channel(report, &path.child("channel"), channel);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Version", "Desired version of all machines."),
            string("Updated", "Number of upgraded machines."),
            string("Waits For", "Current blocker of the upgrade."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let count = |field| i64_at(object, &["status", field]).unwrap_or_default();
        let waits = list_at(object, &["status", "waitsFor"]);
        let first = waits.first().and_then(Value::as_str).unwrap_or_default();
        vec![
            name(object),
            text_cell(object, &["spec", "version"], NONE),
            Value::from(format!("{}/{}", count("updated"), count("machines"))),
            Value::from(first),
            age_cell(object, now),
        ]
    }
}

/// Requires the version and either one image or one for each architecture. With a channel, all may be omitted.
fn check_release(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let version = text(spec, "version");
    let image = &spec["image"];
    let has_image = !text(image, "digest").is_empty();
    let architectures = spec["architectures"].as_object().filter(|releases| !releases.is_empty());
    if version.is_empty() && !has_image && architectures.is_none() && spec.get("channel").is_some()
    {
        return;
    }
    if version.is_empty() {
        report.required(&path.child("version"), "must specify the target version");
    }
    check_version(report, path, version);
    let Some(architectures) = architectures else {
        return check_image(report, &path.child("image"), image);
    };
    if has_image {
        report.forbidden(&path.child("image"), "may not be set together with architectures");
    }
    let path = path.child("architectures");
    let mut digests = Vec::new();
    for (name, release) in architectures {
        report.one_of(&path, &Value::from(name.as_str()), &ARCHITECTURES);
        let path = path.key(name);
        check_version(report, &path, text(release, "version"));
        let image_path = path.child("image");
        let digest = text(&release["image"], "digest");
        check_image(report, &image_path, &release["image"]);
        if !digest.is_empty() && digests.contains(&digest) {
            report.duplicate(&image_path.child("digest"), digest);
        }
        digests.push(digest);
    }
}

fn check_substitutes(report: &mut Report, path: &Path<'_>, substitutes: &Value) {
    for (name, substitute) in substitutes.as_object().into_iter().flatten() {
        for field in ["digest", "replaces"] {
            let digest = text(substitute, field);
            if !is_digest(digest) {
                report.invalid(&path.key(name).child(field), digest, DIGEST_RULE);
            }
        }
    }
}

fn check_version(report: &mut Report, parent: &Path<'_>, version: &str) {
    if !version.is_empty() && !is_version(version) {
        let detail = "must be three numbers with at most 10 characters, (e.g. 0.2.0)";
        report.invalid(&parent.child("version"), version, detail);
    }
}

fn check_image(report: &mut Report, image_path: &Path<'_>, image: &Value) {
    let digest = text(image, "digest");
    if digest.is_empty() {
        report
            .required(&image_path.child("digest"), "the version alone does not identify the image");
    } else if !is_digest(digest) {
        report.invalid(&image_path.child("digest"), digest, DIGEST_RULE);
    }
    let signature = text(image, "signature");
    let is_signature = STANDARD.decode(signature).is_ok_and(|bytes| bytes.len() == SIGNATURE_BYTES);
    if !signature.is_empty() && !is_signature {
        let detail = "must be an Ed25519 signature of 64 bytes in base64";
        report.invalid(&image_path.child("signature"), signature, detail);
    }
    let url = text(image, "url");
    if !url.is_empty() {
        check_url(report, &image_path.child("url"), url);
        if !text(image, "reference").is_empty() {
            report.forbidden(&image_path.child("reference"), "may not be set together with url");
        }
    }
}

fn check_channel(report: &mut Report, path: &Path<'_>, channel: &Value) {
    match text(channel, "url") {
        "" => report.required(&path.child("url"), ""),
        url => check_url(report, &path.child("url"), url),
    }
    report.not_negative(&path.child("waitHours"), &channel["waitHours"]);
    let windows = path.child("windows");
    for (index, window) in items(channel, "windows").iter().enumerate() {
        let path = windows.index(index);
        let days = path.child("days");
        for (index, day) in items(window, "days").iter().enumerate() {
            report.one_of(&days.index(index), day, &DAYS);
        }
        for end in ["from", "to"] {
            let time = text(window, end);
            if minute_of_day(time).is_none() {
                report.invalid(&path.child(end), time, "must be a time of day, (e.g. 02:00)");
            }
        }
    }
}

fn check_url(report: &mut Report, path: &Path<'_>, url: &str) {
    if url.strip_prefix("https://").is_none_or(str::is_empty) {
        report.invalid(path, url, "must begin with https://");
    }
}

/// Whether `text` is a valid OS version, such as `0.2.0`.
fn is_version(text: &str) -> bool {
    text.len() <= VERSION_BYTES && version_numbers(text).is_some()
}

fn is_digest(text: &str) -> bool {
    let is_digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    text.strip_prefix("sha256:").is_some_and(|hex| hex.len() == 64 && hex.bytes().all(is_digit))
}

/// Parses a time such as `02:30` into minutes since midnight.
#[must_use]
pub fn minute_of_day(text: &str) -> Option<u32> {
    let number = |part: &str, below: u32| {
        let digits = part.len() == 2 && part.bytes().all(|byte| byte.is_ascii_digit());
        part.parse::<u32>().ok().filter(|number| digits && *number < below)
    };
    let (hour, minute) = text.split_once(':')?;
    Some(number(hour, 24)?.saturating_mul(60).saturating_add(number(minute, 60)?))
}

/// The desired OS version of a cluster's machines.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterUpgrade {
    /// Standard metadata; the name is `cluster`.
    pub metadata: ObjectMeta,
    pub spec: ClusterUpgradeSpec,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<ClusterUpgradeStatus>,
}

/// The desired version and the rollout options.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterUpgradeSpec {
    /// For example `0.2.0`. Empty until a channel has provided a version.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// The image, if all machines have one CPU architecture.
    pub image: OsImage,
    /// The release for each CPU architecture, instead of `image`. An empty version stands for `version`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub architectures: BTreeMap<String, OsRelease>,
    /// The images that individual machines run instead, by machine name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub substitutes: BTreeMap<String, OsSubstitute>,
    /// Whether to boot the version. Otherwise it is only staged on all machines.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub apply: Option<bool>,
    /// Maximum number of machines unavailable at once. Voters are always upgraded one at a time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_unavailable: Option<i32>,
    /// The parts of the running images that the machines may lose although they use them. See [`LossKind`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub accepted_losses: Vec<String>,
    /// Whether a pod that fits no other machine stops with its machine, although a PodDisruptionBudget forbids that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stop_in_place: bool,
    /// The release channel that the cluster checks automatically.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub channel: Option<OsChannel>,
}

/// A build that a machine has in a boot slot, and runs in place of another build of the same version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsSubstitute {
    /// The digest of the machine's own image.
    pub digest: String,
    /// The digest of the cluster's image. A substitute that remains in the spec thus has no effect on the next upgrade.
    pub replaces: String,
}

/// A release channel and its rollout settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsChannel {
    /// HTTPS URL of a signed file that names the latest version.
    pub url: String,
    /// Soak time on the first machine before the others are upgraded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait_hours: Option<i32>,
    /// Maintenance windows for reboots. Empty means any time.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub windows: Vec<OsWindow>,
}

/// A weekly maintenance window, in UTC.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsWindow {
    /// The start days, from [`DAYS`]. Empty means every day.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub days: Vec<String>,
    /// Start time, such as `02:00`.
    pub from: String,
    /// End time, such as `05:00`. A time that is not after the start refers to the next day.
    pub to: String,
}

/// The progress of an upgrade.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterUpgradeStatus {
    /// The spec generation that this status refers to.
    pub observed_generation: i64,
    /// The rollback target: the version that most of the machines to be upgraded ran when this generation was first
    /// observed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<OsRelease>,
    /// The rollback target of each CPU architecture. Set only in a cluster that has several.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub before_by_architecture: BTreeMap<String, OsRelease>,
    /// The rollback targets of the machines that ran another build than most, by machine name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub before_substitutes: BTreeMap<String, OsSubstitute>,
    /// The machine on which the version failed. Once set, `before` is the target.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed: Option<OsFailure>,
    /// When the first machine passed boot assessment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_at: Option<Time>,
    /// Total number of machines.
    pub machines: i32,
    /// Number of machines that run the version and have passed boot assessment.
    pub updated: i32,
    /// Human-readable blockers: drains, unavailable voters or a maintenance window.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub waits_for: Vec<String>,
    /// The time since which a PodDisruptionBudget has blocked each machine's last drain.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub blocked_since: BTreeMap<String, Time>,
    /// The drains whose workloads the upgrade still waits for, by machine name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub drains: BTreeMap<String, DrainRecord>,
    /// `Progressing`, `Done` and `Failed`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
}

/// The size of the workloads on one machine before its drain.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DrainRecord {
    /// The number of ready pods in the whole cluster, by the UID of each workload.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ready_pods: BTreeMap<String, usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_at: Option<Time>,
    /// When the machine was back, or its drain was given up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<Time>,
}

/// The failure of a version on one machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsFailure {
    pub machine: String,
    /// The cause reported by the machine.
    pub reason: String,
}

impl ClusterUpgradeSpec {
    /// The desired release, if `image` is set.
    #[must_use]
    pub fn release(&self) -> Option<OsRelease> {
        let release = OsRelease { version: self.version.clone(), image: self.image.clone() };
        Some(release).filter(|release| !release.image.digest.is_empty())
    }

    /// The entries of `architectures`, each with its effective version.
    #[must_use]
    pub fn releases_by_architecture(&self) -> BTreeMap<String, OsRelease> {
        let mut releases = self.architectures.clone();
        for release in releases.values_mut().filter(|release| release.version.is_empty()) {
            release.version.clone_from(&self.version);
        }
        releases
    }

    /// Whether machines should boot the version rather than only stage it.
    #[must_use]
    pub fn applies(&self) -> bool {
        self.apply.unwrap_or(true)
    }

    /// The effective maxUnavailable.
    #[must_use]
    pub fn unavailable_limit(&self) -> usize {
        usize::try_from(self.max_unavailable.unwrap_or(DEFAULT_MAX_UNAVAILABLE))
            .unwrap_or_default()
            .max(1)
    }
}

impl OsChannel {
    /// The soak time on the first machine, in hours.
    #[must_use]
    pub fn hours(&self) -> u32 {
        u32::try_from(self.wait_hours.unwrap_or(WAIT_HOURS)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{ClusterUpgradeRules, is_version, minute_of_day};
    use crate::resource::Rules as _;

    #[test]
    fn annotation_change_retries_the_same_version() {
        let asked = |at: &str, version: &str| json!({"metadata": {"annotations": {"podium.dev/asked": at}}, "spec": {"version": version}});
        let needs = |new, old| ClusterUpgradeRules.changes_generation(&new, &old);
        assert!(!needs(asked("a", "0.2.0"), asked("a", "0.2.0")));
        assert!(needs(asked("b", "0.2.0"), asked("a", "0.2.0")));
        assert!(needs(asked("a", "0.3.0"), asked("a", "0.2.0")));
    }

    #[test]
    fn version_must_be_three_numbers_within_the_length_limit() {
        for good in ["0.1.0", "10.20.30", "1.0.65535"] {
            assert!(is_version(good), "{good}");
        }
        for bad in
            ["", "1", "1.2", "1.2.3.4", "1.2.x", "01.2.3", "1..2", "100.200.300", "1.0.65536"]
        {
            assert!(!is_version(bad), "{bad}");
        }
    }

    #[test]
    fn time_of_day_requires_four_digits() {
        assert_eq!(minute_of_day("00:00"), Some(0));
        assert_eq!(minute_of_day("23:59"), Some(1439));
        for bad in ["", "2:00", "24:00", "12:60", "12", "+1:00", "12:00:00"] {
            assert_eq!(minute_of_day(bad), None, "{bad}");
        }
    }
}
