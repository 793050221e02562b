//! Some of a cluster's machines return to a snapshot, and the others keep their state.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::disk::copy_sparse;
use podium_local_cluster::links::machine_name;
use podium_local_cluster::snapshot::Snapshot;
use podium_qemu_tests::scenario::{
    Advice, Quote, Rig, blank, client_on, native_options, podium, refused, snapshot_options,
};
use serde_json::json;
use tempfile::TempDir;

use crate::two_machines::{
    complete_recovery, follow_through, wait_for_advice_through, wait_for_console_advice,
    wait_for_write,
};

const DISCARD_UNLISTED_VOTER: Quote =
    Quote("once it is registered, run `podium cluster recover --keep {other}`");

/// Saves all machines with their memory.
fn save(rig: &mut Rig) -> anyhow::Result<TempDir> {
    let directory = tempfile::tempdir_in(rig.cluster.layout().cache())?;
    Snapshot::save(&mut rig.cluster, &directory.path().join("saved"))?;
    Ok(directory)
}

/// Continues the cluster under a new name, with one machine from `earlier`.
fn roll_back(mut rig: Rig, machine: u16, earlier: &TempDir, name: &str) -> anyhow::Result<Rig> {
    let later = save(&mut rig)?;
    drop(rig);
    let directory = format!("saved/machines/{}", machine_name(machine));
    for file in fs::read_dir(earlier.path().join(&directory))? {
        let file = file?;
        let target = later.path().join(&directory).join(file.file_name());
        fs::remove_file(&target)?;
        fs::hard_link(file.path(), target)?;
    }
    load(&later, name)
}

fn load(saved: &TempDir, name: &str) -> anyhow::Result<Rig> {
    Rig::of(Snapshot::open(&saved.path().join("saved"))?.load(&snapshot_options(name)?)?)
}

fn expect_everywhere(rig: &mut Rig, present: &str, absent: &str) -> anyhow::Result<()> {
    for machine in 0..3 {
        wait_for_write(rig, machine, &format!("through-{machine}"))?;
        let names = rig.until("a list", |rig| rig.written(machine).map(Some))?;
        ensure!(names.contains(present) && !names.contains(absent), "{names:?}");
    }
    Ok(())
}

/// Without a VM generation ID, the kernel of a restored machine repeats its random numbers. On a single connection, most
/// of them become UIDs and transaction IDs, so a series before and one after the rollback are likely to share some.
fn write_series(rig: &mut Rig, machine: u16, prefix: &str) -> anyhow::Result<BTreeSet<String>> {
    let names: BTreeSet<String> = (0..150).map(|number| format!("{prefix}-{number}")).collect();
    rig.until("a series of writes", |rig| {
        let mut session = rig.cluster.api_of(machine)?.session_within(Duration::from_secs(60))?;
        for name in &names {
            let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
            let response =
                session.request("POST", "/api/v1/namespaces/default/configmaps", &map)?;
            ensure!([201, 409].contains(&response.status), "{name}: {}", response.status);
        }
        Ok(Some(()))
    })?;
    Ok(names)
}

fn expect_all_everywhere(rig: &mut Rig, acknowledged: &BTreeSet<String>) -> anyhow::Result<()> {
    for machine in 0..3 {
        let names = rig.until("a list", |rig| rig.written(machine).map(Some))?;
        let lost = acknowledged - &names;
        ensure!(lost.is_empty(), "{} lacks {lost:?}", machine_name(machine));
    }
    let list = rig.list("/api/v1/configmaps")?;
    let uids: BTreeSet<_> = list.iter().map(|map| map["metadata"]["uid"].as_str()).collect();
    ensure!(uids.len() == list.len(), "{} objects have {} UIDs", list.len(), uids.len());
    Ok(())
}

#[test]
fn one_follower_and_then_all_return_to_a_snapshot_with_memory() -> anyhow::Result<()> {
    let mut rig = Rig::thaw(&snapshot_options("rollback-voters")?, 3)?;
    wait_for_write(&mut rig, 0, "before")?;
    let follower = (rig.leader()? + 1) % 3;
    let earlier = save(&mut rig)?;
    let mut acknowledged = write_series(&mut rig, follower, "after")?;
    let mut rig = roll_back(rig, follower, &earlier, "rollback-one-voter")?;
    acknowledged.extend(write_series(&mut rig, follower, "restored")?);
    expect_all_everywhere(&mut rig, &acknowledged).with_context(|| rig.cluster.consoles())?;
    drop(rig);
    expect_everywhere(&mut load(&earlier, "rollback-all-voters")?, "before", "after-0")
}

#[test]
fn leader_returns_to_a_snapshot_with_memory() -> anyhow::Result<()> {
    let mut rig = Rig::thaw(&snapshot_options("rollback-leader")?, 3)?;
    let leader = rig.leader()?;
    let successor = (leader + 1) % 3;
    let earlier = save(&mut rig)?;
    let mut acknowledged = write_series(&mut rig, leader, "after")?;
    rig.cluster.machine(leader).pause()?;
    wait_for_write(&mut rig, successor, "meanwhile")?;
    acknowledged.insert("meanwhile".to_owned());
    let mut rig = roll_back(rig, leader, &earlier, "rollback-former-leader")?;
    rig.cluster.machine(leader).resume()?;
    // It has diverged if it appends an entry before it hears of its successor.
    let has_diverged = rig.until("a write, or the diagnosis", |rig| {
        if rig.write(leader, "resumed").is_ok_and(|is_written| is_written) {
            return Ok(Some(false));
        }
        let troubles = rig.kubectl_of(successor)?.run(&["get", "troubles", "-A"])?;
        Ok(troubles.contains("Diverged").then_some(true))
    })?;
    println!("diverged: {has_diverged}");
    if has_diverged {
        recover_through(&rig, successor, &["--keep", &machine_name(successor)])?;
    } else {
        acknowledged.insert("resumed".to_owned());
    }
    acknowledged.extend(write_series(&mut rig, leader, "restored")?);
    expect_all_everywhere(&mut rig, &acknowledged).with_context(|| rig.cluster.consoles())
}

/// Rolls back n1 and n2, which then have the ConfigMap `new`, while n3 has `old`.
fn diverge(name: &str) -> anyhow::Result<Rig> {
    let mut rig = Rig::boot(&native_options(name, 3)?)?;
    rig.wait_for_voters(&[0, 1, 2])?;
    let disks = [0, 1].map(|machine| rig.cluster.layout().machine(machine).join("disk.raw"));
    rig.cut_all_power()?;
    disks.iter().try_for_each(|disk| copy_sparse(disk, &disk.with_extension("saved")))?;
    rig.cluster.power_on()?;
    wait_for_write(&mut rig, 2, "old")?;
    expect_everywhere(&mut rig, "old", "new")?;
    rig.cut_all_power()?;
    disks.iter().try_for_each(|disk| fs::rename(disk.with_extension("saved"), disk))?;
    (0..2).try_for_each(|machine| rig.cluster.machine(machine).power_on())?;
    wait_for_write(&mut rig, 0, "new")?;
    rig.cluster.machine(2).power_on()?;
    Ok(rig)
}

/// Retries, because n3 restarts its node process right after it has reported the divergence.
fn choose_through_n3(rig: &mut Rig, advice: Advice) -> anyhow::Result<String> {
    let advice = advice.with(&["--yes"]);
    rig.until("the choice", |rig| follow_through(rig, 2, advice.clone()).map(Some))
}

fn expect_one_history(rig: &mut Rig, present: &str, absent: &str) -> anyhow::Result<()> {
    expect_everywhere(rig, present, absent).with_context(|| rig.cluster.consoles())?;
    rig.wait_until_resolved("Diverged")
}

#[test]
fn history_of_the_majority_is_kept_as_why_advises() -> anyhow::Result<()> {
    let rig = &mut diverge("rollback-majority")?;
    let advice = rig.wait_for_remedy(Quote(
        "Choose the history to keep, which discards the other: \
         `podium cluster recover --keep {other}`",
    ))?;
    rig.follow(&advice.with(&["--yes"]))?;
    expect_one_history(rig, "new", "old")
}

#[test]
fn history_of_the_diverged_voter_is_kept_as_why_advises() -> anyhow::Result<()> {
    let rig = &mut diverge("rollback-minority")?;
    let advice = rig.wait_for_remedy(Quote(", or `podium cluster recover --keep {machine}`"))?;
    rig.follow(&advice.with(&["--yes"]))?;
    expect_one_history(rig, "old", "new")
}

#[test]
fn history_is_chosen_as_the_console_of_the_diverged_voter_advises() -> anyhow::Result<()> {
    let rig = &mut diverge("rollback-console")?;
    let quote = Quote(
        "so it has stopped: choose one, which discards the other, with `podium cluster recover --keep NAME`",
    );
    let advice = wait_for_console_advice(rig, 2, quote)?;
    choose_through_n3(rig, advice.fill("NAME", "n3"))?;
    expect_one_history(rig, "old", "new")
}

#[test]
fn history_is_chosen_as_a_refused_recovery_advises() -> anyhow::Result<()> {
    let rig = &mut diverge("rollback-refusal")?;
    let quote = Quote(
        "the other voters: choose one, which discards the other, with `podium cluster recover --keep NAME`",
    );
    let advice = wait_for_advice_through(rig, 2, "cluster recover", quote)?;
    choose_through_n3(rig, advice.fill("NAME", "n1"))?;
    expect_one_history(rig, "new", "old")
}

/// Cuts the power of these machines, copies their disks from or to a directory, and powers them on.
fn copy_disks(
    rig: &mut Rig,
    machines: &[u16],
    saved: &TempDir,
    restores: bool,
) -> anyhow::Result<()> {
    machines.iter().try_for_each(|machine| rig.cluster.machine(*machine).cut_power())?;
    for machine in machines {
        let disk = rig.cluster.layout().machine(*machine).join("disk.raw");
        let copy = saved.path().join(machine_name(*machine));
        if restores {
            fs::remove_file(&disk)?;
            copy_sparse(&copy, &disk)?;
        } else {
            copy_sparse(&disk, &copy)?;
        }
        rig.cluster.machine(*machine).power_on()?;
    }
    Ok(())
}

/// Runs `podium cluster recover --yes` against this machine alone.
fn recover_through(rig: &Rig, machine: u16, flags: &[&str]) -> anyhow::Result<String> {
    let endpoint = rig.cluster.api_address(machine).to_string();
    let credentials = rig.cluster.layout().cluster().display().to_string();
    let connection = ["--endpoint", &endpoint, "--credentials", &credentials];
    podium(&[&["cluster", "recover", "--yes"], flags, &connection].concat())
}

fn register_as_advised(rig: &mut Rig) -> anyhow::Result<()> {
    let quote = Quote("register it again: `echo {machine} | kubectl create -f -`");
    let advice = rig.wait_for_remedy(quote)?;
    // The later voters may have a quorum of their own, which the default kubeconfig can reach.
    let kubectl = rig.kubectl_of(0)?;
    let default_kubectl = std::mem::replace(&mut rig.kubectl, kubectl);
    rig.follow(&advice)?;
    rig.kubectl = default_kubectl;
    let manifest = advice.arguments()[0];
    rig.until("the registration", |rig| {
        let report = rig.podium_output(&["why"])?;
        Ok((!report.contains(manifest)).then_some(()))
    })
}

fn expect_pod_to_run_on(rig: &mut Rig, machine: &str) -> anyhow::Result<()> {
    rig.until("a new pod", |rig| rig.apply(&client_on("after", machine)).map(Some))?;
    rig.wait_for_pods("default", &["after"])
}

/// Replaces the voter n3 with n4, and then rolls back the first three machines.
fn roll_back_promotion(name: &str, joins_before_snapshot: bool) -> anyhow::Result<Rig> {
    let options = ClusterOptions { expect: Some(3), ..native_options(name, 4)? };
    let mut rig = Rig::prepare(&options)?;
    let (voters, saved) = ([0, 1, 2], tempfile::tempdir()?);
    voters.iter().try_for_each(|machine| rig.cluster.machine(*machine).power_on())?;
    rig.wait_ready()?;
    rig.wait_for_ready(&voters)?;
    if !joins_before_snapshot {
        copy_disks(&mut rig, &voters, &saved, false)?;
    }
    rig.cluster.machine(3).power_on()?;
    rig.wait_for_ready(&[0, 1, 2, 3])?;
    if joins_before_snapshot {
        copy_disks(&mut rig, &voters, &saved, false)?;
    }
    rig.until("the demotion", |rig| rig.podium(&["machine", "demote", "n3"]).map(Some))?;
    rig.wait_for_voters(&[0, 1, 3])?;
    wait_for_write(&mut rig, 3, "as-a-voter")?;
    copy_disks(&mut rig, &voters, &saved, true)?;
    Ok(rig)
}

#[test]
fn machine_that_was_promoted_after_the_snapshot_becomes_a_worker_on_request() -> anyhow::Result<()>
{
    // A listed voter, and the forgotten one itself.
    for endpoint in [0, 3] {
        let rig = &mut roll_back_promotion("rollback-promotion", true)?;
        let advice = if endpoint == 0 {
            rig.wait_for_remedy(DISCARD_UNLISTED_VOTER)?
        } else {
            wait_for_console_advice(
                rig,
                3,
                Quote("to discard this voter's history, run `podium cluster recover --keep {by}`"),
            )?
        };
        refused(recover_through(rig, 3, &["--lost", "n1,n2"]), "--keep NAME")?;
        refused(recover_through(rig, endpoint, &["--keep", "n4"]), "power off the voters")?;
        follow_through(rig, endpoint, advice.with(&["--yes"]))?;
        expect_pod_to_run_on(rig, "n4")?;
        rig.wait_until_resolved("Diverged")?;
    }
    Ok(())
}

#[test]
fn history_of_a_voter_that_was_promoted_after_the_snapshot_is_kept() -> anyhow::Result<()> {
    let rig = &mut roll_back_promotion("rollback-keep-later", true)?;
    rig.wait_for_remedy(DISCARD_UNLISTED_VOTER)?;
    let advice = Quote("lists there, and run `podium cluster recover --endpoint ADDRESS`")
        .find_in_refusal(recover_through(rig, 0, &["--keep", "n4"]))?;
    (0..3).try_for_each(|machine| rig.cluster.machine(machine).cut_power())?;
    let advice = advice.fill("ADDRESS", rig.cluster.api_address(3).to_string());
    complete_recovery(rig, &advice)?;
    wait_for_write(rig, 3, "recovered")?;
    ensure!(rig.written(3)?.contains("as-a-voter"));
    Ok(())
}

#[test]
fn unregistered_voter_recovers_the_quorum_only_once_the_others_are_off() -> anyhow::Result<()> {
    let rig = &mut roll_back_promotion("rollback-replacement", false)?;
    rig.wait_for_remedy(DISCARD_UNLISTED_VOTER)?;
    let explanation = rig.until("n4 to miss its leader", |rig| {
        // A recovery that succeeds ends the wait too.
        match recover_through(rig, 3, &["--lost", "n1,n2"]) {
            Err(error) if !format!("{error:#}").contains("still running") => Err(error),
            result => Ok(Some(result)),
        }
    })?;
    refused(explanation, "still running")?;
    (0..3).try_for_each(|machine| rig.cluster.machine(machine).cut_power())?;
    rig.until("the recovery", |rig| recover_through(rig, 3, &["--lost", "n1,n2"]).map(Some))?;
    wait_for_write(rig, 3, "recovered")
}

#[test]
fn later_voters_with_a_quorum_of_their_own_become_workers_on_request() -> anyhow::Result<()> {
    let options = ClusterOptions { expect: Some(1), ..native_options("rollback-growth", 3)? };
    let (rig, saved) = (&mut Rig::prepare(&options)?, tempfile::tempdir()?);
    rig.cluster.machine(0).power_on()?;
    rig.wait_ready()?;
    wait_for_write(rig, 0, "before")?;
    copy_disks(rig, &[0], &saved, false)?;
    rig.wait_for_line(0, &["node n1 is ready"])?;
    (1..3).try_for_each(|machine| rig.cluster.machine(machine).power_on())?;
    rig.wait_for_voters(&[0, 1, 2])?;
    wait_for_write(rig, 1, "after")?;
    wait_for_write(rig, 2, "as-a-voter")?;
    copy_disks(rig, &[0], &saved, true)?;
    for _ in 1..3 {
        register_as_advised(rig)?;
    }
    let advice = wait_for_advice_through(rig, 1, "why", DISCARD_UNLISTED_VOTER)?;
    refused(recover_through(rig, 0, &["--keep", "n2"]), "power off the voters")?;
    rig.follow(&advice.with(&["--yes"]))?;
    rig.podium(&["machine", "promote", "n2"])?;
    rig.podium(&["machine", "promote", "n3"])?;
    rig.wait_for_voters(&[0, 1, 2])?;
    expect_everywhere(rig, "before", "after")
}

#[test]
fn machine_that_joined_after_the_snapshot_can_be_registered_again() -> anyhow::Result<()> {
    let options = ClusterOptions { expect: Some(1), ..native_options("rollback-join", 2)? };
    let (rig, saved) = (&mut Rig::prepare(&options)?, tempfile::tempdir()?);
    rig.cluster.machine(0).power_on()?;
    rig.wait_ready()?;
    copy_disks(rig, &[0], &saved, false)?;
    rig.wait_for_line(0, &["node n1 is ready"])?;
    rig.cluster.machine(1).power_on()?;
    rig.wait_for_ready(&[0, 1])?;
    copy_disks(rig, &[0], &saved, true)?;
    register_as_advised(rig)?;
    rig.wait_for_ready(&[0, 1])?;
    expect_pod_to_run_on(rig, "n2")
}

#[test]
fn voter_stops_if_its_clone_has_started_first() -> anyhow::Result<()> {
    let rig = &mut Rig::boot(&native_options("voter-clone", 3)?)?;
    rig.wait_for_voters(&[0, 1, 2])?;
    (1..3).try_for_each(|machine| rig.cluster.machine(machine).cut_power())?;
    let [original, clone] =
        [1, 2].map(|machine| rig.cluster.layout().machine(machine).join("disk.raw"));
    fs::remove_file(&clone)?;
    copy_sparse(&original, &clone)?;
    rig.cluster.machine(2).power_on()?;
    rig.wait_for_line(2, &["node n2 is ready"])?;
    rig.cluster.machine(1).power_on()?;
    rig.wait_for_line(1, &["is a clone of"])?;
    wait_for_write(rig, 0, "after")
}

#[test]
fn clone_with_the_same_static_address_stops() -> anyhow::Result<()> {
    const STATIC: &str = "
machine:
  hostname: n2
  network: {dhcp: null, address: 10.77.0.11/24, gateway: 10.77.0.1, nameservers: [10.77.0.1]}
";
    let options = native_options("static-clone", 3)?.with_workers(2);
    let rig = &mut Rig::boot(&options)?;
    let patch = rig.cluster.layout().cluster().join("patch.yaml");
    fs::write(&patch, STATIC)?;
    rig.podium(&["machine", "patch", "n2", "--yes", "-f", &patch.to_string_lossy()])?;
    (1..3).try_for_each(|machine| rig.cluster.machine(machine).cut_power())?;
    let [original, clone] =
        [1, 2].map(|machine| rig.cluster.layout().machine(machine).join("disk.raw"));
    fs::remove_file(&clone)?;
    copy_sparse(&original, &clone)?;
    // The clone knows that its NIC is new. The original learns of the conflict only once it has started.
    for (first, second) in [(1, 2), (2, 1)] {
        rig.cluster.machine(first).power_on()?;
        rig.wait_for_line(first, &["node n2 is ready"])?;
        rig.cluster.machine(second).power_on()?;
        rig.wait_for_line(second, &["is a clone of", "newer data"])?;
        rig.until("the report of the clone", |rig| {
            let node = rig.kubectl.run(&["get", "node", "n2", "-o", "yaml"])?;
            Ok(node.contains("podium.dev/clone-address").then_some(()))
        })?;
        (1..3).try_for_each(|machine| rig.cluster.machine(machine).cut_power())?;
    }
    Ok(())
}

fn deploy(rig: &Rig, name: &str, class: &str) -> anyhow::Result<String> {
    rig.apply(&format!("
apiVersion: apps/v1
kind: StatefulSet
metadata: {{name: {name}}}
spec:
  selector: {{matchLabels: {{app: {name}}}}}
  template:
    metadata: {{labels: {{app: {name}}}}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{{name: main, image: busybox, command: [sleep, '1000000'], volumeMounts: [{{name: data, mountPath: /data}}]}}]
  volumeClaimTemplates:
  - metadata: {{name: data}}
    spec: {{storageClassName: {class}, accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 64Mi}}}}}}
"))
}

fn run_in(rig: &mut Rig, name: &str, script: &str) -> anyhow::Result<String> {
    rig.until(script, |rig| rig.strict_shell("default", &format!("{name}-0"), script).map(Some))
}

#[test]
fn volumes_on_workers_keep_their_newest_data_when_the_voter_returns() -> anyhow::Result<()> {
    const WRITE: &str = "echo newest >/data/file; sync";
    let mut rig = Rig::boot(&blank("rollback-volumes")?.with_workers(2))?;
    rig.kubectl.run(&["cordon", "n1"])?;
    deploy(&rig, "moved", "replicated")?;
    run_in(&mut rig, "moved", "echo old >/data/file; sync")?;
    rig.wait_for_copies("data-moved-0")?;
    let earlier = save(&mut rig)?;

    let mut created = Vec::new();
    for class in ["local", "replicated"] {
        deploy(&rig, class, class)?;
        run_in(&mut rig, class, WRITE)?;
        created.push((
            class,
            rig.field("default", &format!("pvc/data-{class}-0"), ".spec.volumeName")?,
        ));
    }
    let first = rig.machine_of("moved-0")?;
    rig.kubectl.run(&["cordon", &machine_name(first)])?;
    rig.kubectl.run(&["delete", "pod", "moved-0"])?;
    run_in(&mut rig, "moved", WRITE)?;
    assert_ne!(rig.machine_of("moved-0")?, first);

    let rig = &mut roll_back(rig, 0, &earlier, "rollback-volumes-restored")?;
    rig.wait_ready()?;
    let is_resumed = |rig: &mut Rig| {
        Ok((rig.field("default", "replicatedvolumes", ".items[0].status.rollback.resolved")?
            == "true")
            .then_some(()))
    };
    rig.until("the volume to resume", is_resumed).with_context(|| rig.cluster.consoles())?;
    assert_eq!(run_in(rig, "moved", "cat /data/file")?.trim(), "newest");
    rig.wait_for_copies("data-moved-0")?;
    for (class, volume) in created {
        ensure!(rig.podium_volumes(&["adopt"])?.contains(&volume));
        refused(
            rig.podium_volumes(&["adopt", &volume, "--claim", "data-moved-0"]),
            "nothing was changed",
        )?;
        rig.podium_volumes(&["adopt", &volume, "--claim", &format!("data-{class}-0")])?;
        deploy(rig, class, class)?;
        assert_eq!(run_in(rig, class, "cat /data/file")?.trim(), "newest");
    }
    rig.wait_for_copies("data-replicated-0").map(drop)
}

/// The machine's disk is copied while it runs, and restored after a write.
#[test]
fn volume_keeps_its_newest_data_when_a_worker_returns() -> anyhow::Result<()> {
    let rig = &mut Rig::boot(&blank("rollback-worker")?.with_workers(1))?;
    deploy(rig, "db", "replicated")?;
    run_in(rig, "db", "true")?;
    rig.kubectl.run(&["cordon", "n1"])?;
    rig.kubectl.run(&["delete", "pod", "db-0"])?;
    run_in(rig, "db", "echo old >/data/file; sync")?;
    rig.wait_for_copies("data-db-0")?;
    let disk = rig.cluster.layout().machine(1).join("disk.raw");
    copy_sparse(&disk, &disk.with_extension("saved"))?;
    run_in(rig, "db", "echo newest >/data/file; sync")?;
    rig.kubectl.run(&["scale", "statefulset/db", "--replicas=0"])?;
    rig.until("the volume to close", |rig| {
        Ok((rig.field("default", "replicatedvolumes", ".items[0].status.open")? == "false")
            .then_some(()))
    })?;
    rig.cluster.machine(1).cut_power()?;
    fs::rename(disk.with_extension("saved"), &disk)?;
    rig.cluster.machine(1).power_on()?;
    rig.kubectl.run(&["scale", "statefulset/db", "--replicas=1"])?;
    rig.until("the diagnosis", |rig| {
        Ok(rig
            .kubectl
            .run(&["get", "troubles", "-o", "json"])?
            .contains("before the rollback: n1;")
            .then_some(()))
    })
    .with_context(|| rig.cluster.consoles())?;
    let quote = Quote(
        "To choose one and discard the others, run `podium volume accept-loss {name} --keep MACHINE`",
    );
    let advice = wait_for_advice_through(rig, 0, "volume accept-loss data-db-0", quote)?;
    rig.follow(&advice.fill("MACHINE", "n1").with(&["--yes"]))?;
    assert_eq!(run_in(rig, "db", "cat /data/file")?.trim(), "newest");
    rig.wait_for_copies("data-db-0").map(drop)
}

/// A replica's machine fails first, so it does not learn that its replica is stale. It then survives a loss of quorum.
#[test]
fn stale_replica_is_not_opened_after_a_quorum_recovery() -> anyhow::Result<()> {
    let rig = &mut Rig::boot(&ClusterOptions { machines: 3, ..blank("recovery-volumes")? })?;
    rig.kubectl.run(&["cordon", "n3"])?;
    for name in ["waits", "continues"] {
        deploy(rig, name, "replicated")?;
        run_in(rig, name, "echo old >/data/file; sync")?;
        rig.wait_for_copies(&format!("data-{name}-0"))?;
    }
    rig.kubectl.run(&["cordon", "n1"])?;
    rig.kubectl.run(&["delete", "pod", "waits-0", "continues-0"])?;
    for name in ["waits", "continues"] {
        run_in(rig, name, "true")?;
        rig.wait_for_copies(&format!("data-{name}-0"))?;
    }
    rig.kubectl.run(&["uncordon", "n1"])?;
    rig.cluster.machine(0).cut_power()?;
    run_in(rig, "waits", "echo newest >/data/file; sync")?;
    (1..3).try_for_each(|machine| rig.cluster.machine(machine).cut_power())?;
    rig.cluster.machine(0).power_on()?;
    let report =
        rig.until("the recovery", |rig| recover_through(rig, 0, &["--lost", "n2,n3"]).map(Some))?;

    let advice = report.lines().find_map(|line| line.strip_suffix("# default/data-continues-0"));
    let words: Vec<&str> = advice.with_context(|| report.clone())?.split_whitespace().collect();
    assert_eq!(words[..2], ["podium", "volume"]);
    rig.podium_volumes(&[&words[2..], &["--yes"]].concat())?;
    rig.kubectl.run(&["delete", "pods", "--all", "--force", "--grace-period=0"])?;
    assert_eq!(run_in(rig, "continues", "cat /data/file")?.trim(), "old");
    assert_ne!(rig.field("default", "pod/waits-0", ".status.phase")?, "Running");

    rig.cluster.machine(1).power_on()?;
    assert_eq!(run_in(rig, "waits", "cat /data/file")?.trim(), "newest");
    Ok(())
}
