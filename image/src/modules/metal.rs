//! Kernel modules that the bare-metal image adds to [`super::WANTED`], and a check that they cover the PCI devices in
//! `cards.txt`.

use std::collections::BTreeMap;

use podium_init::Architecture;
use podium_init::hardware::matches;

use super::list::{LoadStage, ModuleSpec, wanted};
use super::{ModuleError, ModuleInfo};

/// Buses in addition to [`super::BUSES`].
pub(super) const BUSES: &[&str] = &["usb:", "hid:", "platform:", "mdio:", "mmc:", "cpu:", "mei:"];

/// Soft dependencies: modules that another module requests during initialization, and that must be loaded first.
pub(super) const SOFT_DEPENDENCIES: &[(&str, &str)] = &[
    ("jbd2", "crc32c_generic"),
    ("libcrc32c", "crc32c_generic"),
    ("r8169", "realtek"),
    ("tg3", "broadcom"),
    ("genet", "mdio_bcm_unimac"),
    ("genet", "broadcom"),
];

/// Space-separated names, load stage and reason.
type Group = (&'static str, LoadStage, &'static str);

/// Modules for both architectures.
const COMMON: &[Group] = &[
    ("ext4", LoadStage::Early, "STATE; the cloud's kernel has it built in"),
    ("dm-crypt xts", LoadStage::Encryption, "requested by the device mapper"),
    ("e1000 e1000e igb igbvf igc ixgbe i40e iavf ice", LoadStage::Hardware, "Intel NICs"),
    ("tg3 bnx2 bnx2x bnxt_en", LoadStage::Hardware, "Broadcom NICs"),
    ("qede be2net cxgb4 sfc enic amd-xgbe", LoadStage::Hardware, "other server NICs"),
    ("r8169 atlantic alx", LoadStage::Hardware, "mini PC NICs"),
    ("r8152 ax88179_178a cdc_ether cdc_ncm", LoadStage::Hardware, "USB NICs"),
    ("nvme ata_piix", LoadStage::Hardware, "disks on the main board"),
    ("megaraid_sas mpt3sas mpi3mr hpsa smartpqi aacraid", LoadStage::Hardware, "RAID and SAS"),
    ("qla2xxx lpfc", LoadStage::Hardware, "Fibre Channel"),
    ("sdhci-pci sdhci-acpi mmc_block", LoadStage::Hardware, "flash that is soldered to mini PCs"),
    (
        "xhci-pci xhci-pci-renesas ehci-pci ohci-pci usb-storage uas",
        LoadStage::Hardware,
        "USB, including BMC virtual media",
    ),
    (
        "usbhid hid-generic",
        LoadStage::Hardware,
        "keyboards; the screen is as the firmware has left it",
    ),
    ("cdc-acm ch341 cp210x ftdi_sio pl2303", LoadStage::Hardware, "USB serial adapters"),
    ("virtio-gpu", LoadStage::Hardware, "the render node of VMs"),
    ("ipmi_si fan", LoadStage::Hardware, "sensors"),
    ("bonding 8021q", LoadStage::Hardware, "no device: loaded for machine.network.links"),
    (
        "br_netfilter drivetemp ipmi_devintf iscsi_tcp loop tcp_bbr tun vfio-pci vfio_iommu_type1 vhost_net",
        LoadStage::Hardware,
        "no device: loaded for machine.modules",
    ),
];

const AMD64: &[Group] = &[
    (
        "lpc_ich i2c-i801 iTCO_wdt sp5100_tco hpwdt",
        LoadStage::Watchdog,
        "Intel, AMD and HPE watchdogs, and their parent devices",
    ),
    ("aesni-intel", LoadStage::Encryption, "requested by the device mapper"),
    ("vmd isci arcmsr uhci-hcd", LoadStage::Hardware, "disk and USB controllers"),
    ("sym53c8xx mptspi mptsas", LoadStage::Hardware, "LSI controllers that hypervisors emulate"),
    ("8139cp pcnet32", LoadStage::Hardware, "NICs that hypervisors emulate"),
    ("acpi-cpufreq", LoadStage::Hardware, "CPU frequency where neither P-state driver applies"),
    (
        "amd64_edac i10nm_edac i7core_edac ie31200_edac igen6_edac pnd2_edac sb_edac skx_edac",
        LoadStage::Hardware,
        "ECC error counts",
    ),
    ("coretemp k10temp acpi_power_meter", LoadStage::Hardware, "sensors"),
    ("crc32c-intel kvm-intel kvm-amd", LoadStage::Hardware, "CPU features"),
];

const ARM64: &[Group] = &[
    ("bcm2835_wdt i6300esb", LoadStage::Watchdog, "watchdogs of the Raspberry Pi and of QEMU"),
    ("aes-ce-blk aes-neon-bs", LoadStage::Encryption, "requested by the device mapper"),
    (
        "genet sdhci-iproc reset-raspberrypi dwc2 phy-generic fixed gpio-regulator",
        LoadStage::Hardware,
        "Raspberry Pi 4: Ethernet, SD card, USB, and their power supplies",
    ),
    (
        "bcm2711_thermal raspberrypi-cpufreq iproc-rng200",
        LoadStage::Hardware,
        "Raspberry Pi 4: temperature, CPU frequency and entropy",
    ),
    (
        "xhci-plat-hcd ehci-platform ohci-platform ahci_platform ahci_xgene",
        LoadStage::Hardware,
        "USB and SATA controllers that are not on PCI, such as the Raspberry Pi's USB under ACPI",
    ),
    (
        "xgene-enet nicpf nicvf thunder_bgx hns3 hclge hns_enet_drv hns_dsaf hns_mdio hinic",
        LoadStage::Hardware,
        "NICs of Ampere, Cavium and HiSilicon servers",
    ),
    ("hisi_sas_v2_hw hisi_sas_v3_hw", LoadStage::Hardware, "SAS of HiSilicon servers"),
    ("cppc_cpufreq xgene-hwmon", LoadStage::Hardware, "CPU frequency and sensors of servers"),
    ("gpio_keys", LoadStage::Hardware, "power buttons in a device tree"),
    ("ghash-ce sha2-ce", LoadStage::Hardware, "CPU features"),
];

fn modules(groups: &'static [Group]) -> impl Iterator<Item = ModuleSpec<'static>> {
    let group = |&(names, when, reason): &Group| {
        names.split(' ').map(move |name| wanted(name, when, reason))
    };
    groups.iter().flat_map(group)
}

/// Returns the bare-metal modules of an architecture.
pub(super) fn all(architecture: Architecture) -> impl Iterator<Item = ModuleSpec<'static>> {
    modules(COMMON).chain(modules(match architecture {
        Architecture::Amd64 => AMD64,
        Architecture::Arm64 => ARM64,
    }))
}

/// Checks that the modalias of each listed PCI device matches its driver.
pub(super) fn check_cards(
    infos: &BTreeMap<String, ModuleInfo>,
    architecture: Architecture,
) -> Result<(), ModuleError> {
    let is_amd64_only = |driver: &str| modules(AMD64).any(|module| module.name == driver);
    for line in include_str!("cards.txt").lines().filter(|line| !line.starts_with('#')) {
        let missing_driver = || ModuleError::MissingDriver(line.to_owned());
        let (modalias, driver) = parse_card(line).ok_or_else(missing_driver)?;
        if architecture != Architecture::Amd64 && is_amd64_only(driver) {
            continue;
        }
        let info = infos.get(driver).ok_or_else(missing_driver)?;
        if !info.aliases.iter().any(|alias| matches(alias, &modalias)) {
            return Err(missing_driver());
        }
    }
    Ok(())
}

/// Returns the modalias and the driver in a line of `cards.txt`.
fn parse_card(line: &str) -> Option<(String, &str)> {
    let [ids, subsystem_ids, class, driver, ..] = line.split_whitespace().collect::<Vec<_>>()[..]
    else {
        return None;
    };
    let [ids, subsystem_ids, class] = [ids, subsystem_ids, class].map(str::to_uppercase);
    let (vendor, device) = ids.split_once(':')?;
    let (subvendor, subdevice) = subsystem_ids.split_once(':')?;
    let base_class = class.get(..2)?;
    let subclass = class.get(2..4)?;
    let interface = class.get(4..)?;
    let modalias = format!(
        "pci:v0000{vendor}d0000{device}sv0000{subvendor}sd0000{subdevice}bc{base_class}sc{subclass}i{interface}"
    );
    Some((modalias, driver))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn driver_check_reports_first_unsupported_device() {
        let aliases = vec!["pci:v00008086d0000100Esv*sd*bc*sc*i*".to_owned()];
        let infos = [("e1000".to_owned(), ModuleInfo { aliases, ..ModuleInfo::default() })].into();
        let error = check_cards(&infos, Architecture::Amd64).expect_err("it drives one");
        assert!(error.to_string().contains("8086:10d3"), "{error}");
    }
}
