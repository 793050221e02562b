//! Virtual hardware of a QEMU machine. The default is a typical VM; the other options emulate bare metal.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::hardware_faults::{CARD, DATA, DATA_FILE, SLOT, UNSUPPORTED_NIC};
use crate::process::Child;

/// Debian's OVMF, the 4 MiB build.
const OVMF_CODE: &str = "/usr/share/OVMF/OVMF_CODE_4M.fd";
/// The Secure Boot build of OVMF. A TPM measures it as different firmware.
const OVMF_SECURE_CODE: &str = "/usr/share/OVMF/OVMF_CODE_4M.secboot.fd";

/// A machine's virtual hardware. It can be changed while the machine is off.
#[derive(Clone, Debug)]
pub struct Board {
    /// The QEMU device name of the NIC.
    pub card: &'static str,
    /// The bus of the system disk.
    pub bus: Bus,
    /// Whether the hypervisor offers the machine config.
    pub offers_config: bool,
    /// An installation medium, which follows the disk in the boot order.
    pub medium: Option<(PathBuf, Bus)>,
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
    pub strange_card: bool,
    /// The file of a second disk, which can be made to fail.
    pub data_disk: Option<PathBuf>,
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
    /// AHCI. Installation media appear as a CD.
    Sata,
    Nvme,
    /// xHCI. Installation media appear as a USB drive.
    Usb,
}

/// A network boot protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Netboot {
    /// PXE with TFTP.
    Pxe,
    /// UEFI's HTTP boot.
    Http,
}

impl Default for Board {
    fn default() -> Self {
        Self {
            card: "virtio-net-pci",
            bus: Bus::Virtio,
            offers_config: true,
            medium: None,
            netboot: None,
            screen: false,
            secure_boot: false,
            tpm: None,
            slot: false,
            strange_card: false,
            data_disk: None,
            serial: Serial::File,
            stalled_disk: false,
        }
    }
}

impl Bus {
    /// QEMU's devices for a drive of this name, its controller first.
    pub(super) fn devices(self, drive: &str, is_medium: bool) -> Vec<String> {
        let (ahci, xhci) = (format!("ahci,id={drive}-bus"), format!("qemu-xhci,id={drive}-bus"));
        let on = format!("drive={drive},bus={drive}-bus.0");
        match self {
            Self::Virtio => vec![format!("virtio-blk-pci,drive={drive}")],
            Self::Nvme => vec![format!("nvme,drive={drive},serial={drive}")],
            Self::Sata if is_medium => vec![ahci, format!("ide-cd,{on}")],
            Self::Sata => vec![ahci, format!("ide-hd,{on},serial={drive}")],
            Self::Usb => vec![xhci, format!("usb-storage,{on},removable={is_medium}")],
        }
    }
}

impl Board {
    /// Returns the path of the OVMF code image.
    pub(super) fn firmware(&self) -> &'static str {
        if self.secure_boot { OVMF_SECURE_CODE } else { OVMF_CODE }
    }

    /// Returns the QEMU arguments for everything except the NIC, disks and firmware. `tpm` is the socket of [`Board::start_tpm`].
    pub(super) fn arguments(&self, tpm: &Path) -> Vec<(&'static str, String)> {
        let mut all = Vec::new();
        if let Some((file, bus)) = &self.medium {
            all.push((
                "-drive",
                format!("if=none,id=medium,format=raw,readonly=on,file={}", file.display()),
            ));
            all.extend(bus.devices("medium", true).into_iter().map(|device| ("-device", device)));
        }
        if let Some(file) = &self.data_disk {
            let file = file.display();
            all.push(("-blockdev", format!("driver=file,node-name={DATA_FILE},filename={file}")));
            all.push(("-blockdev", format!("driver=raw,node-name={DATA},file={DATA_FILE}")));
            all.extend(Bus::Virtio.devices(DATA, false).into_iter().map(|it| ("-device", it)));
        }
        if self.netboot == Some(Netboot::Http) {
            for version in [4, 6] {
                all.push((
                    "-fw_cfg",
                    format!("name=opt/org.tianocore/IPv{version}PXESupport,string=n"),
                ));
            }
        }
        if self.screen {
            let devices = ["VGA", "usb-ehci,id=keys", "usb-kbd,bus=keys.0"];
            all.extend(devices.map(|device| ("-device", device.to_owned())));
        }
        if self.secure_boot {
            all.push(("-machine", "smm=on".to_owned()));
            all.push(("-global", "driver=cfi.pflash01,property=secure,value=on".to_owned()));
        }
        if self.tpm.is_some() {
            all.push(("-chardev", format!("socket,id=tpm,path={}", tpm.display())));
            all.push(("-tpmdev", "emulator,id=tpm,chardev=tpm".to_owned()));
            all.push(("-device", "tpm-tis,tpmdev=tpm".to_owned()));
        }
        if self.slot {
            all.push(("-device", format!("pcie-root-port,id={SLOT},chassis=1")));
        }
        if self.strange_card {
            let bus = if self.slot { SLOT } else { "pcie.0" };
            all.push(("-device", format!("{UNSUPPORTED_NIC},id={CARD},bus={bus},romfile=")));
        }
        all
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
