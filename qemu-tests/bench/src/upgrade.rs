//! Rolling upgrade benchmark for three machines, with a per-machine breakdown, and the flight recorder's idle write volume.
//!
//! The API is polled, so each time is too long by a fraction of a second.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::ensure;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::Firmware;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig};
use podium_qemu_tests::versions::{MACHINES, NextVersion, blessed};
use serde_json::Value;

use super::Bench;
use super::statistics::Table;

const COUNT: u16 = 3;
const LOOK: Duration = Duration::from_millis(200);
/// Timeout on real hardware.
const LIMIT: Duration = Duration::from_secs(600);
/// Duration of the idle flight recorder measurement.
const IDLE: Duration = Duration::from_secs(600);

/// Pod that reads the flight recorder's files.
const WATCHER: &str = "
apiVersion: v1
kind: Pod
metadata: {name: watcher}
spec:
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sleep, '1000000']
    volumeMounts: [{name: recorder, mountPath: /recorder, readOnly: true}]
  volumes: [{name: recorder, hostPath: {path: /var/lib/podium/recorder, type: Directory}}]
";

/// Upgrade milestones of a machine, in seconds since the request.
#[derive(Clone, Copy, Debug, Default)]
struct UpgradeTimeline {
    cordoned: Option<f64>,
    down: Option<f64>,
    up: Option<f64>,
    /// Boot duration, as reported by the machine.
    boot: f64,
    blessed: Option<f64>,
}

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<String> {
    let options = bench.options("bench-upgrade", COUNT)?;
    let mut rig = Rig::boot(&ClusterOptions { firmware: Firmware::Uefi, ..options })?;
    rig.wait_blessed(&bench.image.version()?.to_string())?;
    let next = NextVersion::after(&bench.image)?;
    next.upload(&mut rig, COUNT - 1)?;
    let ways = follow(&mut rig, &next)?;
    let all = ways.values().filter_map(|way| way.blessed).fold(0.0, f64::max);
    let factor = bench.accelerator.timings_factor();
    let title = format!(
        "Rolling upgrade of three machines: **{all:.0} s** in total. Seconds per machine; `timings.factor` {factor}"
    );
    let columns = ["machine", "drain", "shutdown and firmware", "boot", "boot assessment"];
    let mut table = Table::new(&title, &columns);
    for (name, way) in ways {
        let span =
            |from: Option<f64>, to: Option<f64>| to.zip(from).map_or(0.0, |(to, from)| to - from);
        let away = span(way.down, way.up) - way.boot;
        let parts = [span(way.cordoned, way.down), away, way.boot, span(way.up, way.blessed)];
        table.row(&[vec![name], parts.map(|part| format!("{part:.1}")).to_vec()].concat());
    }
    let (bytes, seconds) = (recorded(&mut rig)?, IDLE.as_secs());
    let recorder =
        format!("\nThe flight recorder of an idle machine wrote {bytes} bytes in {seconds} s.\n");
    Ok(table.finish() + &recorder)
}

/// Requests the upgrade and polls until all machines have marked their boot as good.
fn follow(rig: &mut Rig, next: &NextVersion) -> anyhow::Result<BTreeMap<String, UpgradeTimeline>> {
    let (started, limit) = (Instant::now(), rig.cluster.scale_timeout(LIMIT));
    next.ask(rig)?;
    let mut ways = BTreeMap::<String, UpgradeTimeline>::new();
    while ways.len() < usize::from(COUNT) || ways.values().any(|way| way.blessed.is_none()) {
        ensure!(started.elapsed() < limit, "the upgrade timed out: {ways:?}");
        let at = started.elapsed().as_secs_f64();
        // The API server may be shutting down.
        let nodes = rig.list("/api/v1/nodes").unwrap_or_default();
        for machine in rig.list(MACHINES).unwrap_or_default() {
            let name = machine["metadata"]["name"].as_str().unwrap_or_default();
            let node = nodes.iter().find(|node| node["metadata"]["name"] == *name);
            let is_cordoned = node.is_some_and(|node| node["spec"]["unschedulable"] == true);
            note(ways.entry(name.to_owned()).or_default(), &machine, is_cordoned, next, at);
        }
        std::thread::park_timeout(LOOK);
    }
    Ok(ways)
}

fn note(
    way: &mut UpgradeTimeline,
    machine: &Value,
    is_cordoned: bool,
    next: &NextVersion,
    at: f64,
) {
    let os = &machine["status"]["os"];
    if is_cordoned {
        way.cordoned.get_or_insert(at);
    }
    if os["phase"] == "Booting" {
        way.down.get_or_insert(at);
    }
    if os["running"]["version"] == *next.version {
        way.up.get_or_insert(at);
        let phases = machine["status"]["phases"].as_array().into_iter().flatten();
        let took: u64 = phases.filter_map(|it| it["durationMilliseconds"].as_u64()).sum();
        way.boot = took as f64 / 1e3;
    }
    if blessed(machine) == Some(next.version.as_str()) {
        way.blessed.get_or_insert(at);
    }
}

/// Returns the bytes that an idle machine's flight recorder writes.
fn recorded(rig: &mut Rig) -> anyhow::Result<u64> {
    rig.apply(WATCHER)?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/watcher", POD_LIMIT])?;
    let bytes = |rig: &Rig| -> anyhow::Result<u64> {
        let script = "find /recorder -type f -exec cat {} + | wc -c";
        let said = rig.kubectl.run(&["exec", "watcher", "--", "sh", "-c", script])?;
        Ok(said.trim().parse()?)
    };
    let before = bytes(rig)?;
    // The idle period is the measurement.
    std::thread::sleep(IDLE);
    Ok(bytes(rig)?.saturating_sub(before))
}
