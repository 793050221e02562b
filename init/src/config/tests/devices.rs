//! Tests of `machine.devices`: notations, refusals, and the devices that each resource gets.

use super::machine::{config, with};
use super::problems;
use crate::config::devices::{self, DeviceResource};
use crate::config::{decode, diff, patch};
use crate::hardware::devices::{Bus, Device, Node};

/// Builds a section with one resource for each list of selectors.
fn format_section(selectors: &[&str]) -> String {
    let entries = selectors.iter().enumerate();
    let entries =
        entries.map(|(index, list)| format!("{{name: a.b/r{index}, selectors: [{list}]}}"));
    format!("machine: {{devices: [{}]}}", Vec::from_iter(entries).join(", "))
}

fn parse(selectors: &[&str]) -> Vec<DeviceResource> {
    config(&format_section(selectors)).machine.devices
}

#[track_caller]
fn assert_refused(section: &str, field: &str, reason: &str) {
    let found = problems(&with(section));
    let is_expected = |problem: &String| {
        problem.starts_with(&format!("machine.devices{field} (line")) && problem.contains(reason)
    };
    assert!(found.iter().any(is_expected), "{section}\n{found:?}");
}

/// A path that starts with `!` is reserved.
fn build_inventory() -> Vec<Device> {
    let build_node = |path: &str| Node {
        path: format!("/dev/{}", path.trim_start_matches('!')),
        is_reserved: path.starts_with('!'),
        ..Node::default()
    };
    let inventory = [
        (Some(Bus::Usb), "1-1", "10c4:ea60", "aa", "ttyUSB0 bus/usb/001/002"),
        (Some(Bus::Usb), "1-2", "10c4:ea60", "bb", "ttyUSB1 bus/usb/001/003"),
        (Some(Bus::Usb), "1-3", "1366:1015", "", "ttyACM0 !bus/usb/001/004"),
        (Some(Bus::Usb), "2-1", "18d1:9302", "", "bus/usb/002/002"),
        (Some(Bus::Pci), "0000:00:02.0", "8086:46d1", "", "dri/renderD128 dri/card0"),
        (Some(Bus::Pci), "0000:00:1f.3", "8086:54c8", "", "snd/controlC0"),
        (Some(Bus::Pci), "0000:01:00.0", "144d:a808", "", "!nvme0"),
        (None, "/dev/snd/timer", "", "", "snd/timer"),
    ];
    Vec::from(inventory.map(|(bus, address, id, serial, paths)| Device {
        bus,
        address: address.to_owned(),
        id: id.to_owned(),
        serial: serial.to_owned(),
        nodes: paths.split(' ').map(build_node).collect(),
        ..Device::default()
    }))
}

/// Returns `KEY=NODES` for the devices of each resource.
fn assign(selectors: &[&str]) -> Vec<String> {
    let (resources, inventory) = (parse(selectors), build_inventory());
    let describe = |selection: devices::Selection<'_>| {
        Vec::from_iter(selection.iter().map(|(key, nodes)| format!("{key}={}", nodes.len())))
            .join(" ")
    };
    devices::assign(&resources, &inventory).into_iter().map(describe).collect()
}

#[test]
fn selectors_are_read_in_common_notations() {
    for (canonical, other) in [
        ("{usb: 0403:6001}", "{usb: '0x0403:0X6001'}"),
        ("{usb: 0403:6001}", "{usb: ' 403:6001 '}"),
        ("{usb: 10c4:ea60}", "{usb: 10C4:EA60}"),
        ("{pci: 8086:46d1}", "{pci: '[8086:46D1]'}"),
        ("{pci: '0000:3b:00.1'}", "{pci: '3B:00.1'}"),
        ("{path: /dev/snd}", "{path: /dev//snd/}"),
    ] {
        assert_eq!(parse(&[other]), parse(&[canonical]), "{other}");
    }
}

#[test]
fn devices_need_level_9_and_count_as_a_change() {
    let new = config(&format_section(&["{path: /dev/kvm}"]));
    assert_eq!((new.level, new.machine.devices[0].shares), (9, 1));
    assert_eq!(diff::between(&config(""), &new, "one"), Ok(vec!["machine.devices"]));
}

#[test]
fn paths_that_may_match_a_disk_or_the_machine_are_refused() {
    let paths = "* s* ?da [s]da sda sda1 sd* vda vdb2 vda12 xvda nvme0 nvme0n1p2 ng0n1 sg* sg0 bsg mmcblk0 mapper mapper/state \
                 dm-0 md127 loop0 disk disk/by-id/ata-X mem kmsg watchdog0 tty* tty1 cpu";
    for path in paths.split(' ') {
        let section = format_section(&[&format!("{{path: '/dev/{path}'}}")]);
        assert_refused(&section, "[0].selectors[0].path", "may match a disk");
    }
    let paths = "ttyUSB* ttyACM0 ttyAMA0 ttyS1 dri dri/renderD* snd kvm fuse net/tun apex_0 video* media0 sgx_enclave kfd nvidia0";
    for path in paths.split(' ') {
        assert_eq!(parse(&[&format!("{{path: '/dev/{path}'}}")]).len(), 1, "{path}");
    }
}

#[test]
fn invalid_selectors_are_refused_with_their_field() {
    for (selector, field, reason) in [
        ("{}", "", "exactly one"),
        ("{usb: 1:2, path: /dev/kvm}", "", "exactly one"),
        ("{usb: 10c4}", ".usb", "vendor and product"),
        ("{usb: '10c4:*'}", ".usb", "vendor and product"),
        ("{usb: '+1:2'}", ".usb", "vendor and product"),
        ("{usb: 10c4:ea600}", ".usb", "vendor and product"),
        ("{usb: 10c4:ea60, serial: }", ".serial", "has no value"),
        ("{usb: 10c4:ea60, serial: ' '}", ".serial", "has no value"),
        ("{pci: 8086:46d1, serial: a}", ".serial", "requires usb"),
        ("{pci: '8086:*'}", ".pci", "must be an ID"),
        ("{path: /dev}", ".path", "below /dev"),
        ("{path: /dev/dri/../sda}", ".path", "below /dev"),
        ("{path: /dev/bus/usb}", ".path", "select one with `usb`"),
        ("{path: /dev/bus/usb/001/004}", ".path", "select one with `usb`"),
        ("{path: /dev/serial/by-id/usb-ITead-if00}", ".path", "link of udev"),
    ] {
        assert_refused(&format_section(&[selector]), &format!("[0].selectors[0]{field}"), reason);
    }
}

#[test]
fn invalid_resources_are_refused_with_their_field() {
    let section = format_section(&["{path: /dev/kvm}", "{path: /dev/fuse}"]);
    for (new, field, reason) in [
        ("kvm", "[1].name", "with a domain"),
        ("devices.kubernetes.io/kvm", "[1].name", "with a domain"),
        ("/kvm", "[1].name", "with a domain"),
        ("a.b/r0", "[1].name", "another entry"),
        ("a.b/c, shares: 0", "[1].shares", "from 1 to 1000"),
        ("a.b/c, containerPath: /zigbee", "[1].containerPath", "below /dev"),
        ("a.b/c, containerPath: '/dev/tty*'", "[1].containerPath", "wildcard"),
    ] {
        assert_refused(&section.replace("a.b/r1", new), field, reason);
    }
    assert_refused(&format_section(&[""]), "[0].selectors", "is empty");
}

#[test]
fn resource_gets_each_matching_device_with_its_nodes() {
    for (selectors, expected) in [
        ("{usb: 10c4:ea60}", "1-1=2 1-2=2"),
        ("{usb: 10c4:ea60, serial: BB}", "1-2=2"),
        ("{usb: 1a6e:089a}, {usb: 18d1:9302}", "2-1=1"),
        ("{usb: 8086:46d1}", ""),
        ("{pci: 8086:46d1}, {pci: '00:02.0'}", "0000:00:02.0=2"),
        ("{path: '/dev/ttyUSB*'}", "/dev/ttyUSB0=1 /dev/ttyUSB1=1"),
        ("{path: /dev/snd}", "/dev/snd=2"),
        ("{path: /dev/ttyUSB}", ""),
    ] {
        assert_eq!(assign(&[selectors]), [expected], "{selectors}");
    }
}

#[test]
fn device_goes_to_the_first_resource_that_selects_it() {
    let selectors = ["{usb: 10c4:ea60, serial: aa}", "{path: '/dev/ttyUSB*'}", "{usb: 10c4:ea60}"];
    assert_eq!(assign(&selectors), ["1-1=2", "/dev/ttyUSB1=1", ""]);
}

#[test]
fn device_with_a_reserved_node_is_withheld_and_reported() {
    for selector in ["{usb: 1366:1015}", "{usb: 1366:1015, serial: a}", "{pci: 144d:a808}"] {
        let selectors = ["{path: /dev/kvm}", selector];
        assert_eq!(assign(&selectors), ["", ""]);
        let error = devices::check(&parse(&selectors), &build_inventory()).expect_err(selector);
        assert!(error.to_string().starts_with("machine.devices[1].selectors[0]: matches /dev/"));
    }
    assert_eq!(assign(&["{path: /dev/ttyACM0}"]), ["/dev/ttyACM0=1"]);
    assert_eq!(devices::check(&parse(&["{path: /dev/ttyACM0}"]), &build_inventory()), Ok(()));
}

#[test]
fn patch_merges_resources_by_name() {
    let old = with(&format_section(&["{usb: 0403:6001}", "{path: /dev/kvm}"]));
    let change =
        patch::Patch::parse("machine: {devices: [{name: a.b/r1, shares: 5}]}").expect("a patch");
    change.check().expect("a valid patch");
    let new = decode(&patch::apply(&old, &[change]).expect("applied")).expect("a config");
    assert_eq!(Vec::from_iter(new.machine.devices.iter().map(|resource| resource.shares)), [1, 5]);
}
