//! Host checks, and the resources that the machines of one native cluster share.

use anyhow::{Context as _, ensure};
use podium_init::Architecture;
use rustix::thread::{CapabilitySet, capabilities};

use super::cgroup::Hierarchy;
use super::network::Network;
use super::reject;
use super::rootfs::Rootfs;
use crate::ClusterOptions;
use crate::boot::{Firmware, OsImage};
use crate::vm::VirtualHardware;

/// The kernel of Debian 12. Older ones are untested.
const KERNEL_MIN: (u32, u32) = (6, 1);

#[derive(Debug)]
pub(crate) struct Host {
    pub(super) cgroups: Hierarchy,
    pub(super) rootfs: Rootfs,
    pub(crate) network: Network,
    /// One sentence for each feature that is missing.
    pub(crate) limitations: Vec<String>,
    pub(crate) kernel: String,
}

impl Host {
    pub(crate) fn prepare(options: &ClusterOptions, image: &OsImage) -> anyhow::Result<Self> {
        reject(options.firmware == Firmware::Uefi, "UEFI boot (--uefi)")?;
        reject(options.firmware == Firmware::Bios, "BIOS boot (--bios)")?;
        reject(!options.extra_disks.is_empty(), "extra disks")?;
        reject(options.volatile_cache, "volatile disk caches")?;
        reject(options.panic_store, "kernel panic records")?;
        reject(
            options.hardware != VirtualHardware::default() || options.clock.is_some(),
            "virtual hardware options",
        )?;
        reject(options.topology.mtu.is_some(), "--mtu")?;
        reject(!options.forward_delay.is_zero(), "--forward-delay")?;
        reject(!options.machine_images.is_empty(), "machines with different images")?;
        reject(image.architecture()? != Architecture::HOST, "images for another architecture")?;
        let held = capabilities(None)?.effective;
        let needed = CapabilitySet::SYS_ADMIN | CapabilitySet::NET_ADMIN | CapabilitySet::MKNOD;
        ensure!(
            rustix::process::geteuid().is_root() && held.contains(needed),
            "the native provider needs root with CAP_SYS_ADMIN, CAP_NET_ADMIN and CAP_MKNOD; use sudo or --provider qemu"
        );
        let kernel = rustix::system::uname().release().to_string_lossy().into_owned();
        check_kernel(&kernel)?;
        let cgroups = Hierarchy::find()?;
        cgroups.remove_orphans()?;
        let network = Network::create()
            .context("create the machines' network (the kernel needs bridge, veth and tun)")?;
        ensure!(
            network.fallback_overlay.is_none()
                || !options.topology.subnets.iter().any(|subnet| subnet.nat),
            "--nat needs WireGuard, which the host's kernel lacks; use --provider qemu"
        );
        let can_resize = held.contains(CapabilitySet::SYS_RESOURCE);
        let limitations =
            limitations(&cgroups.controllers()?, network.fallback_overlay, can_resize);
        let rootfs = Rootfs::unpack(image, &options.layout.cache().join("native"))?;
        Ok(Self { cgroups, rootfs, network, limitations, kernel })
    }
}

fn check_kernel(release: &str) -> anyhow::Result<()> {
    let mut numbers = release
        .split(|character: char| !character.is_ascii_digit())
        .map_while(|digits| digits.parse().ok());
    let (major, minor) = KERNEL_MIN;
    ensure!(
        numbers.next().zip(numbers.next()) >= Some(KERNEL_MIN),
        "the native provider needs Linux {major}.{minor} or later, and the host runs {release}; use --provider qemu"
    );
    Ok(())
}

fn limitations(controllers: &str, fallback_overlay: Option<&str>, can_resize: bool) -> Vec<String> {
    let is_missing =
        |name: &&str| !controllers.split_whitespace().any(|controller| controller == *name);
    let missing =
        ["cpu", "memory", "pids"].into_iter().filter(is_missing).collect::<Vec<_>>().join(", ");
    let mut limitations = Vec::new();
    if !missing.is_empty() {
        limitations.push(format!(
            "the host has no cgroup v2 controller for {missing}: these pod limits are not enforced"
        ));
    }
    if let Some(overlay) = fallback_overlay {
        limitations.push(format!(
            "the host has no WireGuard: the overlay is {overlay}, without encryption"
        ));
    }
    if !can_resize {
        limitations.push("the host withholds CAP_SYS_RESOURCE: local volumes cannot be expanded, and their file systems are rounded down to 16 MiB, 256 MiB or 2 GiB".to_owned());
    }
    limitations.push(
        "replicated volumes (RAID), OS upgrades and cluster snapshots need --provider qemu"
            .to_owned(),
    );
    limitations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_versions_compare_numerically() {
        for release in ["6.1.0-40-amd64", "6.12+deb13", "7.0"] {
            assert!(check_kernel(release).is_ok(), "{release}");
        }
        for release in ["6.0.12", "5.15.0", "6", ""] {
            assert!(check_kernel(release).is_err(), "{release}");
        }
    }

    #[test]
    fn limitations_name_only_what_is_missing() {
        assert_eq!(limitations("cpuset cpu io memory pids\n", None, true).len(), 1);
        let all = limitations("cpuset memory\n", Some("vxlan"), false);
        assert!(all[0].contains("for cpu, pids:"), "{all:?}");
        assert!(all[1].contains("is vxlan") && all[2].contains("CAP_SYS_RESOURCE"), "{all:?}");
    }
}
