//! Tests of the commands that configure, restart and inspect several machines.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use podium_local_cluster::boot::Firmware;
use podium_local_cluster::cluster::GATEWAY;
use podium_local_cluster::links::machine_name;
use podium_local_cluster::{ClusterOptions, debian};
use podium_qemu_tests::postgres::{CLAIM, Database};
use podium_qemu_tests::scenario::volumes::{claim, pod, select_machine};
use podium_qemu_tests::scenario::{Rig, blank, native_options, podium, refused};
use podium_qemu_tests::service_probe::ServiceProbe;
use serde_json::json;

fn write_file(rig: &Rig, name: &str, text: &str) -> anyhow::Result<String> {
    let path = rig.cluster.layout().cluster().join(name);
    fs::write(&path, text)?;
    Ok(path.display().to_string())
}

mod native {
    use super::*;

    #[test]
    fn machine_is_inspected_without_quorum_by_administrators_only() -> anyhow::Result<()> {
        let rig = &mut Rig::boot(&native_options("inspection", 3)?)?;
        rig.wait_for_voters(&[0, 1, 2])?;
        rig.kubectl.run(&[
            "create",
            "rolebinding",
            "owner",
            "--clusterrole=cluster-admin",
            "--user=owner",
        ])?;
        for subresource in ["inspect?what=mounts", "capture"] {
            let path = format!("/apis/podium.dev/v1/machines/n1/{subresource}");
            refused(rig.kubectl.run(&["get", "--raw", &path, "--as=owner"]), "Forbidden")?;
        }
        rig.cluster.machine(2).cut_power()?;
        rig.wait_for_ready(&[0, 1])?;
        refused(rig.podium(&["machine", "shutdown", "n2", "--drain"]), "quorum")?;
        rig.cluster.machine(1).cut_power()?;

        let [address, gateway] =
            [rig.cluster.address(0), GATEWAY].map(|address| address.to_string());
        for (table, expected) in [
            ("disks", "SIZE"),
            ("mounts", "/dev/state"),
            ("processes", "node"),
            ("links", &address),
            ("routes", &gateway),
            ("sockets", ":6443"),
        ] {
            let output = rig.podium(&["machine", "get", "n1", table])?;
            ensure!(output.contains(expected), "{table}: {output}");
        }
        let log = rig.podium(&["logs", "n1", "--since", "1h", "--timestamps"])?;
        let time: jiff::Timestamp = log
            .lines()
            .last()
            .and_then(|line| line.split(' ').next())
            .unwrap_or_default()
            .parse()?;
        assert!(jiff::Timestamp::now().duration_since(time).as_mins().abs() < 30, "{log}");

        let capture = write_file(rig, "n1.pcap", "")?;
        rig.podium(&[
            "machine", "capture", "n1", "--port", "6443", "--count", "2", "--out", &capture,
        ])?;
        let tree = debian::unpack(
            &rig.cluster.layout().cache(),
            "tcpdump",
            &["tcpdump", "libpcap0.8", "libdbus-1-3"],
        )?;
        let mut tcpdump = Command::new(tree.join("usr/bin/tcpdump"));
        tcpdump.env(
            "LD_LIBRARY_PATH",
            std::env::join_paths(
                ["lib", "usr/lib"].map(|base| tree.join(base).join("x86_64-linux-gnu")),
            )?,
        );
        tcpdump.args(["-Z", "root", "-nr", &capture]);
        let packets = String::from_utf8(debian::run(tcpdump)?)?;
        assert_eq!(packets.matches(&format!("{address}.6443")).count(), 2, "{packets}");
        Ok(())
    }

    mod long {
        use super::*;

        #[test]
        fn dead_voter_is_replaced_by_reinstalling_it() -> anyhow::Result<()> {
            let rig = &mut Rig::boot(&native_options("reinstall", 3)?)?;
            rig.wait_for_voters(&[0, 1, 2])?;
            rig.cluster.machine(2).cut_power()?;
            rig.wait_for_ready(&[0, 1])?;
            ensure!(rig.podium(&["voters"])?.contains("podium machine replace n3 --reinstall"));
            rig.cluster.machine(2).blank_disk()?;
            rig.cluster.machine(2).power_on()?;
            rig.until("the refusal", |rig| {
                Ok(rig
                    .kubectl
                    .run(&["get", "troubles", "-A"])?
                    .contains("JoinRefused")
                    .then_some(()))
            })?;
            rig.podium(&["replace", "n3", "--reinstall", "--yes"])?;
            let wait_for_three_voters = |rig: &mut Rig| {
                rig.until("three voters", |rig| {
                    Ok(rig.podium(&["voters"])?.contains("3 of 3 voters are Ready").then_some(()))
                })
            };
            wait_for_three_voters(rig)?;

            // The machine has joined with its original config, so the guide says to revoke the new token.
            let tokens = rig.podium(&["token", "list"])?;
            let unused = tokens.split_whitespace().find(|word| word.starts_with("join-"));
            let unused = unused.with_context(|| format!("no new token:\n{tokens}"))?;
            rig.podium(&["token", "revoke", unused])?;
            let tokens = rig.podium(&["token", "list"])?;
            let is_revoked = |line: &str| line.starts_with(unused) && line.contains("Revoked");
            ensure!(tokens.lines().any(is_revoked), "{tokens}");
            rig.cluster.machine(2).cut_power()?;
            rig.wait_for_ready(&[0, 1])?;
            rig.cluster.machine(2).power_on()?;
            wait_for_three_voters(rig)
        }

        fn patch_all(rig: &Rig, patch: &str) -> anyhow::Result<String> {
            rig.podium(&[
                "machine",
                "patch",
                "--all",
                "--yes",
                "-f",
                &write_file(rig, "patch.yaml", patch)?,
            ])
        }

        fn has_setting(rig: &Rig, machine: u16, text: &str) -> anyhow::Result<bool> {
            Ok(rig.podium(&["machine", "config", &machine_name(machine)])?.contains(text))
        }

        #[test]
        fn patch_that_fails_on_the_last_machine_is_reverted_on_the_others() -> anyhow::Result<()> {
            let rig = &mut Rig::boot(&native_options("patch-revert", 2)?.with_workers(1))?;
            // A machine keeps a config that fails only the checks that it failed before.
            let file =
                write_file(rig, "patch.yaml", "machine: {network: {nameservers: [10.77.0.250]}}")?;
            rig.podium(&["machine", "patch", "n2", "--yes", "--force", "-f", &file])?;
            refused(
                patch_all(
                    rig,
                    "machine: {labels: {a: patched}, network: {nameservers: [10.77.0.250]}}",
                ),
                "n2 is reverted",
            )?;
            assert!(!has_setting(rig, 1, "patched")?);
            assert_eq!(rig.list("/apis/podium.dev/v1/machineconfigpatches")?.len(), 1);
            refused(patch_all(rig, "cluster:\n  firewall:\n"), "has no value").map(drop)
        }

        #[test]
        fn snapshot_does_not_prevent_a_drained_shutdown() -> anyhow::Result<()> {
            let rig = &mut Rig::boot(&native_options("shutdown-snapshot", 1)?.with_workers(1))?;
            rig.apply(
                &(claim("data", "local", "16Mi", "") + &pod("user", &["data"], &select_machine(1))),
            )?;
            rig.wait_for_pods("default", &["user"])?;
            rig.take_volume_snapshot("nightly", "data")?;
            rig.kubectl.run(&["delete", "pod/user", "pvc/data"])?;
            rig.until("the volume to be in the trash", |rig| {
                Ok(rig.list("/api/v1/persistentvolumes")?.is_empty().then_some(()))
            })?;
            rig.podium(&["machine", "shutdown", "n2", "--drain", "--yes"])?;
            rig.until("the power-off", |rig| Ok((!rig.cluster.machine(1).is_on()).then_some(())))
        }

        #[test]
        fn shutdown_replaces_a_reboot_in_progress() -> anyhow::Result<()> {
            let rig = &mut Rig::boot(&native_options("shutdown-reboot", 1)?)?;
            // The pod ignores SIGTERM, so the reboot waits for its grace period.
            rig.kubectl.run(&["run", "slow", "--image=busybox", "--", "sleep", "1000"])?;
            rig.wait_for_pods("default", &["slow"])?;
            rig.podium(&["machine", "reboot", "n1", "--yes"])?;
            rig.podium(&["machine", "shutdown", "--all", "--yes"])?;
            rig.until("the power-off", |rig| Ok((!rig.cluster.machine(0).is_on()).then_some(())))
        }

        #[test]
        fn patch_reaches_absent_and_new_machines_and_a_bad_one_stops() -> anyhow::Result<()> {
            let probe = ServiceProbe::listen()?;
            let rig = &mut Rig::prepare(&ClusterOptions {
                outside_ports: vec![probe.port()],
                ..native_options("machine-patch", 6)?
            })?;
            (0..5).try_for_each(|machine| rig.cluster.machine(machine).power_on())?;
            rig.wait_ready()?;
            rig.cluster.machine(4).cut_power()?;
            rig.wait_for_ready(&[0, 1, 2, 3])?;
            probe.deploy(rig, Duration::from_millis(50))?;

            let mut registry = json!(rig.cluster.registry().unwrap().mirrors()[0]);
            registry["host"] = json!("images.example");
            patch_all(rig, &json!({"registries": [registry]}).to_string())?;
            for machine in 0..6 {
                if machine >= 4 {
                    rig.cluster.machine(machine).power_on()?;
                }
                rig.until("the mirror", |rig| {
                    Ok(has_setting(rig, machine, "images.example")?.then_some(()))
                })?;
            }
            rig.wait_for_ready(&[0, 1, 2, 3, 4, 5])?;

            println!(
                "{}",
                refused(
                    patch_all(rig, "machine: {network: {dhcp: true, nameservers: [10.77.0.250]}}"),
                    "went to no further machine"
                )?
            );
            for machine in 0..6 {
                assert!(!rig.until("the config", |rig| {
                    has_setting(rig, machine, "10.77.0.250").map(Some)
                })?);
            }
            assert_eq!(rig.list("/apis/podium.dev/v1/machineconfigpatches")?.len(), 1);
            println!("{} Service requests succeeded", probe.succeeded());
            assert_eq!(probe.failed(), 0);
            Ok(())
        }
    }
}

#[test]
fn reboot_of_all_machines_fails_no_request() -> anyhow::Result<()> {
    let probe = ServiceProbe::listen()?;
    let rig = &mut Rig::boot(&ClusterOptions {
        machines: 3,
        outside_ports: vec![probe.port()],
        ..blank("reboot-all")?
    })?;
    probe.deploy(rig, Duration::from_millis(500))?;
    let read_boot_ids = |rig: &Rig| rig.field("default", "machines", ".items[*].status.bootID");
    let before = read_boot_ids(rig)?;
    rig.podium(&["machine", "reboot", "--all", "--yes"])?;
    assert!(read_boot_ids(rig)?.split(' ').all(|id| !before.contains(id)));
    rig.wait_for_open_nodes()?;
    println!("{} Service requests succeeded", probe.succeeded());
    assert_eq!(probe.failed(), 0);
    Ok(())
}

#[test]
fn cluster_returns_from_a_shutdown_with_its_replicas_in_sync() -> anyhow::Result<()> {
    let rig = &mut Rig::boot(&Database::machines("shutdown-all")?)?;
    let database = Database::start(rig)?;
    let before = rig.wait_for_copies(CLAIM)?;
    rig.podium(&["machine", "shutdown", "--all", "--yes"])?;
    rig.until("all machines to be off", |rig| Ok(rig.cluster.on().is_empty().then_some(())))?;
    rig.cluster.power_on()?;
    let powered_on = std::time::Instant::now();
    rig.until("the database", |_| Ok((database.acknowledged_since(powered_on) > 0).then_some(())))?;
    database.settle(rig)?;
    assert_eq!(rig.wait_for_copies(CLAIM)?.in_sync, before.in_sync);
    let consoles = [0, 1, 2].map(|machine| rig.console(machine)).concat();
    assert!(consoles.contains("add replica"), "{consoles}");
    for full_copy in ["with a full resync", "seed replica", "create the replica"] {
        assert!(!consoles.contains(full_copy), "{consoles}");
    }

    rig.kubectl.run(&["annotate", "replicatedvolumes", "--all", "podium.dev/compare-every=1m"])?;
    let status = rig.until("a comparison", |rig| {
        Ok(Some(rig.list("/apis/podium.dev/v1/replicatedvolumes")?[0]["status"].take())
            .filter(|status| status["comparedAt"].is_string()))
    })?;
    assert_eq!(status["differingBytes"].as_u64().unwrap_or_default(), 0);
    Ok(())
}

#[test]
fn disks_generated_from_one_file_form_a_cluster() -> anyhow::Result<()> {
    let mut options =
        ClusterOptions { machines: 3, firmware: Firmware::Uefi, ..blank("generated")? };
    options.hardware.offers_config = false;
    let rig = &mut Rig::prepare(&options)?;
    let machines = [0, 1, 2].map(|machine| json!({"name": machine_name(machine), "address": format!("{}/24", rig.cluster.address(machine))}));
    let credentials = rig.cluster.layout().cluster();
    let name =
        podium_init::config::decode(&fs::read_to_string(rig.cluster.layout().machine_config())?)?
            .cluster
            .name;
    let config = json!({
        "apiVersion": podium_init::config::API_VERSION, "kind": "ClusterConfig", "name": name,
        "common": {"machine": {"network": {"gateway": GATEWAY}}}, "machines": machines,
    });
    let file = write_file(rig, "cluster.yaml", &config.to_string())?;
    let [out, credentials, image] = [&credentials.join("media"), &credentials, &options.image]
        .map(|path| path.display().to_string());
    podium(&[
        "cluster",
        "generate",
        "-f",
        &file,
        "--out",
        &out,
        "--credentials",
        &credentials,
        "--image",
        &image,
        "--disk",
        "raw",
    ])?;
    for machine in 0..3 {
        let disk = format!("{out}/{}.raw", machine_name(machine));
        assert_eq!(fs::metadata(&disk)?.permissions().mode() & 0o777, 0o600);
        fs::rename(disk, rig.cluster.machine(machine).disk())?;
    }
    rig.cluster.power_on()?;
    rig.wait_ready()?;
    rig.wait_for_voters(&[0, 1, 2])?;
    // These need a real kernel, and must work without quorum too.
    rig.cluster.machine(1).cut_power()?;
    rig.cluster.machine(2).cut_power()?;
    for table in ["disks", "dmesg"] {
        let output = rig.podium(&["machine", "get", "n1", table])?;
        ensure!(output.contains("vda"), "{output}");
    }
    Ok(())
}
