//! Shared volumes: `ReadWriteMany` and `ReadOnlyMany` claims of the class `replicated`.

mod long;
mod writers;

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::OsImage;
use podium_local_cluster::links::{LinkEnd, LinkFault, machine_name, parse_machine};
use podium_local_cluster::write_cache::Rng;
use podium_qemu_tests::postgres::Database;
use podium_qemu_tests::scenario::volumes::claim;
use podium_qemu_tests::scenario::{Rig, client_on, image};
use podium_qemu_tests::timing;
use podium_qemu_tests::versions::NextVersion;
use serde_json::Value;

use writers::{CLAIM, Writers};

const ALL: [u16; 3] = [0, 1, 2];

/// Builds a `ReadWriteMany` claim. `more` is as for [`claim`].
fn shared_claim(name: &str, class: &str, size: &str, more: &str) -> String {
    claim(name, class, size, more).replace("ReadWriteOnce", "ReadWriteMany")
}

/// Returns the `spec.export` of a claim's volume.
fn read_export(rig: &mut Rig, claim: &str) -> anyhow::Result<Value> {
    let volumes = rig.list("/apis/podium.dev/v1/replicatedvolumes")?;
    let volume = volumes.iter().find(|it| it["spec"]["claim"] == format!("default/{claim}"));
    Ok(volume.context("the claim has no volume")?["spec"]["export"].clone())
}

/// Waits until the volume is redundant, and returns its server and the machine without a replica.
fn find_roles(rig: &mut Rig) -> anyhow::Result<(u16, u16)> {
    let replicas = rig.wait_for_copies(CLAIM)?.in_sync;
    let export = read_export(rig, CLAIM)?;
    let server = parse_machine(export["server"]["nodeName"].as_str().context("no server")?)?;
    let other = ALL.into_iter().find(|machine| !replicas.contains(machine));
    Ok((server, other.context("all machines have a replica")?))
}

fn without(machine: u16) -> Vec<u16> {
    ALL.into_iter().filter(|other| *other != machine).collect()
}

fn start(options: &ClusterOptions) -> anyhow::Result<(Rig, Writers)> {
    let mut rig = Rig::boot(options)?;
    rig.until("the class", |rig| rig.kubectl.run(&["get", "sc", "replicated"]).map(Some))?;
    rig.apply(&shared_claim(CLAIM, "replicated", "64Mi", ""))?;
    let writers = Writers::start(&mut rig).with_context(|| rig.cluster.consoles())?;
    Ok((rig, writers))
}

#[test]
fn writers_survive_power_losses_and_an_upgrade() -> anyhow::Result<()> {
    let options = ClusterOptions {
        machines: 3,
        registry: true,
        edit_config: Database::machines("vm-shared-power")?.edit_config,
        ..crate::boot_slots::options("vm-shared-power")?
    };
    let (mut rig, mut writers) = start(&options)?;
    lose_power_and_upgrade(&mut rig, &mut writers).with_context(|| rig.cluster.consoles())
}

fn lose_power_and_upgrade(rig: &mut Rig, writers: &mut Writers) -> anyhow::Result<()> {
    let (server, _) = find_roles(rig)?;
    cut_power(rig, writers, server, "the server")?;
    let (_, client) = find_roles(rig)?;
    cut_power(rig, writers, client, "a client")?;

    let image = OsImage::open(&image()?)?;
    rig.wait_blessed(&image.version()?.to_string())?;
    let next = NextVersion::after(&image)?;
    next.upload(rig, 0)?;
    next.ask(rig)?;
    let status = rig.follow_upgrade(Duration::from_secs(2400), |rig, step| {
        // A reboot ends a writer, whose log has its errors and acknowledgements.
        if step.contains(" gets ") || step.contains("pods leave ") {
            writers.collect_reachable(rig)?;
        }
        Ok(())
    })?;
    ensure!(status["failed"].is_null(), "{status}");
    writers.wait_for_progress(rig, &ALL)?;
    writers.verify(rig, 0)
}

fn cut_power(rig: &mut Rig, writers: &mut Writers, lost: u16, role: &str) -> anyhow::Result<()> {
    let survivors = without(lost);
    writers.wait_for_progress(rig, &ALL)?;
    let mut chance = Rng::new(rig.cluster.seed());
    let began = Instant::now();
    rig.cut_power_amid_writes(&[lost], &mut chance)?;
    writers.wait_for_progress(rig, &survivors)?;
    let pause = writers.measure_longest_pause(rig, &survivors, began.elapsed())?;
    timing::print_span(rig, &format!("power loss of {role}: writes pause"), pause);
    writers.verify(rig, survivors[0])?;
    rig.cluster.power_on()?;
    rig.wait_for_open_nodes()?;
    writers.wait_for_progress(rig, &ALL)?;
    writers.verify(rig, lost)
}

#[test]
fn locks_survive_a_failover_and_end_with_their_lease() -> anyhow::Result<()> {
    let (mut rig, mut writers) = start(&Database::machines("vm-shared-locks")?)?;
    pause_and_cut_off(&mut rig, &mut writers).with_context(|| rig.cluster.consoles())
}

/// Three pods compete for one lock, which each keeps until it fails.
fn pause_and_cut_off(rig: &mut Rig, writers: &mut Writers) -> anyhow::Result<()> {
    let (server, client) = find_roles(rig)?;
    let secondary = 3 - server - client;
    writers::start_holder(rig, "first", client)?;
    writers::wait_for_holder(rig, "first")?;
    writers::start_holder(rig, "second", secondary)?;

    // The writer on the paused machine runs again before that machine knows of its successor.
    rig.cluster.machine(server).pause()?;
    writers.wait_for_progress(rig, &without(server))?;
    writers::wait_for_holder(rig, "first")?;
    ensure!(writers::count_held(rig, "second")? == 0, "the failover has released a lock");
    rig.cluster.machine(server).resume()?;
    rig.wait_for_open_nodes()?;
    writers.restart_after_lost_lock(rig, server)?;
    writers.verify(rig, server)?;

    rig.cluster.machine(client).pause()?;
    writers::wait_for_holder(rig, "second")?;
    rig.cluster.machine(client).resume()?;
    rig.wait_for_open_nodes()?;
    writers::wait_for_lost_lock(rig, "first")?;
    writers.restart_after_lost_lock(rig, client)?;

    // The holder is on the server's machine now, which learns nothing while it is cut off.
    ensure!(find_roles(rig)?.0 == secondary, "the server has moved again");
    writers::start_holder(rig, "third", client)?;
    writers.wait_for_progress(rig, &ALL)?;
    rig.cluster.change_links(&LinkFault::Partition(vec![vec![LinkEnd::Machine(secondary)]]))?;
    writers::wait_for_holder(rig, "third")?;
    rig.cluster.change_links(&LinkFault::Heal(None))?;
    rig.wait_for_open_nodes()?;
    writers::wait_for_lost_lock(rig, "second")?;
    writers.restart_after_lost_lock(rig, secondary)?;
    writers.verify(rig, secondary)?;
    writers::verify_holders(rig, &["first", "second", "third"])?;
    only_nodes_with_pods_reach_the_export(rig)
}

fn only_nodes_with_pods_reach_the_export(rig: &mut Rig) -> anyhow::Result<()> {
    let (server, client) = find_roles(rig)?;
    let export = read_export(rig, CLAIM)?;
    let port = export["port"].as_u64().context("no port")?;
    let mut targets = vec![format!("169.254.{}.{} 2049", port >> 8, port & 255)];
    for node in export["clients"].as_array().context("no clients")? {
        targets.push(format!("{} {port}", node["address"].as_str().context("no address")?));
    }
    let probe: String = targets
        .iter()
        .map(|target| format!("if nc -w 3 {target} -e true; then echo {target}; fi; "))
        .collect();
    let mut pods = Vec::new();
    for machine in [server, client].map(machine_name) {
        let (plain, on_host) = (format!("plain-{machine}"), format!("host-{machine}"));
        rig.apply(&client_on(&plain, &machine))?;
        rig.apply(&client_on(&on_host, &machine).replace("spec:", "spec:\n  hostNetwork: true"))?;
        pods.extend([plain, on_host]);
    }
    for pod in &pods {
        rig.wait_for_pods("default", &[pod])?;
        let open = rig.strict_shell("default", pod, &probe)?;
        ensure!(open.is_empty(), "the pod {pod} reaches {open}");
    }
    // A node without the claim's pods has no rule that would stop the pods in its own network.
    let name = machine_name(client);
    rig.kubectl.run(&["delete", "pods", "first", "third"])?;
    rig.kubectl.run(&["label", "node", &name, "writes=no"])?;
    rig.until("the node to leave the clients", |rig| {
        let clients = read_export(rig, CLAIM)?["clients"].to_string();
        Ok((!clients.contains(&format!("\"{name}\""))).then_some(()))
    })?;
    let open = rig.strict_shell("default", &format!("host-{name}"), &probe)?;
    ensure!(open.is_empty(), "a node without pods of the claim reaches {open}");
    Ok(())
}
