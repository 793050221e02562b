//! What else happens to PostgreSQL and its copies while the writer writes. Nothing that was acknowledged is ever missing.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::links::{LinkEnd, LinkFault, Path, machine_name};
use podium_local_cluster::write_cache::Rng;
use podium_qemu_tests::postgres::{CLAIM, Database, POD};
use podium_qemu_tests::scenario::{Rig, blank, client_on, frozen, refused};
use podium_qemu_tests::suite::print_time;
use serde_json::json;

/// A part of a story. It finds all machines on and all copies in sync, and leaves them so.
type StressStep = (&'static str, fn(&mut Rig, &Database) -> anyhow::Result<()>);

/// Where copies are offered, as `/proc/net/tcp` writes it: 4420.
const PORT_IN_HEX: &str = "1144";
/// A machine whose gate holds is off by then; without a release it never is.
const OFF_LIMIT: Duration = Duration::from_secs(120);

pub(crate) fn story() -> anyhow::Result<()> {
    let mut rig = Rig::thaw(&frozen("replicated-strain")?, 3)?;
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

/// Volumes lie on disks of their own here, so that a machine outlives its disk.
pub(crate) fn broken_disks() -> anyhow::Result<()> {
    let mut options = ClusterOptions { machines: 3, ..blank("replicated-disks")? };
    options.adjust = |config| {
        let machine = config.machine.get_or_insert_default();
        let disks = json!([{"name": "data", "disk": {"path": "/dev/vdb"}, "volumes": true}]);
        machine.disks = serde_json::from_value(disks).expect("a list of disks");
        machine.state.get_or_insert_default().disk = Some("/dev/vda".to_owned());
    };
    let mut rig = Rig::prepare(&options)?;
    for vm in rig.cluster.machines() {
        let file = vm.disk().with_file_name("data.raw");
        std::fs::File::create(&file)?.set_len(2 << 30)?;
        vm.board.data_disk = Some(file);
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
    let wanted = std::env::var("PODIUM_SCENARIOS").unwrap_or_default();
    for (name, part) in parts.iter().filter(|it| wanted.split(',').any(|text| it.0.contains(text)))
    {
        let began = Instant::now();
        part(rig, &database).with_context(|| format!("{name}\n{}", rig.cluster.consoles()))?;
        println!("{name}: {:.0}s", began.elapsed().as_secs_f64());
    }
    Ok(())
}

/// The machine that writes, the one with the other copy, and the third.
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
    let address = u32::from_str_radix(listens.context("nobody listens at 4420")?, 16)?;
    let address = std::net::Ipv4Addr::from(address.to_le_bytes());
    ensure!(!address.is_unspecified(), "copies are offered at every address");
    // Without input it ends well as soon as it is connected.
    let script = format!(
        "ping -c 1 -W 10 {address} >/dev/null; if nc -w 3 {address} 4420 -e true; then echo open; else echo closed; fi"
    );
    for pod in ["near", "far"] {
        let said = rig.strict_shell("default", pod, &script)?;
        ensure!(said == "closed", "for the pod {pod}, {address}:4420 is {said}");
    }
    rig.kubectl.run(&["delete", "pods", "host", "near", "far", "--wait=false"]).map(drop)
}

/// On both machines a pod takes all memory until it is killed, again and again, while the database's pod has dirty pages to write.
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

/// Without the other two there is no store that could say that the copy is stale, so the gate goes on holding.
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
    ensure!(rig.cluster.machine(writer).shut_down(OFF_LIMIT)?, "it is not off after {OFF_LIMIT:?}");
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

/// The half-made copy is not opened. When the writer is back it is finished, and then it has everything.
fn the_writer_dies_during_a_resync(rig: &mut Rig, database: &Database) -> anyhow::Result<()> {
    let [writer, other, _] = roles(rig, database)?;
    let mut chance = Rng::new(rig.cluster.seed());
    rig.cluster.change_links(&LinkFault::Isolate(other))?;
    rig.wait_for_volume(CLAIM, "the copy to be stale", |it| it.in_sync == [writer])?;
    let write =
        "dd if=/dev/urandom of=/data/ballast bs=1M count=40 conv=fsync; md5sum /data/ballast";
    let sum = rig.until("the ballast", |rig| rig.strict_shell("default", POD, write).map(Some))?;
    // Each piece of the resync takes a round trip, so it lasts until it is seen.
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

/// Has the database read from another copy.
fn move_away(rig: &mut Rig, database: &Database, from: u16) -> anyhow::Result<()> {
    let (node, began) = (machine_name(from), Instant::now());
    rig.kubectl.run(&["cordon", &node])?;
    rig.kubectl.run(&["delete", "pod", POD])?;
    ensure!(database.verify(rig)? != from, "it is still on {node}");
    print_time(rig, "a deleted pod serves elsewhere", began);
    rig.kubectl.run(&["uncordon", &node]).map(drop)
}

/// The third machine gets a copy in its place. The broken one is switched off and on, which mends its disk.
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

/// It goes on with the other copy alone, and that has everything when the machine is gone.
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
