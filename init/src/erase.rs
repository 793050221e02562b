//! Erasing a machine from its console, so that it can start over.
//!
//! With an installer attached, the whole system disk is erased, and the installer boots next. Otherwise Podium stays,
//! because nothing could install it again, and waits for a new config. Data disks are never erased.

use podium_init::protocol::{ShutdownKind, WipeScope};

use crate::boot_origin::{Source, Task};
use crate::disk::selection::StateLocation;
use crate::init::{GIVE_UP_GRACE, Init};

/// What the console offers to erase.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Erasure {
    pub(crate) location: StateLocation,
    pub(crate) scope: WipeScope,
}

/// Returns `None` if no disk has anything of Podium's to erase, or if it is unclear which one is meant.
pub(crate) fn plan(init: &Init) -> Option<Erasure> {
    let location = match &init.installer.task {
        _ if init.state.is_ambiguous() => return None,
        Task::HandOver(installation) | Task::Wait(installation) => installation,
        Task::Run if !init.state.is_empty() => init.state.location()?,
        Task::Run | Task::Install => return None,
    };
    let can_reinstall = init.attached.has_installer
        || matches!(init.origin.source, Source::Medium | Source::Network);
    let scope = if can_reinstall { WipeScope::All } else { WipeScope::State };
    Some(Erasure { location: location.clone(), scope })
}

/// Stops the pods, erases the disk and reboots.
pub(crate) fn begin(init: &mut Init, erasure: &Erasure) -> Result<(), crate::init::RebootError> {
    // A config in the disk image would bring the old cluster's keys back.
    if erasure.scope == WipeScope::State {
        init.remove_embedded_config()?;
    }
    let reason = format!("{} is erased from the console", erasure.location.disk);
    init.shut_down(ShutdownKind::Reboot, &reason, GIVE_UP_GRACE);
    if let Some(shutdown) = &mut init.shutdown {
        shutdown.wipes = erasure.location.list_devices(erasure.scope);
    }
    Ok(())
}
