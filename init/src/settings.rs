//! Runtime kernel settings managed by PID 1: sysctls, hostname and clock.
//!
//! They are independent of the boot sequence: each can be applied at any time, repeatedly, and takes effect
//! immediately.

pub(crate) mod clock;
pub(crate) mod sysctl;

use std::io;
use std::time::Duration;

use podium_init::protocol::ClockStatus;
use podium_init::{hardware, hostname};

/// Current values of the settings that can change at runtime.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) hostname: String,
    /// Whether the kernel has been given `hostname`.
    is_hostname_set: bool,
    discovered_names: DiscoveredNames,
    pub(crate) clock: ClockStatus,
    /// Monotonic time of the last clock step from a time server.
    pub(crate) clock_set_at: Duration,
    /// Whether a time source has been applied since the boot.
    pub(crate) was_synchronized: bool,
    /// sysctls set by the machine config.
    pub(crate) tuning: sysctl::SysctlOverrides,
}

impl Settings {
    pub(crate) fn new() -> Self {
        Self {
            hostname: hostname::FALLBACK.to_owned(),
            is_hostname_set: false,
            discovered_names: DiscoveredNames::default(),
            clock: ClockStatus::default(),
            clock_set_at: Duration::ZERO,
            was_synchronized: false,
            tuning: sysctl::SysctlOverrides::default(),
        }
    }

    /// Records a name from DHCP for the next [`Settings::update_hostname`]. It outlasts its lease.
    pub(crate) fn record_dhcp_hostname(&mut self, name: &str) {
        self.discovered_names.from_dhcp = hostname::normalize(name);
    }

    /// Sets the hostname to the configured one, or else the one from DHCP, or else one derived from the first NIC.
    pub(crate) fn update_hostname(&mut self, configured: Option<&str>) -> io::Result<()> {
        let first_mac = || hardware::ports().into_iter().next().map(|port| port.mac);
        let name = self.discovered_names.choose(configured, first_mac);
        if self.is_hostname_set && name == self.hostname {
            return Ok(());
        }
        rustix::system::sethostname(name.as_bytes())?;
        self.hostname = name;
        self.is_hostname_set = true;
        podium_init::host_files::publish("hostname", &self.hostname)
    }
}

/// The names for a machine whose config has none.
#[derive(Debug, Default)]
struct DiscoveredNames {
    from_dhcp: Option<String>,
    /// Set once a NIC has appeared, which may be after the boot, and not changed by further NICs.
    from_nic: Option<String>,
}

impl DiscoveredNames {
    fn choose(
        &mut self,
        configured: Option<&str>,
        first_mac: impl FnOnce() -> Option<String>,
    ) -> String {
        if self.from_nic.is_none() {
            self.from_nic = first_mac().map(|mac| format!("podium-{}", mac.replace(':', "")));
        }
        let discovered = self.from_dhcp.as_deref().or(self.from_nic.as_deref());
        configured.or(discovered).unwrap_or(hostname::FALLBACK).to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostname_follows_a_late_nic_and_then_dhcp() {
        let mut settings = Settings::new();
        let names = &mut settings.discovered_names;
        assert_eq!(names.choose(None, || None), "podium");
        for mac in ["52:54:00:00:00:01", "52:54:00:00:00:02"] {
            assert_eq!(names.choose(None, || Some(mac.to_owned())), "podium-525400000001");
        }
        settings.record_dhcp_hostname("NUC_01");
        let names = &mut settings.discovered_names;
        assert_eq!(names.choose(None, || None), "nuc-01");
        assert_eq!(names.choose(Some("rack-1"), || None), "rack-1");
    }
}
