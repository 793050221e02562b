//! Tests of a cluster of two machines: the learner that takes over, and the witness.

use std::process::Command;

use anyhow::{Context as _, ensure};
use podium_init::config::document::Document;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::links::machine_name;
use podium_qemu_tests::scenario::volumes::pod;
use podium_qemu_tests::scenario::{Advice, Quote, Rig, blank, native_options, refused};

use crate::machine_removal::{deploy_database, run_in_database, run_through};

const WITNESS: u16 = 2;

/// The first machine founds the cluster, and the others join it.
pub(crate) fn growing(options: ClusterOptions) -> ClusterOptions {
    ClusterOptions { expect: Some(1), join_only: (1..options.machines).collect(), ..options }
}

fn make_witness(machine: u16, config: &mut Document) {
    if machine == WITNESS {
        config.machine.get_or_insert_default().witness = Some(true);
    }
}

pub(crate) fn wait_for_role(
    rig: &mut Rig,
    through: u16,
    machine: u16,
    role: &str,
) -> anyhow::Result<()> {
    let name = machine_name(machine);
    rig.until(&format!("{name} to be a {role}"), |rig| {
        let voters = run_through(rig, through, "cluster voters")?;
        let has_role = |line: &str| line.split_whitespace().take(3).eq([&name, role, "Ready"]);
        ensure!(voters.lines().any(has_role), "{voters}");
        Ok(Some(()))
    })
}

pub(crate) fn wait_for_write(rig: &mut Rig, machine: u16, name: &str) -> anyhow::Result<()> {
    rig.until("a write", |rig| Ok(rig.write(machine, name)?.then_some(())))
}

/// Runs the CLI through one machine, and returns its stdout and stderr whatever its exit code.
fn read_output_through(rig: &Rig, machine: u16, words: &str) -> anyhow::Result<String> {
    let output = Command::new(std::env::var_os("PODIUM").context("PODIUM is not set")?)
        .args(words.split(' '))
        .args(["--endpoint", &rig.cluster.api_address(machine).to_string(), "--credentials"])
        .arg(rig.cluster.layout().cluster())
        .output()?;
    Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
}

/// Waits until a CLI command prints a remedy when it runs through one machine.
pub(crate) fn wait_for_advice_through(
    rig: &mut Rig,
    machine: u16,
    words: &str,
    quote: Quote,
) -> anyhow::Result<Advice> {
    rig.until(quote.0, |rig| quote.find_in(&read_output_through(rig, machine, words)?).map(Some))
}

pub(crate) fn wait_for_console_advice(
    rig: &mut Rig,
    machine: u16,
    quote: Quote,
) -> anyhow::Result<Advice> {
    rig.until(quote.0, |rig| quote.find_in(&rig.console(machine)).map(Some))
}

/// Runs a printed `podium` command through one machine.
pub(crate) fn follow_through(rig: &Rig, machine: u16, advice: Advice) -> anyhow::Result<String> {
    rig.follow(&advice.with(&["--endpoint", &rig.cluster.api_address(machine).to_string()]))
}

/// Runs a printed `podium cluster recover`, which only reports, and then the command in its report.
pub(crate) fn complete_recovery(rig: &mut Rig, advice: &Advice) -> anyhow::Result<String> {
    // The survivor refuses until it has noticed that there is no leader.
    let report = rig.until("the report", |rig| rig.follow(advice).map(Some))?;
    let recovery = Advice::parse(&format!("podium {}", find_command(&report, "cluster recover")?))?;
    let summary = rig.follow(&recovery.with(&["--yes"]))?;
    ensure!(summary.contains("is now the only voter, and a single point of failure"), "{summary}");
    Ok(summary)
}

/// Returns the arguments of the `podium` command that starts with `start` in a message.
fn find_command<'a>(message: &'a str, start: &str) -> anyhow::Result<&'a str> {
    let position = message.find(&format!("podium {start}")).with_context(|| message.to_owned())?;
    let command = message[position..].split(['`', '\n']).next().unwrap_or_default();
    Ok(command.trim_start_matches("podium "))
}

mod native {
    use super::*;

    /// n3 may not vote, so it stays a worker, and must follow the new voter.
    #[test]
    fn learner_takes_over_with_its_volume_and_the_old_voter_rejoins() -> anyhow::Result<()> {
        let rig = &mut Rig::prepare(&growing(native_options("two-takeover", 3)?))?;
        for machine in [0, 2] {
            rig.cluster.machine(machine).power_on()?;
        }
        rig.wait_ready()?;
        wait_for_role(rig, 0, 2, "learner")?;
        rig.podium(&["machine", "demote", "n3"])?;
        wait_for_role(rig, 0, 2, "worker")?;
        rig.cluster.machine(1).power_on()?;
        wait_for_role(rig, 0, 1, "learner")?;
        rig.kubectl.run(&["cordon", "n1", "n3"])?;
        deploy_database(rig, "local")?;
        rig.kubectl.run(&["uncordon", "n1", "n3"])?;
        // The learner's API server reaches the other machines.
        ensure!(run_through(rig, 1, "logs n3 --tail 1")?.lines().count() == 1);
        refused(run_through(rig, 1, "cluster recover --lost n1 --yes"), "n1 leads the cluster")?;

        rig.cut_all_power()?;
        for machine in [1, 2] {
            rig.cluster.machine(machine).power_on()?;
        }
        let quote = Quote(
            "continue from this machine, which can lose the latest writes: `podium cluster recover --endpoint ADDRESS`",
        );
        let advice = wait_for_console_advice(rig, 1, quote)?
            .fill("ADDRESS", rig.cluster.api_address(1).to_string());
        let report = rig.until("the report", |rig| rig.follow(&advice).map(Some))?;
        ensure!(report.contains("last known to be complete at 20"), "{report}");
        ensure!(
            find_command(&report, "cluster recover")?
                .starts_with("cluster recover --lost n1 --endpoint")
        );
        refused(run_through(rig, 1, "cluster recover --lost n1"), "pass --yes")?;
        let summary = complete_recovery(rig, &advice)?;
        let directory = tempfile::tempdir()?;
        let merge = find_command(&summary, "kubeconfig")?;
        let credentials = rig.cluster.layout().cluster().display().to_string();
        let kubeconfig = directory.path().join("config").display().to_string();
        let flags = ["--credentials", &credentials, "--kubeconfig", &kubeconfig];
        podium_qemu_tests::scenario::podium(&merge.split(' ').chain(flags).collect::<Vec<_>>())?;
        assert_eq!(run_in_database(rig, "cat /data/file")?, "kept");
        rig.until("a write through the worker", |rig| Ok(rig.write(2, "after")?.then_some(())))?;
        rig.wait_for_ready(&[1, 2])?;

        rig.cluster.machine(0).power_on()?;
        rig.wait_for_line(0, &["the cluster was recovered without this machine"])?;
        wait_for_role(rig, 1, 0, "learner")?;
        ensure!(rig.written(0)?.contains("after"));
        rig.until("no diagnosis", |rig| run_through(rig, 1, "why").map(Some)).map(drop)
    }

    mod long {
        use super::*;

        #[test]
        fn voter_that_ran_on_by_itself_stops_when_it_reaches_the_survivor() -> anyhow::Result<()> {
            let rig = &mut Rig::boot(&growing(native_options("two-split", 2)?))?;
            wait_for_role(rig, 0, 1, "learner")?;
            rig.cluster.machine(0).cut_power()?;
            rig.until("the recovery", |rig| {
                run_through(rig, 1, "cluster recover --lost n1 --yes").map(Some)
            })?;
            rig.until("a write", |rig| Ok(rig.write(1, "of-the-survivor")?.then_some(())))?;
            rig.cluster.machine(1).cut_power()?;
            rig.cluster.machine(0).power_on()?;
            rig.until("a write", |rig| Ok(rig.write(0, "of-the-old-voter")?.then_some(())))?;
            rig.cluster.machine(1).power_on()?;
            wait_for_role(rig, 1, 0, "learner")?;
            let written = rig.written(0)?;
            ensure!(written.contains("of-the-survivor") && !written.contains("of-the-old-voter"));
            Ok(())
        }

        #[test]
        fn what_a_stopped_learner_has_missed_is_reported() -> anyhow::Result<()> {
            let rig = &mut Rig::boot(&growing(native_options("two-behind", 2)?))?;
            wait_for_role(rig, 0, 1, "learner")?;
            rig.until("the first write", |rig| Ok(rig.write(1, "first")?.then_some(())))?;
            rig.cluster.machine(1).cut_power()?;
            rig.kubectl.run(&["cordon", "n2"])?;
            deploy_database(rig, "local")?;
            let volume = rig.field("default", "pvc/data-db-0", ".spec.volumeName")?;
            let rotation = run_through(rig, 0, "key rotate admin");
            refused(rotation, "accept the old keys until they reconnect: n2")?;

            rig.cluster.machine(0).cut_power()?;
            rig.cluster.machine(1).power_on()?;
            rig.until("the advice", |rig| {
                let report = run_through(rig, 1, "cluster recover");
                refused(report, "rename admin.key.old to admin.key").map(Some)
            })?;
            let credentials = rig.cluster.layout().cluster();
            std::fs::rename(credentials.join("admin.key.old"), credentials.join("admin.key"))?;
            let quote = Quote("lose their claims; `podium volume adopt` lists them");
            let adopt = wait_for_advice_through(rig, 1, "cluster recover --lost n1 --yes", quote)?;
            rig.cluster.machine(0).power_on()?;
            wait_for_role(rig, 1, 0, "learner")?;
            ensure!(run_through(rig, 1, "key list")?.to_lowercase().contains("admin"));
            ensure!(follow_through(rig, 1, adopt.clone())?.contains(&volume));
            refused(run_through(rig, 1, "machine remove n1 --yes"), &volume)?;

            follow_through(rig, 1, adopt.clone().with(&[&volume, "--claim", "found"]))?;
            rig.kubectl = rig.kubectl_of(1)?;
            rig.kubectl.run(&["uncordon", "n1"])?;
            rig.apply(&pod("reader", &["found"], ""))?;
            rig.wait_for_pods("default", &["reader"])?;
            assert_eq!(rig.strict_shell("default", "reader", "cat /found/file")?, "kept");
            ensure!(!follow_through(rig, 1, adopt)?.contains(&volume));
            Ok(())
        }

        #[test]
        fn witness_votes_but_gets_no_pod_volume_or_leadership() -> anyhow::Result<()> {
            let options = growing(native_options("two-witness", 3)?);
            let rig =
                &mut Rig::boot(&ClusterOptions { edit_machine_config: make_witness, ..options })?;
            rig.wait_for_voters(&[0, 1, 2])?;
            let spec = "tolerations: [{operator: Exists}], terminationGracePeriodSeconds: 1, \
                containers: [{name: main, image: busybox, command: [sleep, '1000000']}]";
            rig.apply(&format!(
                "{{apiVersion: apps/v1, kind: DaemonSet, metadata: {{name: all}}, spec: {{selector: {{matchLabels: {{app: all}}}}, \
                 template: {{metadata: {{labels: {{app: all}}}}, spec: {{{spec}}}}}}}}}\n---\n\
                 {{apiVersion: v1, kind: Pod, metadata: {{name: bound}}, spec: {{nodeName: n3, {spec}}}}}"
            ))?;
            rig.until("the pods", |rig| {
                let counts = ".status.desiredNumberScheduled} {.status.numberReady";
                let found = [
                    rig.field("default", "ds/all", counts)?,
                    rig.field("default", "pod/bound", ".status.reason")?,
                ];
                ensure!(found == ["2 2", "OutOfpods"], "{found:?}");
                Ok(Some(()))
            })?;
            rig.kubectl.run(&["delete", "pod", "bound"])?;
            ensure!(rig.kubectl.run(&["get", "node", "n3"])?.contains("control-plane,witness"));
            assert_eq!(rig.field("default", "machine/n3", ".status.room[*].bytes")?, "0");
            deploy_database(rig, "local")?;
            refused(
                run_through(rig, 0, "volume move data-db-0 --to-machine n3 --yes"),
                "is a witness",
            )?;

            for _ in 0..2 {
                let leader = rig.until("another leader", |rig| {
                    Ok(Some(rig.leader()?).filter(|it| *it != WITNESS))
                })?;
                rig.cluster.machine(leader).cut_power()?;
                rig.until("the other machine to lead", |rig| {
                    Ok((rig.leader()? == 1 - leader).then_some(()))
                })?;
                rig.cluster.machine(leader).power_on()?;
                rig.wait_for_answers(&[0, 1, 2])?;
            }
            let holder = rig.machine_of("db-0")?;
            run_through(
                rig,
                holder,
                &format!("machine remove {} --yes", machine_name(1 - holder)),
            )?;
            wait_for_role(rig, holder, WITNESS, "worker")?;
            let quote = Quote("or remove the witness: `podium machine remove {name}`");
            let advice = wait_for_advice_through(rig, holder, "why", quote)?;
            follow_through(rig, holder, advice.with(&["--yes"]))?;
            rig.until("no diagnosis", |rig| run_through(rig, holder, "why").map(Some)).map(drop)
        }
    }
}

mod long {
    use super::*;

    #[test]
    fn replicated_volume_survives_the_power_loss_of_each_machine_and_the_witness()
    -> anyhow::Result<()> {
        let options =
            growing(podium_qemu_tests::postgres::Database::machines("two-witness-power")?);
        let options =
            ClusterOptions { edit_machine_config: make_witness, processors: 1, ..options };
        let rig = &mut Rig::prepare(&options)?;
        rig.cluster.machine(WITNESS).set_memory(256);
        rig.cluster.power_on()?;
        rig.wait_ready()?;
        rig.wait_for_voters(&[0, 1, 2])?;
        ensure!(rig.podium(&["cluster", "voters"])?.contains("witness"));
        deploy_database(rig, "replicated")?;
        let first = rig.machine_of("db-0")?;
        let mut expected = "kept".to_owned();
        for lost in [first, 1 - first, WITNESS] {
            rig.wait_for_copies("data-db-0")?;
            expected += &format!("\nbefore-{lost}");
            run_in_database(
                rig,
                &format!(
                    "grep -q before-{lost} /data/file || echo before-{lost} >>/data/file; sync /data/file"
                ),
            )?;
            rig.cluster.machine(lost).cut_power()?;
            rig.wait_for_ready(&Vec::from_iter((0..3).filter(|machine| *machine != lost)))?;
            rig.until("the pod to run elsewhere", |rig| {
                Ok((rig.machine_of("db-0")? != lost).then_some(()))
            })?;
            assert_eq!(
                run_in_database(rig, "touch /data/probe; sync /data; cat /data/file")?,
                expected
            );
            rig.cluster.machine(lost).power_on()?;
            rig.wait_for_answers(&[0, 1, 2])?;
        }
        ensure!(!rig.console(WITNESS).contains("Out of memory"));
        Ok(())
    }

    #[test]
    fn learner_opens_a_replicated_volume_only_after_accept_loss() -> anyhow::Result<()> {
        let options =
            growing(ClusterOptions { machines: 2, processors: 1, ..blank("two-replicas")? });
        let rig = &mut Rig::boot(&options)?;
        wait_for_role(rig, 0, 1, "learner")?;
        deploy_database(rig, "replicated")?;
        rig.wait_for_copies("data-db-0")?;
        rig.cluster.machine(0).cut_power()?;
        let summary = rig.until("the recovery", |rig| {
            run_through(rig, 1, "cluster recover --lost n1 --yes").map(Some)
        })?;
        rig.wait_for_volume("data-db-0", "its suspension", |volume| {
            volume.told["writer"].is_null()
        })?;
        let quote =
            Quote("discard any such writes with `podium volume accept-loss {name} --keep MACHINE`");
        let advice = wait_for_advice_through(rig, 1, "volume accept-loss data-db-0", quote)?
            .fill("MACHINE", "n2");
        ensure!(summary.contains(&advice.arguments().join(" ")), "{summary}");
        let advice = advice.with(&["--yes"]);
        rig.until("accept-loss", |rig| follow_through(rig, 1, advice.clone()).map(Some))?;
        rig.until("the removal", |rig| {
            run_through(rig, 1, "machine remove n1 --powered-off --yes").map(Some)
        })?;
        assert_eq!(run_in_database(rig, "cat /data/file")?, "kept");
        Ok(())
    }
}
