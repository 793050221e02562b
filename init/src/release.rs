//! Which image and kernel the machine runs, and which of its boots this is.

use std::fs;
use std::time::Duration;

use podium_init::os_image::{BuildId, RELEASE_FILE};

/// Empty until it is read, which needs `/proc`.
#[derive(Debug, Default)]
pub(crate) struct Release {
    /// The image's version.
    pub(crate) version: String,
    pub(crate) build: Option<BuildId>,
    /// When the image was built, since 1970.
    pub(crate) built: Duration,
    /// The kernel's release.
    pub(crate) kernel: String,
    /// Random per boot.
    pub(crate) boot_id: String,
}

impl Release {
    /// Reads what the image and the kernel say of themselves; what is missing stays empty.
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
            built: Duration::from_secs(field("built").parse().unwrap_or_default()),
            kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
            boot_id: boot_id.trim().to_owned(),
        }
    }
}
