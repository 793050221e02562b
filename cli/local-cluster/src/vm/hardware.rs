//! Virtual hardware of a QEMU machine. The default is a typical VM; the other options emulate bare metal.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::ensure;
use podium_init::Architecture;
use podium_init::slots::SectorSize;

use super::hardware_faults::{CARD, DATA, DATA_FILE, SLOT, UNSUPPORTED_NIC};
use crate::process::Child;

/// The most NICs that [`VirtualHardware::nics`] may specify.
pub const NICS_MAX: u8 = 8;

/// A machine's virtual hardware. It can be changed while the machine is off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VirtualHardware {
    /// The QEMU device name of the NIC.
    pub nic_model: &'static str,
    /// The number of NICs, without the management NIC. Only one has a cable.
    pub nics: u8,
    /// The position of the NIC with the cable, counted from 1.
    pub connected_nic: u8,
    /// Whether a first NIC leads to a management controller, whose DHCP server gives each machine the same address and
    /// no router.
    pub management_nic: bool,
    /// The bus of the system disk.
    pub bus: Bus,
    /// The logical sector size of all disks. A disk that has a partition table must keep it.
    pub sector_size: SectorSize,
    /// Whether the unwritten parts of a new system disk hold random bytes, as on an encrypted cloud volume.
    pub random_disk: bool,
    /// A limit on the system disk's requests per second.
    pub disk_iops: Option<u32>,
    /// Whether the machine has the virtio-serial port of the QEMU guest agent.
    pub guest_agent: bool,
    /// Whether the hypervisor offers the machine config.
    pub offers_config: bool,
    /// An installation medium.
    pub medium: Option<(PathBuf, Bus)>,
    pub boot_order: BootOrder,
    /// The network boot protocol, which follows the disk in the boot order.
    pub netboot: Option<Netboot>,
    /// Whether the machine has a display and a keyboard.
    pub screen: bool,
    /// Whether the firmware supports Secure Boot. It starts with no keys enrolled.
    pub secure_boot: bool,
    /// The TPM state directory. Each directory is a distinct TPM.
    pub tpm: Option<PathBuf>,
    /// Whether the machine has a slot for NIC hotplug.
    pub slot: bool,
    /// Whether the machine has a NIC for which the image has no driver.
    pub has_unsupported_nic: bool,
    /// The file of a second disk, which can be made to fail.
    pub data_disk: Option<PathBuf>,
    /// Further values for QEMU's `-device`.
    pub extra_devices: &'static [&'static str],
    /// The backend of the serial port.
    pub serial: Serial,
    /// Whether its own disk stops responding after the first 4 KiB, until [`super::Vm::release_disk`].
    pub stalled_disk: bool,
}

/// The host's end of a serial port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Serial {
    /// The console log.
    File,
    /// The console log and a socket. A client that does not read blocks the port.
    Socket,
    /// The machine has no serial port.
    None,
}

/// The bus that a drive is attached to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bus {
    Virtio,
    /// virtio-scsi. Installation media appear as a CD.
    Scsi,
    /// AHCI. Installation media appear as a CD.
    Sata,
    Nvme,
    /// xHCI. Installation media appear as a USB drive.
    Usb,
    /// xHCI, with a drive that reports itself as removable.
    UsbStick,
    /// An SD host controller. A card's size must be a power of two, and its sectors have 512 bytes.
    SdCard,
}

/// The order of the system disk and the installation medium.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootOrder {
    /// The firmware's own, in which the disk comes first. The guest can change that of UEFI.
    Firmware,
    /// The hypervisor imposes this order at every boot.
    DiskFirst,
    /// The hypervisor imposes this order at every boot.
    MediumFirst,
}

impl BootOrder {
    /// Returns the device property that gives the medium or the disk its place.
    pub(super) fn property(self, is_medium: bool) -> &'static str {
        match (self, is_medium) {
            (Self::Firmware, _) => "",
            (Self::DiskFirst, false) | (Self::MediumFirst, true) => ",bootindex=1",
            (Self::DiskFirst, true) | (Self::MediumFirst, false) => ",bootindex=2",
        }
    }
}

/// A network boot protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Netboot {
    /// PXE with TFTP.
    Pxe,
    /// UEFI's HTTP boot.
    Http,
}

impl Default for VirtualHardware {
    fn default() -> Self {
        Self {
            nic_model: "virtio-net-pci",
            nics: 1,
            connected_nic: 1,
            management_nic: false,
            bus: Bus::Virtio,
            sector_size: SectorSize::Bytes512,
            random_disk: false,
            disk_iops: None,
            guest_agent: false,
            offers_config: true,
            medium: None,
            boot_order: BootOrder::Firmware,
            netboot: None,
            screen: false,
            secure_boot: false,
            tpm: None,
            slot: false,
            has_unsupported_nic: false,
            data_disk: None,
            extra_devices: &[],
            serial: Serial::File,
            stalled_disk: false,
        }
    }
}

impl Bus {
    /// QEMU's devices for a drive of this name, its controller first. `properties` are appended to the drive's.
    pub(super) fn devices(self, drive: &str, is_medium: bool, properties: &str) -> Vec<String> {
        let ahci = format!("ahci,id={drive}-bus");
        let xhci = format!("qemu-xhci,id={drive}-bus");
        let attachment = format!("drive={drive},bus={drive}-bus.0{properties}");
        let scsi = format!("virtio-scsi-pci,id={drive}-bus");
        match self {
            Self::Virtio => vec![format!("virtio-blk-pci,drive={drive}{properties}")],
            Self::Scsi if is_medium => vec![scsi, format!("scsi-cd,{attachment}")],
            Self::Scsi => vec![scsi, format!("scsi-hd,{attachment},serial={drive}")],
            Self::Nvme => vec![format!("nvme,drive={drive},serial={drive}{properties}")],
            Self::Sata if is_medium => vec![ahci, format!("ide-cd,{attachment}")],
            Self::Sata => vec![ahci, format!("ide-hd,{attachment},serial={drive}")],
            Self::Usb => vec![xhci, format!("usb-storage,{attachment},removable={is_medium}")],
            Self::UsbStick => vec![xhci, format!("usb-storage,{attachment},removable=true")],
            Self::SdCard => vec!["sdhci-pci".to_owned(), format!("sd-card,drive={drive}")],
        }
    }
}

impl VirtualHardware {
    /// Rejects hardware that QEMU cannot emulate.
    pub fn check(&self) -> anyhow::Result<()> {
        ensure!(
            (1..=NICS_MAX).contains(&self.nics),
            "--nics: a machine has 1 to {NICS_MAX} NICs, not {}",
            self.nics
        );
        ensure!(
            (1..=self.nics).contains(&self.connected_nic),
            "--connected-nic: there is no NIC {}, because --nics is {}",
            self.connected_nic,
            self.nics
        );
        ensure!(
            self.bus != Bus::Sata || self.sector_size == SectorSize::Bytes512,
            "--sector-size: QEMU's SATA disks have only 512-byte sectors; use another --disk-bus"
        );
        Ok(())
    }

    /// Returns the device properties for the sector size.
    pub(super) fn sector_properties(&self) -> String {
        format!(",logical_block_size={0},physical_block_size={0}", self.sector_size)
    }

    /// Returns the QEMU arguments for everything except the NIC, disks and firmware. `tpm` is the socket of
    /// [`VirtualHardware::start_tpm`].
    pub(super) fn arguments(
        &self,
        architecture: Architecture,
        tpm: &Path,
    ) -> Vec<(&'static str, String)> {
        let is_amd64 = architecture == Architecture::Amd64;
        let mut arguments = Vec::new();
        if let Some((file, bus)) = &self.medium {
            arguments.push((
                "-drive",
                format!("if=none,id=medium,format=raw,readonly=on,file={}", file.display()),
            ));
            let devices = bus.devices("medium", true, self.boot_order.property(true));
            arguments.extend(devices.into_iter().map(|device| ("-device", device)));
        }
        if let Some(file) = &self.data_disk {
            let file = file.display();
            arguments
                .push(("-blockdev", format!("driver=file,node-name={DATA_FILE},filename={file}")));
            arguments.push(("-blockdev", format!("driver=raw,node-name={DATA},file={DATA_FILE}")));
            let devices = Bus::Virtio.devices(DATA, false, &self.sector_properties());
            arguments.extend(devices.into_iter().map(|device| ("-device", device)));
        }
        if self.netboot == Some(Netboot::Http) {
            for version in [4, 6] {
                arguments.push((
                    "-fw_cfg",
                    format!("name=opt/org.tianocore/IPv{version}PXESupport,string=n"),
                ));
            }
        }
        if self.screen {
            let devices =
                [if is_amd64 { "VGA" } else { "ramfb" }, "usb-ehci,id=keys", "usb-kbd,bus=keys.0"];
            arguments.extend(devices.map(|device| ("-device", device.to_owned())));
        }
        if self.secure_boot && is_amd64 {
            arguments.push(("-machine", "smm=on".to_owned()));
            arguments.push(("-global", "driver=cfi.pflash01,property=secure,value=on".to_owned()));
        }
        if self.tpm.is_some() {
            arguments.push(("-chardev", format!("socket,id=tpm,path={}", tpm.display())));
            arguments.push(("-tpmdev", "emulator,id=tpm,chardev=tpm".to_owned()));
            let model = if is_amd64 { "tpm-tis" } else { "tpm-tis-device" };
            arguments.push(("-device", format!("{model},tpmdev=tpm")));
        }
        if self.slot {
            arguments.push(("-device", format!("pcie-root-port,id={SLOT},chassis=1")));
        }
        if self.has_unsupported_nic {
            let bus = if self.slot { SLOT } else { "pcie.0" };
            arguments.push(("-device", format!("{UNSUPPORTED_NIC},id={CARD},bus={bus},romfile=")));
        }
        arguments.extend(self.extra_devices.iter().map(|device| ("-device", (*device).to_owned())));
        arguments
    }

    /// Starts Debian's swtpm, if the machine has a TPM, and returns when it listens.
    pub(super) fn start_tpm(&self, socket: &Path) -> anyhow::Result<Option<Child>> {
        let Some(folder) = &self.tpm else { return Ok(None) };
        std::fs::create_dir_all(folder)?;
        let _ = std::fs::remove_file(socket);
        let mut command = Command::new("swtpm");
        command.args(["socket", "--tpm2", "--tpmstate", &format!("dir={}", folder.display())]);
        command.args(["--ctrl", &format!("type=unixio,path={}", socket.display())]);
        command.stdin(Stdio::null());
        let mut process = Child::spawn(command)?;
        while !socket.exists() {
            let ended = process.wait_for(std::time::Duration::from_millis(20))?;
            anyhow::ensure!(ended.is_none(), "swtpm exited during startup");
        }
        Ok(Some(process))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impossible_hardware_is_rejected_with_its_flag() {
        let plain = VirtualHardware::default;
        assert!(VirtualHardware { nics: 3, connected_nic: 3, ..plain() }.check().is_ok());
        for (hardware, flag) in [
            (VirtualHardware { nics: 0, ..plain() }, "--nics:"),
            (VirtualHardware { nics: 2, connected_nic: 3, ..plain() }, "--connected-nic:"),
            (
                VirtualHardware { bus: Bus::Sata, sector_size: SectorSize::Bytes4096, ..plain() },
                "--sector-size:",
            ),
        ] {
            assert!(hardware.check().expect_err(flag).to_string().starts_with(flag));
        }
    }
}
