//! Benchmark of the longest write pause between the creation of a VolumeSnapshot and its readiness, for two amounts of data.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_qemu_tests::scenario::volumes::{claim, pod, select_machine, tune_for_storage};
use podium_qemu_tests::scenario::{Rig, blank};
use serde_json::Value;

/// The name of each claim and its pod, and its data in MiB: 0.2 GB and 4 GB.
const VOLUMES: [(&str, u32); 2] = [("small", 192), ("large", 3824)];
/// The size of the random block that is repeated to fill a volume. Snapshots would skip zeros.
const BLOCK_MIB: u32 = 16;
/// Long enough for several journal commits of ext4.
const BASELINE: Duration = Duration::from_secs(20);
const REPLICATED_VOLUMES: &str = "/apis/podium.dev/v1/replicatedvolumes";

/// Script that syncs 4 KiB in a loop until `running` is removed, and prints the guest's uptime after each write.
const WRITER: &str = "
write() { dd if=/dev/shm/block of=synced bs=4k count=1 conv=notrunc,fsync status=none; read now idle </proc/uptime; echo $now; }
{ write; touch /dev/shm/running; while test -e /dev/shm/running; do write; done; } >/dev/shm/times
cat /dev/shm/times
";

#[test]
fn pause_of_local_volume() -> anyhow::Result<()> {
    measure("local", 0)
}

#[test]
fn pause_of_replicated_volume() -> anyhow::Result<()> {
    measure("replicated", 1)
}

fn measure(class: &str, workers: u16) -> anyhow::Result<()> {
    let options = tune_for_storage(blank("snapshot-pause")?.with_workers(workers));
    let rig = &mut Rig::boot(&ClusterOptions { disk_mebibytes: 24 << 10, ..options })?;
    let mut pauses = Vec::new();
    for (name, mebibytes) in VOLUMES {
        fill_volume(rig, name, class, mebibytes)?;
        let is_replicated = class == "replicated";
        if is_replicated {
            rig.wait_for_copies(name)?;
        }
        let listing = rig.cluster.api()?.get(REPLICATED_VOLUMES)?.json()?;
        print!("{class}, {mebibytes} MiB, no snapshot: ");
        measure_pause(rig, name, |rig| rig.throughout(BASELINE, |_| Ok(())))?;
        print!("{class}, {mebibytes} MiB, snapshot: ");
        pauses.push(measure_pause(rig, name, |rig| rig.take_volume_snapshot(name, name))?);
        if is_replicated {
            verify_in_sync_since(rig, &listing)?;
        }
    }
    println!("{class}: ratio of the pauses {:.2}; the goal is at most 2", pauses[1] / pauses[0]);
    Ok(())
}

fn fill_volume(rig: &Rig, name: &str, class: &str, mebibytes: u32) -> anyhow::Result<()> {
    rig.apply(&claim(name, class, &format!("{}Mi", mebibytes * 5 / 4), ""))?;
    rig.apply(&pod(name, &[name], &select_machine(0)))?;
    rig.wait_for_pods("default", &[name])?;
    let files = mebibytes / BLOCK_MIB;
    let script = format!(
        "dd if=/dev/urandom of=/dev/shm/block bs=1M count={BLOCK_MIB}
         for file in $(seq {files}); do dd if=/dev/shm/block of=/{name}/$file bs=4M oflag=direct status=none; done
         sync"
    );
    rig.strict_shell("default", name, &script).map(drop)
}

/// Runs the [`WRITER`] during `action`. Prints and returns the longest time between two synced writes, in seconds.
fn measure_pause(
    rig: &mut Rig,
    name: &str,
    action: impl FnOnce(&mut Rig) -> anyhow::Result<()>,
) -> anyhow::Result<f64> {
    let script = format!("cd /{name}{WRITER}");
    let command = rig.kubectl.command(&["exec", name, "--", "sh", "-ec", &script]);
    let writer = std::thread::spawn(|| podium_local_cluster::debian::run(command));
    rig.until("the writer to start", |rig| {
        rig.shell("default", name, "test -e /dev/shm/running").map(Some)
    })?;
    let started = Instant::now();
    action(rig).with_context(|| rig.cluster.consoles())?;
    let elapsed = started.elapsed();
    rig.shell("default", name, "rm /dev/shm/running")?;
    let output = writer.join().ok().context("the writer's thread panicked")??;
    let times: Vec<f64> =
        String::from_utf8(output)?.lines().map(str::parse).collect::<Result<_, _>>()?;
    let pauses = times.windows(2).map(|pair| (pair[1] - pair[0], pair[0] - times[0]));
    let longest = pauses.max_by(|left, right| left.0.total_cmp(&right.0));
    let (pause, offset) = longest.context("the writer synced only once")?;
    println!("longest pause {pause:.2}s, at {offset:.0}s; {} writes in {elapsed:.0?}", times.len());
    Ok(pause)
}

/// Checks that every revision of the ReplicatedVolumes, from `listing` on, has two replicas in sync.
fn verify_in_sync_since(rig: &Rig, listing: &Value) -> anyhow::Result<()> {
    let revision = listing["metadata"]["resourceVersion"].as_str().context("no resourceVersion")?;
    let watch =
        format!("{REPLICATED_VOLUMES}?watch=true&resourceVersion={revision}&timeoutSeconds=3");
    let mut volumes = listing["items"].as_array().context("a list without items")?.clone();
    for line in rig.kubectl.run(&["get", "--raw", &watch])?.lines() {
        let mut event: Value = serde_json::from_str(line)?;
        volumes.push(event["object"].take());
    }
    for volume in &volumes {
        let in_sync = volume["status"]["inSync"].as_array().map(Vec::len);
        ensure!(in_sync == Some(2), "expected two replicas in sync: {volume}");
    }
    println!("both replicas are in sync in all {} revisions", volumes.len());
    Ok(())
}
