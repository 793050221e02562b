//! ClusterUpgrade, our own kind: `podium.dev/v1`, cluster-scoped. Which version of the operating system all machines are to run.
//!
//! There is one, named `cluster`: going back is the same object with another version, and nobody has to order several.
//!
//! Deliberately elsewhere: who gets it when (`podium_controllers::cluster_upgrade`), and what a machine does with it (the node).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::os::{OsImage, OsRelease, version_numbers};
use crate::GroupResource;
use crate::defaults::absent;
use crate::object::{annotation, at, child_mut, i64_at, list_at, map_of};
use crate::resource::{ResourceDefinition, Rules, Scope, Subresource};
use crate::schema::{MergeMarker, by};
use crate::table::{AGE, Column, NAME, NONE, name, since_creation, string, text as text_cell};
use crate::validation::{Path, Report, items, text};

/// `clusterupgrades.podium.dev`
pub const RESOURCE: GroupResource = GroupResource::new("podium.dev", "clusterupgrades");

/// What the one object is called.
pub const CLUSTER: &str = "cluster";
/// The annotation by whose change the same version is asked for anew, where it has failed before.
pub const ASKED: &str = "podium.dev/asked";
/// The days that a window may name, in the order of a week.
pub const DAYS: [&str; 7] = ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"];
/// Machines that are away at once, if nobody says more.
const MACHINES_AT_ONCE: i32 = 1;
/// How long the first machine runs a version that the cluster has found by itself: a day has a night and a rush hour.
const WAIT_HOURS: i32 = 24;
/// Longer versions would take other names on the boot partition, which could not be changed by one write.
const VERSION_BYTES: usize = 10;
const SIGNATURE_BYTES: usize = 64;

const MERGE: &[MergeMarker] = &[("ClusterUpgradeStatus", "conditions", by("type"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        subresources: vec![Subresource::status()],
        counts_generations: true,
        merge_marks: MERGE,
        ..ResourceDefinition::new(RESOURCE, "ClusterUpgrade", ClusterUpgradeRules)
    }
}

struct ClusterUpgradeRules;

impl Rules for ClusterUpgradeRules {
    fn set_defaults(&self, object: &mut Value) {
        let spec = child_mut(map_of(object), "spec");
        absent(spec, "apply", true);
        absent(spec, "maxUnavailable", MACHINES_AT_ONCE);
        if let Some(Value::Object(channel)) = spec.get_mut("channel") {
            absent(channel, "waitHours", WAIT_HOURS);
        }
    }

    fn needs_action(&self, new: &Value, old: &Value) -> bool {
        new.get("spec") != old.get("spec") || annotation(new, ASKED) != annotation(old, ASKED)
    }

    fn name_reasons(&self, name: &str) -> Vec<String> {
        let reason = format!("there is one ClusterUpgrade, and its name is {CLUSTER:?}");
        if name == CLUSTER { Vec::new() } else { vec![reason] }
    }

    fn validate(&self, report: &mut Report, object: &Value, _: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = at(object, &["spec"]);
        check_release(report, &path, spec);
        let most = &spec["maxUnavailable"];
        if most.as_i64().is_some_and(|most| most < 1) {
            report.invalid(&path.child("maxUnavailable"), most.clone(), "must be greater than 0");
        }
        if let Some(channel) = spec.get("channel") {
            check_channel(report, &path.child("channel"), channel);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            string("Version", "The version that all machines are to run."),
            string("Updated", "How many machines run it."),
            string("Waits For", "What keeps it from going on."),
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
            since_creation(object, now),
        ]
    }
}

/// The version and its image: both, or with a channel neither.
fn check_release(report: &mut Report, path: &Path<'_>, spec: &Value) {
    let (version, image) = (text(spec, "version"), &spec["image"]);
    let (of_image, digest) = (path.child("image"), text(image, "digest"));
    if version.is_empty() && digest.is_empty() && spec.get("channel").is_some() {
        return;
    }
    if version.is_empty() {
        report.required(&path.child("version"), "which version shall the machines run?");
    } else if !is_version(version) {
        let detail = "must be three numbers with at most 10 characters, (e.g. 0.2.0)";
        report.invalid(&path.child("version"), version, detail);
    }
    if digest.is_empty() {
        report.required(&of_image.child("digest"), "the version alone does not say what is run");
    } else if !is_digest(digest) {
        let detail = "must be sha256: and 64 hexadecimal digits in lower case";
        report.invalid(&of_image.child("digest"), digest, detail);
    }
    let signature = text(image, "signature");
    let bytes = STANDARD.decode(signature).unwrap_or_default().len();
    if !signature.is_empty() && bytes != SIGNATURE_BYTES {
        let detail = "must be an Ed25519 signature of 64 bytes in base64";
        report.invalid(&of_image.child("signature"), signature, detail);
    }
    let url = text(image, "url");
    if !url.is_empty() {
        check_url(report, &of_image.child("url"), url);
        if !text(image, "reference").is_empty() {
            report.forbidden(&of_image.child("reference"), "may not be set beside url");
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
                report.invalid(&path.child(end), time, "must be a time of the day, (e.g. 02:00)");
            }
        }
    }
}

fn check_url(report: &mut Report, path: &Path<'_>, url: &str) {
    if url.strip_prefix("https://").is_none_or(str::is_empty) {
        report.invalid(path, url, "must begin with https://");
    }
}

/// Whether a text is a version as machines have them: `0.2.0`.
fn is_version(text: &str) -> bool {
    text.len() <= VERSION_BYTES && version_numbers(text).is_some()
}

fn is_digest(text: &str) -> bool {
    let is_digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    text.strip_prefix("sha256:").is_some_and(|hex| hex.len() == 64 && hex.bytes().all(is_digit))
}

/// The minute that `02:30` is of its day; `None` for other texts.
#[must_use]
pub fn minute_of_day(text: &str) -> Option<u32> {
    let number = |part: &str, below: u32| {
        let digits = part.len() == 2 && part.bytes().all(|byte| byte.is_ascii_digit());
        part.parse::<u32>().ok().filter(|number| digits && *number < below)
    };
    let (hour, minute) = text.split_once(':')?;
    Some(number(hour, 24)?.saturating_mul(60).saturating_add(number(minute, 60)?))
}

/// Which version the machines of a cluster are to run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterUpgrade {
    /// Standard metadata; the name is `cluster`.
    pub metadata: ObjectMeta,
    /// What is wanted.
    pub spec: ClusterUpgradeSpec,
    /// How far that is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub status: Option<ClusterUpgradeStatus>,
}

/// What is wanted of the machines.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterUpgradeSpec {
    /// `0.2.0`; empty as long as a channel has named none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// What it is, and where it is to be had.
    pub image: OsImage,
    /// Whether to boot it. Otherwise it is only to be ready on all machines.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub apply: Option<bool>,
    /// How many machines may be away at once. Voters go one at a time, whatever this says.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_unavailable: Option<i32>,
    /// Where the cluster looks for new versions by itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub channel: Option<OsChannel>,
}

/// Where new versions are announced, and how they are taken.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsChannel {
    /// `https://…` of a file that names the newest version, and is signed.
    pub url: String,
    /// How long the first machine runs a version before the others get it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub wait_hours: Option<i32>,
    /// When machines may reboot; at any time if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub windows: Vec<OsWindow>,
}

/// Hours of a week, in UTC.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsWindow {
    /// The days on which it begins, as [`DAYS`] has them; every day if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub days: Vec<String>,
    /// `02:00`
    pub from: String,
    /// `05:00`; on the next day if that is no later.
    pub to: String,
}

/// How far an upgrade is.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterUpgradeStatus {
    /// Which generation of the spec the rest is about.
    pub observed_generation: i64,
    /// What most of the machines that had to change ran when this generation was first seen: where they go back to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub before: Option<OsRelease>,
    /// The machine on which it did not work. From then on `before` is the goal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed: Option<OsFailure>,
    /// When the first machine was blessed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_at: Option<Time>,
    /// How many machines there are.
    pub machines: i32,
    /// How many of them run the version, and have served with it.
    pub updated: i32,
    /// For people: blockers of a drain, absent voters, a window.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub waits_for: Vec<String>,
    /// `Progressing`, `Done` and `Failed`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
}

/// A version that did not work.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsFailure {
    /// Where.
    pub machine: String,
    /// Why, in the machine's words.
    pub reason: String,
}

impl ClusterUpgradeSpec {
    /// The release that is wanted, if one is.
    #[must_use]
    pub fn release(&self) -> Option<OsRelease> {
        let release = OsRelease { version: self.version.clone(), image: self.image.clone() };
        Some(release).filter(|release| !release.image.digest.is_empty())
    }

    /// Whether machines are to boot it.
    #[must_use]
    pub fn applies(&self) -> bool {
        self.apply.unwrap_or(true)
    }

    /// How many machines may be away at once.
    #[must_use]
    pub fn at_once(&self) -> usize {
        usize::try_from(self.max_unavailable.unwrap_or(MACHINES_AT_ONCE)).unwrap_or_default().max(1)
    }
}

impl OsChannel {
    /// How many hours the first machine runs a version before the others get it.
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
    fn the_same_version_can_be_asked_for_anew() {
        let asked = |at: &str, version: &str| json!({"metadata": {"annotations": {"podium.dev/asked": at}}, "spec": {"version": version}});
        let needs = |new, old| ClusterUpgradeRules.needs_action(&new, &old);
        assert!(!needs(asked("a", "0.2.0"), asked("a", "0.2.0")));
        assert!(needs(asked("b", "0.2.0"), asked("a", "0.2.0")));
        assert!(needs(asked("a", "0.3.0"), asked("a", "0.2.0")));
    }

    #[test]
    fn versions_are_three_numbers_that_fit_a_name() {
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
    fn times_of_the_day_have_four_digits() {
        assert_eq!(minute_of_day("00:00"), Some(0));
        assert_eq!(minute_of_day("23:59"), Some(1439));
        for bad in ["", "2:00", "24:00", "12:60", "12", "+1:00", "12:00:00"] {
            assert_eq!(minute_of_day(bad), None, "{bad}");
        }
    }
}
