//! Release versions, and the version of a machine according to its Machine object.

use std::fmt;

use crate::canonical::pick;

/// A Podium release version: `MAJOR.MINOR.PATCH`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version([u16; 3]);

impl Version {
    /// The version assigned to builds that predate the first release, although they report that release's number.
    pub(super) const PRE_RELEASE: Self = Self([0, 0, 0]);
    const FIRST: Self = Self([0, 1, 0]);
    /// The first version whose nodes receive RuntimeClasses. Older nodes run every pod with the built-in runtime.
    pub const RUNTIME_HANDLERS: Self = Self([0, 2, 0]);
    /// The first version whose API servers keep the status of a restored object, and reserve and replace objects for a
    /// restore.
    pub const RESERVATIONS: Self = Self([0, 4, 0]);
    /// The first version whose nodes take a snapshot without blocking writes for its copy.
    const COPY_ON_WRITE: Self = Self([0, 4, 0]);
    /// The first version whose nodes write a Machine's `status.shuttingDown` and `status.keyRevision`.
    const SHUTDOWN_AND_KEY_STATUS: Self = Self([0, 4, 0]);
    /// The first version whose images record their build options.
    const BUILD_RECORD: Self = Self([0, 5, 0]);
    /// The first release whose machines take part in `podium volume move`.
    pub const VOLUME_MOVES: Self = Self([0, 5, 0]);

    /// The first release whose machines hold writes for each other in a backup, and receive a clone from each other.
    const CROSS_MACHINE_COPIES: Self = Self([0, 5, 0]);

    /// The first release that enforces the access rules of routes, and gives a Gateway the address that it requests.
    pub const PROTECTED_ROUTES: Self = Self([0, 5, 0]);

    /// The first release whose machines serve and mount shared volumes.
    pub const SHARED_VOLUMES: Self = Self([0, 5, 0]);

    /// Whether a machine that reports this version serves and mounts shared volumes.
    #[must_use]
    pub fn has_shared_volumes(reported: &str) -> bool {
        Self::SHARED_VOLUMES.is_reached_by(reported)
    }

    /// Whether a machine that reports this version takes copy-on-write snapshots. Test images, which report no release,
    /// do.
    #[must_use]
    pub fn has_copy_on_write(reported: &str) -> bool {
        Self::COPY_ON_WRITE.is_reached_by(reported)
    }

    /// Whether a machine that reports this version keeps its `status.shuttingDown` and `status.keyRevision` current.
    /// After a rollback to an older one they keep their last values, as all fields do that a node does not know.
    #[must_use]
    pub fn has_shutdown_and_key_status(reported: &str) -> bool {
        Self::SHUTDOWN_AND_KEY_STATUS.is_reached_by(reported)
    }

    /// Whether a machine that reports this version checks an upgrade for losses, and keeps its `status.os.buildOptions`
    /// and `status.os.warnings` current.
    #[must_use]
    pub fn has_build_record(reported: &str) -> bool {
        Self::BUILD_RECORD.is_reached_by(reported)
    }

    /// Whether a machine that reports this version takes part in backups and clones that span machines.
    #[must_use]
    pub fn has_cross_machine_copies(reported: &str) -> bool {
        Self::CROSS_MACHINE_COPIES.is_reached_by(reported)
    }

    fn is_reached_by(self, reported: &str) -> bool {
        Self::parse(reported).is_none_or(|version| !(Self::FIRST..self).contains(&version))
    }

    /// The version of this build.
    #[must_use]
    pub fn current() -> Self {
        Self::parse(env!("CARGO_PKG_VERSION")).expect("Cargo checks the version")
    }

    /// Parses a version, ignoring any suffix that starts with `+` or `-`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut numbers =
            text.split(['+', '-']).next()?.split('.').map(|number| number.parse().ok());
        Some(Self([numbers.next()??, numbers.next()??, numbers.next()??]))
    }

    /// Reads the `version` field of a JSON object. Numbers below the first release belong to test images.
    fn from_json(object: &str) -> Option<Self> {
        let [version] = pick(object, ["version"]);
        Self::parse(version?.trim_matches('"')).filter(|version| *version >= Self::FIRST)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::PRE_RELEASE => out.write_str("pre-release"),
            Self([major, minor, patch]) => write!(out, "{major}.{minor}.{patch}"),
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct MachineVersion {
    /// The version in the Machine's `status.version`.
    pub reported: Version,
    /// The oldest version that the machine runs or may boot without being told to. Version requirements are checked
    /// against it.
    pub supported: Version,
}

impl MachineVersion {
    /// Reads the versions from a stored Machine without decoding all of it. `None` if it reports no release; such a
    /// machine never blocks a version requirement.
    #[must_use]
    pub fn from_machine(machine: &[u8]) -> Option<Self> {
        fn fields<'a, const N: usize>(object: &'a str, names: [&str; N]) -> [&'a str; N] {
            pick(object, names).map(Option::unwrap_or_default)
        }
        let [spec, status] = fields(str::from_utf8(machine).ok()?, ["spec", "status"]);
        let reported = Version::from_json(status)?;
        let [desired] = fields(spec, ["os"]);
        let [os] = fields(status, ["os"]);
        // Every release reports `status.os`.
        if reported == Version::FIRST && os.is_empty() {
            return Some(Self { reported, supported: Version::PRE_RELEASE });
        }
        let [running_slot, other_slot] = fields(os, ["running", "other"]);
        // Until the running image has passed boot assessment, the machine may fall back to the other slot.
        let is_blessed = fields(running_slot, ["blessed"]) == ["true"];
        let fallback = if is_blessed { None } else { Version::from_json(other_slot) };
        let boots_desired = fields(desired, ["boot"]) == ["true"];
        let next = if boots_desired { Version::from_json(desired) } else { None };
        let supported = fallback.into_iter().chain(next).fold(reported, Ord::min);
        Some(Self { reported, supported })
    }
}

impl fmt::Display for MachineVersion {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { reported, supported } = *self;
        if supported == reported || supported == Version::PRE_RELEASE {
            return write!(out, "{supported}");
        }
        write!(out, "{reported}, may roll back to {supported}")
    }
}
