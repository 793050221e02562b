//! Benchmarks of `replicated` volumes against `local` and DRBD on the same machines: fsync latency, sequential throughput and idle
//! overhead.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::links::machine_name;
use podium_qemu_tests::scenario::{Rig, blank, client_on};

use super::{claim, drbd, pod};

const MIB: u32 = 32;
const SIZE: &str = "128Mi";
const SYNCS: u32 = 100;
/// Enough idle volumes to distinguish their overhead from background noise.
const IDLE: [&str; 8] = ["v0", "v1", "v2", "v3", "v4", "v5", "v6", "v7"];
/// Duration of the CPU measurement.
const WATCH: Duration = Duration::from_secs(15);

/// Script that prints the used memory without caches in KiB, the busy CPU ticks, and the uptime.
const PROBE_SCRIPT: &str = r"
awk '/^(AnonPages|SUnreclaim|KernelStack|PageTables|Percpu|VmallocUsed):/ {sum += $2} END {print sum}' /proc/meminfo
awk '/^cpu / {print $2 + $3 + $4 + $7 + $8}' /proc/stat
cut -d ' ' -f 1 /proc/uptime
";

#[test]
fn replicated_volume_overhead() -> anyhow::Result<()> {
    let mut options =
        ClusterOptions { machines: 3, image: drbd::image()?, ..blank("replicated-figures")? };
    options.edit_config =
        |config| config.machine.get_or_insert_default().modules.push(drbd::MODULE.to_owned());
    let mut rig = Rig::boot(&options)?;
    measure(&mut rig).with_context(|| rig.cluster.consoles())
}

fn measure(rig: &mut Rig) -> anyhow::Result<()> {
    // This places all replicas on the first two machines.
    rig.kubectl.run(&["cordon", &machine_name(2)])?;
    let here = format!("nodeSelector: {{kubernetes.io/hostname: {}}},", machine_name(0));
    let classes = ["local", "replicated"];
    let claims: String = classes.iter().map(|it| claim(it, it, SIZE, "")).collect();
    let probe = client_on("probe", &machine_name(1));
    rig.apply(&format!("{probe}{claims}{}", pod("bench", &classes, &here)))?;
    rig.wait_for_pods("default", &["bench", "probe"])?;
    rig.wait_for_copies("replicated")?;
    classes.iter().try_for_each(|class| under_load(rig, "bench", class))?;
    drbd::start(rig, SIZE)?;
    under_load(rig, drbd::PRIMARY, drbd::PRIMARY)?;
    drbd::check_and_stop(rig)?;
    // The baseline has a pod without volumes, so that the difference is only the volumes' overhead.
    rig.apply(&pod("empty", &[], &here))?;
    rig.wait_for_pods("default", &["empty"])?;
    let before = at_rest(rig)?;
    rig.kubectl.run(&["delete", "pod", "empty"])?;
    let claims: String = IDLE.iter().map(|it| claim(it, "replicated", "16Mi", "")).collect();
    rig.apply(&(claims + &pod("idle", &IDLE, &here)))?;
    rig.wait_for_pods("default", &["idle"])?;
    IDLE.iter().try_for_each(|it| rig.wait_for_copies(it).map(drop))?;
    for ((side, before), after) in ["writer", "copy"].iter().zip(before).zip(at_rest(rig)?) {
        let [mebibytes, percent] = [0, 1].map(|it| (after[it] - before[it]) / IDLE.len() as f64);
        println!(
            "an idle volume, on its {side}'s machine: {mebibytes:.2} MiB, {percent:.2} % of a core"
        );
    }
    Ok(())
}

/// Benchmarks the volume that the pod mounts at this directory.
fn under_load(rig: &Rig, pod: &str, folder: &str) -> anyhow::Result<()> {
    let (file, time) = (format!("/{folder}/file"), |command: String| seconds(rig, pod, &command));
    let writes = time(format!("dd if=/dev/zero of={file} bs=1M count={MIB} conv=fsync"))?;
    let reads = time(format!("dd if={file} of=/dev/null bs=1M iflag=direct"))?;
    let each = |how| {
        let one = format!("dd if=/dev/zero of={file} bs=4k count=1 conv={how}");
        time(format!("for n in `seq {SYNCS}`; do {one}; done"))
    };
    let fsync = (each("notrunc,fsync")? - each("notrunc")?) * 1e3 / f64::from(SYNCS);
    let [writes, reads] = [writes, reads].map(|it| f64::from(MIB) / it);
    println!("{folder}: fsync {fsync:.1} ms, writes {writes:.1} MiB/s, reads {reads:.1} MiB/s");
    Ok(())
}

/// Times a command by the guest clock.
fn seconds(rig: &Rig, pod: &str, command: &str) -> anyhow::Result<f64> {
    let script = format!(
        "read a x < /proc/uptime; {command} 2>/dev/null; read b x < /proc/uptime; echo $a $b"
    );
    let said = rig.strict_shell("default", pod, &script)?;
    let (began, ended) = said.split_once(' ').context("two times")?;
    Ok(ended.parse::<f64>()? - began.parse::<f64>()?)
}

/// Returns the used MiB and the percent of one core, on the primary and on the secondary.
fn at_rest(rig: &Rig) -> anyhow::Result<[[f64; 2]; 2]> {
    let script = format!("{PROBE_SCRIPT}sleep {}{PROBE_SCRIPT}", WATCH.as_secs());
    let watch = |pod| -> anyhow::Result<[f64; 2]> {
        let said = rig.shell("default", pod, &script)?;
        let numbers = said.split_whitespace().map(str::parse).collect::<Result<Vec<f64>, _>>()?;
        ensure!(numbers.len() == 6, "{said}");
        // A tick is a hundredth of a second.
        Ok([numbers[3] / 1024.0, (numbers[4] - numbers[1]) / (numbers[5] - numbers[2])])
    };
    Ok([watch("bench")?, watch("probe")?])
}
