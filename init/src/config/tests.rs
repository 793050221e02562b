//! Machine config tests, including the exact validation messages shown on the console.

use super::*;

mod compatibility;
mod devices;
mod machine;
mod notation;

const GOOD: &str = "\
apiVersion: podium.dev/v1
kind: MachineConfig
cluster:
  name: demo
  token: AAECAwQFBgcICQoLDA0ODw
  adminKey: MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEAAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8gISIjJCUmJygpKissLS4vMDEyMzQ1Njc4OTo7PD0+Pw==
  expect: 1
machine:
  hostname: one
  state: { disk: /dev/vda }
  network:
    address: 10.0.2.15/24
    gateway: 10.0.2.2
    nameservers: [10.0.2.3]
registries:
  - host: k8s.gcr.io
    mirrors:
      - url: https://10.0.2.2:5000
        username: podium
        password: secret
timings:
  factor: 4
";

fn problems(yaml: &str) -> Vec<String> {
    decode(yaml)
        .expect_err("the document is wrong")
        .problems
        .iter()
        .map(ToString::to_string)
        .collect()
}

fn replaced(from: &str, to: &str) -> Vec<String> {
    assert!(GOOD.contains(from), "{from:?} is not in the example");
    problems(&GOOD.replace(from, to))
}

#[test]
fn complete_config_is_decoded() {
    let config = decode(GOOD).expect("a good document");
    assert_eq!(config.cluster.token.as_bytes().len(), 16);
    assert_eq!(config.cluster.pod_cidr.to_string(), "10.244.0.0/16");
    assert_eq!(config.cluster.service_cidr.to_string(), "10.96.0.0/16");
    assert_eq!(config.machine.state_disk.as_deref(), Some("/dev/vda"));
    assert_eq!(config.timings.factor, 4);
    let [Link { addressing, .. }] = config.machine.network.links.as_slice() else {
        panic!("one link")
    };
    assert_eq!(addressing.addresses, ["10.0.2.15/24".parse().expect("an address")]);
    let routers: Vec<_> = addressing.routes.iter().map(|route| route.router).collect();
    assert_eq!(routers, ["10.0.2.2".parse().ok()]);
    let mirror =
        config.registries.first().and_then(|registry| registry.mirrors.first()).expect("a mirror");
    assert_eq!(
        mirror.credential.as_ref().map(|credential| credential.username.as_str()),
        Some("podium")
    );
}

#[test]
fn secrets_do_not_show_in_debug_output() {
    let shown = format!("{:?}", decode(GOOD).expect("a good document"));
    assert!(!shown.contains("secret") && !shown.contains("[0, 1, 2, 3"), "{shown}");
}

#[test]
fn unknown_key_error_has_path_and_line() {
    assert_eq!(
        replaced("  hostname: one\n", "  hostnam: one\n"),
        [
            "machine.hostnam (line 9): unknown key; known here: hostname, install, state, disks, network, time, sysctls, modules, \
          certificates, proxy, labels, taints, maxPods, podPidsLimit, systemReserved, devices, console, witness, \
          rebuildMiBPerSecond"
        ]
    );
}

#[test]
fn unknown_key_error_in_list_has_index() {
    assert_eq!(
        replaced("        username: podium\n", "        user: podium\n"),
        [
            "registries[0].mirrors[0].user (line 19): unknown key; known here: url, ca, username, password, insecureSkipVerify, overridePath"
        ]
    );
}

#[test]
fn unknown_top_level_key_is_reported() {
    assert_eq!(
        replaced("timings:\n", "timing:\n"),
        [
            "timing (line 21): unknown key; known here: apiVersion, kind, cluster, machine, registries, imageSignatures, netboot, timings"
        ]
    );
}

#[test]
fn missing_key_error_includes_parent_path() {
    assert_eq!(
        replaced("  token: AAECAwQFBgcICQoLDA0ODw\n", ""),
        ["cluster.token (line 3): is missing"]
    );
}

#[test]
fn short_token_is_rejected_without_leaking_it() {
    assert_eq!(
        replaced("AAECAwQFBgcICQoLDA0ODw", "AAECAwQFBgcICQoLDA0O"),
        ["cluster.token (line 5): must hold at least 128 bits, found 120"]
    );
}

#[test]
fn wrong_type_error_names_field() {
    assert_eq!(
        replaced("expect: 1", "expect: many"),
        ["cluster.expect (line 7): must be a whole number in the field's range, without a unit"]
    );
}

#[test]
fn all_bad_values_are_reported_together() {
    let yaml = GOOD
        .replace("name: demo", "name: Demo")
        .replace("expect: 1", "expect: 8")
        .replace("disk: /dev/vda", "disk: vda")
        .replace("        password: secret\n", "");
    assert_eq!(
        problems(&yaml),
        [
            "cluster.name (line 4): must be 1 to 63 lower-case letters, digits and '-', with no '-' at either end, \
             found \"Demo\"",
            "cluster.expect (line 7): must be from 0 to 7, found 8",
            "machine.state.disk (line 10): must be a disk path such as /dev/vda, found \"vda\"",
            "registries[0].mirrors[0].password (line 18): is missing: username and password go together",
        ]
    );
}

#[test]
fn overlapping_pod_and_service_cidrs_are_rejected() {
    assert_eq!(
        replaced("  expect: 1\n", "  expect: 1\n  podCIDR: 10.64.0.0/10\n"),
        ["cluster.serviceCIDR (line 3): 10.96.0.0/16 overlaps podCIDR 10.64.0.0/10"]
    );
    assert_eq!(
        replaced("  expect: 1\n", "  expect: 1\n  podCIDR: 10.244.1.0/16\n"),
        [
            "cluster.podCIDR (line 8): has host bits set: 10.244.0.0/16 is the network of 10.244.1.0/16"
        ]
    );
}

#[test]
fn peers_must_be_ip_addresses() {
    let listed =
        |peers: &str| GOOD.replace("  expect: 1\n", &format!("  expect: 3\n  peers: {peers}\n"));
    let config = decode(&listed("[10.0.2.11, \"10.0.2.12:7000\", \"fd00::1\"]")).expect("a config");
    let shown: Vec<String> = config.cluster.peers.iter().map(ToString::to_string).collect();
    assert_eq!(shown, ["10.0.2.11:6444", "10.0.2.12:7000", "[fd00::1]:6444"]);
    assert_eq!(
        problems(&listed("[10.0.2.11, n2, 0.0.0.0, \"10.0.2.12:0\"]")),
        [
            "cluster.peers[1] (line 8): must be a machine's address such as 10.0.2.11 or 10.0.2.11:6444, found \"n2\"",
            "cluster.peers[2] (line 8): must be a machine's address such as 10.0.2.11 or 10.0.2.11:6444, found \"0.0.0.0\"",
            "cluster.peers[3] (line 8): must be a machine's address such as 10.0.2.11 or 10.0.2.11:6444, found \"10.0.2.12:0\"",
        ]
    );
}

#[test]
fn store_quota_is_configurable() {
    let large = GOOD.replace("  expect: 1\n", "  expect: 1\n  storeMiB: 512\n");
    let limit = |yaml| decode(yaml).expect("a good document").cluster.store_mib;
    assert_eq!((limit(GOOD), limit(&large)), (None, Some(512)));
    assert_eq!(
        replaced("  expect: 1\n", "  expect: 1\n  storeMiB: 1\n"),
        ["cluster.storeMiB (line 8): must be from 8 to 4096, found 1"]
    );
}

#[test]
fn voter_limit_is_optional_and_must_be_odd() {
    let five = GOOD.replace("  expect: 1\n", "  expect: 1\n  voters: 5\n");
    let most = |yaml| decode(yaml).expect("a good document").cluster.voters;
    assert_eq!((most(GOOD), most(&five)), (None, Some(5)));
    for wrong in [0, 4, 9] {
        assert_eq!(
            replaced("  expect: 1\n", &format!("  expect: 1\n  voters: {wrong}\n")),
            [format!("cluster.voters (line 8): must be an odd number from 1 to 7, found {wrong}")]
        );
    }
}

#[test]
fn api_names_and_cloud_provider_are_validated_and_need_level_4() {
    let with = |line: &str| GOOD.replace("  expect: 1\n", &format!("  expect: 1\n  {line}\n"));
    let named = decode(&with("apiNames: [api.example.com, 'fd00::1']")).expect("a good document");
    assert_eq!((named.cluster.api_names.len(), named.level), (2, 4));
    let cloud = decode(&with("cloudProvider: external")).expect("a good document");
    assert_eq!((cloud.cluster.external_cloud, cloud.level), (true, 4));
    for wrong in ["apiNames: ['https://api.example.com']", "cloudProvider: aws"] {
        assert!(decode(&with(wrong)).is_err(), "{wrong}");
    }
}

#[test]
fn token_issuer_is_optional_and_must_be_url() {
    let with = |issuer: &str| format!("  expect: 1\n  issuer: {issuer}\n");
    let issuer = |yaml: &str| decode(yaml).expect("a good document").cluster.issuer;
    let named = GOOD.replace("  expect: 1\n", &with("https://tokens.example.com/demo"));
    assert_eq!(issuer(GOOD), None);
    assert_eq!(issuer(&named).as_deref(), Some("https://tokens.example.com/demo"));
    for wrong in ["http://a.example", "https://", "https:///a", "https://a.example/?b"] {
        let problem = format!(
            "cluster.issuer (line 8): must be https://HOST, a path may follow, found {wrong:?}"
        );
        assert_eq!(replaced("  expect: 1\n", &with(wrong)), [problem]);
    }
}

#[test]
fn upgrade_keys_must_be_complete_public_keys() {
    let key = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
    let with = |keys: &str| {
        GOOD.replace("  expect: 1\n", &format!("  expect: 1\n  upgradeKeys: [{keys}]\n"))
    };
    let keys = |yaml: &str| decode(yaml).expect("a good document").cluster.upgrade_keys;
    let wanted: [u8; 32] = std::array::from_fn(|at| u8::try_from(at).expect("small"));
    assert!(keys(GOOD).is_empty());
    assert_eq!(keys(&with(key)), [wanted]);
    assert_eq!(
        problems(&with(&format!("{key}, AAEC"))),
        ["cluster.upgradeKeys[1] (line 8): is not 32 bytes in base64"]
    );
}

#[test]
fn config_level_rises_only_with_newer_fields() {
    let with = |level: &str| {
        decode(&GOOD.replace("  expect: 1\n", &format!("  expect: 1\n  podSecurity: {level}\n")))
            .expect("a good document")
    };
    assert_eq!(decode(GOOD).expect("a good document").level, 1);
    assert_eq!(with("privileged").level, 2, "the field alone is refused");
    let strict = with("baseline");
    assert_eq!((strict.cluster.pod_security, strict.level), (Some(PodSecurity::Baseline), 2));
    assert_eq!(
        replaced("  expect: 1\n", "  expect: 1\n  podSecurity: strict\n"),
        [
            "cluster.podSecurity (line 8): must be privileged, baseline or restricted, found \"strict\""
        ]
    );
}

#[test]
fn overlay_is_validated_and_defaults_to_wireguard() {
    let overlay = |line: &str| {
        let yaml = GOOD.replace("  expect: 1\n", &format!("  expect: 1\n{line}"));
        decode(&yaml).expect("a good document").cluster.overlay
    };
    assert_eq!(overlay(""), Overlay::WireGuard);
    assert_eq!(overlay("  overlay: wireguard\n"), Overlay::WireGuard);
    assert_eq!(overlay("  overlay: vxlan\n"), Overlay::Vxlan);
    assert_eq!(overlay("  overlay: routes\n"), Overlay::Routes);
    assert_eq!(
        replaced("  expect: 1\n", "  expect: 1\n  overlay: geneve\n"),
        ["cluster.overlay (line 8): must be wireguard, vxlan or routes, found \"geneve\""]
    );
}

#[test]
fn example_config_is_valid() {
    let config = decode(include_str!("../../../examples/machine.yaml")).expect("a good document");
    let objects: Vec<serde::de::IgnoredAny> =
        config.cluster.manifests.documents().expect("documents");
    assert_eq!(objects.len(), 2);
}

#[test]
fn manifests_are_parsed_and_errors_reported() {
    let with = |text: &str| {
        let lines: String = text.lines().map(|line| format!("    {line}\n")).collect();
        GOOD.replace("  expect: 1\n", &format!("  expect: 1\n  manifests: |\n{lines}"))
    };
    let good = "apiVersion: v1\nkind: Secret\nmetadata: {name: one}\ndata: {on: cw==}\n---\n---\n\
                apiVersion: v1\nkind: Namespace\nmetadata:\n  name: two\n";
    let config = decode(&with(good)).expect("a good document");
    let found: Vec<std::collections::BTreeMap<String, serde::de::IgnoredAny>> =
        config.cluster.manifests.documents().expect("documents");
    assert_eq!(found.len(), 2);
    assert!(!format!("{config:?}").contains("Secret"));
    let problem = |text: &str| problems(&with(text)).join("; ");
    assert_eq!(
        problem("apiVersion: v1\nkind: Namespace\nmetadata: {name: a}\n---\nkind: Pod\n"),
        "cluster.manifests (line 8): document 2 has no apiVersion"
    );
    assert_eq!(
        problem("apiVersion: v1\nkind: Pod\nmetadata: {generateName: a}\n"),
        "cluster.manifests (line 8): document 1 has no metadata.name"
    );
    let list = "kind: List\nitems:\n- {apiVersion: v1, kind: Namespace, metadata: {name: a}}\n";
    assert!(decode(&with(&format!("{list}---\n"))).is_ok());
    assert_eq!(
        problem(&format!("{list}- kind: Pod\n")),
        "cluster.manifests (line 8): document 1 item 2 has no apiVersion"
    );
    assert!(problem("apiVersion: [\n").starts_with("cluster.manifests (line 8): "));
}

#[test]
fn static_address_and_dhcp_are_mutually_exclusive() {
    assert_eq!(
        replaced("    gateway: 10.0.2.2\n", "    gateway: 10.0.2.2\n    dhcp: true\n"),
        ["machine.network (line 11): has both dhcp: true and an address: choose one"]
    );
}

#[test]
fn malformed_yaml_is_one_problem_with_a_line() {
    let found = problems("apiVersion: podium.dev/v1\nkind: [\n");
    assert_eq!(found.len(), 1);
    assert!(found.iter().all(|problem| problem.starts_with("kind (line ")), "{found:?}");
}

#[test]
fn empty_document_is_rejected() {
    assert_eq!(problems("").len(), 1);
}

#[test]
fn document_round_trips_through_yaml() {
    let manifests = include_str!("../../../examples/redis.yaml");
    let document = document::Document {
        api_version: API_VERSION.to_owned(),
        kind: KIND.to_owned(),
        netboot: None,
        image_signatures: Vec::new(),
        cluster: document::Cluster {
            name: "demo".to_owned(),
            token: "AAECAwQFBgcICQoLDA0ODw".to_owned(),
            admin_key: "MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEAAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8gISIjJCUmJygpKissLS4vMDEyMzQ1Njc4OTo7PD0+Pw==".to_owned(),
            manifests: Some(manifests.to_owned()),
            ..document::Cluster::default()
        },
        machine: None,
        registries: vec![document::Registry {
            host: "k8s.gcr.io".to_owned(),
            mirrors: vec![document::Mirror {
                url: "https://10.0.2.2:5000".to_owned(),
                ca: Some("-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----\n".to_owned()),
                ..document::Mirror::default()
            }],
            ..document::Registry::default()
        }],
        timings: Some(document::Timings { factor: Some(3) }),
    };
    let yaml = document.to_yaml().expect("writable");
    let config = decode(&yaml).unwrap_or_else(|error| panic!("{error}\n{yaml}"));
    assert_eq!(config.timings.factor, 3);
    assert_eq!(Ok(config.cluster.manifests), Manifests::read(manifests.to_owned()));
    assert_eq!(
        config
            .registries
            .first()
            .and_then(|registry| registry.mirrors.first())
            .and_then(|mirror| mirror.ca_pem.clone()),
        Some("-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----\n".to_owned())
    );
}

#[test]
fn config_round_trips_through_postcard() {
    let config = decode(GOOD).expect("a good document");
    let bytes = postcard::to_allocvec(&config).expect("encodes");
    assert_eq!(postcard::from_bytes::<MachineConfig>(&bytes).expect("decodes"), config);
}

#[test]
fn machine_config_format_matches_its_fixtures() {
    podium_formats::Format::new("machine-config", LEVEL)
        .json::<document::Document>("document")
        .check();
}

#[test]
fn cloud_init_user_data_is_foreign_unless_it_holds_a_machine_config() {
    for (text, is_foreign) in [
        ("#cloud-config\nhostname: vm101\nmanage_etc_hosts: true\n", true),
        ("\u{feff}#cloud-config\r\n", true),
        ("#!/bin/sh\n", true),
        ("Content-Type: multipart/mixed; boundary=x\n", true),
        (" \n", true),
        ("#cloud-config\nkind: MachineConfig\n", false),
        ("#cloud-config\napiVersion: podium.dev/v1\nkind: MachineConfg\n", false),
        ("cluster: {name: demo}\n", false),
    ] {
        assert_eq!(super::is_foreign_user_data(text), is_foreign, "{text}");
    }
}

#[test]
fn firewall_accepts_addresses_and_names_invalid_fields() {
    let with = |firewall: &str| {
        decode(&GOOD.replace("  expect: 1\n", &format!("  expect: 1\n  firewall: {firewall}\n")))
    };
    let config =
        with("{apiFrom: [192.0.2.7, 10.1.2.3/8], rules: [{port: 80, protocol: tcp, from: []}]}")
            .expect("valid");
    let firewall = config.cluster.firewall.expect("set");
    assert_eq!(firewall.api_from, ["192.0.2.7/32", "10.0.0.0/8"].map(|text| text.parse().unwrap()));
    assert_eq!((config.level, firewall.join_from), (8, firewall.api_from));
    for (firewall, field) in [
        ("", "cluster.firewall"),
        ("{apiFrom: []}", "apiFrom"),
        ("{apiFrom: [office]}", "apiFrom[0]"),
        ("{apiFrom: ['::/0'], joinFrom: }", "joinFrom"),
        ("{apiFrom: ['::/0'], rules: [{port: 9, endPort: 8, from: []}]}", "rules[0].endPort"),
        ("{apiFrom: ['::/0'], rules: [{port: 9, protocol: gre, from: []}]}", "rules[0].protocol"),
    ] {
        let error = with(firewall).expect_err(firewall).to_string();
        assert!(error.contains(field), "{error}");
    }
}
