//! Release metadata of an image (os-release and build ID), stored both inside and outside its initramfs.

use podium_init::os_image::{BuildId, OsVersion};
use sha2::{Digest as _, Sha256};

/// Renders os-release(5). The boot manager also reads it and picks the highest `IMAGE_VERSION`. `built` is in Unix
/// seconds.
pub fn os_release(version: OsVersion, built: u64) -> String {
    format!(
        "ID=podium\nNAME=Podium\nPRETTY_NAME=\"Podium {version}\"\nVERSION_ID={version}\nIMAGE_ID=podium\n\
         IMAGE_VERSION={version}\nBUILD_ID={built}\n"
    )
}

/// Text of `/etc/podium-release`, which PID 1 reads. `uname`: the kernel's release.
pub fn podium_release(version: OsVersion, build: BuildId, uname: &str, built: u64) -> String {
    format!("version={version}\nkernel={uname}\nbuilt={built}\nbuild={build}\n")
}

/// The build ID of an image that consists of these parts.
pub fn build_id(parts: &[&[u8]]) -> BuildId {
    let mut hash = Sha256::new();
    for part in parts {
        hash.update((part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    BuildId(hash.finalize().iter().take(8).fold(0, |id, byte| (id << 8) | u64::from(*byte)))
}

/// Extracts the build time from an image's os-release.
pub fn built(os_release: &str) -> Option<u64> {
    os_release.lines().find_map(|line| line.strip_prefix("BUILD_ID="))?.parse().ok()
}
