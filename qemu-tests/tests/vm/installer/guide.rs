//! The bare-metal guide, as printed: three PCs, one USB drive, and one disk that has been used before.
//!
//! The test adds only what its hosts lack: emulated machines need longer timeouts, and the cluster has a registry in place
//! of the internet. The machines are reached through forwarded ports.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use podium_image::derive::Change;
use podium_init::config::document::Document;
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_local_cluster::vm::{Bus, VirtualHardware};
use podium_local_cluster::{ClusterOptions, debian};
use podium_qemu_tests::scenario::{Rig, blank, project};
use podium_qemu_tests::versions::BaseImage;
use podium_tidy::markdown::DocPage;

const GUIDE: &str = "docs/install/bare-metal.md";
const GUIDE_ADDRESSES: &str = "10.0.2.11,10.0.2.12,10.0.2.13";
const MACHINES: u16 = 3;
const USED_MACHINE: u16 = 2;

/// The guide, and the directory in which its reader works.
struct Reader {
    guide: DocPage,
    home: PathBuf,
}

impl Reader {
    fn new(rig: &Rig) -> anyhow::Result<Self> {
        let guide =
            DocPage::read(Path::new(GUIDE), &std::fs::read_to_string(project().join(GUIDE))?);
        let home = rig.cluster.layout().cluster().join("home");
        std::fs::create_dir_all(home.join("bin"))?;
        let podium = std::env::var_os("PODIUM").context("PODIUM is not set")?;
        std::os::unix::fs::symlink(podium, home.join("bin/podium"))?;
        std::os::unix::fs::symlink(rig.kubectl.program(), home.join("bin/kubectl"))?;
        Ok(Self { guide, home })
    }

    /// Returns the guide's code block that has this text.
    fn find_block(&self, text: &str) -> anyhow::Result<&str> {
        let mut blocks = self.guide.blocks.iter().map(|block| block.text.as_str());
        blocks.find(|block| block.contains(text)).with_context(|| format!("{GUIDE} lacks {text}"))
    }

    fn find_line(&self, start: &str) -> anyhow::Result<&str> {
        self.find_block(start)?.lines().find(|line| line.starts_with(start)).context("no such line")
    }

    fn run(&self, script: &str) -> anyhow::Result<String> {
        let mut shell = Command::new("bash");
        shell.args(["-ec", script]).current_dir(&self.home).env("HOME", &self.home);
        shell.env("PATH", format!("{}/bin:{}", self.home.display(), std::env::var("PATH")?));
        for variable in ["KUBECONFIG", "PODIUM_DIR", "PODIUM_IMAGE"] {
            shell.env_remove(variable);
        }
        Ok(String::from_utf8(debian::run(shell).with_context(|| script.to_owned())?)?)
    }

    /// Follows steps 1 to 3, and returns the installer.
    fn write_installer(&self, rig: &Rig) -> anyhow::Result<PathBuf> {
        // The build runs in the checkout, which has the lock file and the downloaded packages.
        let build = self.find_line("podium image build")?;
        let build = build.replace("--out metal", "--fast --out \"$HOME/metal\"");
        self.run(&format!("cd '{}' && {build}", project().display()))?;
        self.run(self.find_block("podium cluster new")?)?;

        let file = self.home.join(".podium/clusters/shed/machine.yaml");
        let read = |path: &Path| anyhow::Ok(Document::from_yaml(&std::fs::read_to_string(path)?)?);
        let Document { registries, timings, .. } = read(&rig.cluster.layout().machine_config())?;
        std::fs::write(&file, Document { registries, timings, ..read(&file)? }.to_yaml()?)?;

        self.run(self.find_line("podium image iso")?)?;
        Ok(self.home.join("shed.iso"))
    }

    fn ping_redis(&self, rig: &mut Rig) -> anyhow::Result<()> {
        rig.until("Redis to respond", |_| {
            let reply =
                self.run("kubectl --context shed exec deploy/redis-master -- redis-cli ping")?;
            Ok((reply.trim() == "PONG").then_some(()))
        })
    }
}

fn install(rig: &mut Rig, reader: &Reader) -> anyhow::Result<()> {
    let installer = reader.write_installer(rig)?;
    for machine in 0..MACHINES {
        let vm = rig.cluster.machine(machine);
        vm.empty_disk()?;
        vm.hardware = VirtualHardware {
            nic_model: "e1000e",
            bus: Bus::Nvme,
            offers_config: false,
            medium: Some((installer.clone(), Bus::Usb)),
            ..VirtualHardware::default()
        };
    }
    super::write_file_system(&rig.cluster.machine(USED_MACHINE).disk())?;
    rig.cluster.power_on()?;

    let setup = rig.wait_for_next_command(USED_MACHINE, "machine setup")?.join(" ");
    ensure!(setup.ends_with("--overwrite /dev/nvme0n1"), "{setup}");
    reader.run(&format!("podium {setup}"))?;
    (0..MACHINES)
        .try_for_each(|machine| rig.wait_for_line(machine, &["version", "is blessed"]).map(drop))
}

fn connect_and_upgrade(rig: &mut Rig, reader: &Reader) -> anyhow::Result<()> {
    let addresses: Vec<String> =
        (0..MACHINES).map(|machine| rig.cluster.api_address(machine).to_string()).collect();
    let output = reader.run(
        &reader.find_block("podium kubeconfig")?.replace(GUIDE_ADDRESSES, &addresses.join(",")),
    )?;
    ensure!(output.matches(" Ready ").count() >= MACHINES.into(), "{output}");
    reader.run(&format!(
        "kubectl --context shed apply -f '{}/examples/redis.yaml'",
        project().display()
    ))?;
    reader.ping_redis(rig)?;

    let installed = BaseImage::read(&OsImage::open(&reader.home.join("metal"))?)?;
    std::fs::write(reader.home.join("next.efi"), installed.derive(Change::default())?)?;
    reader.run("podium upgrade next.efi --context shed")?;
    for machine in 0..MACHINES {
        rig.wait_for_line(machine, &[&format!("version {} is blessed", installed.next())])?;
    }
    reader.ping_redis(rig)
}

mod long {
    use super::{
        ClusterOptions, Firmware, MACHINES, Reader, Rig, blank, connect_and_upgrade, install,
    };
    use anyhow::Context as _;

    #[test]
    fn three_machines_install_from_one_usb_drive_and_upgrade() -> anyhow::Result<()> {
        let mut rig = Rig::prepare(&ClusterOptions {
            machines: MACHINES,
            firmware: Firmware::Uefi,
            processors: 1,
            memory_mebibytes: 1024,
            disk_mebibytes: 120 << 10,
            ..blank("vm-install-guide")?
        })?;
        let reader = Reader::new(&rig)?;
        let steps =
            install(&mut rig, &reader).and_then(|()| connect_and_upgrade(&mut rig, &reader));
        steps.with_context(|| rig.cluster.consoles())
    }
}
