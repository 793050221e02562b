//! Snapshot test: a three-machine cluster with a running pod is restored in place, twice concurrently, and a day later.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use podium_local_cluster::Snapshot;
use podium_local_cluster::fault::Fault;
use podium_local_cluster::snapshot::LoadOptions;
use podium_qemu_tests::scenario::{CLIENT, POD_LIMIT, Rig, snapshot_options};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Machines poll NTP twice a minute, and emulation adds delay.
const CLOCK_LIMIT: Duration = Duration::from_secs(60);

/// Restores the cluster, checks the API and the pod, and prints the duration.
fn thaw(snapshot: &Snapshot, name: &str) -> anyhow::Result<Rig> {
    let options = LoadOptions { keep_time: false, ..snapshot_options(name)? };
    let started = Instant::now();
    let mut rig = Rig::of(snapshot.load(&options)?)?;
    let loaded = started.elapsed();
    rig.cluster.write_kubeconfig()?;
    let pods = rig.kubectl.run(&["get", "pods"])?;
    ensure!(pods.contains("client") && pods.contains("1/1"), "{pods}");
    let listed = started.elapsed();
    ensure!(rig.exec(&["cat", "/tmp/word"])? == "kept\n", "the pod is another one");
    println!(
        "{name}: machines go on after {:.1}s, pods are listed after {:.1}s, the pod is reached after {:.1}s",
        loaded.as_secs_f64(),
        listed.as_secs_f64(),
        started.elapsed().as_secs_f64()
    );
    Ok(rig)
}

/// Saves a cluster whose pod holds some state.
fn save() -> anyhow::Result<Snapshot> {
    let options = snapshot_options("vm-snapshot")?;
    let mut rig = Rig::thaw(&options, 3)?;
    rig.apply(CLIENT)?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/client", POD_LIMIT])?;
    rig.exec(&["sh", "-c", "echo kept >/tmp/word"])?;
    let folder = options.layout.snapshots().join("vm-snapshot");
    let _ = std::fs::remove_dir_all(&folder);
    let started = Instant::now();
    let snapshot = Snapshot::save(&mut rig.cluster, &folder)?;
    let mebibytes = snapshot.size_bytes()? >> 20;
    println!("saved in {:.1}s: {mebibytes} MiB", started.elapsed().as_secs_f64());
    ensure!(rig.exec(&["cat", "/tmp/word"])? == "kept\n", "the saved cluster does not go on");
    let again = Snapshot::save(&mut rig.cluster, &folder).map(drop);
    ensure!(again.is_err_and(|it| it.to_string().contains("exists already")), "it is overwritten");
    Ok(snapshot)
}

/// Checks that two restored clusters have independent disks, memory and APIs.
fn side_by_side(one: &mut Rig, other: &mut Rig) -> anyhow::Result<()> {
    ensure!(one.cluster.api_balancer() != other.cluster.api_balancer(), "one API for both");
    one.exec(&["sh", "-c", "echo changed >/tmp/word"])?;
    one.apply("{apiVersion: v1, kind: ConfigMap, metadata: {name: only-here}}")?;
    ensure!(other.exec(&["cat", "/tmp/word"])? == "kept\n", "the pods share a disk");
    let seen = other.kubectl.run(&["get", "configmap", "only-here", "--ignore-not-found"])?;
    ensure!(seen.is_empty(), "the clusters share a store: {seen}");
    ensure!(one.exec(&["cat", "/tmp/word"])? == "changed\n", "the pod forgets");
    Ok(())
}

/// Checks a pod's clock in a cluster that is restored a day later.
fn a_day_later(rig: &mut Rig) -> anyhow::Result<()> {
    let started = Instant::now();
    let clock = |rig: &Rig| -> anyhow::Result<Duration> {
        let seconds = rig.exec(&["date", "+%s"])?;
        Ok(Duration::from_secs(seconds.trim().parse().with_context(|| seconds.clone())?))
    };
    let host = || SystemTime::now().duration_since(UNIX_EPOCH);
    ensure!(clock(rig)? < host()? + DAY / 2, "it is tomorrow already");
    rig.cluster.inject(&Fault::Time(Some(i64::try_from(DAY.as_millis())?)))?;
    rig.until("tomorrow", |rig| {
        let late = (host()? + DAY).abs_diff(clock(rig)?);
        Ok((late < Duration::from_secs(10)).then_some(()))
    })?;
    let took = started.elapsed();
    println!("the clock is right after {:.1}s", took.as_secs_f64());
    ensure!(took < CLOCK_LIMIT, "the clock was wrong for {took:?}");
    rig.wait_for_ready(&[0, 1, 2])?;
    rig.apply(&CLIENT.replace("name: client", "name: tomorrow"))?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/tomorrow", POD_LIMIT]).map(drop)
}

#[test]
fn cluster_snapshot_restores_repeatedly() -> anyhow::Result<()> {
    let snapshot = save()?;
    let mut one = thaw(&snapshot, "vm-snapshot-one")?;
    let taken =
        LoadOptions::new(one.cluster.layout().clone(), podium_qemu_tests::scenario::image()?);
    ensure!(snapshot.load(&taken).is_err(), "a cluster is replaced while it runs");
    let mut other = thaw(&snapshot, "vm-snapshot-other")?;
    side_by_side(&mut one, &mut other)
        .with_context(|| format!("{}\n{}", one.cluster.consoles(), other.cluster.consoles()))?;
    drop(one);
    a_day_later(&mut other).with_context(|| other.cluster.consoles())?;
    std::fs::remove_dir_all(other.cluster.layout().snapshots().join("vm-snapshot"))?;
    Ok(())
}
