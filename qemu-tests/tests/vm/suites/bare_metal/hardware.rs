//! Hardware tests: QEMU's NIC and disk models, installation media, and machine configs from disks and servers.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::process::Command;

use anyhow::{Context as _, ensure};
use podium_local_cluster::boot::OsImage;
use podium_local_cluster::cluster::GATEWAY;
use podium_local_cluster::vm::{Bus, VirtualHardware};
use podium_local_cluster::{ClusterOptions, debian};
use podium_qemu_tests::scenario::{Rig, blank, image, podium, refused};
use podium_switch::OutsidePort;

use super::{Metal, to_ready};

/// Boots each image from its own disk image, after a round trip through qcow2.
#[test]
fn both_images_are_weighed() -> anyhow::Result<()> {
    let metal = &Metal::build()?;
    for (name, folder) in [("cloud", image()?), ("metal", metal.folder.join("image"))] {
        let mut rig =
            Rig::prepare(&ClusterOptions { image: folder.clone(), ..metal.options("sizes", 1)? })?;
        let (qcow2, config) = (metal.file("disk.qcow2"), rig.config_with("")?);
        podium(&[
            "image",
            "disk",
            &qcow2,
            "--image",
            &folder.display().to_string(),
            "--config",
            &config,
        ])?;
        let mut convert = Command::new("qemu-img");
        convert.args(["convert", "-O", "raw", &qcow2]).arg(rig.cluster.machine(0).disk());
        debian::run(convert)?;
        rig.cluster.machine(0).hardware.offers_config = false;
        to_ready(&mut rig, 0, &format!("{name}, from its disk image"), |_| Ok(()))?;
        let look = "run look --image=busybox --restart=Never -- grep MemAvailable /proc/meminfo";
        rig.kubectl.run(&look.split(' ').collect::<Vec<_>>())?;
        let available = rig.until("the free memory", |rig| {
            let line = rig.kubectl.run(&["logs", "look"])?;
            Ok(line.split_whitespace().find_map(|it| it.parse::<u64>().ok()).map(|it| it << 10))
        })?;
        let bytes = std::fs::metadata(OsImage::open(&folder)?.uki())?.len();
        let mebibytes = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        println!(
            "{name}: {:.1} MiB; of 512 MiB of memory {:.0} are left",
            mebibytes(bytes),
            mebibytes(available)
        );
    }
    Ok(())
}

/// A CD with a config bootstraps a cluster. A machine that boots a USB drive without a config is set up and joins.
#[test]
fn media_install_it() -> anyhow::Result<()> {
    let metal = &Metal::build()?;
    let mut rig = Rig::prepare(&metal.options("installs", 2)?)?;
    let config = rig.config_with("machine: {install: {disk: {kind: nvme, serial: disk0}}}")?;
    let medium = Some((metal.iso(&rig, Some(&config))?, Bus::Sata));
    let first = rig.cluster.machine(0);
    first.empty_disk()?;
    first.hardware = VirtualHardware {
        nic_model: "e1000e",
        bus: Bus::Nvme,
        offers_config: false,
        medium,
        screen: true,
        ..VirtualHardware::default()
    };
    to_ready(&mut rig, 0, "a CD with a config, to NVMe, e1000e", |rig| {
        // The CD stays in its drive.
        rig.wait_for_line(0, &["slots", "is in boot assessment"]).map(drop)
    })?;
    rig.wait_for_line(0, &["is blessed"])?;

    rig.cluster.machine(0).cut_power()?;
    rig.cluster.machine(0).hardware.medium = None;
    to_ready(&mut rig, 0, "from the disk, without the CD", |_| Ok(()))?;
    a_stick_installs_a_second(metal, &mut rig)
}

fn a_stick_installs_a_second(metal: &Metal, rig: &mut Rig) -> anyhow::Result<()> {
    let medium = Some((metal.iso(rig, None)?, Bus::Usb));
    let second = rig.cluster.machine(1);
    second.empty_disk()?;
    second.hardware = VirtualHardware {
        nic_model: "vmxnet3",
        bus: Bus::Sata,
        offers_config: false,
        medium,
        ..VirtualHardware::default()
    };
    let disk = second.disk();
    let mut foreign = Command::new("/usr/sbin/mke2fs");
    foreign.args(["-q", "-F", "-t", "ext4"]).arg(&disk);
    debian::run(foreign)?;
    let written = || anyhow::Ok(std::fs::metadata(&disk)?.modified()?);
    let before = written()?;
    to_ready(rig, 1, "a stick and `podium machine setup`, to SATA, vmxnet3", |rig| {
        let [address, fingerprint] = rig.wait_for_fingerprint(1, "setup")?;
        let set_up = |rig: &Rig, install: &str| {
            let file = rig.config_with(&format!("machine: {{install: {install}}}"))?;
            std::fs::write(
                &file,
                std::fs::read_to_string(&file)?.replace("expect: 1", "expect: 0"),
            )?;
            podium(&["machine", "setup", &address, "--fingerprint", &fingerprint, "--file", &file])
        };
        // The kernel may detect the disk late.
        let refusal = rig.until("a refusal", |rig| {
            refused(set_up(rig, "{disk: {model: 'QEMU*'}}"), "holds data").map(Some)
        })?;
        println!("{refusal}");
        ensure!(written()? == before, "the foreign disk was written to");
        // The USB drive with the image may also be detected late.
        rig.until("the stick", |rig| {
            set_up(rig, "{disk: {model: 'QEMU*', minSize: 8GB}, wipe: true}").map(Some)
        })?;
        rig.wait_for_line(1, &["rebooting: installed to"])?;
        rig.wait_for_line(1, &["slots", "is in boot assessment"]).map(drop)
    })?;
    let second = rig.cluster.machine(1);
    second.cut_power()?;
    (second.hardware.medium, second.hardware.bus) = (None, Bus::Usb);
    to_ready(rig, 1, "the same disk by USB, without the stick", |_| Ok(()))?;
    rig.podium(&["reset", "n2", "--all"])?;
    rig.wait_for_line(1, &["/dev/sda is blank"]).map(drop)
}

/// Uses the small image that cloud machines boot.
#[test]
fn configs_come_from_disks_and_servers() -> anyhow::Result<()> {
    let metal = &Metal::build()?;
    let mut rig = Rig::prepare(&blank("metal-nocloud")?)?;
    let (iso, mut make) = (metal.file("seed.iso"), Command::new("xorriso"));
    make.args([
        "-as", "mkisofs", "-quiet", "-joliet", "-rock", "-volid", "cidata", "-output", &iso,
    ]);
    make.args(["-graft-points", &format!("user-data={}", rig.config_with("")?)]);
    debian::run(make)?;
    let medium = Some((iso.into(), Bus::Sata));
    rig.cluster.machine(0).hardware =
        VirtualHardware { offers_config: false, medium, ..VirtualHardware::default() };
    to_ready(&mut rig, 0, "a NoCloud disk", |rig| {
        rig.wait_for_line(0, &["from a NoCloud disk"]).map(drop)
    })?;
    drop(rig);

    let server = TcpListener::bind("127.0.0.1:0")?;
    let outside = vec![OutsidePort { port: 80, target: server.local_addr()? }];
    let mut rig = Rig::prepare(&ClusterOptions { outside_ports: outside, ..blank("metal-url")? })?;
    let config = std::fs::read_to_string(rig.config_with("")?)?;
    let machine = rig.cluster.machine(0);
    machine.hardware.offers_config = false;
    machine.add_to_command_line(&format!("podium.config=http://{GATEWAY}/{{mac}}"));
    // The first response is not a config. The machine must retry instead of entering unauthenticated setup.
    let serving = std::thread::spawn(move || {
        let serve = |body: &str| {
            let (mut stream, mut request) = (server.accept()?.0, [0; 2048]);
            let length = stream.read(&mut request)?;
            write!(
                stream,
                "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            )?;
            anyhow::Ok(String::from_utf8_lossy(&request[..length]).into_owned())
        };
        serve("#cloud-config").and_then(|_| serve(&config))
    });
    to_ready(&mut rig, 0, "a URL on the command line", |_| Ok(()))?;
    let request = serving.join().ok().context("the server")??;
    ensure!(request.starts_with("GET /52:54:"), "{request}");
    ensure!(
        !rig.console(0).contains("--fingerprint"),
        "the machine entered setup mode instead of retrying"
    );
    Ok(())
}
