//! A PC with a display and a USB keyboard, on a network without DHCP. Its user has only the commands on the screen.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use podium_init::config::patch::parse_yaml;
use podium_local_cluster::boot::Firmware;
use podium_local_cluster::cluster::GATEWAY;
use podium_local_cluster::vm::{BootOrder, Bus, VirtualHardware};
use podium_local_cluster::{ClusterOptions, debian};
use podium_qemu_tests::scenario::{Rig, WAIT_TIMEOUT, blank, podium, refused};
use podium_qemu_tests::tools::Tool;
use serde_json::json;

/// The port of `--direct`.
const DIRECT_PORT: u16 = 6445;

/// The computer of a user who has never run `podium`.
struct Computer {
    home: PathBuf,
}

impl Computer {
    fn new(rig: &Rig, name: &str) -> anyhow::Result<Self> {
        let home = rig.cluster.layout().cluster().join(name);
        std::fs::create_dir_all(&home)?;
        Ok(Self { home })
    }

    fn run(&self, arguments: &[impl AsRef<str>]) -> anyhow::Result<String> {
        let mut command = Command::new(std::env::var_os("PODIUM").context("PODIUM is not set")?);
        command.args(arguments.iter().map(AsRef::as_ref)).current_dir(&self.home);
        command.env_clear().env("HOME", &self.home);
        Ok(String::from_utf8(debian::run(command)?)?)
    }

    fn kubectl(&self, rig: &Rig, arguments: &[&str]) -> anyhow::Result<String> {
        Tool::kubectl(&rig.cluster.layout().cache(), 37, &self.home.join(".kube/config"))?
            .run(arguments)
    }
}

/// Presses the keys of a line, and Enter.
fn type_line(rig: &mut Rig, line: &str) -> anyhow::Result<()> {
    let name = |key: char| match key {
        '.' => "dot".to_owned(),
        '/' => "slash".to_owned(),
        key => key.to_string(),
    };
    let vm = rig.cluster.machine(0);
    for key in line.chars().map(name).chain(["ret".to_owned()]) {
        // QEMU queues the keys, and holds each for this many milliseconds.
        vm.run_qmp("send-key", json!({"keys": [{"type": "qcode", "data": key}], "hold-time": 60}))?;
    }
    Ok(())
}

fn take_screenshot(rig: &mut Rig, name: &str) -> anyhow::Result<()> {
    let file = rig.cluster.layout().cluster().join(format!("{name}.png"));
    rig.cluster.machine(0).screenshot(&file)
}

fn type_address(rig: &mut Rig) -> anyhow::Result<()> {
    let address = format!("{}/24", rig.cluster.address(0));
    let gateway = GATEWAY.to_string();
    for answer in ["address", "", &address, &gateway, &gateway] {
        type_line(rig, answer)?;
    }
    Ok(())
}

/// Selects the machine's NIC by its driver, with the commands that the screen names.
fn select_nic(rig: &mut Rig, computer: &Computer, driver: &str) -> anyhow::Result<()> {
    let address = rig.forward_port(0, DIRECT_PORT)?.to_string();
    let config = computer.run(&["machine", "config", "--direct", &address])?;
    let mut config: serde_json::Value = parse_yaml(&config)?;
    config["machine"]["network"]["links"][0]["match"] = json!({"driver": driver});
    std::fs::write(computer.home.join("edited.yaml"), config.to_string())?;
    computer.run(&["machine", "apply", "--direct", &address, "-f", "edited.yaml"]).map(drop)
}

/// Replaces the NIC that the config selects, and makes the machine reachable again.
fn replace_nic(rig: &mut Rig, computer: &Computer) -> anyhow::Result<()> {
    select_nic(rig, computer, "e1000e")?;
    rig.cluster.shut_down(WAIT_TIMEOUT)?;
    rig.cluster.machine(0).hardware.nic_model = "virtio-net-pci";
    rig.cluster.power_on()?;
    rig.wait_for_line(0, &["no address yet", "matches no NIC"])?;
    type_address(rig)?;
    rig.wait_for_line(0, &["lasts until the next reboot"])?;
    rig.wait_for_line(0, &["is ready: https"])?;
    select_nic(rig, computer, "virtio*")
}

/// Sets an address from the keyboard, creates a cluster, and connects to it.
fn set_up(rig: &mut Rig, computer: &Computer) -> anyhow::Result<()> {
    rig.wait_for_line(0, &["no DHCP server has answered"])?;
    take_screenshot(rig, "no-address")?;
    type_address(rig)?;
    let setup = rig.wait_for_next_command(0, "machine setup")?;
    rig.wait_for_line(0, &["`podium cluster new`"])?;
    take_screenshot(rig, "waiting")?;
    computer.run(&["cluster", "new"])?;
    let summary = computer.run(&setup)?;
    ensure!(summary.contains("keeps the address"), "{summary}");

    computer.run(&rig.wait_for_next_command(0, "kubeconfig")?)?;
    let nodes = computer.kubectl(rig, &["get", "nodes", "--no-headers"])?;
    ensure!(nodes.split_whitespace().nth(1) == Some("Ready"), "{nodes}");
    take_screenshot(rig, "ready")
}

fn start_over(rig: &mut Rig) -> anyhow::Result<()> {
    let [first, second] = [Computer::new(rig, "first")?, Computer::new(rig, "second")?];
    rig.cluster.power_on()?;
    set_up(rig, &first)?;
    rig.wait_for_line(0, &["version", "is blessed"])?;
    first.kubectl(rig, &["create", "secret", "generic", "old"])?;

    // Without the installer, the machine keeps its OS.
    rig.cluster.machine(0).hardware.medium = None;
    replace_nic(rig, &first)?;
    rig.cluster.shut_down(WAIT_TIMEOUT)?;
    rig.cluster.power_on()?;
    rig.wait_for_line(0, &["is ready: https"])?;
    type_line(rig, "erase")?;
    first.kubectl(rig, &["get", "secret", "old"])?;
    take_screenshot(rig, "erase")?;
    type_line(rig, "sda")?;
    rig.wait_for_line(0, &["/dev/sda2 is blank"])?;
    // This starts a new console log.
    rig.cluster.machine(0).cut_power()?;
    rig.cluster.power_on()?;

    set_up_again(rig, &first, &second)
}

fn set_up_again(rig: &mut Rig, first: &Computer, second: &Computer) -> anyhow::Result<()> {
    set_up(rig, second)?;
    refused(second.kubectl(rig, &["get", "secret", "old"]), "NotFound")?;
    ensure!(first.kubectl(rig, &["get", "nodes"]).is_err(), "the old key still works");
    type_line(rig, "reboot")?;
    rig.wait_for_line(0, &["rebooting: the console"]).map(drop)
}

fn write_installer(directory: &Path) -> anyhow::Result<PathBuf> {
    let [image, iso] =
        ["metal", "podium.iso"].map(|name| directory.join(name).display().to_string());
    podium(&["image", "build", "--hardware", "metal", "--fast", "--allow-newer", "--out", &image])?;
    podium(&["image", "iso", &iso, "--image", &image])?;
    Ok(iso.into())
}

#[test]
fn keystrokes_give_a_ready_node_and_erase_it_for_a_new_cluster() -> anyhow::Result<()> {
    let options = ClusterOptions {
        firmware: Firmware::Bios,
        registry: false,
        memory_mebibytes: 1024,
        ..blank("vm-install-keyboard")?
    };
    let mut rig = Rig::prepare(&options)?;
    rig.cluster.switch().lease(Vec::new())?;
    let medium = Some((write_installer(&rig.cluster.layout().cluster())?, Bus::Usb));
    let vm = rig.cluster.machine(0);
    vm.empty_disk()?;
    vm.hardware = VirtualHardware {
        nic_model: "e1000e",
        bus: Bus::Sata,
        offers_config: false,
        medium,
        // A BIOS tries only its first disk.
        boot_order: BootOrder::MediumFirst,
        screen: true,
        ..VirtualHardware::default()
    };
    start_over(&mut rig).with_context(|| rig.cluster.consoles())
}
