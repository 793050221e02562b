//! Installation on randomly varied virtual hardware.
//!
//! A case's number is the seed of its shape. The shape uses only devices that the image in `PODIUM_IMAGE` has drivers for, so a bare-metal
//! image gets more variety.

use std::collections::BTreeSet;
use std::fmt;
use std::io::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use jiff::Timestamp;
use podium_init::os_image::Manifest;
use podium_init::slots::SectorSize;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_local_cluster::vm::{Bus, Serial, VirtualHardware};
use podium_local_cluster::write_cache::Rng;
use podium_qemu_tests::scenario::{Rig, WAIT_TIMEOUT, blank, image, podium};
use serde_json::json;

use crate::suites::parameters;

/// QEMU's NIC models, with their drivers.
const CARDS: [(&str, &str); 4] = [
    ("virtio-net-pci", "virtio_net"),
    ("vmxnet3", "vmxnet3"),
    ("e1000e", "e1000e"),
    ("e1000", "e1000"),
];
const DISK_BUSES: [(Bus, &str); 5] = [
    (Bus::Virtio, "virtio_blk"),
    (Bus::Scsi, "virtio_scsi"),
    (Bus::Sata, "ahci"),
    (Bus::Nvme, "nvme"),
    (Bus::Usb, "usb_storage"),
];
const MEDIUM_BUSES: [(Bus, &str); 3] =
    [(Bus::Sata, "ahci"), (Bus::Scsi, "virtio_scsi"), (Bus::Usb, "usb_storage")];
/// A correct clock, a dead battery, and two wrong settings.
const CLOCKS: [Option<&str>; 5] =
    [None, None, Some("1970-01-01"), Some("2019-06-01"), Some("2045-01-01")];
/// The most by which a new Node's creation time may differ from the host's time.
const CLOCK_ERROR_SECONDS_MAX: i64 = 1200;

/// The hardware of one case.
struct Shape {
    board: VirtualHardware,
    medium: Bus,
    processors: u32,
    clock: Option<&'static str>,
    forward_delay_seconds: u64,
}

impl Shape {
    fn random(seed: u64, drivers: &BTreeSet<String>) -> Self {
        let rng = &mut Rng::new(seed);
        let bus = supported(rng, &DISK_BUSES, drivers);
        let nics = pick(rng, &[1, 2, 4]);
        let sector_size = pick(rng, &SectorSize::ALL);
        let board = VirtualHardware {
            nic_model: supported(rng, &CARDS, drivers),
            nics,
            connected_nic: pick(rng, &Vec::from_iter(1..=nics)),
            management_nic: pick(rng, &[false, true]),
            bus,
            sector_size: if bus == Bus::Sata { SectorSize::Bytes512 } else { sector_size },
            random_disk: pick(rng, &[false, true]),
            disk_iops: pick(rng, &[None, None, Some(100)]),
            serial: pick(rng, &[Serial::File, Serial::File, Serial::None]),
            screen: pick(rng, &[false, false, true]),
            guest_agent: pick(rng, &[false, true]),
            offers_config: false,
            ..VirtualHardware::default()
        };
        Self {
            board,
            medium: supported(rng, &MEDIUM_BUSES, drivers),
            processors: pick(rng, &[1, 1, 2, 4]),
            clock: pick(rng, &CLOCKS),
            forward_delay_seconds: pick(rng, &[0, 0, 0, 0, 30]),
        }
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { board, medium, processors, clock, forward_delay_seconds } = self;
        let VirtualHardware { nic_model: card, nics, connected_nic, bus, sector_size, .. } = board;
        write!(out, "{processors} CPU, {card} {connected_nic} of {nics}, ")?;
        write!(out, "{medium:?} medium, {bus:?} disk with {sector_size}-byte sectors")?;
        let features = [
            (board.random_disk, "random bytes"),
            (board.disk_iops.is_some(), "slow disk"),
            (board.management_nic, "management NIC"),
            (board.serial == Serial::None, "no serial port"),
            (*forward_delay_seconds > 0, "forward delay"),
            (board.screen, "display"),
            (board.guest_agent, "guest agent"),
        ];
        for (_, name) in features.iter().filter(|(is_present, _)| *is_present) {
            write!(out, ", {name}")?;
        }
        clock.iter().try_for_each(|clock| write!(out, ", clock at {clock}"))
    }
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}

/// Picks one of the devices whose driver the image has.
fn supported<T: Copy>(rng: &mut Rng, devices: &[(T, &str)], drivers: &BTreeSet<String>) -> T {
    let known = devices.iter().filter(|(_, driver)| drivers.contains(*driver));
    pick(rng, &known.map(|(device, _)| *device).collect::<Vec<_>>())
}

#[test]
fn installation_works_on_random_hardware() -> anyhow::Result<()> {
    let first: u64 = parameters::first_case()?;
    let cases = parameters::cases(30_u64)?;
    let manifest = Manifest::read(&std::fs::read(OsImage::open(&image()?)?.uki())?)?;
    let mut failed = Vec::new();
    for seed in (first..).take(usize::try_from(cases)?) {
        let (shape, started) = (Shape::random(seed, &manifest.drivers), Instant::now());
        println!("shape {seed}: {shape}");
        match install(&shape, &manifest.version.to_string()) {
            Ok(()) => println!("shape {seed}: Ready after {:.0}s", started.elapsed().as_secs_f64()),
            Err(error) => {
                println!("FAILED shape {seed}: {error:#}");
                println!("{}", parameters::repeat_hint("shapes", seed));
                failed.push(seed);
            }
        }
    }
    ensure!(failed.is_empty(), "these shapes failed: {failed:?}");
    Ok(())
}

/// Installs from a medium that stays in its drive. A boot is marked good only if the firmware started it from the disk.
fn install(shape: &Shape, version: &str) -> anyhow::Result<()> {
    let mut rig = Rig::prepare(&ClusterOptions {
        firmware: Firmware::Uefi,
        processors: shape.processors,
        clock: shape.clock.map(str::to_owned),
        forward_delay: Duration::from_secs(shape.forward_delay_seconds),
        registry: false,
        ..blank("shapes")?
    })?;
    let wipe = shape.board.random_disk;
    let config = rig.config_with(&format!("machine: {{install: {{disk: {{}}, wipe: {wipe}}}}}"))?;
    let iso = rig.cluster.layout().cluster().join("podium.iso");
    let [out, folder] = [&iso, &image()?].map(|path| path.display().to_string());
    podium(&["image", "iso", &out, "--image", &folder, "--config", &config])?;
    let machine = rig.cluster.machine(0);
    machine.hardware = VirtualHardware { medium: Some((iso, shape.medium)), ..shape.board.clone() };
    machine.empty_disk()?;
    machine.power_on()?;
    rig.wait_ready()?;
    let checked = rig.wait_blessed(version).and_then(|()| check_node(&mut rig));
    checked.and_then(|()| check_guest_agent(&mut rig)).with_context(|| rig.cluster.consoles())
}

/// Powers the machine off through its guest agent, if it has the port.
fn check_guest_agent(rig: &mut Rig) -> anyhow::Result<()> {
    let machine = rig.cluster.machine(0);
    if machine.hardware.guest_agent {
        let mut port = machine.connect_guest_agent()?;
        port.write_all(b"{\"execute\": \"guest-shutdown\"}\n")?;
        ensure!(machine.wait_off(WAIT_TIMEOUT)?, "the machine ignored guest-shutdown");
    }
    Ok(())
}

/// Checks that neither a management NIC nor a wrong clock has affected the Node.
fn check_node(rig: &mut Rig) -> anyhow::Result<()> {
    let node = rig.cluster.api()?.get("/api/v1/nodes/n1")?.json()?;
    let addresses = node["status"]["addresses"].as_array().context("the Node has no addresses")?;
    let internal: Vec<_> = addresses.iter().filter(|it| it["type"] == "InternalIP").collect();
    let expected = json!({"type": "InternalIP", "address": rig.cluster.address(0)});
    ensure!(internal == [&expected], "the Node has the addresses {internal:?}");
    let created: Timestamp = serde_json::from_value(node["metadata"]["creationTimestamp"].clone())?;
    let error = Timestamp::now().duration_since(created).as_secs().abs();
    ensure!(error <= CLOCK_ERROR_SECONDS_MAX, "the Node was created at {created}");
    Ok(())
}
