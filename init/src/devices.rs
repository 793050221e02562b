//! Devices that PID 1 handles directly: UEFI variables, power button, TPM, uevents and watchdog.

pub(crate) mod block;
pub(crate) mod firmware;
pub(crate) mod power;
pub(crate) mod tpm;
pub(crate) mod watchdog;

use podium_init::uevent::Uevents;

use crate::disk::trim::TrimTimer;
use power::PowerButton;
use watchdog::Watchdog;

/// The devices that PID 1 has open.
#[derive(Debug, Default)]
pub(crate) struct Devices {
    /// Kernel hotplug events.
    pub(crate) uevents: Option<Uevents>,
    pub(crate) power_buttons: Vec<PowerButton>,
    pub(crate) watchdog: Option<Watchdog>,
    pub(crate) trim: TrimTimer,
}
