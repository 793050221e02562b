//! The devices that PID 1 itself listens to or serves.

pub(crate) mod firmware;
pub(crate) mod power;
pub(crate) mod tpm;
pub(crate) mod uevent;
pub(crate) mod watchdog;

use power::PowerButton;
use uevent::Uevents;
use watchdog::Watchdog;

/// What the machine has of them.
#[derive(Debug, Default)]
pub(crate) struct Devices {
    /// The kernel's word on devices that come and go.
    pub(crate) uevents: Option<Uevents>,
    pub(crate) power_buttons: Vec<PowerButton>,
    pub(crate) watchdog: Option<Watchdog>,
}
