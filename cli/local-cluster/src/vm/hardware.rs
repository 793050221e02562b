//! What is plugged into a machine. The default is a virtual machine's; the rest is what QEMU has of metal.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::hardware_faults::{CARD, DATA, DATA_FILE, SLOT, STRANGE};
use crate::process::Child;

/// Debian's OVMF, the 4 MiB build.
const OVMF_CODE: &str = "/usr/share/OVMF/OVMF_CODE_4M.fd";
/// The same, able to check signatures: another firmware, as far as a TPM can tell.
const OVMF_SECURE_CODE: &str = "/usr/share/OVMF/OVMF_CODE_4M.secboot.fd";

/// A machine's parts. They may be changed while it is off.
#[derive(Clone, Debug)]
pub struct Board {
    /// QEMU's name of its network card.
    pub card: &'static str,
    /// What its own disk hangs on.
    pub bus: Bus,
    /// Whether the hypervisor offers the machine config.
    pub offers_config: bool,
    /// A medium, which the firmware tries after the disk.
    pub medium: Option<(PathBuf, Bus)>,
    /// How the firmware boots over the network, after the disk.
    pub netboot: Option<Netboot>,
    /// Whether it has a screen and a keyboard.
    pub screen: bool,
    /// Whether its firmware can do Secure Boot. It has no keys at first.
    pub secure_boot: bool,
    /// The folder of its TPM's memory; another folder is another TPM.
    pub tpm: Option<PathBuf>,
    /// Whether it has a slot for a card that comes and goes while it runs.
    pub slot: bool,
    /// Whether it has a network card for which no image has a driver.
    pub strange_card: bool,
    /// The file of a second disk, which can be made to fail.
    pub data_disk: Option<PathBuf>,
    /// What its serial port is connected to.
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

/// What a drive hangs on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bus {
    /// A hypervisor's own.
    Virtio,
    /// AHCI. A medium is a CD there.
    Sata,
    /// PCI.
    Nvme,
    /// xHCI. A medium is a stick there.
    Usb,
}

/// What the firmware speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Netboot {
    /// And TFTP.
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
    /// The firmware's code.
    pub(super) fn firmware(&self) -> &'static str {
        if self.secure_boot { OVMF_SECURE_CODE } else { OVMF_CODE }
    }

    /// QEMU's arguments for all but the card, the disks and the firmware. `tpm`: the socket of [`Board::start_tpm`].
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
            all.push(("-device", format!("{STRANGE},id={CARD},bus={bus},romfile=")));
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
            anyhow::ensure!(ended.is_none(), "swtpm has ended");
        }
        Ok(Some(process))
    }
}
