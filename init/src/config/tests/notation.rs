//! Configs as users write them: common notations are accepted, and mistakes are refused with field and line.

use super::machine::{config, with};
use super::{GOOD, problems};
use crate::config::{decode, decode_stored, document, notation, text_from_bytes};
use crate::hardware::Drive;

#[track_caller]
fn assert_refused(rest: &str, start: &str) {
    let found = problems(&with(rest));
    assert!(matches!(&found[..], [one] if one.starts_with(start)), "{rest}\n{found:?}");
}

#[test]
fn sizes_are_read_in_common_notations() {
    for text in ["200GB", "200 GB", "200G", "200gb", "0.2TB", "200000M", "200000000000"] {
        assert_eq!(notation::size_bytes(text), Some(200_000_000_000), "{text}");
    }
    for text in ["1.5TiB", "1536Gi", " 1536 gib "] {
        assert_eq!(notation::size_bytes(text), Some(3 << 39), "{text}");
    }
    for text in ["200", "GB", "-1GB", "1,5TB", "1.2.3GB", "5iB", "99999PB", ">=1TB", "1ü"] {
        assert_eq!(notation::size_bytes(text), None, "{text}");
    }
}

#[test]
fn hardware_addresses_are_read_in_common_notations() {
    for text in
        ["52-54-00-AB-CD-EF", "5254.00ab.cdef", "525400ABCDEF", "525400-abcdef", "52:54:0:ab:cd:ef"]
    {
        assert_eq!(notation::mac(text).as_deref(), Some("52:54:00:ab:cd:ef"), "{text}");
    }
    assert_eq!(notation::mac("52-5[0-4]-*").as_deref(), Some("52:5[0-4]:*"));
    for text in ["52:54:00:ab:cd", "52:54:00:ab:cd:eg", "525400*", "eth0", "${MAC}"] {
        assert_eq!(notation::mac(text), None, "{text}");
    }
    for text in ["0000:3B:00.1", "3b:00.1", "pci@0000:3b:00.1"] {
        assert_eq!(notation::pci(text).as_deref(), Some("0000:3b:00.1"), "{text}");
    }
    assert_eq!(notation::pci("8086:1521"), None);
}

#[test]
fn new_notations_mean_the_same_and_need_level_6() {
    let usual = with(
        "machine:
  install: {disk: {kind: nvme, minSize: 200GB}}
  network: {links: [{dhcp: true, match: {mac: '52:54:00:AB:CD:EF', pci: '0000:03:00.1'}}]}",
    );
    let mut expected = decode(&usual).expect("a valid config");
    assert_eq!(std::mem::replace(&mut expected.level, 6), 3);
    for yaml in [
        usual.replace("nvme", "NVMe"),
        usual.replace("200GB", "200G"),
        usual.replace("52:54:00:AB:CD:EF", "52-54-00-AB-CD-EF"),
        usual.replace("0000:03", "03"),
        usual.replace("token: ", "token: |\n    "),
        usual.replace("MFkw", "MFkw\n    "),
        format!("{usual}---\n"),
        format!("---\n# generated\n---\n{usual}---\n# end\n"),
    ] {
        assert_eq!(decode(&yaml).as_ref(), Ok(&expected), "{yaml}");
    }
}

#[test]
fn wiping_a_data_disk_needs_level_7() {
    let wiping = config("machine: {disks: [{name: data, disk: {path: /dev/sdb}, wipe: true}]}");
    assert_eq!((wiping.machine.disks[0].wipe, wiping.level), (true, 7));
    assert!(!config("machine: {disks: [{name: data, disk: {}}]}").machine.disks[0].wipe);
}

#[test]
fn registry_transport_and_eviction_settings_need_level_6() {
    for rest in [
        "  nodeEvictionSeconds: 60",
        "registries: [{host: lab, plainHTTP: true}]",
        "registries: [{host: lab, insecureSkipVerify: true}]",
        "registries: [{host: '*', mirrors: [{url: 'https://a'}]}]",
        "registries: [{host: lab, skipFallback: true, mirrors: [{url: 'https://a'}]}]",
        "registries: [{host: lab, mirrors: [{url: 'http://a'}]}]",
        "registries: [{host: lab, mirrors: [{url: 'https://a/v2/b', overridePath: true}]}]",
    ] {
        assert_eq!(config(rest).level, 6, "{rest}");
    }
    assert_refused("  nodeEvictionSeconds: 0", "cluster.nodeEvictionSeconds (line 8)");
    assert_refused("registries: [{host: '*', plainHTTP: true}]", "registries[0].host");
    assert_refused("registries: [{host: a, skipFallback: true}]", "registries[0].skipFallback");
}

#[test]
fn windows_encodings_are_read() {
    let text = format!("\u{feff}{}", GOOD.replace('\n', "\r\n"));
    let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect();
    for bytes in [text.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
        assert_eq!(decode(&text_from_bytes(&bytes).expect("text")), decode(GOOD));
    }
    assert_eq!(text_from_bytes(b"a: b\n# B\xfcro\n").expect_err("Latin-1").line, Some(2));
}

#[test]
fn empty_disk_selector_is_refused_and_matches_nothing_when_stored() {
    let drive = Drive { path: "/dev/vda".to_owned(), ..Drive::default() };
    let keys = ["path", "model", "serial", "kind", "minSize", "maxSize"];
    let values = ["", "~", "null", "''", "' '"];
    let pairs = keys.iter().flat_map(|key| values.map(|value| format!("{{{key}: {value}}}")));
    for disk in pairs.chain(["", "null", "{<<: {serial: }}"].map(String::from)) {
        let rest = format!("netboot: {{machine: {{install: {{disk: {disk}}}}}}}");
        assert_refused(&rest, "netboot.machine.install.disk");
        let newcomer = document::for_newcomer(&with(&rest), "new", [10, 0, 0, 1].into());
        assert!(decode(&newcomer.expect("a document").to_yaml().expect("YAML")).is_err(), "{disk}");

        let rest = format!("machine:\n  disks:\n  - name: data\n    disk: {disk}");
        assert_refused(&rest, "machine.disks[0].disk");
        let (stored, _) = decode_stored(&with(&rest)).expect("it boots");
        assert!(!stored.machine.disks[0].disk.selects(&drive), "{disk}");
    }
}

#[test]
fn mistakes_that_earlier_releases_accepted_are_warnings_when_stored() {
    let link = |link: &str| format!("network: {{links: [{{dhcp: true, {link}}}]}}");
    let begin = "-----BEGIN CERTIFICATE-----";
    for (machine, field) in [
        ("network: {address: 10.96.0.10/24}".into(), "network.address"),
        ("network: {address: 192.0.2.0/24}".into(), "network.address"),
        (link("match: {}, addresses: [10.244.3.1/24]"), "network.links[0].addresses[0]"),
        (link("match: {}, gateway: 10.96.0.1"), "network.links[0].gateway"),
        (link("match: {mac: }"), "network.links[0].match.mac"),
        (link("match: {mac: eth0}"), "network.links[0].match.mac"),
        (link("name: b, bond: {mode: 802.3ad, links: [~]}"), "network.links[0].bond.links[0]"),
        ("state: {disk: }".into(), "state.disk"),
        ("state: {encryption: }".into(), "state.encryption"),
        ("install: {disk: {path: /dev/disk/by-id/a}}".into(), "install.disk.path"),
        ("install: {disk: {minSize: 2TB, maxSize: 1TB}}".into(), "install.disk.minSize"),
        (
            format!("certificates:\n    {begin}\n    AA==\n    -----END CERTIFICATE-----"),
            "certificates",
        ),
        (format!("certificates: |\n    {begin}\n    AA=="), "certificates"),
    ] {
        let rest = format!("machine:\n  {machine}");
        assert_refused(&rest, &format!("machine.{field} (line 9): "));
        assert_eq!(decode_stored(&with(&rest)).expect(&rest).1.len(), 1, "{rest}");
    }
}

#[test]
fn structural_errors_name_field_line_and_expected_form() {
    let mut wrong = Vec::new();
    for (machine, start) in [
        (
            "install:\n    disk: /dev/sda",
            "install.disk (line 10): must be a mapping, as in `disk: {path: /dev/sda}`",
        ),
        ("install: {wipe: true}", "install.disk (line 9): is missing"),
        ("install: {}", "install.disk (line 9): is missing"),
        ("disks:\n  - disk:\n      path: /dev/sda", "disks[0].name (line 10): is missing"),
        ("install: {disk: {size: 1}}", "install.disk.size (line 9): unknown key"),
        ("install: {disk: {}, wipe: ja}", "install.wipe (line 9): must be true or false"),
        ("network: {nameservers: 1.1.1.1}", "network.nameservers (line 9): must be a list"),
        ("taints:\n    key: a", "taints (line 10): must be a list"),
        ("taints:\n  - a=b:NoSchedule", "taints[0] (line 10): must be a mapping"),
        ("labels:\n  - a=b", "labels (line 10): must be a mapping"),
        ("labels:\n    - a: b", "labels (line 10): must be a mapping"),
        ("labels:\n    a:\n    b: c", "labels.a (line 10): has no value"),
        ("state:\n    disk:\n      path: a", "state.disk (line 11): must be a single value"),
        ("hostname: {{ name }}", "hostname (line 9): must be a single value"),
        ("hostname: a\n  hostname: b", "hostname (line 10): is set twice"),
        ("hostname: *a", "hostname (line 9): refers to an undefined YAML anchor"),
        ("hostname: 'a", "hostname (line 10): invalid YAML"),
    ] {
        let found = problems(&with(&format!("machine:\n  {machine}"))).concat();
        if !found.starts_with(&format!("machine.{start}")) {
            wrong.push((machine, found));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert_refused("---\nkind: Pod", "the document (line 9): is followed by a second");
    assert!(problems(&with("machine:\u{a0}{}"))[0].contains("line 8 has a non-breaking space"));
    assert_eq!(problems("# nothing\n"), ["the document: is empty"]);
    assert_eq!(problems(&GOOD.replace("kind: MachineConfig\n", "")), ["kind (line 1): is missing"]);
}

#[test]
fn capacity_settings_need_level_8() {
    for rest in
        ["maxPods: 250", "podPidsLimit: 100", "systemReserved: {cpuMillicores: 0, memoryMiB: 512}"]
    {
        assert_eq!(config(&format!("machine: {{{rest}}}")).level, 8, "{rest}");
    }
    assert_refused("machine: {maxPods: 251}", "machine.maxPods");
    assert_refused("machine: {rebuildMiBPerSecond: 0}", "machine.rebuildMiBPerSecond");
    assert_refused("machine: {podPidsLimit: 0}", "machine.podPidsLimit");
    assert_refused("machine: {systemReserved: {memoryMiB: 1}}", "machine.systemReserved.memoryMiB");
}
