//! fio on both built-in volume classes in QEMU, with and without a snapshot, beside the guest's disk and a plain loop device.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context as _, ensure};
use podium_local_cluster::debian;
use podium_local_cluster::registry::content;
use podium_qemu_tests::scenario::volumes::{StalledBackup, claim, tune_for_storage};
use podium_qemu_tests::scenario::{Rig, client_on};
use serde_json::Value;

use super::Bench;
use super::statistics::{Table, median, spread};

/// Many short rounds, so that a change of the host's load affects all targets alike.
const ROUNDS: usize = 9;
/// Each of these rounds needs a new backup, because only the first write to a chunk is copied.
const SNAPSHOT_ROUNDS: usize = 3;
/// The directories under test.
const TARGETS: [&str; 4] = ["disk", "loop", "local", "replicated"];
/// A pod on each machine.
const PODS: [&str; 2] = ["fio", "secondary"];

/// The label, the section of fio's report, and the options of each workload. The two that write use separate parts of the file.
const WORKLOADS: [(&str, &str, &str); 3] = [
    (
        "4 KiB synced writes per second",
        "write",
        "--rw=randwrite --bs=4k --fdatasync=1 --offset=64m --size=32m",
    ),
    ("sequential writes, MiB/s", "write", "--rw=write --bs=1m --size=64m --end_fsync=1"),
    ("sequential reads, MiB/s", "read", "--rw=read --bs=1m --size=64m"),
];

/// fio, losetup and their libraries.
const PACKAGES: &str = "fio libacl1 libaio1 libargon2-1 libblkid1 libboost-iostreams1.74.0 libboost-thread1.74.0 libbz2-1.0 libc6 \
    libcom-err2 libcryptsetup12 libdaxctl1 libdevmapper1.02.1 libffi8 libfmt9 libgcc-s1 libgfapi0 libgfrpc0 libgfxdr0 libglusterfs0 \
    libgmp10 libgnutls30 libgssapi-krb5-2 libhogweed6 libibverbs1 libicu72 libidn2-0 libjson-c5 libk5crypto3 libkeyutils1 libkmod2 \
    libkrb5-3 libkrb5support0 liblzma5 libnbd0 libndctl6 libnettle8 libnl-3-200 libnl-route-3-200 libnuma1 libp11-kit0 libpcre2-8-0 \
    libpmem1 libpmemblk1 librados2 librbd1 librdmacm1 libselinux1 libsmartcols1 libssl3 libstdc++6 libtasn1-6 libtirpc3 libudev1 \
    libunistring2 libuuid1 libxml2 libzstd1 mount zlib1g";

/// Script that mounts a copy of the local volume on `/loop`, with the same loop device settings but without device-mapper.
const MOUNT_LOOP: &str = r#"
mknod /dev/volume b $(awk '$5 == "/local" {print $3}' /proc/self/mountinfo | tr : ' ')
fsfreeze --freeze /local
dd if=/dev/volume of=/disk/loop.img bs=4M iflag=direct oflag=direct conv=fsync
fsfreeze --unfreeze /local
device=$(/sbin/losetup --find)
test -e $device || mknod $device b $(tr : ' ' </sys/block/${device#/dev/}/dev)
/sbin/losetup --direct-io=on --sector-size 4096 $device /disk/loop.img
grep -qx 1 /sys/block/${device#/dev/}/loop/dio
mkdir /loop
mount -t ext4 -o noinit_itable $device /loop
"#;

/// The operations per second in each round, by workload label and target.
type Rates = BTreeMap<(&'static str, &'static str), Vec<f64>>;

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<String> {
    let mut options = tune_for_storage(bench.options("bench-volumes", 1)?.with_workers(1));
    // Replication is measured at the default MTU.
    options.machine = None;
    let rig = &mut Rig::boot(&options)?;
    prepare_targets(rig)?;
    let mut rates = Rates::new();
    for round in 0..ROUNDS {
        run_round(rig, round, "--time_based", &mut rates)?;
    }
    let table = format_table("Without a snapshot", &rates) + &measure_layer(rig)?;
    eprintln!("{table}");
    let snapshot_rates = measure_with_snapshots(bench, rig)?;
    Ok(table + &format_table("With a snapshot of both volumes", &snapshot_rates))
}

/// Compares `local` with `loop`. Rates vary too much to show a few percent, so one job alternates between them after every operation.
fn measure_layer(rig: &Rig) -> anyhow::Result<String> {
    let columns = ["min / **median** / max", "loop, µs", "local, µs", "local ÷ loop"];
    let mut table = Table::new("Median latency with and without device-mapper", &columns);
    for (label, options) in [
        ("4 KiB synced write", "--rw=randwrite --bs=4k --sync=dsync"),
        ("1 MiB write", "--rw=write --bs=1m"),
        ("1 MiB read", "--rw=read --bs=1m"),
    ] {
        let [mut loop_medians, mut local_medians, mut ratios] = [const { Vec::new() }; 3];
        for round in 0..ROUNDS {
            let files = ["/loop/file:/local/file", "/local/file:/loop/file"][round % 2];
            let script = format!(
                "cd /dev/shm; sync; fio --thread --direct=1 --runtime=2 --name=layer --filename={files} {options} \
                 --file_service_type=roundrobin --write_lat_log=layer >report; cut -d, -f2 layer_lat.1.log"
            );
            let mut latencies = [Vec::new(), Vec::new()];
            for (index, nanoseconds) in
                rig.strict_shell("default", "fio", &script)?.lines().enumerate()
            {
                latencies[(round + index) % 2].push(nanoseconds.trim().parse::<f64>()? / 1e3);
            }
            let [loop_median, local_median] = latencies.map(|values| median(&values));
            loop_medians.push(loop_median);
            local_medians.push(local_median);
            ratios.push(local_median / loop_median);
        }
        table.row(&[
            label.to_owned(),
            spread(&loop_medians, 0),
            spread(&local_medians, 0),
            spread(&ratios, 2),
        ]);
    }
    Ok(table.finish())
}

fn measure_with_snapshots(bench: &Bench, rig: &mut Rig) -> anyhow::Result<Rates> {
    let cli = bench.programs.join("podium");
    let key = rig.cluster.layout().cluster().join("backup.key").display().to_string();
    let mut create_key = Command::new(&cli);
    create_key.args(rig.podium_arguments(&["backup", "key", &key]));
    debian::run(create_key)?;
    let mut rates = Rates::new();
    for round in 0..SNAPSHOT_ROUNDS {
        let backup = StalledBackup::start(rig, &cli, &key)?;
        run_round(rig, round, "", &mut rates)?;
        let snapshots = rig.count_snapshot_devices(&PODS)?;
        ensure!(snapshots == 2, "the backup holds {snapshots} snapshots of two volumes");
        drop(backup);
        rig.until("the cancelled backup to release its snapshots", |rig| {
            Ok((rig.count_snapshot_devices(&PODS)? == 0).then_some(()))
        })?;
    }
    Ok(rates)
}

fn prepare_targets(rig: &mut Rig) -> anyhow::Result<()> {
    let cache = rig.cluster.layout().cache();
    let packages: Vec<&str> = PACKAGES.split_whitespace().collect();
    let tree = debian::unpack(&cache, "fio", &packages)?;
    let mut image = content::busybox_and_libraries(&cache, &tree)?;
    image.name = "library/fio";
    for path in ["usr/bin/fio", "sbin/losetup", "usr/lib/x86_64-linux-gnu/ceph"] {
        image = image.with(path, &tree.join(path))?;
    }
    rig.cluster.registry().context("the rig has no registry")?.push(&image)?;
    for class in ["local", "replicated"] {
        rig.apply(&claim(class, class, "256Mi", ""))?;
    }
    rig.apply(include_str!("volumes.yaml"))?;
    rig.apply(&client_on("secondary", "n2"))?;
    rig.wait_for_pods("default", &PODS)?;
    rig.strict_shell("default", "fio", MOUNT_LOOP)?;
    let jobs = TARGETS
        .map(|target| format!("--name={target} --stonewall --filename=/{target}/file"))
        .join(" ");
    let fill =
        format!("fio --thread --direct=1 --rw=write --bs=1m --size=96m --end_fsync=1 {jobs}; sync");
    rig.strict_shell("default", "fio", &fill)?;
    verify_replicas(rig)
}

/// Runs each workload on each target for up to a second. Odd rounds reverse the order of the targets.
fn run_round(rig: &Rig, round: usize, flags: &str, rates: &mut Rates) -> anyhow::Result<()> {
    let mut targets = TARGETS;
    if round % 2 == 1 {
        targets.reverse();
    }
    let jobs = WORKLOADS.iter().flat_map(|workload| targets.map(|target| (*workload, target)));
    let mut command =
        format!("fio --output-format=json --thread --direct=1 --disk_util=0 --runtime=1 {flags}");
    for ((_, _, options), target) in jobs.clone() {
        command += &format!(" --name={target} --stonewall --filename=/{target}/file {options}");
    }
    let output = rig.strict_shell("default", "fio", &command)?;
    let report: Value = serde_json::from_str(&output).context(output)?;
    for (index, ((label, section, _), target)) in jobs.enumerate() {
        let rate =
            report["jobs"][index][section]["iops"].as_f64().context("fio reports no rate")?;
        rates.entry((label, target)).or_default().push(rate);
    }
    verify_replicas(rig)
}

/// A volume that has lost a replica would be faster.
fn verify_replicas(rig: &Rig) -> anyhow::Result<()> {
    let in_sync = rig.field("default", "replicatedvolumes", ".items[*].status.inSync[*]")?;
    ensure!(in_sync.split(' ').count() == 2, "expected two replicas in sync, found {in_sync:?}");
    Ok(())
}

fn format_table(title: &str, rates: &Rates) -> String {
    let columns = [&["min / **median** / max"], &TARGETS[..], &["local ÷ loop"]].concat();
    let mut table = Table::new(title, &columns);
    for (label, ..) in WORKLOADS {
        let mut cells = vec![label.to_owned()];
        cells.extend(TARGETS.map(|target| spread(&rates[&(label, target)], 0)));
        let pairs = rates[&(label, "local")].iter().zip(&rates[&(label, "loop")]);
        let ratios: Vec<f64> = pairs.map(|(local, peer)| local / peer).collect();
        cells.push(spread(&ratios, 2));
        table.row(&cells);
    }
    table.finish()
}
