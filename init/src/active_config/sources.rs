//! Local machine config sources: the hypervisor (fw_cfg), an EFI system partition, a NoCloud disk, OpenStack's config
//! drive and the installer. Network sources are handled by `node maintenance`.

use std::fs;
use std::io::{self, Read as _};
use std::path::Path;

use podium_init::config::{self, Problem};
use podium_init::native;
use podium_init::protocol::ConfigSource;

use crate::console::{info, warn};
use crate::disk::media::{self, Medium};
use crate::esp;
use crate::modules::ModuleLoader;

/// sysfs path of the config in QEMU's fw_cfg.
const FW_CFG: &str = "/sys/firmware/qemu_fw_cfg/by_name/opt/podium/config/raw";
/// Path of the config on the installation medium.
const INSTALLER_FILE: &str = "config.yaml";
/// Config media by file system label: cloud-init NoCloud, OpenStack and the Podium installer.
const MEDIA: [(&str, &str, ConfigSource); 3] = [
    (media::NO_CLOUD, "user-data", ConfigSource::NoCloud),
    (media::CONFIG_DRIVE, "openstack/latest/user_data", ConfigSource::ConfigDrive),
    (media::INSTALLER, INSTALLER_FILE, ConfigSource::Medium),
];

/// Returns the first config found, with its source.
pub(super) fn find(modules: &mut ModuleLoader) -> Result<Option<(ConfigSource, String)>, Problem> {
    let file = if native::is_native() { native::CONFIG } else { FW_CFG };
    let text = read(Path::new(file)).map_err(unreadable("the hypervisor's config".to_owned()))?;
    if let Some(text) = text {
        return Ok(Some((ConfigSource::FwCfg, text)));
    }
    for device in esp::partitions(modules) {
        if let Some(text) = read_from_device(&device, "vfat", esp::CONFIG_FILE)? {
            return Ok(Some((ConfigSource::Esp, text)));
        }
    }
    for (label, file, source) in MEDIA {
        if let Some(Medium { device, file_system }) = media::find(label, modules)
            && let Some(text) = read_from_device(&device, file_system, file)?
        {
            if source != ConfigSource::Medium && config::is_foreign_user_data(&text) {
                info(&format!(
                    "ignoring {file} on {}: it is not a machine config",
                    device.display()
                ));
                continue;
            }
            return Ok(Some((source, text)));
        }
    }
    Ok(None)
}

/// Returns the config on the installation medium, if there is one and it can be read.
pub(super) fn read_installer(modules: &mut ModuleLoader) -> Option<String> {
    let Medium { device, file_system } = media::find(media::INSTALLER, modules)?;
    read_from_device(&device, file_system, INSTALLER_FILE).ok()?
}

/// Mounts a device and reads one file from it.
fn read_from_device(
    device: &Path,
    file_system: &str,
    file: &str,
) -> Result<Option<String>, Problem> {
    let text = esp::with_mounted(device, file_system, |folder| Ok(read(&folder.join(file))));
    // An unmountable partition left by another OS counts as no config, not as an invalid one.
    let text = text.unwrap_or_else(|error| {
        warn(&format!("{} cannot be mounted: {error}", device.display()));
        Ok(None)
    });
    text.map_err(unreadable(format!("{file} on {}", device.display())))
}

fn unreadable(source: String) -> impl FnOnce(io::Error) -> Problem {
    move |error| {
        let reason = format!("{source} cannot be read: {error}");
        Problem { field: String::new(), line: None, reason }
    }
}

fn read(path: &Path) -> io::Result<Option<String>> {
    let file = match fs::File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let mut bytes = Vec::new();
    file.take((config::BYTES_MAX + 1) as u64).read_to_end(&mut bytes)?;
    config::text_from_bytes(&bytes).map(Some).map_err(io::Error::other)
}
