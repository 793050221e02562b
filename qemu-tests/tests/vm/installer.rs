//! Installer tests: a machine gets from an installation medium to a running node, and the medium stays attached.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_local_cluster::vm::{BootOrder, Bus, Serial, VirtualHardware};
use podium_local_cluster::{ClusterOptions, debian};
use podium_qemu_tests::scenario::{
    Advice, Quote, Rig, WAIT_TIMEOUT, blank, image, podium, refused,
};
use podium_qemu_tests::versions::NextVersion;

mod guide;
mod keyboard;

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The partition type of a disk in `machine.disks`.
const DATA_DISK_TYPE: &str = "706F6469-756D-4E5F-8374-6F7261676500";

/// What the system disk holds before the installation.
#[derive(Clone, Copy, Debug)]
enum Previous {
    Nothing,
    AnotherOs,
    /// Podium, with the config of a cluster whose keys are lost.
    OldPodium,
}

/// A machine with an empty system disk, and a data disk from an earlier installation.
struct Machine {
    rig: Rig,
    data_disk: PathBuf,
    data_digest: Vec<u8>,
}

impl Machine {
    fn new(name: &str, firmware: Firmware, boot_order: BootOrder) -> anyhow::Result<Self> {
        let options = ClusterOptions {
            firmware,
            registry: false,
            memory_mebibytes: 1024,
            ..blank(&format!("vm-install-{name}"))?
        };
        let mut rig = Rig::prepare(&options)?;
        let data_disk = rig.cluster.layout().cluster().join("data.raw");
        create_data_disk(&data_disk)?;
        let vm = rig.cluster.machine(0);
        vm.empty_disk()?;
        vm.hardware = VirtualHardware {
            bus: Bus::Sata,
            offers_config: false,
            boot_order,
            serial: Serial::Socket,
            data_disk: Some(data_disk.clone()),
            ..VirtualHardware::default()
        };
        Ok(Self { rig, data_digest: digest(&data_disk)?, data_disk })
    }

    fn file(&self, name: &str) -> String {
        self.rig.cluster.layout().cluster().join(name).display().to_string()
    }

    /// Attaches an installer CD. `machine` is the section of that name in its config, if it has one.
    fn attach_installer(&mut self, machine: Option<&str>) -> anyhow::Result<()> {
        let (iso, image) = (self.file("podium.iso"), image()?.display().to_string());
        let config = machine.map(|machine| self.rig.config_with(&format!("machine: {machine}")));
        let config = config.transpose()?;
        let config = config.iter().flat_map(|file| ["--config", file]);
        podium(
            &["image", "iso", &iso, "--image", &image]
                .into_iter()
                .chain(config)
                .collect::<Vec<_>>(),
        )?;
        self.rig.cluster.machine(0).hardware.medium = Some((iso.into(), Bus::Sata));
        Ok(())
    }

    /// Writes a disk image with the config of another cluster to the system disk.
    fn write_old_podium(&mut self) -> anyhow::Result<()> {
        let [secrets, raw] = ["old", "old.raw"].map(|name| self.file(name));
        podium(&["cluster", "new", "--name", "old", "--out", &secrets])?;
        let (config, image) = (format!("{secrets}/machine.yaml"), image()?.display().to_string());
        podium(&[
            "image", "disk", &raw, "--format", "raw", "--image", &image, "--config", &config,
        ])?;
        Ok(std::fs::rename(raw, self.rig.cluster.machine(0).disk())?)
    }

    /// Types a line on the serial console, and waits for a line that contains `response`.
    fn type_line(&mut self, line: &str, response: &str) -> anyhow::Result<()> {
        let mut port = self.rig.cluster.machine(0).connect_console()?;
        let mut output = port.try_clone()?;
        // The port blocks unless its client reads.
        std::thread::spawn(move || std::io::copy(&mut output, &mut std::io::sink()));
        write!(port, "{line}\r")?;
        self.rig.wait_for_line(0, &[response])?;
        Ok(port.shutdown(Shutdown::Both)?)
    }

    fn erase_from_console(&mut self) -> anyhow::Result<()> {
        // The console discards what was typed before it started.
        self.rig.wait_for_line(0, &["Erase this machine and start over"])?;
        self.type_line("erase", "To erase, type sda.")?;
        self.type_line("sda", "/dev/sda is blank")
    }

    /// Runs the `podium machine setup` that the console shows, with more arguments.
    fn run_setup(&mut self, more: &[&str]) -> anyhow::Result<String> {
        let secrets = self.file("");
        let command = self.rig.wait_for_next_command(0, "machine setup")?;
        let command = command.iter().map(String::as_str).chain(["--credentials", &secrets]);
        podium(&command.chain(more.iter().copied()).collect::<Vec<_>>())
    }

    /// Runs a `podium` command against the cluster, in its directory.
    fn run_advice(&self, advice: &Advice) -> anyhow::Result<()> {
        let arguments = self.rig.podium_arguments(&advice.arguments());
        let mut podium = Command::new(std::env::var_os("PODIUM").context("PODIUM is not set")?);
        podium.args(arguments).current_dir(self.file(""));
        debian::run(podium).map(drop)
    }

    fn wait_installed(&mut self) -> anyhow::Result<()> {
        self.rig.wait_for_line(0, &["rebooting: installed to /dev/sda"])?;
        self.rig.wait_ready()?;
        self.rig.wait_blessed(VERSION)
    }

    /// Turns the machine off and on, and waits until the installed disk runs with these boot slots.
    fn boot_again(&mut self, slots: &str) -> anyhow::Result<()> {
        self.rig.cluster.shut_down(WAIT_TIMEOUT)?;
        self.rig.cluster.power_on()?;
        self.rig.wait_for_line(0, &["] slots ", slots])?;
        self.rig.wait_for_line(0, &["is ready: https"]).map(drop)
    }

    /// Runs the steps, and checks that they leave the data disk as it was.
    fn run(mut self, steps: impl FnOnce(&mut Self) -> anyhow::Result<()>) -> anyhow::Result<()> {
        steps(&mut self).with_context(|| self.rig.cluster.consoles())?;
        self.rig.cluster.machine(0).cut_power()?;
        ensure!(digest(&self.data_disk)? == self.data_digest, "the data disk has changed");
        Ok(())
    }
}

/// Creates a disk that is large enough to install to, with the partition of a data disk.
fn create_data_disk(path: &Path) -> anyhow::Result<()> {
    File::create(path)?.set_len(1100 << 20)?;
    let mut sfdisk =
        Command::new("sfdisk").arg("--quiet").arg(path).stdin(Stdio::piped()).spawn()?;
    let script = format!("label: gpt\ntype={DATA_DISK_TYPE}, name=data\n");
    sfdisk.stdin.take().context("no pipe")?.write_all(script.as_bytes())?;
    ensure!(sfdisk.wait()?.success(), "sfdisk has failed");
    Ok(())
}

fn write_file_system(disk: &Path) -> anyhow::Result<()> {
    let mut mke2fs = Command::new("mke2fs");
    mke2fs.args(["-q", "-F", "-t", "ext4"]).arg(disk);
    debian::run(mke2fs).map(drop)
}

fn digest(path: &Path) -> anyhow::Result<Vec<u8>> {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    let (mut file, mut buffer) = (File::open(path)?, vec![0; 1 << 20]);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(context.finish().as_ref().to_vec()),
            count => context.update(&buffer[..count]),
        }
    }
}

/// Installs, boots twice, upgrades and boots again, with the installer attached throughout.
fn install_and_upgrade(
    firmware: Firmware,
    order: BootOrder,
    previous: Previous,
) -> anyhow::Result<()> {
    let name = format!("{firmware:?}-{order:?}-{previous:?}").to_lowercase().replace("first", "");
    Machine::new(&name, firmware, order)?.run(|machine| {
        install_over(machine, previous)?;
        machine.wait_installed()?;
        machine.rig.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: kept}}")?;
        machine.boot_again(&format!("{VERSION} is blessed"))?;
        ensure!(
            !machine.rig.console(0).contains("It is not used"),
            "its own installer is reported as another"
        );

        let next = NextVersion::after(&OsImage::open(&image()?)?)?;
        next.upload(&mut machine.rig, 0)?;
        next.ask(&machine.rig)?;
        machine.rig.wait_for_line(0, &[&format!("{} is in boot assessment", next.version)])?;
        machine.rig.wait_blessed(&next.version)?;
        machine.boot_again(&format!("{} is blessed; {VERSION} is inactive", next.version))?;
        machine.rig.kubectl.run(&["get", "configmap", "kept"]).map(drop)
    })
}

fn install_over(machine: &mut Machine, previous: Previous) -> anyhow::Result<()> {
    // This selector also matches the data disk, which is the smaller one.
    let any_disk = Some("{install: {disk: {}, wipe: true}}");
    match previous {
        Previous::Nothing => {
            machine.attach_installer(any_disk)?;
            machine.rig.cluster.power_on()
        }
        Previous::AnotherOs => {
            write_file_system(&machine.rig.cluster.machine(0).disk())?;
            machine.attach_installer(Some("{install: {disk: {minSize: 2GB}}}"))?;
            machine.rig.cluster.power_on()?;
            correct_refusal(machine)
        }
        Previous::OldPodium => {
            machine.write_old_podium()?;
            machine.attach_installer(any_disk)?;
            machine.rig.cluster.power_on()?;
            machine.rig.wait_for_line(0, &["The installer has a config for", "It is not used"])?;
            // An installer that hands over shows a screen with the same commands first.
            machine.rig.wait_for_line(0, &["Cluster  old"])?;
            machine.erase_from_console()
        }
    }
}

/// Inspects an installer that has refused a used disk, and confirms that disk with the config's admin key.
fn correct_refusal(machine: &mut Machine) -> anyhow::Result<()> {
    let [address, fingerprint] = machine.rig.wait_for_fingerprint(0, "setup")?;
    let description = podium(&["machine", "inspect", &address])?;
    ensure!(description.contains("holds data"), "{description}");

    let other = machine.file("other");
    podium(&["cluster", "new", "--name", "other", "--out", &other])?;
    let setup = ["machine", "setup", &address, "--fingerprint", &fingerprint];
    let by_another_admin = ["--credentials", &other, "--overwrite", "/dev/sda"];
    refused(podium(&[&setup[..], &by_another_admin].concat()), "admin key")?;

    let summary = machine.run_setup(&[])?;
    ensure!(
        summary.contains("installs itself to /dev/sda") && summary.contains("erases"),
        "{summary}"
    );
    Ok(())
}

#[test]
fn plain_installer_and_default_config_give_a_disk_that_boots() -> anyhow::Result<()> {
    Machine::new("default", Firmware::Bios, BootOrder::DiskFirst)?.run(|machine| {
        machine.attach_installer(None)?;
        machine.rig.cluster.power_on()?;
        let summary = machine.run_setup(&[])?;
        ensure!(summary.contains("installs itself to /dev/sda"), "{summary}");
        machine.wait_installed()?;
        machine.rig.cluster.machine(0).hardware.medium = None;
        machine.boot_again(&format!("{VERSION} is blessed"))
    })
}

#[test]
fn installed_machine_starts_with_the_system_disk_of_another_attached() -> anyhow::Result<()> {
    Machine::new("second", Firmware::Bios, BootOrder::DiskFirst)?.run(|machine| {
        machine.write_old_podium()?;
        let other_disk = PathBuf::from(machine.file("other.raw"));
        std::fs::rename(machine.rig.cluster.machine(0).disk(), &other_disk)?;
        let before = digest(&other_disk)?;
        machine.rig.cluster.machine(0).empty_disk()?;
        machine.attach_installer(Some("{install: {disk: {}}}"))?;
        machine.rig.cluster.power_on()?;
        machine.wait_installed()?;
        let hardware = &mut machine.rig.cluster.machine(0).hardware;
        hardware.medium = None;
        hardware.data_disk = Some(other_disk.clone());
        machine.boot_again(&format!("{VERSION} is blessed"))?;
        machine.rig.wait_ready()?;
        ensure!(
            !machine.rig.podium(&["why"])?.contains("config"),
            "the other disk's config was read"
        );
        ensure!(digest(&other_disk)? == before, "the other disk has changed");
        Ok(())
    })
}

#[test]
fn reset_of_the_only_machine_deletes_the_config_of_its_disk_image() -> anyhow::Result<()> {
    Machine::new("reset", Firmware::Uefi, BootOrder::DiskFirst)?.run(|machine| {
        let (raw, image) = (machine.file("own.raw"), image()?.display().to_string());
        let config = machine.rig.config_with("")?;
        podium(&[
            "image", "disk", &raw, "--format", "raw", "--image", &image, "--config", &config,
        ])?;
        std::fs::rename(raw, machine.rig.cluster.machine(0).disk())?;
        machine.rig.cluster.power_on()?;
        machine.rig.wait_ready()?;
        let summary = machine.rig.podium(&["machine", "reset", "n1", "--state"])?;
        ensure!(summary.contains("ends its cluster"), "{summary}");
        machine.rig.wait_for_line(0, &["Waiting for a config"]).map(drop)
    })
}

#[test]
fn installer_with_wipe_leaves_the_data_disk_when_the_system_disk_is_missing() -> anyhow::Result<()>
{
    Machine::new("missing", Firmware::Bios, BootOrder::DiskFirst)?.run(|machine| {
        machine.attach_installer(Some("{install: {disk: {path: /dev/vda}, wipe: true}}"))?;
        machine.rig.cluster.power_on()?;
        machine.rig.wait_for_line(0, &["not installed: /dev/vda", "is a data disk of Podium"])?;
        let config = machine.file("changed.yaml");
        refused(machine.run_setup(&["--file", &config]), "`--overwrite /dev/vda`")?;
        let plan =
            machine.run_setup(&["--file", &config, "--overwrite", "/dev/vda", "--dry-run"])?;
        ensure!(plan.contains("installs itself to /dev/vda") && plan.contains("erases"), "{plan}");
        Ok(())
    })
}

#[test]
fn installer_can_stay_and_overwrite_an_old_podium() -> anyhow::Result<()> {
    Machine::new("stay", Firmware::Uefi, BootOrder::MediumFirst)?.run(|machine| {
        machine.rig.cluster.machine(0).blank_disk()?;
        let disk = machine.rig.cluster.machine(0).disk();
        let written_at = std::fs::metadata(&disk)?.modified()?;
        machine.attach_installer(None)?;
        machine.rig.cluster.power_on()?;
        machine.rig.wait_for_line(0, &["Starting Podium on /dev/sda in"])?;
        machine.type_line("stay", "The installer is waiting")?;
        refused(machine.run_setup(&[]), "Podium is already on /dev/sda")?;
        ensure!(std::fs::metadata(&disk)?.modified()? == written_at, "the disk was written to");
        machine.run_setup(&["--overwrite", "/dev/sda"])?;
        machine.wait_installed()
    })
}

/// Release 0.4.0 created only STATE for a config without `machine.install`, as a directly booted kernel still does.
#[test]
fn machine_that_runs_from_its_installer_is_told_how_to_install() -> anyhow::Result<()> {
    Machine::new("uninstalled", Firmware::Direct, BootOrder::DiskFirst)?.run(|machine| {
        machine.attach_installer(Some("{state: {disk: /dev/sda}}"))?;
        machine.rig.cluster.power_on()?;
        machine.rig.wait_ready()?;
        machine.rig.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: kept}}")?;
        machine.rig.cluster.shut_down(WAIT_TIMEOUT)?;
        machine.rig.cluster.machine(0).change_firmware(Firmware::Bios)?;
        machine.rig.cluster.power_on()?;
        machine.rig.wait_for_line(0, &["NotInstalled: "])?;
        machine.rig.wait_ready()?;
        machine.rig.kubectl.run(&["get", "configmap", "kept"])?;

        let [key, save, reset, restore] = [
            Quote("first back up the cluster: `podium backup key backup.key`"),
            Quote("unless you have a key, and `podium backup save cluster.backup`. Then, with the installer"),
            Quote("with the installer attached, run `podium machine reset {node} --entire-disk`"),
            Quote("If it is the only machine, continue with `podium backup restore cluster.backup`"),
        ]
        .map(|quote| machine.rig.wait_for_remedy(quote));
        for advice in [key?, save?, reset?.with(&["--yes"])] {
            machine.run_advice(&advice)?;
        }
        machine.rig.wait_for_line(0, &["rebooting: installed to /dev/sda"])?;
        machine.rig.wait_for_line(0, &["version", "is blessed"])?;
        machine.run_advice(&restore?)?;
        machine.rig.until("the restored object", |rig| {
            rig.wait_ready()?;
            rig.kubectl.run(&["get", "configmap", "kept"]).map(Some)
        })?;
        machine.rig.wait_until_resolved("NotInstalled")
    })
}

/// Declares one test of [`install_and_upgrade`] for each row.
macro_rules! installations {
    ($($name:ident: $firmware:ident, $order:ident, $previous:ident;)+) => {$(
        #[test]
        fn $name() -> anyhow::Result<()> {
            install_and_upgrade(Firmware::$firmware, BootOrder::$order, Previous::$previous)
        }
    )+};
}

installations! {
    uefi_with_the_medium_first_installs_over_another_os: Uefi, MediumFirst, AnotherOs;
    bios_with_the_medium_first_installs_over_an_old_podium: Bios, MediumFirst, OldPodium;
}

mod long {
    use super::{BootOrder, Firmware, Previous, install_and_upgrade};

    installations! {
        uefi_with_the_medium_first_installs_to_a_blank_disk: Uefi, MediumFirst, Nothing;
        uefi_with_the_medium_first_installs_over_an_old_podium: Uefi, MediumFirst, OldPodium;
        uefi_with_the_disk_first_installs_to_a_blank_disk: Uefi, DiskFirst, Nothing;
        uefi_with_the_disk_first_installs_over_another_os: Uefi, DiskFirst, AnotherOs;
        uefi_with_the_disk_first_installs_over_an_old_podium: Uefi, DiskFirst, OldPodium;
        bios_with_the_medium_first_installs_to_a_blank_disk: Bios, MediumFirst, Nothing;
        bios_with_the_medium_first_installs_over_another_os: Bios, MediumFirst, AnotherOs;
        bios_with_the_disk_first_installs_to_a_blank_disk: Bios, DiskFirst, Nothing;
        bios_with_the_disk_first_installs_over_another_os: Bios, DiskFirst, AnotherOs;
        bios_with_the_disk_first_installs_over_an_old_podium: Bios, DiskFirst, OldPodium;
    }
}
