//! Tests of bare-metal config settings, config changes and the JSON schema.

use super::{GOOD, problems};
use crate::config::{MachineConfig, decode, diff, document};
use crate::hardware::{Drive, DriveKind, NetworkPort};

/// Returns the example's cluster section with the given YAML appended.
pub(super) fn with(rest: &str) -> String {
    format!("{}{rest}\n", GOOD.split("machine:").next().expect("a cluster"))
}

pub(super) fn config(rest: &str) -> MachineConfig {
    decode(&with(rest)).expect("a good document")
}

#[test]
fn nic_is_assigned_to_first_matching_link() {
    let links = "machine: {network: {links: [
        {match: {mac: '52:54:00:AA:*'}, dhcp: true},
        {name: bond0, bond: {mode: 802.3ad, links: [{driver: ixgbe}, {pci: '0000:05:*'}]}},
        {name: pods, vlan: {id: 20, link: bond0}, addresses: [10.0.20.5/24]}]}}";
    let network = config(links).machine.network;
    let port = |name: &str, mac: &str, driver: &str, pci: &str| {
        let [name, mac, driver, pci] = [name, mac, driver, pci].map(str::to_owned);
        NetworkPort { name, mac, driver, pci, is_bonded: false }
    };
    let ports = [
        port("eth0", "52:54:00:bb:00:01", "ixgbe", "0000:03:00.0"),
        port("eth1", "52:54:00:aa:00:02", "ixgbe", "0000:03:00.1"),
        port("eth2", "52:54:00:aa:00:03", "igb", "0000:05:00.0"),
        port("eth3", "52:54:00:cc:00:04", "igb", "0000:06:00.0"),
    ];
    let names = |ports: Vec<&NetworkPort>| ports.iter().map(|it| &*it.name).collect::<String>();
    let assigned: Vec<_> = network.assign(&ports, &[]).into_iter().map(names).collect();
    assert_eq!(assigned, ["eth1", "eth0eth2", ""]);
    assert_eq!(network.unmatched_link(&ports, &[]), None);
    let lack = network.unmatched_link(&ports[1..2], &[]).expect("the bond has none");
    assert!(lack.starts_with("machine.network.links[1]: matches no NIC; available: eth1 (mac"));
}

#[test]
fn disk_selector_requires_all_fields_to_match() {
    let drive = Drive {
        path: "/dev/sdb".to_owned(),
        bytes: 480_103_981_056,
        model: "INTEL SSDSC2KB48".to_owned(),
        serial: "PHYF1234".to_owned(),
        kind: DriveKind::Ssd,
        is_fixed: true,
    };
    for (said, is_meant) in [
        ("", true),
        ("model: 'INTEL*', minSize: 480GB, maxSize: 1TiB, kind: ssd, path: /dev/sd?", true),
        ("serial: PHYF1234", true),
        ("serial: PHYF123", false),
        ("minSize: 480GiB", false),
        ("model: 'INTEL*', kind: nvme", false),
    ] {
        let install =
            config(&format!("machine: {{install: {{disk: {{{said}}}}}}}")).machine.install;
        assert_eq!(install.expect("it installs").disk.selects(&drive), is_meant, "{said}");
    }
}

#[test]
fn invalid_machine_settings_name_the_field() {
    let link = |link: &str| format!("network: {{links: [{{dhcp: true, {link}}}]}}");
    for (machine, field) in [
        (link("name: b, bond: {mode: 802.3ad, links: []}"), "network.links[0].bond.links"),
        (link("name: b, bond: {mode: lacp, links: [{}]}"), "network.links[0].bond.mode"),
        (link("bond: {mode: 802.3ad, links: [{}]}"), "network.links[0].name"),
        (link("name: v, vlan: {id: 7, link: v}"), "network.links[0].vlan.link"),
        (link("name: both"), "network.links[0]"),
        (link("match: {}, mtu: 150"), "network.links[0].mtu"),
        (link("match: {}, routes: [{to: 10.0.0.0/8, via: '::1'}]"), "network.links[0].routes[0]"),
        ("network: {links: [{match: {}}]}".into(), "network.links"),
        ("install: {disk: {minSize: '200'}}".into(), "install.disk.minSize"),
        ("install: {disk: {}}, state: {disk: /dev/vda}".into(), "state.disk"),
        ("state: {encryption: {recoveryKey: abc}}".into(), "state.encryption.recoveryKey"),
        ("disks: [{name: a, disk: {}}, {name: a, disk: {}}]".into(), "disks[1].name"),
        ("sysctls: {'//.etc': '1'}".into(), "sysctls.//.etc"),
        ("labels: {node-role.kubernetes.io/db: ''}".into(), "labels.node-role.kubernetes.io/db"),
        ("labels: {rack: 'a b'}".into(), "labels.rack"),
        ("taints: [{key: db, effect: Never}]".into(), "taints[0].effect"),
        ("proxy: {url: 'me:secret@proxy'}".into(), "proxy.url"),
        ("certificates: none".into(), "certificates"),
    ] {
        let found = problems(&with(&format!("machine: {{{machine}}}")));
        let is_named = |it: &String| it.starts_with(&format!("machine.{field} (line 8): "));
        assert!(
            matches!(&found[..], [one] if is_named(one) && !one.contains("secret")),
            "{found:?}"
        );
    }
}

#[test]
fn newer_machine_fields_raise_config_level() {
    assert_eq!(decode(GOOD).expect("a good document").level, 1);
    assert_eq!(config("  podSecurity: baseline").level, 2);
    for newer in [
        "  voterToken: AQECAwQFBgcICQoLDA0ODw",
        "machine: {labels: {a: b}}",
        "machine: {network: {dhcp: true, nameservers: [10.0.0.1]}}",
        "netboot: {machine: {install: {disk: {}}}}",
    ] {
        assert_eq!(config(newer).level, 3, "{newer}");
    }
}

#[test]
fn diff_rejects_machine_or_cluster_identity_change() {
    let old = config("");
    let new = config("machine: {hostname: n1, sysctls: {vm.swappiness: 10}}");
    assert_eq!(new.machine.sysctls["vm/swappiness"], "10");
    assert_eq!(diff::between(&old, &new, "n1"), Ok(vec!["machine.hostname", "machine.sysctls"]));
    let other = config("  overlay: vxlan\nmachine: {hostname: n2}");
    let problems = diff::between(&old, &other, "n1").expect_err("it would be another");
    let fields: Vec<_> = problems.iter().map(|problem| &problem.field).collect();
    assert_eq!(fields, ["cluster.overlay", "machine.hostname"]);
}

#[test]
fn netboot_client_config_is_worker_without_netboot() {
    let own = with(
        "  voterToken: AQECAwQFBgcICQoLDA0ODw
machine: {labels: {first: 'yes'}}
netboot: {machine: {install: {disk: {kind: nvme}}}}",
    );
    let peer = [10, 0, 0, 1].into();
    let told = document::for_newcomer(&own, "new", peer).expect("it boots others");
    let told = decode(&told.to_yaml().expect("YAML")).expect("a good document");
    assert_eq!((told.cluster.expect, told.cluster.voter_token, told.netboot), (0, None, None));
    assert_eq!(told.cluster.peers, [(peer, 6444).into()]);
    assert_eq!(told.machine.hostname.as_deref(), Some("new"));
    assert!(told.machine.install.is_some() && told.machine.labels.is_empty());
    assert!(document::for_newcomer(GOOD, "new", peer).is_none());
}

#[test]
fn join_token_requires_expect_zero() {
    let token = "  joinToken: AQECAwQFBgcICQoLDA0ODw";
    let mut document: document::Document = serde_saphyr::from_str(&with(token)).expect("YAML");
    let mut read = |expect| {
        document.cluster.expect = expect;
        decode(&document.to_yaml().expect("YAML"))
    };
    assert_eq!(read(Some(0)).expect("a good document").level, 5);
    assert_eq!(read(None).expect_err("it would be alone").problems[0].field, "cluster.joinToken");
}

#[test]
fn unmatchable_or_empty_signature_rule_is_rejected() {
    let key = "MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEAAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8gISIjJCUmJygpKissLS4vMDEyMzQ1Njc4OTo7PD0+Pw==";
    let keys =
        format!(r#"keys: ["-----BEGIN PUBLIC KEY-----\n{key}\n-----END PUBLIC KEY-----\n"]"#);
    let rules = format!("[{{images: '*', {keys}}}, {{images: 'a.b:5000/c', unsigned: true}}]");
    let good = config(&format!("imageSignatures: {rules}"));
    let counts: Vec<usize> = good.image_signatures.iter().map(|rule| rule.keys.len()).collect();
    assert_eq!((good.level, counts), (5, vec![1, 0]));
    for (rule, field) in [
        (format!("images: busybox, {keys}"), "images"),
        (format!("images: 'docker.io/library/busybox:1', {keys}"), "images"),
        (format!("images: 'docker.io/*', {keys}"), "images"),
        ("images: docker.io".to_owned(), "keys"),
        (format!("images: docker.io, unsigned: true, {keys}"), "keys"),
        ("images: docker.io, keys: [nonsense]".to_owned(), "keys[0]"),
    ] {
        let error = decode(&with(&format!("imageSignatures: [{{{rule}}}]"))).expect_err(&rule);
        assert_eq!(error.problems[0].field, format!("imageSignatures[0].{field}"));
    }
}

#[test]
fn offload_rules_select_nics_and_name_their_mistakes() {
    let section =
        |rules: &str| format!("machine: {{network: {{dhcp: true, offloads: [{rules}]}}}}");
    let good = config(&section("{match: {driver: e1000e}, disable: [tso, gso]}, {disable: [gro]}"));
    let rules = &good.machine.network.offloads;
    let selected = |driver: &str| -> Vec<&str> {
        let port = NetworkPort { driver: driver.to_owned(), ..NetworkPort::default() };
        let rules = rules.iter().filter(|rule| rule.selects(&port));
        rules.flat_map(|rule| &rule.disable).map(|offload| offload.name()).collect()
    };
    assert_eq!((selected("e1000e"), selected("igc")), (vec!["tso", "gso", "gro"], vec!["gro"]));
    assert_eq!(good.level, 10);
    assert_eq!(diff::between(&config(""), &good, "a"), Ok(vec!["machine.network.offloads"]));
    for (rule, field) in [
        ("{disable: []}", "disable"),
        ("{disable: [tso, fast]}", "disable[1]"),
        ("{match: {mac: nonsense}, disable: [tso]}", "match.mac"),
        ("{match: {driver: ''}, disable: [tso]}", "match.driver"),
    ] {
        let error = decode(&with(&section(rule))).expect_err(rule);
        assert_eq!(error.problems[0].field, format!("machine.network.offloads[0].{field}"));
    }
}

#[test]
fn json_schema_matches_document_types() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/machine-config.schema.json");
    let schema = schemars::schema_for!(document::Document);
    let made = serde_json::to_string_pretty(&schema).expect("JSON") + "\n";
    if std::fs::read_to_string(path).ok().as_ref() != Some(&made) {
        std::fs::write(path, made).expect("the file");
        panic!("{path} was not the document's; now it is, and wants to be committed");
    }
}
