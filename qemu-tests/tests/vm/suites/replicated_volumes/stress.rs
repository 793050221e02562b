//! Stress tests for PostgreSQL on a replicated volume under continuous writes. No acknowledged write may be lost.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::links::{LinkEnd, LinkFault, Path, machine_name};
use podium_local_cluster::write_cache::Rng;
use podium_qemu_tests::postgres::{CLAIM, Database, POD};
use podium_qemu_tests::scenario::{Rig, blank, client_on, refused, snapshot_options};
use podium_qemu_tests::timing::print_time;
use serde_json::json;

use crate::suites::parameters;

/// A test step. It starts and ends with all machines running and all replicas in sync.
type StressStep = (&'static str, fn(&mut Rig, &Database) -> anyhow::Result<()>);

/// The NVMe/TCP port 4420, in the format of `/proc/net/tcp`.
const PORT_IN_HEX: &str = "1144";
/// Shutdown timeout for a machine with held I/O. Shutdown would hang if the I/O were not released.
const OFF_LIMIT: Duration = Duration::from_secs(120);

#[test]
fn a_database_under_strain() -> anyhow::Result<()> {
    let mut rig = Rig::thaw(&snapshot_options("replicated-strain")?, 3)?;
    tell(
        &mut rig,
        &[
            ("no pod reaches a copy", no_pod_reaches_a_copy),
            ("memory is short on both sides", memory_is_short),
            ("a machine shuts down while its gate holds", shutdown_while_a_gate_holds),
            ("the writer dies during a resync", the_writer_dies_during_a_resync),
        ],
    )
}

/// Volumes use separate disks here, so that a machine survives their failure.
#[test]
fn disks_break_under_a_database() -> anyhow::Result<()> {
    let mut options = ClusterOptions { machines: 3, ..blank("replicated-disks")? };
    options.edit_config = |config| {
        let machine = config.machine.get_or_insert_default();
        let disks = json!([{"name": "data", "disk": {"path": "/dev/vdb"}, "volumes": true}]);
        machine.disks = serde_json::from_value(disks).expect("a list of disks");
        machine.state.get_or_insert_default().disk = Some("/dev/vda".to_owned());
    };
    let mut rig = Rig::prepare(&options)?;
    for vm in rig.cluster.machines() {
        let file = vm.disk().with_file_name("data.raw");
        std::fs::File::create(&file)?.set_len(2 << 30)?;
        vm.hardware.data_disk = Some(file);
    }
    rig.cluster.power_on()?;
    rig.wait_ready()?;
    tell(
        &mut rig,
        &[("a copy's disk breaks", a_copys_disk_breaks), ("the writer's too", the_writers_breaks)],
    )
}

fn tell(rig: &mut Rig, parts: &[StressStep]) -> anyhow::Result<()> {
    let database = Database::start(rig).with_context(|| rig.cluster.consoles())?;
    let wanted = parameters::scenarios()?;
    for (name, part) in parts {
        if !wanted.is_empty() && !wanted.iter().any(|text| name.contains(text)) {
            continue;
        }
        let began = Instant::now();
        part(rig, &database).with_context(|| format!("{name}\n{}", rig.cluster.consoles()))?;
        println!("{name}: {:.0}s", began.elapsed().as_secs_f64());
    }
    Ok(())
}

/// Returns the primary, the secondary and the third machine.
fn roles(rig: &mut Rig, database: &Database) -> anyhow::Result<[u16; 3]> {
    let (copies, writer) = (rig.wait_for_copies(CLAIM)?.in_sync, database.serving(rig)?);
    let other = copies.into_iter().find(|it| *it != writer).context("there is one copy")?;
    Ok([writer, other, 3 - writer - other])
}

fn no_pod_reaches_a_copy(rig: &mut Rig, database: &Database) -> anyhow::Result<()> {
    let [writer, other, _] = roles(rig, database)?.map(machine_name);
    let host = client_on("host", &other).replace("spec:", "spec:\n  hostNetwork: true");
    rig.apply(&[host, client_on("near", &other), client_on("far", &writer)].join("---"))?;
    rig.wait_for_pods("default", &["host", "near", "far"])?;
    let sockets = rig.shell("default", "host", "cat /proc/net/tcp")?;
    let listens = sockets.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let (address, port) = fields.get(1)?.split_once(':')?;
        (port == PORT_IN_HEX && fields.get(3) == Some(&"0A")).then_some(address)
    });
    let address = u32::from_str_radix(listens.context("port 4420 has no listener")?, 16)?;
    let address = std::net::Ipv4Addr::from(address.to_le_bytes());
    ensure!(!address.is_unspecified(), "copies are offered at every address");
    // Without input, the command succeeds as soon as it connects.
    let script = format!(
        "ping -c 1 -W 10 {address} >/dev/null; if nc -w 3 {address} 4420 -e true; then echo open; else echo closed; fi"
    );
    for pod in ["near", "far"] {
        let said = rig.strict_shell("default", pod, &script)?;
        ensure!(said == "closed", "for the pod {pod}, {address}:4420 is {said}");
    }
    rig.kubectl.run(&["delete", "pods", "host", "near", "far", "--wait=false"]).map(drop)
}

/// Pods on both machines repeatedly exhaust memory until they are OOM-killed, while the database has dirty pages.
fn memory_is_short(rig: &mut Rig, database: &Database) -> anyhow::Result<()> {
    let [writer, other, _] = roles(rig, database)?;
    let hog = |(name, machine)| {
        let greedy = "[sh, -c, 'while true; do (tail /dev/zero); echo killed; done']";
        client_on(name, &machine_name(machine)).replace("[sleep, '1000000']", greedy)
    };
    rig.apply(&[("hog-a", writer), ("hog-b", other)].map(hog).join("---"))?;
    rig.until("both pods to run out of memory", |rig| {
        let script = "dd if=/dev/zero of=/data/ballast bs=1M count=24 conv=fsync; rm /data/ballast";
        rig.shell("default", POD, script)?;
        for pod in ["hog-a", "hog-b"] {
            let status = rig.field("default", &format!("pod/{pod}"), ".status")?;
            let was_ended = status.contains("OOMKilled") || status.contains("Evicted");
            ensure!(was_ended || rig.kubectl.run(&["logs", pod])?.contains("killed"), "{status}");
        }
        Ok(Some(()))
    })?;
    database.verify(rig)?;
    rig.kubectl.run(&["delete", "pods", "hog-a", "hog-b"])?;
    rig.wait_for_open_nodes()?;
    database.settle(rig).map(drop)
}

/// Without quorum the replica cannot be marked stale, so I/O stays held during the shutdown.
fn shutdown_while_a_gate_holds(rig: &mut Rig, database: &Database) -> anyhow::Result<()> {
    let [writer, other, third] = roles(rig, database)?;
    for machine in [other, third] {
        rig.cluster.machine(machine).pause()?;
    }
    let since = Instant::now();
    rig.throughout(Duration::from_secs(5), |_| {
        ensure!(database.acknowledged_since(since) == 0, "one copy alone has acknowledged");
        Ok(())
    })?;
    let pressed = Instant::now();
    ensure!(
        rig.cluster.machine(writer).shut_down(OFF_LIMIT)?,
        "the machine did not power off within {OFF_LIMIT:?}"
    );
    print_time(rig, "off", pressed);
    database.hang_up(writer);
    for machine in [other, third] {
        rig.cluster.machine(machine).resume()?;
    }
    database.verify(rig)?;
    rig.cluster.power_on()?;
    rig.wait_for_open_nodes()?;
    database.settle(rig).map(drop)
}

/// A partly synchronized replica must not be promoted. The resync completes when the primary returns.
fn the_writer_dies_during_a_resync(rig: &mut Rig, database: &Database) -> anyhow::Result<()> {
    let [writer, other, _] = roles(rig, database)?;
    let mut chance = Rng::new(rig.cluster.seed());
    rig.cluster.change_links(&LinkFault::Isolate(other))?;
    rig.wait_for_volume(CLAIM, "the copy to be stale", |it| it.in_sync == [writer])?;
    let write =
        "dd if=/dev/urandom of=/data/ballast bs=1M count=40 conv=fsync; md5sum /data/ballast";
    let sum = rig.until("the ballast", |rig| rig.strict_shell("default", POD, write).map(Some))?;
    // Each resync chunk takes a round trip, so the delay makes the resync long enough to observe.
    let path =
        Path { from: LinkEnd::Machine(writer), to: Some(LinkEnd::Machine(other)), one_way: true };
    rig.cluster.change_links(&LinkFault::Heal(None))?;
    let (delay, jitter) = (Duration::from_millis(150), Duration::ZERO);
    rig.cluster.change_links(&LinkFault::Delay { path, delay, jitter })?;
    rig.wait_for_volume(CLAIM, "the resync to begin", |it| it.syncing == [other])?;
    database.cut_power(rig, &[writer], &mut chance)?;
    let since = Instant::now();
    rig.cluster.change_links(&LinkFault::Heal(None))?;
    rig.wait_for_volume(CLAIM, "the volume to be closed", |it| it.told["state"] == "Closed")?;
    println!("{}", rig.podium_volumes(&[])?);
    println!("{}", refused(rig.podium_volumes(&["accept-loss", CLAIM]), "Nothing was changed")?);
    ensure!(database.acknowledged_since(since) == 0, "a stale copy was opened");
    rig.cluster.power_on()?;
    rig.wait_for_open_nodes()?;
    let back = database.settle(rig)?;
    if back != other {
        move_away(rig, database, back)?;
    }
    let found = rig.strict_shell("default", POD, "md5sum /data/ballast")?;
    ensure!(found == sum, "{sum} became {found}");
    Ok(())
}

/// Moves the database to another replica.
fn move_away(rig: &mut Rig, database: &Database, from: u16) -> anyhow::Result<()> {
    let (node, began) = (machine_name(from), Instant::now());
    rig.kubectl.run(&["cordon", &node])?;
    rig.kubectl.run(&["delete", "pod", POD])?;
    ensure!(database.verify(rig)? != from, "the database is still on {node}");
    print_time(rig, "a deleted pod serves elsewhere", began);
    rig.kubectl.run(&["uncordon", &node]).map(drop)
}

/// The third machine gets a replacement replica. A power cycle then repairs the failed disk.
fn a_copys_disk_breaks(rig: &mut Rig, database: &Database) -> anyhow::Result<()> {
    let [writer, other, third] = roles(rig, database)?;
    breaks(rig, database, other)?;
    ensure!(database.verify(rig)? == writer, "the database has moved");
    rig.wait_for_volume(CLAIM, "a copy on the third machine", |it| it.in_sync.contains(&third))?;
    rig.cluster.machine(other).cut_power()?;
    database.hang_up(other);
    rig.cluster.power_on()?;
    rig.wait_for_open_nodes()?;
    database.settle(rig).map(drop)
}

/// The database continues on the remote replica, which has all data when the primary's machine fails.
fn the_writers_breaks(rig: &mut Rig, database: &Database) -> anyhow::Result<()> {
    let [writer, ..] = roles(rig, database)?;
    breaks(rig, database, writer)?;
    database.verify(rig)?;
    database.cut_power(rig, &[writer], &mut Rng::new(rig.cluster.seed()))?;
    database.verify(rig).map(drop)
}

fn breaks(rig: &mut Rig, database: &Database, machine: u16) -> anyhow::Result<()> {
    rig.cluster.machine(machine).break_data_disk()?;
    let began = Instant::now();
    database.serving(rig)?;
    print_time(rig, "it is written to again", began);
    rig.wait_for_volume(CLAIM, "the copy to be stale", |it| !it.in_sync.contains(&machine))
        .map(drop)
}
