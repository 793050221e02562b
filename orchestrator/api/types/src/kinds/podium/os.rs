//! Types for a machine's desired OS version and the status of its OS upgrade, shared by the Machine and ClusterUpgrade
//! kinds.

use serde::{Deserialize, Serialize};

/// An OS image and its location. Without a location, it is fetched from a machine that has it.
///
/// Machines exchange this type in a format that cannot omit fields, so none is skipped in serialization.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsImage {
    /// The image file's digest (`sha256:…`).
    pub digest: String,
    /// Base64 Ed25519 signature of the line that `podium_init::os_image::signed_line` returns.
    pub signature: Option<String>,
    /// HTTPS URL of the image file.
    pub url: Option<String>,
    /// A reference to a registry artifact whose only layer is the image file.
    pub reference: Option<String>,
}

/// An OS version and its image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsRelease {
    /// The OS version, such as `0.2.0`.
    pub version: String,
    pub image: OsImage,
}

/// `Machine.spec.os`: the desired OS version. Written by the leader, never by a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsOrder {
    /// The OS version, such as `0.2.0`.
    pub version: String,
    pub image: OsImage,
    /// Whether to boot the version. If false, it is only written to the inactive A/B boot slot.
    pub boot: bool,
    /// The ClusterUpgrade's generation. A version that failed is retried only when the generation changes.
    pub generation: i64,
}

/// `Machine.status.os`: the upgrade progress. Written by the node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsStatus {
    /// The running image, and whether it has passed boot assessment.
    pub running: OsSlot,
    /// The inactive boot slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub other: Option<OsSlot>,
    /// The `generation` in `Machine.spec.os` that the other fields refer to; 0 if there is none.
    pub generation: i64,
    pub phase: OsPhase,
    /// Human-readable description of the pending step or the failure.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// Why the image was rejected, with one entry per failed check.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refusals: Vec<OsRefusal>,
}

/// The image in one boot slot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsSlot {
    /// The OS version, such as `0.2.0`.
    pub version: String,
    /// The image file's digest (`sha256:…`).
    pub digest: String,
    /// Whether the image has passed boot assessment, the self-check after booting a new image.
    pub blessed: bool,
}

/// The phase of a machine's upgrade.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OsPhase {
    /// The image is being downloaded.
    Fetching,
    /// A check rejected the image, and nothing was written.
    Refused,
    /// The image is in the inactive slot.
    Staged,
    /// The machine is rebooting into the image.
    Booting,
    /// The image is running, and its self-check (boot assessment) has not finished.
    Trying,
    /// The image is running and has passed boot assessment.
    Running,
    /// The image failed, and the machine rolled back to the previous version.
    FellBack,
    /// No upgrade is requested, or the phase comes from a newer Podium release.
    #[default]
    #[serde(other)]
    Idle,
}

/// A failed preflight check of an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsRefusal {
    /// The check's one-word name, such as `room`.
    pub check: String,
    /// The problem found.
    pub found: String,
    /// The suggested remedy.
    pub advice: String,
}

impl OsRelease {
    /// Whether this version is newer than `other`, in the boot manager's ordering.
    #[must_use]
    pub fn is_later_than(&self, other: &Self) -> bool {
        version_numbers(&self.version) > version_numbers(&other.version)
    }
}

/// Parses a version such as `0.2.0`.
pub(super) fn version_numbers(text: &str) -> Option<[u16; 3]> {
    let number = |part: &str| {
        let is_plain = part == "0" || !part.starts_with(['0', '+']);
        if is_plain { part.parse::<u16>().ok() } else { None }
    };
    let mut parts = text.split('.').map(number);
    let numbers = [parts.next()??, parts.next()??, parts.next()??];
    parts.next().is_none().then_some(numbers)
}

impl OsOrder {
    /// Whether this request is for `release`, regardless of where the image is located.
    #[must_use]
    pub fn is_for(&self, release: &OsRelease) -> bool {
        self.image.digest == release.image.digest
    }
}

impl OsSlot {
    /// Whether this A/B boot slot contains `release`.
    #[must_use]
    pub fn holds(&self, release: &OsRelease) -> bool {
        !self.digest.is_empty() && self.digest == release.image.digest
    }
}

#[cfg(test)]
mod tests {
    use super::OsRelease;

    #[test]
    fn versions_compare_numerically() {
        let release =
            |version: &str| OsRelease { version: version.to_owned(), ..OsRelease::default() };
        for (later, earlier) in [("0.10.0", "0.9.9"), ("1.0.0", "0.65535.9"), ("0.0.1", "")] {
            assert!(release(later).is_later_than(&release(earlier)), "{later} {earlier}");
            assert!(!release(earlier).is_later_than(&release(later)), "{earlier} {later}");
        }
        assert!(!release("0.2.0").is_later_than(&release("0.2.0")));
    }
}
