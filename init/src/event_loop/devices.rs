//! Event handlers for device hotplug and the power button.

use podium_init::protocol::ShutdownKind;
use podium_init::uevent::Uevents;
use podium_std_ext::format_chain;

use super::GRACE;
use crate::boot::{Boot, LATE_PHASES};
use crate::console::warn;
use crate::devices::power::PowerButton;
use crate::disk::storage;
use crate::guest_agent;
use crate::init::Init;

/// Drains the kernel's uevents: loads drivers for new devices, and looks for STATE or data disks on new disks.
pub(super) fn handle_uevents(init: &mut Init) {
    let mut has_new_disk = false;
    let mut has_block_events = false;
    while let Some(event) = init.devices.uevents.as_ref().and_then(Uevents::receive) {
        if event.subsystem == "input" {
            init.devices.power_buttons = PowerButton::find();
        }
        if event.subsystem == guest_agent::SUBSYSTEM && init.shutdown.is_none() {
            init.guest_agent.start();
        }
        has_block_events |= event.subsystem == "block";
        if !event.added {
            continue;
        }
        has_new_disk |= event.subsystem == "block";
        let modules = &mut init.modules.loader;
        for failed in event.modalias.iter().flat_map(|modalias| modules.load_for_modalias(modalias))
        {
            warn(&format_chain(&failed));
        }
    }
    if has_block_events {
        crate::devices::block::refresh();
    }
    // A late disk may hold STATE. Disks found during boot are reported again here, with no effect.
    if has_new_disk && init.shutdown.is_none() && init.state.should_retry() {
        Boot::new(LATE_PHASES).advance(init);
    } else if has_new_disk && init.shutdown.is_none() && init.state.is_mounted() {
        // The new disk may be in `machine.disks`. Ignore errors, since missing disks were reported at boot.
        let disks = init.config.get().into_iter().flat_map(|config| &config.machine.disks);
        disks.for_each(|disk| drop(storage::mount(disk)));
    }
    if has_block_events {
        crate::attached_drives::refresh(init);
    }
}

pub(super) fn handle_power_button(init: &mut Init, index: usize) {
    if init.devices.power_buttons.get_mut(index).is_some_and(PowerButton::pressed) {
        init.shut_down(ShutdownKind::PowerOff, "the power button", GRACE);
    }
}
