//! The QEMU command line of a machine.

use std::process::Command;

use anyhow::Context as _;
use podium_init::Architecture;
use podium_switch::MacAddress;
use serde_json::json;

use super::{Bus, Serial, UEFI_VARIABLES, Vm, memory_wipe, platform};
use crate::accelerator::Accelerator;
use crate::boot::Firmware;
use crate::write_cache;

/// Drive options for one byte a second, after a burst that covers the sectors read before the kernel starts.
const STALL: &str = ",throttling.bps-total=1,throttling.bps-total-max=4096";
/// The network of a management controller, with the addresses of HPE's iLO. `restrict` isolates it from the host.
const MANAGEMENT_NETWORK: &str =
    "user,restrict=on,ipv6=off,net=16.1.15.0/30,host=16.1.15.1,dhcpstart=16.1.15.2,dns=16.1.15.3";

/// CPU features that the kernel must not use, although containers may. Without SSSE3, WireGuard's cipher is scalar code,
/// which emulation runs twice as fast. Before version 8, QEMU can corrupt the flags after `cmpxchg16b`, and the kernel
/// panics if an interrupt follows.
const HIDDEN_FROM_EMULATED_KERNEL: &str = "clearcpuid=ssse3,cx16 ";

/// QEMU options and their values.
type Arguments = Vec<(&'static str, String)>;

impl Vm {
    /// Returns the command that starts the machine. The order of devices determines their PCI addresses, on which
    /// snapshots depend.
    pub(super) fn qemu(&self) -> anyhow::Result<Command> {
        self.hardware.check()?;
        let mut command = Command::new(platform::program(self.architecture));
        command.args(["-nodefaults", "-no-user-config"]);
        command.args(self.options.accelerator.arguments(self.architecture));
        let hardware = self.hardware.arguments(self.architecture, &self.socket("tpm"));
        let groups = [
            self.base(),
            self.nics(),
            self.drives(),
            hardware,
            self.hypervisor(),
            self.virtiofs_arguments()?,
            self.boot()?,
        ];
        for (name, value) in groups.into_iter().flatten() {
            command.arg(name).arg(value);
        }
        Ok(command)
    }

    /// Takes the carrier from the NICs that have no cable. QEMU has no option for that.
    pub(super) fn unplug_spare_nics(&mut self) -> anyhow::Result<()> {
        let connected = self.hardware.connected_nic;
        let mut spare = (1..=self.hardware.nics).filter(|position| *position != connected);
        spare.try_for_each(|position| {
            self.run_qmp("set_link", json!({"name": format!("spare{position}"), "up": false}))
        })
    }

    fn base(&self) -> Arguments {
        let mut arguments = vec![
            ("-machine", platform::machine(self.architecture).to_owned()),
            ("-m", self.options.memory_mebibytes.to_string()),
            ("-smp", self.options.processors.to_string()),
            ("-display", "none".to_owned()),
            ("-qmp", format!("unix:{},server=on,wait=off", self.socket("qmp").display())),
            ("-device", "virtio-rng-pci".to_owned()),
            // A hardware watchdog.
            ("-device", "i6300esb".to_owned()),
        ];
        match self.console_device() {
            Some(device) => {
                arguments.extend([("-chardev", device), ("-serial", "chardev:console".to_owned())]);
            }
            None => arguments.push(("-serial", "none".to_owned())),
        }
        // QEMU generates the ERST table only for x86.
        if self.options.panic_store && self.architecture == Architecture::Amd64 {
            let file = self.folder.join("panics").display().to_string();
            let memory =
                format!("memory-backend-file,id=panics,mem-path={file},size=256K,share=on");
            arguments
                .extend([("-object", memory), ("-device", "acpi-erst,memdev=panics".to_owned())]);
        }
        arguments
    }

    /// The log is appended to, because a machine restored from a snapshot continues it.
    fn console_device(&self) -> Option<String> {
        let [log, socket] =
            [self.console(), self.socket("console")].map(|path| path.display().to_string());
        match self.hardware.serial {
            Serial::File => Some(format!("file,id=console,append=on,path={log}")),
            Serial::Socket => Some(format!(
                "socket,id=console,server=on,wait=off,path={socket},logappend=on,logfile={log}"
            )),
            Serial::None => None,
        }
    }

    /// QEMU's arguments for the NICs, in PCI order. The optional management NIC has position 0. One NIC is connected to
    /// the cluster's switch, and each remaining one to an empty hub.
    fn nics(&self) -> Arguments {
        let hardware = &self.hardware;
        let mut arguments = Vec::new();
        let is_usb = hardware.nic_model == "usb-net";
        if is_usb {
            arguments.push(("-device", "qemu-xhci,id=nics".to_owned()));
        }
        let first_position = u8::from(!hardware.management_nic);
        for position in first_position..=hardware.nics {
            let is_connected = position == hardware.connected_nic;
            let mut mac = MacAddress::of_vm(self.options.index);
            let (id, backend) = if is_connected {
                let [guest, switch] =
                    ["guest", "switch"].map(|name| self.socket(name).display().to_string());
                let backend = format!(
                    "dgram,local.type=unix,local.path={guest},remote.type=unix,remote.path={switch}"
                );
                ("net0".to_owned(), backend)
            } else if position == 0 {
                ("management".to_owned(), MANAGEMENT_NETWORK.to_owned())
            } else {
                (format!("hub{position}"), format!("hubport,hubid={position}"))
            };
            let mut properties = String::new();
            if !is_connected {
                // Make the MAC address differ from the connected NIC's.
                mac.0[3] = 0x80 | position;
                properties += &format!(",id=spare{position}");
            }
            if is_usb {
                properties += ",bus=nics.0";
            } else if hardware.netboot.is_some()
                || !is_connected
                || self.architecture != Architecture::Amd64
            {
                // Without its iPXE ROM, a NIC boots from the network as it does with server firmware.
                properties += ",romfile=";
            }
            arguments.push(("-netdev", format!("{backend},id={id}")));
            arguments.push((
                "-device",
                format!("{},netdev={id},mac={mac}{properties}", hardware.nic_model),
            ));
        }
        arguments
    }

    /// QEMU's arguments for the disks. Index 0 is the system disk, to which alone the write log, throttling and the
    /// choice of bus apply.
    fn drives(&self) -> Arguments {
        let Self { options, hardware, .. } = self;
        let system_disk = self.disk();
        let mut arguments = Vec::new();
        for (index, disk) in std::iter::once(&system_disk).chain(&options.extra_disks).enumerate() {
            let is_logged = options.volatile_cache && index == 0;
            let drive = if is_logged {
                write_cache::drive(disk, &self.write_log())
            } else {
                // Without unmap, the inode tables that ext4 zeroes would take space on the host.
                format!("file={},format=raw,discard=unmap", disk.display())
            };
            let throttling = match (index, hardware.stalled_disk, hardware.disk_iops) {
                (0, true, _) => STALL.to_owned(),
                (0, false, Some(iops)) => format!(",throttling.iops-total={iops}"),
                _ => String::new(),
            };
            arguments.push(("-drive", format!("if=none,id=disk{index},{drive}{throttling}")));
            let features = if is_logged { write_cache::DEVICE_PROPERTIES } else { "" };
            let bus = if index == 0 { hardware.bus } else { Bus::Virtio };
            let place = if index == 0 { hardware.boot_order.property(false) } else { "" };
            let properties = hardware.sector_properties() + features + place;
            let devices = bus.devices(&format!("disk{index}"), false, &properties);
            arguments.extend(devices.into_iter().map(|device| ("-device", device)));
        }
        arguments
    }

    /// The information that the hypervisor passes to the guest.
    fn hypervisor(&self) -> Arguments {
        let mut arguments = Vec::new();
        if self.hardware.offers_config {
            let file = self.options.config.display();
            arguments.push(("-fw_cfg", format!("name=opt/podium/config,file={file}")));
        }
        if self.hardware.guest_agent {
            let path = self.socket("agent").display().to_string();
            arguments.extend([
                ("-chardev", format!("socket,id=agent,server=on,wait=off,path={path}")),
                ("-device", "virtio-serial-pci".to_owned()),
                ("-device", "virtserialport,chardev=agent,name=org.qemu.guest_agent.0".to_owned()),
            ]);
        }
        arguments
            .extend(self.product_name.map(|name| ("-smbios", format!("type=1,product={name}"))));
        arguments.extend(self.hardware_clock().map(|clock| ("-rtc", format!("base={clock}"))));
        arguments
    }

    fn boot(&self) -> anyhow::Result<Arguments> {
        let options = &self.options;
        let mut arguments = Vec::new();
        anyhow::ensure!(
            options.firmware != Firmware::Bios || self.architecture == Architecture::Amd64,
            "--bios: only amd64 machines have a BIOS"
        );
        if options.firmware == Firmware::Direct {
            let mut line = format!("{} {}", self.image.command_line(), options.extra_command_line);
            if options.accelerator == Accelerator::Tcg {
                // An emulated CPU does not speculate, and would flush its TLB on every system call.
                line = line.replacen(" pti=on", "", 1);
                if self.architecture == Architecture::Amd64 {
                    line.insert_str(0, HIDDEN_FROM_EMULATED_KERNEL);
                }
            }
            arguments.extend([
                ("-kernel", self.image.kernel().display().to_string()),
                ("-initrd", self.image.initramfs().display().to_string()),
                ("-append", line.trim_end().to_owned()),
            ]);
        }
        if self.has_uefi() {
            let code = platform::uefi_firmware(self.architecture, self.hardware.secure_boot)?.code;
            let variables = self.folder.join(UEFI_VARIABLES);
            arguments.extend([
                (
                    "-drive",
                    format!("if=pflash,format=raw,unit=0,readonly=on,file={}", code.display()),
                ),
                ("-drive", format!("if=pflash,format=raw,unit=1,file={}", variables.display())),
            ]);
        }
        if self.architecture == Architecture::Arm64 {
            // By default, the firmware waits for a key press.
            arguments.push(("-boot", "menu=on,splash-time=0".to_owned()));
        }
        // Wiping commits all guest memory on the host, so only machines that reboot for upgrades do it.
        if options.firmware != Firmware::Direct && options.accelerator == Accelerator::Tcg {
            let file = self.folder.join("eraser");
            let start = platform::memory_start_mebibytes(self.architecture);
            std::fs::write(&file, memory_wipe::program(start, options.memory_mebibytes))
                .context("write the memory wipe image")?;
            arguments.push(("-device", format!("loader,file={}", file.display())));
            if options.lacks_cmpxchg16b && self.architecture == Architecture::Amd64 {
                arguments.push(("-global", "x86_64-cpu.cx16=off".to_owned()));
            }
        }
        Ok(arguments)
    }
}
