//! fio and pgbench on both built-in volume classes in QEMU, beside a hostPath on the same disk and the rate of the network.

pub(crate) mod shared;

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context as _, ensure};
use podium_local_cluster::debian;
use podium_local_cluster::registry::content;
use podium_qemu_tests::postgres::{Database, Pgbench};
use podium_qemu_tests::scenario::Rig;
use podium_qemu_tests::scenario::volumes::{Background, StalledBackup, claim, tune_for_storage};
use serde_json::Value;

use super::Bench;
use super::statistics::{Table, spread};

/// Many short rounds, so that a change of the host's load affects all targets alike.
const ROUNDS: usize = 9;
/// Each of these rounds needs a new backup, because only the first write to a chunk is copied.
const SNAPSHOT_ROUNDS: usize = 3;
const TARGETS: Targets = ["hostpath", "local", "replicated"];
/// A pod on each machine, in the host's network.
const PODS: [&str; 2] = ["fio", "secondary"];
/// The port of the database on each target.
const DATABASE_PORTS: [u16; 3] = [5432, 5433, 5434];
const PGBENCH: &str = "pgbench, transactions per second";

const OVERWRITE: &str = "--direct=1 --rw=randwrite --bs=4k --fdatasync=1 --offset=64m --size=32m";
const APPEND: &str =
    "--rw=write --bs=4k --fsync=1 --size=32m --fallocate=none --create_on_open=1 --unlink=1";
/// The label, the file, the section of fio's report, and the options of each workload. Those that share a file write to separate parts.
const WORKLOADS: [(&str, &str, &str, &str); 4] = [
    ("4 KiB synced overwrites per second", "file", "write", OVERWRITE),
    ("4 KiB synced appends per second", "log", "write", APPEND),
    (
        "sequential writes, MiB/s",
        "file",
        "write",
        "--direct=1 --rw=write --bs=1m --size=64m --end_fsync=1",
    ),
    ("sequential reads, MiB/s", "file", "read", "--direct=1 --rw=read --bs=1m --size=64m"),
];

/// fio and its libraries.
const PACKAGES: &str = "fio libacl1 libaio1 libargon2-1 libblkid1 libboost-iostreams1.74.0 libboost-thread1.74.0 libbz2-1.0 libc6 \
    libcom-err2 libcryptsetup12 libdaxctl1 libdevmapper1.02.1 libffi8 libfmt9 libgcc-s1 libgfapi0 libgfrpc0 libgfxdr0 libglusterfs0 \
    libgmp10 libgnutls30 libgssapi-krb5-2 libhogweed6 libibverbs1 libicu72 libidn2-0 libjson-c5 libk5crypto3 libkeyutils1 libkmod2 \
    libkrb5-3 libkrb5support0 liblzma5 libnbd0 libndctl6 libnettle8 libnl-3-200 libnl-route-3-200 libnuma1 libp11-kit0 libpcre2-8-0 \
    libpmem1 libpmemblk1 librados2 librbd1 librdmacm1 libselinux1 libssl3 libstdc++6 libtasn1-6 libtirpc3 libudev1 \
    libunistring2 libuuid1 libxml2 libzstd1 zlib1g";

/// The directories under test. The first is the peer of the others.
type Targets = [&'static str; 3];
/// The operations per second in each round, by workload label and target.
type Rates = BTreeMap<(&'static str, &'static str), Vec<f64>>;

pub(crate) fn measure(bench: &mut Bench) -> anyhow::Result<String> {
    let mut options = tune_for_storage(bench.options("bench-volumes", 1)?.with_workers(1));
    // Replication is measured at the default MTU.
    options.machine = None;
    let rig = &mut Rig::boot(&options)?;
    prepare_targets(rig)?;
    let network = measure_network(rig)?;
    let mut rates = Rates::new();
    for round in 0..ROUNDS {
        run_round(rig, round, "--time_based", &mut rates)?;
    }
    let costs = measure_costs(rig)?;
    let snapshot_rates = measure_with_snapshots(bench, rig)?;
    measure_databases(rig, &mut rates)?;
    let with_snapshots = format_table("With a snapshot of both volumes", TARGETS, &snapshot_rates);
    Ok(format_table("Without a snapshot", TARGETS, &rates) + &network + &costs + &with_snapshots)
}

/// Counts what the machines' disks receive for each synced write, including the idle cluster's own writes.
fn measure_costs(rig: &Rig) -> anyhow::Result<String> {
    const OPERATIONS: u32 = 2000;
    let read_counters = |pod| -> anyhow::Result<[f64; 2]> {
        let script = "awk '$3 == \"vda\" {print $19, $10 / 2}' OFMT=%.0f /proc/diskstats";
        let counters = rig.strict_shell("default", pod, script)?;
        let (flushes, kib) = counters.split_once(' ').context("two counters")?;
        Ok([flushes.parse()?, kib.parse()?])
    };
    let columns = ["flushes; KiB", "hostpath", "local", "primary", "secondary"];
    let mut table = Table::new("At the machine's disk, per operation", &columns);
    for (label, file, options) in [("overwrite", "file", OVERWRITE), ("append", "log", APPEND)] {
        let mut cells = vec![format!("4 KiB synced {label}")];
        for target in TARGETS {
            let pods = if target == "replicated" { &PODS[..] } else { &PODS[..1] };
            rig.strict_shell("default", "fio", "sync")?;
            let before =
                pods.iter().map(|pod| read_counters(pod)).collect::<anyhow::Result<Vec<_>>>()?;
            let job = format!(
                "fio --thread --name=cost --filename=/{target}/{file} {options} --number_ios={OPERATIONS}"
            );
            rig.strict_shell("default", "fio", &job)?;
            for (pod, before) in pods.iter().zip(before) {
                let after = read_counters(pod)?;
                let [flushes, kib] =
                    [0, 1].map(|index| (after[index] - before[index]) / f64::from(OPERATIONS));
                cells.push(format!("{flushes:.2}; {kib:.1}"));
            }
        }
        table.row(&cells);
    }
    Ok(table.finish())
}

/// Measures plain TCP from the primary's machine to the secondary's.
fn measure_network(rig: &mut Rig) -> anyhow::Result<String> {
    let address = rig.field("default", "pod/secondary", ".status.hostIP")?;
    let mut table = Table::new("The network", &["min / **median** / max", "TCP"]);
    let common = "fio --output-format=json --thread --name=tcp --ioengine=net --port=8765";
    // As a listener, fio can close the connection before it has read everything.
    for (label, options, server) in [
        (
            "4 KiB round trips per second",
            "--bs=4k --size=4m --pingpong=1 --nodelay=1",
            "dd bs=4k iflag=fullblock status=none",
        ),
        ("one stream, MiB/s", "--bs=1m --size=64m", "dd of=/dev/null bs=1M status=none"),
    ] {
        let listen = format!("nc -l -p 8765 -e {server}");
        let job = format!("{common} {options}");
        let mut rates = Vec::new();
        for _ in 0..SNAPSHOT_ROUNDS {
            let mut server = Background(
                rig.kubectl.command(&["exec", "secondary", "--", "sh", "-c", &listen]).spawn()?,
            );
            rig.until("the listener", |rig| {
                rig.strict_shell("default", "secondary", "netstat -ltn | grep :8765").map(Some)
            })?;
            let output = rig.strict_shell(
                "default",
                "fio",
                &format!("{job} --hostname={address} --rw=write"),
            )?;
            rates.push(read_rate(&output, 0, "write")?);
            server.0.wait()?;
        }
        table.row(&[label.to_owned(), spread(&rates, 0)]);
    }
    Ok(table.finish())
}

/// Runs pgbench from the host against a PostgreSQL server on each target.
fn measure_databases(rig: &mut Rig, rates: &mut Rates) -> anyhow::Result<()> {
    Database::push_image(rig)?;
    let mut servers = Vec::new();
    for (target, port) in TARGETS.into_iter().zip(DATABASE_PORTS) {
        rig.strict_shell("default", "fio", &format!("chmod 777 /{target}"))?;
        let volume = match target {
            "hostpath" => "hostPath: {path: /var/lib/bench}".to_owned(),
            claim => format!("persistentVolumeClaim: {{claimName: {claim}}}"),
        };
        let manifest = include_str!("volumes_database.yaml").replace("TARGET", target);
        rig.apply(&manifest.replace("PORT", &port.to_string()).replace("VOLUME", &volume))?;
        rig.wait_for_pods("default", &[target])?;
        let server = rig.forward_port(0, port)?;
        rig.until("the database", |rig| Pgbench::initialize(rig, server).map(Some))?;
        servers.push((target, server));
    }
    for _ in 0..ROUNDS {
        for (target, server) in &servers {
            rates.entry((PGBENCH, target)).or_default().push(Pgbench::measure(rig, *server, 3)?);
        }
        servers.reverse();
    }
    verify_replicas(rig)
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

fn push_fio(rig: &mut Rig) -> anyhow::Result<()> {
    let cache = rig.cluster.layout().cache();
    let packages: Vec<&str> = PACKAGES.split_whitespace().collect();
    let tree = debian::unpack(&cache, "fio", &packages)?;
    let mut image = content::busybox_and_libraries(&cache, &tree)?;
    image.name = "library/fio";
    for path in ["usr/bin/fio", "usr/lib/x86_64-linux-gnu/ceph"] {
        image = image.with(path, &tree.join(path))?;
    }
    rig.cluster.registry().context("the rig has no registry")?.push(&image)
}

fn prepare_targets(rig: &mut Rig) -> anyhow::Result<()> {
    push_fio(rig)?;
    for class in ["local", "replicated"] {
        rig.apply(&claim(class, class, "512Mi", ""))?;
    }
    rig.apply(include_str!("volumes.yaml"))?;
    rig.wait_for_pods("default", &PODS)?;
    fill_files(rig, TARGETS)?;
    verify_replicas(rig)
}

fn fill_files(rig: &Rig, targets: Targets) -> anyhow::Result<()> {
    let jobs = targets
        .map(|target| format!("--name={target} --stonewall --filename=/{target}/file"))
        .join(" ");
    let fill =
        format!("fio --thread --direct=1 --rw=write --bs=1m --size=96m --end_fsync=1 {jobs}; sync");
    rig.strict_shell("default", "fio", &fill).map(drop)
}

fn run_round(rig: &Rig, round: usize, flags: &str, rates: &mut Rates) -> anyhow::Result<()> {
    run_workloads(rig, TARGETS, round, flags, rates)?;
    verify_replicas(rig)
}

/// Runs each workload on each target for up to a second. Odd rounds reverse the order of the targets.
fn run_workloads(
    rig: &Rig,
    mut targets: Targets,
    round: usize,
    flags: &str,
    rates: &mut Rates,
) -> anyhow::Result<()> {
    if round % 2 == 1 {
        targets.reverse();
    }
    let jobs = WORKLOADS.iter().flat_map(|workload| targets.map(|target| (*workload, target)));
    let mut command =
        format!("fio --output-format=json --thread --disk_util=0 --runtime=1 {flags}");
    for ((_, file, _, options), target) in jobs.clone() {
        command += &format!(" --name={target} --stonewall --filename=/{target}/{file} {options}");
    }
    let output = rig.strict_shell("default", "fio", &command)?;
    for (index, ((label, _, section, _), target)) in jobs.enumerate() {
        rates.entry((label, target)).or_default().push(read_rate(&output, index, section)?);
    }
    Ok(())
}

/// Reads the operations per second of one job from fio's report.
fn read_rate(output: &str, job: usize, section: &str) -> anyhow::Result<f64> {
    let report: Value = serde_json::from_str(output).with_context(|| output.to_owned())?;
    report["jobs"][job][section]["iops"].as_f64().context("fio reports no rate")
}

/// A volume that has lost a replica would be faster.
fn verify_replicas(rig: &Rig) -> anyhow::Result<()> {
    let in_sync = rig.field("default", "replicatedvolumes", ".items[*].status.inSync[*]")?;
    ensure!(in_sync.split(' ').count() == 2, "expected two replicas in sync, found {in_sync:?}");
    Ok(())
}

fn format_table(title: &str, targets: Targets, rates: &Rates) -> String {
    let [peer, second, third] = targets;
    let ratios = [second, third].map(|target| format!("{target} ÷ {peer}"));
    let mut table = Table::new(title, &["min / **median** / max", peer, &ratios[0], &ratios[1]]);
    for label in WORKLOADS.map(|(label, ..)| label).into_iter().chain([PGBENCH]) {
        let Some(peer_rates) = rates.get(&(label, peer)) else { continue };
        let mut cells = vec![label.to_owned(), spread(peer_rates, 0)];
        for target in &targets[1..] {
            let pairs = rates[&(label, *target)].iter().zip(peer_rates);
            let ratios: Vec<f64> = pairs.map(|(rate, peer_rate)| rate / peer_rate).collect();
            cells.push(spread(&ratios, 2));
        }
        table.row(&cells);
    }
    table.finish()
}
