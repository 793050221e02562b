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
    /// The ClusterUpgrade's accepted losses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub accepted_losses: Vec<String>,
}

/// The kind of a loss that an upgrade can cause. A loss is named `KIND/SUBJECT`, such as `module/tcp_bbr`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LossKind {
    /// A kernel module.
    Module,
    /// Firmware files. The subject is their driver.
    Firmware,
    /// A container runtime. The subject is its RuntimeClass handler.
    Runtime,
    /// A kernel parameter.
    Parameter,
    /// A boot phase that no longer succeeds.
    Phase,
}

impl LossKind {
    /// The rule for the name of a loss, for error messages.
    pub const NAME_RULE: &str =
        "must be module/NAME, firmware/DRIVER, runtime/HANDLER, parameter/NAME or phase/NAME";
    const ALL: [Self; 5] =
        [Self::Module, Self::Firmware, Self::Runtime, Self::Parameter, Self::Phase];

    /// Returns the name of the loss of `subject`.
    #[must_use]
    pub fn qualify(self, subject: &str) -> String {
        format!("{}{subject}", self.prefix())
    }

    /// Splits the name of a loss into its kind and subject, if it is valid.
    #[must_use]
    pub fn split(name: &str) -> Option<(Self, &str)> {
        let mut kinds = Self::ALL.into_iter();
        let (kind, subject) =
            kinds.find_map(|kind| Some((kind, name.strip_prefix(kind.prefix())?)))?;
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        (!subject.is_empty() && subject.bytes().all(is_allowed)).then_some((kind, subject))
    }

    fn prefix(self) -> &'static str {
        match self {
            Self::Module => "module/",
            Self::Firmware => "firmware/",
            Self::Runtime => "runtime/",
            Self::Parameter => "parameter/",
            Self::Phase => "phase/",
        }
    }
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
    /// The options of `podium image build` that the running image has recorded.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub build_options: Vec<String>,
    /// What the machine would lose by booting the image in the inactive slot.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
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
    use super::{LossKind, OsRelease};

    #[test]
    fn loss_name_has_a_known_kind_and_a_subject() {
        for kind in LossKind::ALL {
            assert_eq!(LossKind::split(&kind.qualify("a-b_c.d")), Some((kind, "a-b_c.d")));
        }
        for invalid in ["tcp_bbr", "module/", "driver/a", "phase/a b", "module/a,module/b"] {
            assert_eq!(LossKind::split(invalid), None, "{invalid}");
        }
    }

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
