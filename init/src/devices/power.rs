//! Power requests: the ACPI power button, read through evdev, and the kernel's own.

use std::fs::{self, File};
use std::io::Read as _;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::process::ExitCode;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Size of `struct input_event` on 64-bit machines: two 8-byte time fields, type, code and value.
const EVENT_BYTES: usize = 24;
const EV_KEY: u16 = 1;
const KEY_POWER: u16 = 116;

/// An input device that has a power key. A hypervisor's request to power off comes this way too.
#[derive(Debug)]
pub(crate) struct PowerButton {
    device: File,
}

impl PowerButton {
    /// Opens all power buttons.
    pub(crate) fn find() -> Vec<Self> {
        let folders = fs::read_dir("/sys/class/input").into_iter().flatten().flatten();
        folders
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| name.starts_with("event"))
            .filter(|name| {
                let label = fs::read_to_string(format!("/sys/class/input/{name}/device/name"))
                    .unwrap_or_default();
                label.trim() == "Power Button"
            })
            .filter_map(|name| {
                let flags = rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
                File::options()
                    .read(true)
                    .custom_flags(flags)
                    .open(format!("/dev/input/{name}"))
                    .ok()
            })
            .map(|device| Self { device })
            .collect()
    }

    /// Returns true if the button was pressed since the last call.
    pub(crate) fn pressed(&mut self) -> bool {
        let mut buffer = [0u8; EVENT_BYTES * 16];
        let mut pressed = false;
        while let Ok(count) = self.device.read(&mut buffer) {
            if count == 0 {
                break;
            }
            let events = buffer.get(..count).unwrap_or_default();
            pressed |= events.chunks_exact(EVENT_BYTES).any(is_power_down);
        }
        pressed
    }
}

impl AsFd for PowerButton {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.device.as_fd()
    }
}

fn is_power_down(event: &[u8]) -> bool {
    let u16_at = |at: usize| {
        event
            .get(at..at.saturating_add(2))
            .and_then(|bytes| bytes.try_into().ok())
            .map(u16::from_le_bytes)
    };
    let value = event.get(20..24).and_then(|bytes| bytes.try_into().ok()).map(i32::from_le_bytes);
    u16_at(16) == Some(EV_KEY) && u16_at(18) == Some(KEY_POWER) && value == Some(1)
}

/// Passes a request to PID 1 if this process is `/sbin/poweroff` or `/sbin/reboot`, which the kernel runs for Hyper-V
/// and on overheating.
pub(crate) fn forward_kernel_request() -> Option<ExitCode> {
    let signal = match std::env::args_os().next()?.to_str()? {
        "/sbin/poweroff" => Signal::SIGPWR,
        "/sbin/reboot" => Signal::SIGINT,
        _ => return None,
    };
    Some(if kill(Pid::from_raw(1), signal).is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(kind: u16, code: u16, value: i32) -> Vec<u8> {
        let mut bytes = vec![0u8; 16];
        bytes.extend(kind.to_le_bytes());
        bytes.extend(code.to_le_bytes());
        bytes.extend(value.to_le_bytes());
        bytes
    }

    #[test]
    fn only_power_key_press_is_detected() {
        assert!(is_power_down(&event(EV_KEY, KEY_POWER, 1)));
        assert!(!is_power_down(&event(EV_KEY, KEY_POWER, 0)));
        assert!(!is_power_down(&event(EV_KEY, 30, 1)));
        assert!(!is_power_down(&[1, 0]));
    }
}
