//! Identity of the running OS image, kernel and boot.

use std::fs;
use std::time::Duration;

use podium_init::os_image::{BuildId, RELEASE_FILE};

/// Release information. Empty until it is read, which requires `/proc`.
#[derive(Debug, Default)]
pub(crate) struct Release {
    /// The image's version.
    pub(crate) version: String,
    pub(crate) build: Option<BuildId>,
    /// Image build time, since the Unix epoch.
    pub(crate) built: Duration,
    /// The kernel's release.
    pub(crate) kernel: String,
    /// The kernel's random boot ID.
    pub(crate) boot_id: String,
}

impl Release {
    /// Reads the image and kernel metadata. Missing values are left empty.
    pub(crate) fn read() -> Self {
        let release = fs::read_to_string(RELEASE_FILE).unwrap_or_default();
        let field = |name: &str| {
            release
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
                .unwrap_or_default()
        };
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Self {
            version: field("version").to_owned(),
            build: BuildId::find_in(&release),
            // The build time is only a lower bound for the clock, and 0 disables that bound.
            built: Duration::from_secs(field("built").parse().unwrap_or_default()),
            kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
            boot_id: boot_id.trim().to_owned(),
        }
    }
}
