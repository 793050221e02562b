//! The drives and installation media that are attached, for the console. They are read when they change, not for each
//! redraw.

use std::time::Duration;

use podium_init::hardware::{self, Drive};

use crate::console::{info, uptime};
use crate::disk::media;
use crate::init::Init;

/// An installer that the machine was started with has appeared by then. A later one is not mounted, because a pod may
/// have written it to a hotplugged volume.
const INSTALLER_DEADLINE: Duration = Duration::from_secs(120);

#[derive(Debug, Default)]
pub(crate) struct AttachedDrives {
    pub(crate) drives: Vec<Drive>,
    pub(crate) has_installer: bool,
    /// Messages about disks and media that are attached, but that Linux cannot see.
    pub(crate) hidden: Vec<String>,
    /// A sentence about the installer's config, if this machine runs with another.
    pub(crate) unused_config: Option<String>,
}

/// Reads the drives again if one was added or removed.
pub(crate) fn refresh(init: &mut Init) {
    let drives = hardware::drives();
    // An empty list is no sign that nothing has changed: a controller may hide the only disk.
    let is_unchanged = !drives.is_empty() && drives == init.attached.drives;
    if is_unchanged || init.shutdown.is_some() {
        return;
    }
    let has_installer = media::has_installer();
    let is_running = init.state.is_mounted();
    let mut hidden = hardware::list_hidden_disks();
    if !is_running && !has_installer && media::has_ventoy() {
        hidden.push(media::HIDDEN_BY_VENTOY.to_owned());
    }
    let mut unused_config = init.attached.unused_config.take().filter(|_| has_installer);
    if has_installer && is_running && unused_config.is_none() && uptime() < INSTALLER_DEADLINE {
        unused_config = describe_unused_config(init);
        unused_config.iter().for_each(|sentence| info(sentence));
    }
    init.attached = AttachedDrives { drives, has_installer, hidden, unused_config };
}

fn describe_unused_config(init: &mut Init) -> Option<String> {
    let unused = init.config.find_unused_on_installer(&mut init.modules.loader)?;
    Some(format!(
        "The installer has a config for the cluster {}. It is not used, because Podium is already set up here. To \
         install with it, erase this machine first.",
        unused.cluster.name
    ))
}
