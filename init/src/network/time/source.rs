//! Selection of the time source, and the KVM host's clock (`ptp_kvm`) as one of them.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use podium_init::protocol::NetworkStatus;
use rustix::time::{DynamicClockId, clock_gettime_dynamic};

/// An anycast service that is also Talos' default. The NTP Pool does not allow its general names as a product's
/// default.
const DEFAULT_SERVER: &str = "time.cloudflare.com";

/// The reference for the wall clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::network) enum Source {
    /// The clock runs freely.
    None,
    /// NTP server names or addresses.
    Servers(Vec<String>),
    /// The PTP device of the hypervisor's clock.
    Hypervisor(PathBuf),
}

impl Source {
    /// Returns the first that exists: the configured servers, those from DHCP, the hypervisor's clock, the default
    /// server.
    pub(in crate::network) fn select(
        configured: &[String],
        leased: &[String],
        hypervisor: Option<&Path>,
        network: &NetworkStatus,
    ) -> Self {
        if let Some(servers) = [configured, leased].into_iter().find(|servers| !servers.is_empty())
        {
            return Self::Servers(servers.to_vec());
        }
        match hypervisor {
            // The first lease may still name servers.
            _ if network.address().is_none() => Self::None,
            Some(device) => Self::Hypervisor(device.to_owned()),
            None if network.nameservers.is_empty() => Self::None,
            None => Self::Servers(vec![DEFAULT_SERVER.to_owned()]),
        }
    }
}

/// Returns the PTP device of the KVM host's clock. Other PTP devices, such as those of NICs, do not keep UTC.
pub(in crate::network) fn hypervisor_clock() -> Option<PathBuf> {
    let is_kvm = |entry: &fs::DirEntry| {
        fs::read(entry.path().join("clock_name")).is_ok_and(|name| name == b"KVM virtual PTP\n")
    };
    let entry = fs::read_dir("/sys/class/ptp").ok()?.flatten().find(is_kvm)?;
    Some(Path::new("/dev").join(entry.file_name()))
}

/// Reads a PTP clock as Unix time.
pub(super) fn read_clock(device: &Path) -> io::Result<Duration> {
    let time = clock_gettime_dynamic(DynamicClockId::Dynamic(File::open(device)?.as_fd()))?;
    Duration::try_from(time).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use podium_init::protocol::LinkStatus;

    use super::*;

    #[test]
    fn defaults_apply_only_with_an_address_and_without_other_servers() {
        let (configured, leased) = (["a".to_owned()], ["b".to_owned()]);
        let (kvm, mut network) = (Some(Path::new("/dev/ptp0")), NetworkStatus::default());
        assert_eq!(Source::select(&[], &[], kvm, &network), Source::None);
        network.links.push(LinkStatus {
            name: "eth0".to_owned(),
            mac: [2; 6],
            mtu: 1500,
            carrier: true,
            addresses: vec!["192.0.2.2/24".parse().expect("an address")],
            lease: String::new(),
        });
        assert_eq!(Source::select(&[], &[], None, &network), Source::None);
        network.nameservers.push([192, 0, 2, 1].into());
        let servers = |name: &str| Source::Servers(vec![name.to_owned()]);
        assert_eq!(Source::select(&configured, &leased, kvm, &network), servers("a"));
        assert_eq!(Source::select(&[], &leased, kvm, &network), servers("b"));
        assert_eq!(Source::select(&[], &[], kvm, &network), Source::Hypervisor("/dev/ptp0".into()));
        assert_eq!(Source::select(&[], &[], None, &network), servers(DEFAULT_SERVER));
    }
}
