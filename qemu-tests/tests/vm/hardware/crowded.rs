//! A VM with the bare-metal image, whose devices send more uevents during boot than a default socket buffer holds. Its
//! disk and its connected NIC appear only after their controllers' drivers have loaded.

use anyhow::ensure;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::Firmware;
use podium_local_cluster::vm::{BootOrder, Bus, VirtualHardware};
use podium_qemu_tests::scenario::{Rig, WAIT_TIMEOUT, blank, podium, project};
use serde_json::json;

use super::{run_on_host, start_host_pod};

const IMAGE: &str = ".podium/crowded-image";
/// A vmxnet3 NIC has a queue for each CPU in each direction, and an AHCI controller has six ports.
const EXTRA_DEVICES: &[&str] = &[
    "vmxnet3,romfile=",
    "vmxnet3,romfile=",
    "vmxnet3,romfile=",
    "vmxnet3,romfile=",
    "ahci",
    "ahci",
    "ahci",
    "ahci",
];

fn install_to_card(rig: &mut Rig) -> anyhow::Result<()> {
    let iso = rig.cluster.layout().cluster().join("podium.iso");
    let [file, image] = [&iso, &project().join(IMAGE)].map(|path| path.display().to_string());
    podium(&["image", "iso", &file, "--image", &image])?;
    let machine = rig.cluster.machine(0);
    machine.empty_disk()?;
    machine.hardware.medium = Some((iso, Bus::Sata));
    machine.hardware.boot_order = BootOrder::MediumFirst;
    rig.cluster.power_on()?;
    rig.wait_for_line(0, &["rebooting: installed to /dev/mmcblk0"])?;

    // A BIOS reads an emulated card slowly.
    let machine = rig.cluster.machine(0);
    machine.cut_power()?;
    machine.hardware.medium = None;
    machine.change_firmware(Firmware::Direct)?;
    rig.cluster.power_on()?;
    rig.wait_for_line(0, &["] state ", "on /dev/mmcblk0p2"])?;
    rig.wait_ready()
}

fn check_no_event_was_dropped(rig: &mut Rig) -> anyhow::Result<()> {
    // PID 1's socket has the protocol NETLINK_KOBJECT_UEVENT and the port 1. The ninth column is `Drops`.
    let drops = run_on_host(rig, "awk '$2 == 15 && $3 == 1 { print $9 }' /proc/net/netlink")?;
    ensure!(drops == "0", "the kernel has dropped {drops:?} uevents");
    let queues = run_on_host(rig, "ls -d /sys/class/net/eth*/queues/rx-1 | wc -l")?;
    ensure!(queues == "4", "{queues} NICs have several queues");
    Ok(())
}

/// The network process reads the features back from the driver, and warns of one that is still active.
fn check_offloads(rig: &mut Rig) -> anyhow::Result<()> {
    let records =
        run_on_host(rig, "grep -lx tx-tcp-segmentation /host/run/podium/offloads/* | wc -l")?;
    ensure!(records == "4", "TSO was turned off on {records} NICs");
    ensure!(!rig.console(0).contains("machine.network.offloads"), "an offload is still active");
    Ok(())
}

fn boot_from_removable_stick(rig: &mut Rig) -> anyhow::Result<()> {
    let machine = rig.cluster.machine(0);
    ensure!(machine.shut_down(WAIT_TIMEOUT)?, "the machine did not power off");
    machine.hardware = VirtualHardware { bus: Bus::UsbStick, ..VirtualHardware::default() };
    machine.power_on()?;
    rig.wait_for_line(0, &["state", "found on /dev/sda2"])?;
    rig.wait_for_line(0, &["is ready: https"]).map(drop)
}

#[test]
fn crowded_machine_installs_and_finds_all_its_devices() -> anyhow::Result<()> {
    let image = project().join(IMAGE);
    let out = image.display().to_string();
    podium(&["image", "build", "--fast", "--allow-newer", "--hardware", "metal", "--out", &out])?;
    let offloads = json!([{"match": {"driver": "vmxnet3"}, "disable": ["tso", "gro"]}]);
    let mut rig = Rig::prepare(&ClusterOptions {
        image,
        firmware: Firmware::Bios,
        processors: 2,
        memory_mebibytes: 1024,
        disk_mebibytes: 2048,
        hardware: VirtualHardware {
            nic_model: "usb-net",
            bus: Bus::SdCard,
            extra_devices: EXTRA_DEVICES,
            ..VirtualHardware::default()
        },
        machine: Some(serde_json::from_value(
            json!({"network": {"dhcp": true, "offloads": offloads}}),
        )?),
        ..blank("vm-crowded")?
    })?;
    rig.run(&[
        ("the installer writes to the SD card", install_to_card),
        ("a pod is pulled through the USB NIC to the SD card", start_host_pod),
        ("no device event was dropped", check_no_event_was_dropped),
        ("the selected NICs have no offloads", check_offloads),
        ("the same disk works as a removable USB stick", boot_from_removable_stick),
    ])
}
