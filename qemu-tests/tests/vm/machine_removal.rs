//! Tests of a cluster that replaces its only voter, and shrinks.

use std::collections::BTreeSet;
use std::fs;

use anyhow::ensure;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::links::machine_name;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, blank, native_options, podium, refused};

/// Runs the CLI through one machine.
pub(crate) fn run_through(rig: &Rig, machine: u16, words: &str) -> anyhow::Result<String> {
    let endpoint = rig.cluster.api_address(machine).to_string();
    let credentials = rig.cluster.layout().cluster().display().to_string();
    let words: Vec<&str> = words.split(' ').collect();
    podium(&[&words[..], &["--endpoint", &endpoint, "--credentials", &credentials]].concat())
}

/// Waits until only these machines are left, and the first of them accepts writes.
fn expect_machines(rig: &mut Rig, machines: &[u16], removed: u16) -> anyhow::Result<()> {
    rig.until("the power-off", |rig| Ok((!rig.cluster.machine(removed).is_on()).then_some(())))?;
    let name = format!("without-{}", machine_name(removed));
    rig.until("a write", |rig| Ok(rig.write(machines[0], &name)?.then_some(())))?;
    let expected: BTreeSet<String> = machines.iter().copied().map(machine_name).collect();
    for kind in ["nodes", "machines"] {
        let query = ["get", kind, "-o", "jsonpath={.items[*].metadata.name}"];
        let names = rig.kubectl_of(machines[0])?.run(&query)?;
        assert_eq!(names.split(' ').map(str::to_owned).collect::<BTreeSet<_>>(), expected);
    }
    Ok(())
}

pub(crate) fn deploy_database(rig: &mut Rig, class: &str) -> anyhow::Result<()> {
    rig.apply(&format!("
apiVersion: apps/v1
kind: StatefulSet
metadata: {{name: db}}
spec:
  selector: {{matchLabels: {{app: db}}}}
  template:
    metadata: {{labels: {{app: db}}}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{{name: main, image: busybox, command: [sleep, '1000000'], volumeMounts: [{{name: data, mountPath: /data}}]}}]
  volumeClaimTemplates:
  - metadata: {{name: data}}
    spec: {{storageClassName: {class}, accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 64Mi}}}}}}
"))?;
    run_in_database(rig, "echo kept >/data/file; sync").map(drop)
}

pub(crate) fn run_in_database(rig: &mut Rig, script: &str) -> anyhow::Result<String> {
    rig.until(script, |rig| rig.strict_shell("default", "db-0", script).map(Some))
}

mod native {
    use super::*;

    #[test]
    fn only_voter_hands_over_to_its_successor_and_is_removed() -> anyhow::Result<()> {
        let rig = &mut Rig::boot(&native_options("removal-handover", 2)?.with_workers(1))?;
        rig.kubectl.run(&["cordon", "n2"])?;
        let sleep = "trap exit TERM; sleep 1000000 & wait";
        rig.kubectl.run(&[
            "create",
            "deployment",
            "web",
            "--image=busybox",
            "--",
            "sh",
            "-c",
            sleep,
        ])?;
        rig.kubectl.run(&["rollout", "status", "deployment/web", POD_LIMIT])?;
        rig.kubectl.run(&["uncordon", "n2"])?;
        rig.podium(&["machine", "demote", "n2"])?;
        refused(run_through(rig, 1, "machine remove n1"), "--yes")?;
        refused(run_through(rig, 1, "machine remove n1 --yes"), "`podium machine promote n2`")?;

        rig.podium(&["machine", "promote", "n2"])?;
        let troubles = rig.kubectl.run(&["get", "troubles", "-A", "-o", "json"])?;
        ensure!(troubles.contains("`podium machine demote n1`"), "{troubles}");
        run_through(rig, 1, "machine remove n1 --yes")?;
        expect_machines(rig, &[1], 0)?;
        rig.kubectl_of(1)?.run(&["rollout", "status", "deployment/web", POD_LIMIT])?;
        rig.until("no diagnosis", |rig| run_through(rig, 1, "why").map(Some))?;
        refused(run_through(rig, 1, "machine remove n2 --yes"), "n2 is the only machine").map(drop)
    }

    mod long {
        use super::*;

        #[test]
        fn three_voters_shrink_to_one_and_lose_no_volume_unasked() -> anyhow::Result<()> {
            let rig = &mut Rig::boot(&native_options("removal-shrink", 3)?)?;
            rig.wait_for_voters(&[0, 1, 2])?;
            rig.kubectl.run(&["cordon", "n1", "n3"])?;
            deploy_database(rig, "local")?;
            rig.kubectl.run(&["uncordon", "n1", "n3"])?;

            rig.cluster.machine(2).cut_power()?;
            rig.wait_for_ready(&[0, 1])?;
            refused(run_through(rig, 0, "machine remove n3 --yes"), "add --powered-off")?;
            run_through(rig, 0, "machine remove n3 --yes --powered-off")?;
            expect_machines(rig, &[0, 1], 2)?;

            let refusal =
                refused(run_through(rig, 0, "machine remove n2 --yes"), "--discard-volumes")?;
            ensure!(refusal.contains("default/data-db-0"), "{refusal}");
            assert_eq!(run_in_database(rig, "cat /data/file")?.trim(), "kept");
            run_through(rig, 0, "machine remove n2 --yes --discard-volumes")?;
            expect_machines(rig, &[0], 1)?;
            ensure!(run_through(rig, 0, "cluster voters")?.contains("1 of 1 voters are Ready"));
            Ok(())
        }

        #[test]
        fn voter_is_removed_although_its_successor_fails() -> anyhow::Result<()> {
            let options = native_options("removal-successor", 4)?;
            let rig =
                &mut Rig::boot(&ClusterOptions { expect: Some(3), join_only: vec![3], ..options })?;
            rig.wait_for_voters(&[0, 1, 2])?;
            // n4 still counts as healthy when the removal begins.
            rig.cluster.machine(3).cut_power()?;
            run_through(rig, 0, "machine remove n3 --yes")?;
            rig.wait_for_voters(&[0, 1])
        }

        #[test]
        fn worker_whose_machine_is_deleted_stops_and_says_so() -> anyhow::Result<()> {
            let rig = &mut Rig::boot(&native_options("removal-deleted", 2)?.with_workers(1))?;
            rig.kubectl.run(&["delete", "node/n2", "machine/n2"])?;
            rig.wait_for_line(1, &["or removed; to reuse it, wipe its disk"]).map(drop)
        }

        #[test]
        fn patch_for_a_named_machine_ends_with_that_machine() -> anyhow::Result<()> {
            let rig = &mut Rig::boot(&native_options("removal-patch", 2)?.with_workers(1))?;
            let file = rig.cluster.layout().cluster().join("patch.yaml");
            let patch = |rig: &Rig, selection: &str, label: &str| {
                fs::write(&file, format!("machine: {{labels: {{{label}: patched}}}}"))?;
                rig.podium(&["machine", "patch", selection, "--yes", "-f", &file.to_string_lossy()])
            };
            patch(rig, "n2", "old-hardware")?;
            patch(rig, "--all", "every-machine")?;
            rig.podium(&["machine", "remove", "n2", "--yes"])?;
            expect_machines(rig, &[0], 1)?;
            rig.replace(1)?;
            // Patches are applied in order, so the earlier one would be there too.
            let config = rig.until("the patch for all machines", |rig| {
                let config = rig.podium(&["machine", "config", "n2"])?;
                Ok(config.contains("every-machine").then_some(config))
            })?;
            ensure!(!config.contains("old-hardware"), "{config}");
            Ok(())
        }
    }
}

mod long {
    use super::*;

    #[test]
    fn replicated_volume_moves_off_each_removed_machine() -> anyhow::Result<()> {
        let rig = &mut Rig::boot(&blank("removal-replicas")?.with_workers(2))?;
        rig.kubectl.run(&["cordon", "n1"])?;
        deploy_database(rig, "replicated")?;
        rig.wait_for_copies("data-db-0")?;
        rig.kubectl.run(&["uncordon", "n1"])?;
        let first = rig.machine_of("db-0")?;
        let second = 3 - first;
        rig.podium(&["machine", "remove", &machine_name(first), "--yes"])?;
        let query = ".items[0].status.inSync";
        ensure!(rig.field("default", "replicatedvolumes", query)?.contains('3'));
        expect_machines(rig, &[0, second], first)?;
        assert_eq!(run_in_database(rig, "cat /data/file")?.trim(), "kept");
        rig.wait_for_copies("data-db-0")?;
        rig.podium(&["machine", "remove", &machine_name(second), "--yes"])?;
        expect_machines(rig, &[0], second)?;
        assert_eq!(run_in_database(rig, "cat /data/file")?.trim(), "kept");
        Ok(())
    }
}
