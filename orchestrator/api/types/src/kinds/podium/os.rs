//! The operating system of a machine: what it should run, and how far that is. Machine and ClusterUpgrade share these types.

use serde::{Deserialize, Serialize};

/// Which image of the operating system, and where it is to be had. Without a place: from a machine that has it.
///
/// Machines tell each other of it in a form that knows no absent fields, so none is skipped.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsImage {
    /// `sha256:…` of the file.
    pub digest: String,
    /// Ed25519, base64, of the line that `podium_init::os_image::signed_line` gives.
    pub signature: Option<String>,
    /// `https://…`
    pub url: Option<String>,
    /// An artifact of a registry, whose only layer is the file.
    pub reference: Option<String>,
}

/// A version, and its image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsRelease {
    /// `0.2.0`
    pub version: String,
    /// What it is, and where it is to be had.
    pub image: OsImage,
}

/// `Machine.spec.os`: what the machine should have. Written by the leader, never by a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsOrder {
    /// `0.2.0`
    pub version: String,
    /// What it is, and where it is to be had.
    pub image: OsImage,
    /// Whether to boot it. Otherwise it is to be ready in the other slot.
    pub boot: bool,
    /// Of the ClusterUpgrade: a version that has failed is tried again only under another one.
    pub generation: i64,
}

/// `Machine.status.os`: how far that is. Written by the node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsStatus {
    /// The image that runs, and whether it is blessed.
    pub running: OsSlot,
    /// The other slot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub other: Option<OsSlot>,
    /// Which order the rest is about; 0 for none.
    pub generation: i64,
    /// How far that order is.
    pub phase: OsPhase,
    /// For people: what is waited for, or why it failed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// Why the image was refused, a line for each check.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub refusals: Vec<OsRefusal>,
}

/// An image on a machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsSlot {
    /// `0.2.0`
    pub version: String,
    /// `sha256:…` of the file.
    pub digest: String,
    /// Whether it has served.
    pub blessed: bool,
}

/// How far an order is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OsPhase {
    /// The image is on its way.
    Fetching,
    /// A check has refused it, and nothing was written.
    Refused,
    /// It is in the other slot.
    Staged,
    /// The machine goes down to boot it.
    Booting,
    /// It runs, and has to show that it serves.
    Trying,
    /// It runs, and is blessed.
    Running,
    /// It was tried, and the version before it runs again.
    FellBack,
    /// There is no order, or a later version of Podium has a word here that this one does not know.
    #[default]
    #[serde(other)]
    Idle,
}

/// Why a machine does not take an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct OsRefusal {
    /// The check, in one word: `room`.
    pub check: String,
    /// What it has found.
    pub found: String,
    /// What to do about it.
    pub advice: String,
}

impl OsRelease {
    /// Whether it is a later version, as the boot manager compares them.
    #[must_use]
    pub fn is_later_than(&self, other: &Self) -> bool {
        version_numbers(&self.version) > version_numbers(&other.version)
    }
}

/// The numbers of `0.2.0`; `None` for other texts.
pub(super) fn version_numbers(text: &str) -> Option<[u16; 3]> {
    let number = |part: &str| {
        let is_plain = part == "0" || !part.starts_with(['0', '+']);
        part.parse::<u16>().ok().filter(|_| is_plain)
    };
    let mut parts = text.split('.').map(number);
    let numbers = [parts.next()??, parts.next()??, parts.next()??];
    parts.next().is_none().then_some(numbers)
}

impl OsOrder {
    /// Whether it is for this release, wherever that is to be had.
    #[must_use]
    pub fn is_for(&self, release: &OsRelease) -> bool {
        self.image.digest == release.image.digest
    }
}

impl OsSlot {
    /// Whether it holds this release.
    #[must_use]
    pub fn holds(&self, release: &OsRelease) -> bool {
        !self.digest.is_empty() && self.digest == release.image.digest
    }
}

#[cfg(test)]
mod tests {
    use super::OsRelease;

    #[test]
    fn versions_are_compared_by_their_numbers() {
        let release =
            |version: &str| OsRelease { version: version.to_owned(), ..OsRelease::default() };
        for (later, earlier) in [("0.10.0", "0.9.9"), ("1.0.0", "0.65535.9"), ("0.0.1", "")] {
            assert!(release(later).is_later_than(&release(earlier)), "{later} {earlier}");
            assert!(!release(earlier).is_later_than(&release(later)), "{earlier} {later}");
        }
        assert!(!release("0.2.0").is_later_than(&release("0.2.0")));
    }
}
