//! Event handlers for device hotplug and the power button.

use std::collections::BTreeSet;
use std::iter;

use podium_init::protocol::ShutdownKind;
use podium_init::uevent::{Notification, Uevents};
use podium_std_ext::format_chain;

use super::GRACE;
use crate::boot::{Boot, LATE_PHASES, mount_late_disks};
use crate::console::{info, warn};
use crate::devices::power::PowerButton;
use crate::guest_agent;
use crate::init::Init;

/// The device changes that a batch of uevents reports.
#[derive(Debug, Default, PartialEq, Eq)]
struct Changes {
    /// Whether events were lost, so that any device may have changed.
    is_incomplete: bool,
    /// The modaliases of the new devices.
    modaliases: BTreeSet<String>,
    /// The subsystems with any event.
    subsystems: BTreeSet<String>,
    has_added_disk: bool,
}

impl Changes {
    fn collect(notifications: impl Iterator<Item = Notification>) -> Self {
        let mut changes = Self::default();
        for notification in notifications {
            match notification {
                Notification::Overrun => changes.is_incomplete = true,
                Notification::Device(event) => {
                    changes.has_added_disk |= event.added && event.subsystem == "block";
                    changes.modaliases.extend(event.modalias.filter(|_| event.added));
                    changes.subsystems.insert(event.subsystem);
                }
            }
        }
        changes
    }

    fn may_affect(&self, subsystem: &str) -> bool {
        self.is_incomplete || self.subsystems.contains(subsystem)
    }

    fn may_have_new_disk(&self) -> bool {
        self.is_incomplete || self.has_added_disk
    }
}

/// Drains the kernel's uevents: loads drivers for new devices, and looks for STATE or data disks on new disks. After
/// lost events, scans all devices.
pub(super) fn handle_uevents(init: &mut Init) {
    let uevents = init.devices.uevents.as_ref();
    let changes = Changes::collect(iter::from_fn(|| uevents.and_then(Uevents::receive)));
    let modules = &mut init.modules.loader;
    let failed = if changes.is_incomplete {
        info("the kernel has dropped device events; scanning all devices");
        modules.load_for_devices()
    } else {
        changes.modaliases.iter().flat_map(|modalias| modules.load_for_modalias(modalias)).collect()
    };
    failed.iter().for_each(|error| warn(&format_chain(error)));
    if changes.may_affect("input") {
        init.devices.power_buttons = PowerButton::find();
    }
    if changes.may_affect(guest_agent::SUBSYSTEM) && init.shutdown.is_none() {
        init.guest_agent.start();
    }
    let has_new_disk = changes.may_have_new_disk();
    // A late disk may hold STATE or a config. Disks found during boot are reported again here.
    if has_new_disk && init.shutdown.is_none() && init.state.should_retry(init.config.is_missing())
    {
        Boot::new(LATE_PHASES).advance(init);
    } else if has_new_disk && init.shutdown.is_none() && init.state.is_mounted() {
        mount_late_disks(init);
    }
    if changes.may_affect("block") {
        crate::attached_drives::refresh(init);
    }
}

pub(super) fn handle_power_button(init: &mut Init, index: usize) {
    if init.devices.power_buttons.get_mut(index).is_some_and(PowerButton::pressed) {
        init.shut_down(ShutdownKind::PowerOff, "the power button", GRACE);
    }
}

#[cfg(test)]
mod tests {
    use podium_init::uevent::Uevent;

    use super::*;

    fn event(added: bool, subsystem: &str, modalias: Option<&str>) -> Notification {
        let (subsystem, modalias) = (subsystem.to_owned(), modalias.map(str::to_owned));
        Notification::Device(Uevent { added, subsystem, modalias, ..Uevent::default() })
    }

    #[test]
    fn only_added_devices_need_drivers() {
        let events = [
            event(true, "mmc", Some("mmc:block")),
            event(false, "usb", Some("usb:v1")),
            event(false, "block", None),
        ];
        let changes = Changes::collect(events.into_iter());
        assert_eq!(changes.modaliases, ["mmc:block".to_owned()].into());
        assert!(changes.may_affect("block") && !changes.may_affect("input"));
        assert!(!changes.may_have_new_disk());
        assert!(Changes::collect(iter::once(event(true, "block", None))).may_have_new_disk());
    }

    #[test]
    fn overrun_affects_every_subsystem() {
        let changes =
            Changes::collect([Notification::Overrun, event(true, "net", None)].into_iter());
        assert!(changes.is_incomplete && changes.may_have_new_disk());
        assert!(changes.may_affect("input") && changes.may_affect(guest_agent::SUBSYSTEM));
    }
}
