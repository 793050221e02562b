//! One machine of a local cluster: a QEMU process, or a [native](crate::native) machine behind the same interface.

mod command_line;
mod hardware;
mod hardware_faults;
mod memory_wipe;
mod migration;
pub(crate) mod platform;
mod slots;
mod virtiofs;

use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, bail, ensure};
use podium_init::Architecture;
use podium_init::slots::SectorSize;
use podium_switch::{MacAddress, PortConfig};
use rustix::process::Signal;
use serde_json::json;

use crate::accelerator::Accelerator;
use crate::boot::{Firmware, OsImage};
use crate::disk::{copy_sparse, fill_holes, flip_bits};
use crate::host_mount::HostMount;
use crate::links::machine_name;
use crate::native;
use crate::process::Child;
use crate::qmp::Qmp;
use crate::write_cache::{self, LostWrites, Rng};
use crate::write_log::WriteLog;

pub use hardware::{BootOrder, Bus, NICS_MAX, Netboot, Serial, VirtualHardware};

/// File name of the UEFI variable store in a machine's directory.
pub const UEFI_VARIABLES: &str = "uefi-variables.fd";

/// Returns QEMU's version line.
pub fn qemu_version(architecture: Architecture) -> anyhow::Result<String> {
    let mut command = Command::new(platform::program(architecture));
    command.arg("--version");
    let output = String::from_utf8(crate::debian::run(command)?)?;
    Ok(output.lines().next().unwrap_or_default().to_owned())
}

/// The configuration of one machine.
#[derive(Clone, Debug)]
pub struct VmOptions {
    /// Zero-based index, which determines the MAC and IP addresses.
    pub index: u16,
    /// Memory in MiB.
    pub memory_mebibytes: u32,
    /// The number of vCPUs.
    pub processors: u32,
    /// The size of the sparse disk file, in MiB.
    pub disk_mebibytes: u64,
    pub accelerator: Accelerator,
    pub firmware: Firmware,
    /// The machine config's file.
    pub config: PathBuf,
    /// Extra kernel parameters; direct boot only.
    pub extra_command_line: String,
    /// Additional raw disks, attached after the system disk.
    pub extra_disks: Vec<PathBuf>,
    pub mounts: Vec<HostMount>,
    /// QEMU's `-rtc base=`, for clock faults. Defaults to the cluster's time.
    pub clock: Option<String>,
    /// Whether the machine's own disk has a write cache that a power cut empties ([`crate::write_cache`]).
    pub volatile_cache: bool,
    /// Whether kernel logs survive a panic, through ACPI ERST as on servers.
    pub panic_store: bool,
    /// Whether an emulated amd64 CPU lacks `cmpxchg16b` if the machine boots through firmware. The kernel's command line
    /// is then fixed, so nothing else avoids the bug in that instruction of QEMU 7. Programs for x86-64-v2 cannot run.
    pub lacks_cmpxchg16b: bool,
}

/// A machine of a local cluster. Its disk persists across power cycles.
#[derive(Debug)]
pub struct Vm {
    /// The virtual hardware for the next power-on.
    pub hardware: VirtualHardware,
    options: VmOptions,
    image: OsImage,
    architecture: Architecture,
    folder: PathBuf,
    sockets: PathBuf,
    running: Option<QemuProcess>,
    /// Set if the machine runs natively instead of in QEMU.
    native: Option<native::Machine>,
    boots: u32,
    time_offset_milliseconds: i64,
    product_name: Option<&'static str>,
}

#[derive(Debug)]
struct QemuProcess {
    process: Child,
    qmp: Qmp,
    paused: bool,
    /// The TPM and the servers of shared directories.
    _helpers: Vec<Child>,
}

impl Vm {
    /// Creates a machine with its disk and logs in `folder` and its sockets in `sockets`, which must be a short path. A
    /// missing disk is created: blank for direct boot, or from the image for UEFI and BIOS.
    pub fn new(
        options: VmOptions,
        hardware: VirtualHardware,
        image: OsImage,
        folder: PathBuf,
        sockets: PathBuf,
    ) -> anyhow::Result<Self> {
        std::fs::create_dir_all(&folder).with_context(|| folder.display().to_string())?;
        let mut vm = Self {
            hardware,
            options,
            architecture: image.architecture()?,
            image,
            folder,
            sockets,
            running: None,
            native: None,
            boots: 0,
            time_offset_milliseconds: 0,
            product_name: None,
        };
        if !vm.disk().exists() {
            vm.blank_disk().with_context(|| format!("create {}", vm.disk().display()))?;
        }
        let sector_size = podium_image::disk::sector_size_of(&std::fs::File::open(vm.disk())?);
        if let Some(sector_size) = sector_size {
            ensure!(
                sector_size == vm.hardware.sector_size,
                "the disk of {} has {sector_size}-byte sectors: use --sector-size {sector_size}, or first erase the cluster with `podium down --name NAME --delete`",
                vm.name()
            );
        }
        Ok(vm)
    }

    pub(crate) fn run_natively(&mut self, host: &Arc<native::Host>) -> anyhow::Result<()> {
        let machine = native::Machine::new(Arc::clone(host), self.options.index, &self.folder)?;
        self.sockets = machine.socket_directory();
        self.native = Some(machine);
        Ok(())
    }

    #[must_use]
    pub fn options(&self) -> &VmOptions {
        &self.options
    }

    /// The architecture of the machine's image.
    #[must_use]
    pub fn architecture(&self) -> Architecture {
        self.architecture
    }

    pub(crate) fn image(&self) -> &OsImage {
        &self.image
    }

    /// Returns the configuration of the machine's switch port.
    #[must_use]
    pub fn port(&self, address: Ipv4Addr) -> PortConfig {
        PortConfig {
            mac: MacAddress::of_vm(self.options.index),
            address,
            name: self.name(),
            switch_path: self.socket("switch"),
            guest_path: self.socket("guest"),
        }
    }

    /// The machine's disk.
    #[must_use]
    pub fn disk(&self) -> PathBuf {
        self.folder.join("disk.raw")
    }

    /// Path of the disk copy taken at power-on, onto which the write log is replayed. Used only with a volatile cache.
    fn durable(&self) -> PathBuf {
        self.folder.join("disk.durable.raw")
    }

    fn write_log(&self) -> PathBuf {
        self.folder.join("disk.log")
    }

    /// Path of the serial console log since the last power-on.
    #[must_use]
    pub fn console(&self) -> PathBuf {
        self.folder.join("console.log")
    }

    /// Connects to the serial port.
    ///
    /// # Errors
    /// The machine is off, or its port is not a [`Serial::Socket`].
    pub fn connect_console(&self) -> anyhow::Result<UnixStream> {
        UnixStream::connect(self.socket("console")).context("connect to the serial port")
    }

    /// Connects to the port of the QEMU guest agent. The machine must be on, with [`VirtualHardware::guest_agent`].
    pub fn connect_guest_agent(&self) -> anyhow::Result<UnixStream> {
        UnixStream::connect(self.socket("agent")).context("connect to the guest agent's port")
    }

    /// Lets a [`VirtualHardware::stalled_disk`] respond.
    ///
    /// # Errors
    /// The machine is off, or QEMU does not respond.
    pub fn release_disk(&mut self) -> anyhow::Result<()> {
        let running = self.running.as_mut().context("the machine is off")?;
        let unlimited = json!({
            "device": "disk0", "bps": 0, "bps_rd": 0, "bps_wr": 0, "iops": 0, "iops_rd": 0, "iops_wr": 0,
        });
        running.qmp.command("block_set_io_throttle", unlimited).map(drop)
    }

    /// Replaces the disk with a blank one. The machine must be off.
    pub fn blank_disk(&mut self) -> anyhow::Result<()> {
        self.replace_disk(self.options.firmware != Firmware::Direct)
    }

    fn replace_disk(&mut self, with_image: bool) -> anyhow::Result<()> {
        if self.is_on() {
            bail!("{} is on", self.name());
        }
        self.reset_uefi_variables()?;
        let image = self.image.disk();
        let disk = self.disk();
        match (with_image, self.hardware.sector_size) {
            (false, _) => std::fs::File::create(&disk).map(drop)?,
            (true, SectorSize::Bytes512) => copy_sparse(&image, &disk)?,
            (true, size) => podium_image::disk::convert(&image, &disk, size)?,
        }
        let file = std::fs::File::options().write(true).open(&disk)?;
        file.set_len(self.options.disk_mebibytes << 20)?;
        if self.hardware.random_disk { fill_holes(&file) } else { Ok(()) }
    }

    /// Moves the disk to a new machine with this firmware, from the next power-on.
    pub fn change_firmware(&mut self, firmware: Firmware) -> anyhow::Result<()> {
        ensure!(!self.is_on(), "{} is on", self.name());
        self.options.firmware = firmware;
        self.reset_uefi_variables()
    }

    fn reset_uefi_variables(&self) -> anyhow::Result<()> {
        if self.has_uefi() {
            let firmware = platform::uefi_firmware(self.architecture, self.hardware.secure_boot)?;
            std::fs::copy(firmware.variables, self.folder.join(UEFI_VARIABLES))?;
        }
        Ok(())
    }

    /// On arm64, UEFI also starts a directly booted kernel: only then does it get ACPI, which delivers the power
    /// button.
    fn has_uefi(&self) -> bool {
        self.options.firmware == Firmware::Uefi || self.architecture == Architecture::Arm64
    }

    /// Appends kernel parameters for the next direct boot.
    pub fn add_to_command_line(&mut self, words: &str) {
        self.options.extra_command_line += &format!(" {words}");
    }

    /// Replaces the disk with one that has no image, regardless of the boot method. The machine must be off.
    pub fn empty_disk(&mut self) -> anyhow::Result<()> {
        self.replace_disk(false)
    }

    /// Saves a PNG screenshot. The machine must be running and have a display.
    pub fn screenshot(&mut self, file: &Path) -> anyhow::Result<()> {
        let running = self.running.as_mut().context("the machine is off")?;
        running.qmp.command("screendump", json!({"filename": file, "format": "png"})).map(drop)
    }

    /// Simulates bad sectors by flipping a bit in every occurrence of `marker`, and returns their number. The machine
    /// must be off.
    pub fn flip_bits(&mut self, marker: &[u8]) -> anyhow::Result<usize> {
        if self.is_on() {
            bail!("{} is on", self.name());
        }
        let disk = self.disk();
        flip_bits(&disk, marker).with_context(|| disk.display().to_string())
    }

    /// Powers the machine on. Fails if it is already on or QEMU does not start.
    pub fn power_on(&mut self) -> anyhow::Result<()> {
        if self.is_on() {
            bail!("{} is on already", self.name());
        }
        if self.console().exists() {
            std::fs::rename(self.console(), self.folder.join("console.previous.log"))?;
        }
        let console = self.console();
        if let Some(native) = &mut self.native {
            self.boots += 1;
            return native.power_on(&self.options, &console);
        }
        if self.options.volatile_cache {
            copy_sparse(&self.disk(), &self.durable())?;
            std::fs::File::create(self.write_log())?;
        }
        let mut command = self.qemu()?;
        command.stdin(Stdio::null());
        self.start(command)?;
        self.unplug_spare_nics()
    }

    fn start(&mut self, mut command: Command) -> anyhow::Result<()> {
        // The guest may have powered itself off.
        self.running = None;
        self.boots += 1;
        let log = std::fs::File::create(self.qemu_log())?;
        let mut _helpers = self.start_virtiofs(&log)?;
        command.stdout(Stdio::null()).stderr(log);
        // Remove any stale socket of a killed QEMU.
        let _ = std::fs::remove_file(self.socket("qmp"));
        let _ = std::fs::remove_file(self.socket("guest"));
        _helpers.extend(self.hardware.start_tpm(&self.socket("tpm"))?);
        let mut process = Child::spawn(command)?;
        match Qmp::connect(&self.socket("qmp")) {
            Ok(qmp) => self.running = Some(QemuProcess { process, qmp, paused: false, _helpers }),
            Err(error) => {
                process.kill()?;
                return Err(self.with_qemu_log(error));
            }
        }
        Ok(())
    }

    /// Path of QEMU's own log.
    fn qemu_log(&self) -> PathBuf {
        self.folder.join("qemu.log")
    }

    fn with_qemu_log(&self, error: anyhow::Error) -> anyhow::Error {
        let log = std::fs::read_to_string(self.qemu_log()).unwrap_or_default();
        error.context(format!("start QEMU: {}", log.trim()))
    }

    /// Cuts the power without flushing. Has no effect if the machine is off.
    pub fn cut_power(&mut self) -> anyhow::Result<()> {
        if let Some(native) = &mut self.native {
            return native.cut_power();
        }
        match self.running.take() {
            Some(mut running) => Ok(running.process.kill()?),
            None => Ok(()),
        }
    }

    /// Cuts the power of a running machine with a volatile disk cache. `chance` selects the unflushed writes that are
    /// lost.
    pub fn cut_power_and_cache(&mut self, rng: &mut Rng) -> anyhow::Result<LostWrites> {
        if !self.options.volatile_cache || self.running.is_none() {
            bail!("{} is off or its disk has no volatile cache", self.name());
        }
        self.cut_power()?;
        let lost = write_cache::replay(&self.write_log(), &self.durable(), rng)?;
        std::fs::rename(self.durable(), self.disk())?;
        Ok(lost)
    }

    /// Returns the log of disk writes since power-on. Requires a volatile cache.
    pub fn writes(&self) -> anyhow::Result<WriteLog> {
        WriteLog::open(&self.write_log())
    }

    /// Cuts the power, then moves the power-on copy of the disk to `disk` and the write log to `log`. Requires a
    /// volatile cache.
    pub fn take_writes(&mut self, disk: &Path, log: &Path) -> anyhow::Result<()> {
        self.cut_power()?;
        std::fs::rename(self.durable(), disk)?;
        Ok(std::fs::rename(self.write_log(), log)?)
    }

    /// Presses the power button and waits for power-off. Returns `false` on timeout.
    pub fn shut_down(&mut self, limit: Duration) -> anyhow::Result<bool> {
        if let Some(native) = &self.native {
            return native.shut_down(limit);
        }
        let Some(running) = &mut self.running else { return Ok(true) };
        running.qmp.command("system_powerdown", json!({}))?;
        if running.process.wait_for(limit)?.is_none() {
            return Ok(false);
        }
        self.running = None;
        Ok(true)
    }

    /// Waits until the guest powers off. Returns `false` on timeout.
    pub fn wait_off(&mut self, limit: Duration) -> anyhow::Result<bool> {
        if let Some(native) = &self.native {
            return Ok(native.wait_off(limit));
        }
        let Some(running) = &mut self.running else { return Ok(true) };
        if running.process.wait_for(limit)?.is_none() {
            return Ok(false);
        }
        self.running = None;
        Ok(true)
    }

    /// Suspends or continues the QEMU process itself.
    pub fn halt(&self, is_halted: bool) -> anyhow::Result<()> {
        if let Some(native) = &self.native {
            return native.set_paused(is_halted);
        }
        let Some(running) = &self.running else { bail!("{} is off", self.name()) };
        Ok(running.process.signal(if is_halted { Signal::STOP } else { Signal::CONT })?)
    }

    /// Pauses the machine's CPUs. QEMU flushes the disks, so a following power cut loses no writes.
    pub fn pause(&mut self) -> anyhow::Result<()> {
        if let Some(native) = &self.native {
            return native.set_paused(true);
        }
        self.set_run_state("stop", true)
    }

    /// Resumes a paused machine.
    pub fn resume(&mut self) -> anyhow::Result<()> {
        if let Some(native) = &self.native {
            return native.set_paused(false);
        }
        self.set_run_state("cont", false)
    }

    #[must_use]
    pub fn is_paused(&self) -> bool {
        if let Some(native) = &self.native {
            return native.is_paused();
        }
        self.running.as_ref().is_some_and(|running| running.paused)
    }

    /// Sets the hardware clock for the next power-on: `YYYY-MM-DD` or `YYYY-MM-DDTHH:MM:SS` in UTC. `None` uses the
    /// cluster's time.
    pub fn set_clock(&mut self, clock: Option<String>) {
        self.options.clock = clock;
    }

    /// Sets the product name in the firmware's DMI data, from the next power-on.
    pub fn set_product_name(&mut self, name: &'static str) {
        self.product_name = Some(name);
    }

    /// Sets the memory for later boots, in MiB.
    pub fn set_memory(&mut self, mebibytes: u32) {
        self.options.memory_mebibytes = mebibytes;
    }

    /// Sets the offset of the cluster's time from the host clock.
    pub(crate) fn set_time(&mut self, offset_milliseconds: i64) {
        self.time_offset_milliseconds = offset_milliseconds;
    }

    fn hardware_clock(&self) -> Option<String> {
        if self.options.clock.is_some() || self.time_offset_milliseconds == 0 {
            return self.options.clock.clone();
        }
        let offset = jiff::SignedDuration::from_millis(self.time_offset_milliseconds);
        let time = jiff::Timestamp::now().checked_add(offset).ok()?;
        Some(time.strftime("%Y-%m-%dT%H:%M:%S").to_string())
    }

    /// Returns whether the machine is running.
    #[must_use]
    pub fn is_on(&mut self) -> bool {
        if let Some(native) = &self.native {
            return native.is_on();
        }
        let Some(running) = &mut self.running else { return false };
        !matches!(running.process.wait_for(Duration::ZERO), Ok(Some(_)))
    }

    /// Returns how often this process has powered the machine on.
    #[must_use]
    pub fn boots(&self) -> u32 {
        self.boots
    }

    /// Returns the times of all resets since power-on.
    pub fn resets(&mut self) -> anyhow::Result<Vec<SystemTime>> {
        if let Some(native) = &self.native {
            return Ok(native.reboots());
        }
        let name = self.name();
        self.running.as_mut().with_context(|| format!("{name} is off"))?.qmp.resets()
    }

    /// The id of QEMU's process or of a native machine's `init`, if it is on.
    #[must_use]
    pub fn process_id(&self) -> Option<u32> {
        if let Some(native) = &self.native {
            return native.process_id();
        }
        self.running.as_ref().map(|running| running.process.id())
    }

    fn set_run_state(&mut self, command: &str, is_paused: bool) -> anyhow::Result<()> {
        let Some(running) = &mut self.running else { bail!("{} is off", self.name()) };
        running.qmp.command(command, json!({}))?;
        running.paused = is_paused;
        Ok(())
    }

    pub(crate) fn name(&self) -> String {
        machine_name(self.options.index)
    }

    fn socket(&self, name: &str) -> PathBuf {
        self.sockets.join(format!("{}.{name}", self.options.index))
    }
}
