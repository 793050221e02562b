//! Tests of `podium volume move`.

use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_qemu_tests::scenario::volumes::{
    Background, claim, pod, select_machine, tune_for_storage,
};
use podium_qemu_tests::scenario::{Rig, blank, native_options, refused};

use crate::machine_removal::{deploy_database, run_in_database, run_through};

const CHECKSUMS: &str = "cd /data; md5sum file random";

/// Starts the database on n1 with this much data, and returns the checksums.
fn fill_database(rig: &mut Rig, mebibytes: u32) -> anyhow::Result<String> {
    rig.kubectl.run(&["cordon", "n2"])?;
    deploy_database(rig, "local")?;
    rig.kubectl.run(&["uncordon", "n2"])?;
    run_in_database(
        rig,
        &format!("head -c {} /dev/urandom >/data/random; {CHECKSUMS}", mebibytes << 20),
    )
}

fn expect_database(rig: &mut Rig, machine: u16, checksums: &str) -> anyhow::Result<()> {
    assert_eq!(run_in_database(rig, CHECKSUMS)?, checksums);
    assert_eq!(rig.machine_of("db-0")?, machine);
    Ok(())
}

/// Starts a move of the database, and kills the command as soon as `is_reached` holds.
fn interrupt_move(
    rig: &mut Rig,
    target: &str,
    is_reached: fn(&mut Rig) -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let mut command = Command::new(std::env::var_os("PODIUM").context("PODIUM is not set")?);
    command.args(rig.podium_arguments(&[
        "volume",
        "move",
        "data-db-0",
        "--to-machine",
        target,
        "--yes",
    ]));
    let mut client = Background(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
    while !is_reached(rig)? {
        ensure!(client.0.try_wait()?.is_none(), "the move ended before it was interrupted");
    }
    Ok(())
}

fn has_recorded_copy(rig: &mut Rig) -> anyhow::Result<bool> {
    let allotments = rig.list("/apis/podium.dev/v1/allotments")?;
    Ok(allotments.iter().any(|it| it["metadata"]["annotations"]["podium.dev/moving"].is_string()))
}

mod native {
    use super::*;

    #[test]
    fn local_volume_moves_to_another_machine_and_its_source_to_the_trash() -> anyhow::Result<()> {
        let rig = &mut Rig::boot(&native_options("move-local", 2)?.with_workers(1))?;
        let checksums = fill_database(rig, 8)?;
        let uid = rig.field("default", "pod/db-0", ".metadata.uid")?;
        for (flags, refusal) in [
            ("--to-machine n9", "there is no machine n9"),
            ("--to-disk fast", "n1 has no disk \"fast\""),
            ("--to-class gold", "there is no StorageClass \"gold\""),
        ] {
            refused(run_through(rig, 0, &format!("volume move data-db-0 --yes {flags}")), refusal)?;
        }
        rig.kubectl.run(&["taint", "node", "n2", "special:NoSchedule"])?;
        let tainted = run_through(rig, 0, "volume move data-db-0 --to-machine n2 --yes");
        refused(tainted, "it does not tolerate the taint special")?;
        rig.kubectl.run(&["taint", "node", "n2", "special-"])?;
        refused(run_through(rig, 0, "volume move data-db-0 --to-machine n2"), "pass --yes")?;
        run_through(rig, 0, "volume move data-db-0 --to-machine n2 --dry-run")?;
        assert_eq!(rig.field("default", "pod/db-0", ".metadata.uid")?, uid);

        refused(
            run_through(rig, 1, "machine remove n1 --yes"),
            "`podium volume move CLAIM -n NAMESPACE --to-machine NAME`",
        )?;
        let deletion = rig.field("default", "pvc/data-db-0", ".metadata.uid")?;
        run_through(rig, 0, "volume move data-db-0 --to-machine n2 --yes")?;
        expect_database(rig, 1, &checksums)?;
        ensure!(!has_recorded_copy(rig)?);
        ensure!(
            run_through(rig, 0, "volume move data-db-0 --to-machine n2")?.contains("already there")
        );

        run_in_database(rig, "echo later >/data/file")?;
        run_through(rig, 0, &format!("undelete --id {deletion:.8} --replace --yes"))?;
        expect_database(rig, 0, &checksums)
    }

    mod long {
        use super::*;

        #[test]
        fn interrupted_move_continues_and_never_uses_an_outdated_copy() -> anyhow::Result<()> {
            let rig = &mut Rig::boot(&native_options("move-interrupted", 2)?.with_workers(1))?;
            fill_database(rig, 8)?;
            interrupt_move(rig, "n2", |rig| {
                let files = run_through(rig, 0, "machine get n2 volumes")?;
                Ok(files.contains("pvc-"))
            })?;
            // The move may have gone on to the old claim's deletion, after which it can only be completed.
            if rig
                .field("default", "pvc/data-db-0", ".metadata.deletionTimestamp")
                .is_ok_and(|time| time.is_empty())
            {
                run_through(rig, 0, "cluster resume -n default --force")?;
            } else {
                run_through(rig, 0, "volume move data-db-0 --to-machine n2 --yes")?;
            }
            let checksums = run_in_database(rig, &format!("echo newer >/data/file; {CHECKSUMS}"))?;
            run_through(rig, 0, "volume move data-db-0 --to-machine n2 --yes")?;
            expect_database(rig, 1, &checksums)?;

            interrupt_move(rig, "n1", |rig| {
                let claims = rig.list("/api/v1/namespaces/default/persistentvolumeclaims")?;
                Ok(claims.iter().all(|claim| claim["metadata"]["deletionTimestamp"].is_string()))
            })?;
            ensure!(has_recorded_copy(rig)?);
            refused(
                run_through(rig, 0, "volume move data-db-0 --to-machine n2 --yes"),
                "must finish first",
            )?;
            run_through(rig, 0, "volume move data-db-0 --to-machine n1 --yes")?;
            expect_database(rig, 0, &checksums)?;
            ensure!(!has_recorded_copy(rig)?);
            Ok(())
        }

        #[test]
        fn move_is_not_undone_once_its_source_machine_is_removed() -> anyhow::Result<()> {
            let rig = &mut Rig::boot(&native_options("move-undone", 2)?.with_workers(1))?;
            let checksums = fill_database(rig, 1)?;
            run_through(rig, 0, "volume move data-db-0 --to-machine n2 --yes")?;
            let deletion = rig.field("default", "pvc/data-db-0", ".metadata.uid")?;
            run_through(rig, 0, "volume move data-db-0 --to-machine n1 --yes")?;
            run_through(rig, 0, "machine remove n2 --yes")?;
            let undo = format!("undelete --id {deletion:.8} --replace --yes");
            refused(run_through(rig, 0, &undo), "1 objects cannot be restored")?;
            expect_database(rig, 0, &checksums)
        }

        #[test]
        fn volumes_of_one_pod_move_together() -> anyhow::Result<()> {
            let rig = &mut Rig::boot(&native_options("move-together", 2)?.with_workers(1))?;
            rig.kubectl.run(&["cordon", "n2"])?;
            let claims = ["a", "b", "c"].map(|name| claim(name, "local", "16Mi", "")).concat();
            let pods = pod("both", &["a", "b"], "") + &pod("pinned", &["c"], &select_machine(0));
            rig.until("the default account", |rig| rig.apply(&(claims.clone() + &pods)).map(Some))?;
            rig.wait_for_pods("default", &["both", "pinned"])?;
            rig.kubectl.run(&["uncordon", "n2"])?;
            rig.strict_shell("default", "both", "echo a >/a/file; echo b >/b/file")?;
            refused(
                run_through(rig, 0, "volume move c --to-machine n2 --yes"),
                "its nodeSelector requires",
            )?;
            refused(
                run_through(rig, 0, "volume move a --to-machine n2 --yes"),
                "also uses the claim b on n1",
            )?;
            rig.apply(
                "{apiVersion: apps/v1, kind: Deployment, metadata: {name: idle}, spec: {replicas: 0, \
                 selector: {matchLabels: {app: idle}}, template: {metadata: {labels: {app: idle}}, spec: {\
                 containers: [{name: main, image: busybox}], volumes: [\
                 {name: b, persistentVolumeClaim: {claimName: b}}, {name: c, persistentVolumeClaim: {claimName: c}}]}}}}",
            )?;
            refused(
                run_through(rig, 0, "volume move a b --to-machine n2 --yes"),
                "deployments/idle could not follow to n2: it also uses the claim c on n1",
            )?;
            rig.kubectl.run(&["delete", "deployment", "idle"])?;
            run_through(rig, 0, "volume move a b --to-machine n2 --yes")?;
            rig.wait_for_pods("default", &["both"])?;
            assert_eq!(rig.strict_shell("default", "both", "cat /a/file /b/file")?, "a\nb");
            assert_eq!(rig.machine_of("both")?, 1);
            Ok(())
        }
    }
}

mod long {
    use super::*;

    #[test]
    fn volume_moves_between_the_classes_local_and_replicated() -> anyhow::Result<()> {
        let options = ClusterOptions { machines: 2, ..blank("move-classes")? };
        let rig = &mut Rig::boot(&tune_for_storage(options.with_workers(1)))?;
        let checksums = fill_database(rig, 4)?;
        run_through(rig, 0, "volume move data-db-0 --to-class replicated --yes")?;
        assert_eq!(run_in_database(rig, CHECKSUMS)?, checksums);
        assert_eq!(rig.wait_for_copies("data-db-0")?.in_sync.len(), 2);
        let checksums = run_in_database(rig, &format!("echo replicated >/data/file; {CHECKSUMS}"))?;
        refused(
            run_through(rig, 0, "volume move data-db-0 --to-machine n2 --yes"),
            "--to-class local",
        )?;
        run_through(rig, 0, "volume move data-db-0 --to-class local --to-machine n2 --yes")?;
        expect_database(rig, 1, &checksums)?;
        ensure!(!run_through(rig, 0, "volume list")?.contains("2 replicas"), "the trash is listed");
        Ok(())
    }
}
