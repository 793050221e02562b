//! Black-box consistency test of the API, under machine faults, controller batches and membership changes.
//!
//! Register clients check linearizability on every machine. A reflector checks that a watch misses nothing, wherever it breaks.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use podium_client::https::HttpsClient;
use podium_local_cluster::fault::Fault;
use podium_local_cluster::links::{LinkEnd, LinkFault, machine_name, parse_machine};
use podium_qemu_tests::linearizability;
use podium_qemu_tests::register_clients::{Clients, LoadProfile};
use podium_qemu_tests::scenario::{Rig, WAIT_TIMEOUT, native_options};
use serde_json::Value;

const ALL: [u16; 4] = [0, 1, 2, 3];
const PODS: &str = "/api/v1/namespaces/default/pods";
const BATCH: usize = 20;

/// A cache of the pods' resourceVersions that resumes its watch as client-go does.
struct Reflector {
    pods: BTreeMap<String, u64>,
    version: u64,
}

fn read_version(object: &Value) -> anyhow::Result<u64> {
    let version = object["metadata"]["resourceVersion"].as_str();
    Ok(version.with_context(|| format!("no resourceVersion in {object}"))?.parse()?)
}

impl Reflector {
    fn list(api: &HttpsClient) -> anyhow::Result<Self> {
        let list = api.get(PODS)?.json()?;
        let mut pods = BTreeMap::new();
        for pod in list["items"].as_array().context("no items")? {
            pods.insert(pod["metadata"]["name"].to_string(), read_version(pod)?);
        }
        Ok(Self { pods, version: read_version(&list)? })
    }

    /// Reads up to `count` events, and drops the connection.
    fn watch(&mut self, api: &HttpsClient, count: usize) -> anyhow::Result<()> {
        let path = format!("{PODS}?watch=1&timeoutSeconds=1&resourceVersion={}", self.version);
        let Ok(Ok(mut events)) = api.session().and_then(|session| session.watch(&path)) else {
            return Ok(());
        };
        for event in std::iter::from_fn(|| events.next_event().ok()?).take(count) {
            // A machine that started from a snapshot lacks the history, but another one has it.
            if event["type"] == "ERROR" {
                break;
            }
            let version = read_version(&event["object"])?;
            ensure!(version > self.version, "resourceVersion {version} follows {}", self.version);
            self.version = version;
            let name = event["object"]["metadata"]["name"].to_string();
            let previous = match event["type"] == "DELETED" {
                true => self.pods.remove(&name),
                false => self.pods.insert(name, version),
            };
            ensure!(
                previous.is_none() == (event["type"] == "ADDED"),
                "an event is missing before {event}"
            );
        }
        Ok(())
    }

    /// Watches on each machine in turn, until the cache equals a fresh list of `replicas` pods.
    fn catch_up(&mut self, rig: &mut Rig, replicas: usize) -> anyhow::Result<()> {
        rig.until("the reflector to equal a list", |rig| {
            for machine in ALL {
                if let Err(violation) = self.watch(&rig.cluster.api_of(machine)?, 7) {
                    return Ok(Some(Err(violation)));
                }
            }
            let listed = Self::list(&rig.cluster.api()?)?.pods;
            ensure!(listed == self.pods, "listed {listed:?}, watched {:?}", self.pods);
            Ok((listed.len() == replicas).then_some(Ok(())))
        })?
    }
}

/// The pods are never scheduled, so no later event would hide a lost one.
fn scale(rig: &mut Rig, replicas: usize) -> anyhow::Result<()> {
    let manifest = format!(
        "{{apiVersion: apps/v1, kind: ReplicaSet, metadata: {{name: batch}}, spec: {{replicas: {replicas}, \
         selector: {{matchLabels: {{app: batch}}}}, template: {{metadata: {{labels: {{app: batch}}}}, \
         spec: {{schedulerName: none, containers: [{{name: main, image: busybox}}]}}}}}}}}"
    );
    rig.until("the ReplicaSet to be written", |rig| rig.apply(&manifest).map(Some)).map(drop)
}

fn isolate(rig: &mut Rig, voter: u16, clients: &Clients) -> anyhow::Result<()> {
    let api = rig.cluster.api_of(voter)?;
    rig.cluster.inject(&Fault::Link(LinkFault::Partition(vec![vec![LinkEnd::Machine(voter)]])))?;
    rig.until("/readyz to fail", |_| Ok((api.get("/readyz")?.status == 500).then_some(())))?;
    clients.wait_for_writes(10, WAIT_TIMEOUT)?;
    ensure!(api.get(PODS)?.status == 503, "an isolated voter serves a consistent list");
    api.get(&format!("{PODS}?resourceVersion=0"))?.json()?;
    rig.cluster.inject(&Fault::Link(LinkFault::Heal(None)))
}

/// Makes a voter the only worker.
fn demote(rig: &mut Rig, voter: u16) -> anyhow::Result<()> {
    for machine in ALL {
        let voting = if machine == voter { "Denied" } else { "Preferred" };
        let patch = format!(r#"{{"spec": {{"voting": "{voting}"}}}}"#);
        let command = ["patch", "machine", &machine_name(machine), "--type=merge", "-p", &patch];
        rig.until("the Machine to be patched", |rig| rig.kubectl.run(&command).map(Some))?;
    }
    rig.wait_for_voters(&ALL.into_iter().filter(|machine| *machine != voter).collect::<Vec<_>>())
}

fn find_leader(rig: &mut Rig) -> anyhow::Result<u16> {
    rig.until("a leader", |rig| {
        let report = rig.cluster.api()?.get(podium_init::recovery::PATH)?.json()?;
        report["leader"].as_str().map(parse_machine).transpose()
    })
}

fn run(name: &str, rounds: usize) -> anyhow::Result<()> {
    let rig = &mut Rig::boot(&native_options(name, 4)?)?;
    let mut reflector = Reflector::list(&rig.cluster.api()?)?;
    let clients = Clients::start(
        &mut rig.cluster,
        &ALL,
        LoadProfile { writers: 1, readers: 1, registers: 3 },
    )?;
    // Other tests share the host.
    clients.pace();
    for round in 0..rounds {
        let leader = find_leader(rig)?;
        let replicas = BATCH * (1 + round % 4);
        scale(rig, replicas)?;
        match round % 3 {
            0 => rig.cluster.inject(&Fault::Reset(leader))?,
            1 => isolate(rig, leader, &clients)?,
            _ => demote(rig, leader)?,
        }
        rig.wait_for_answers(&ALL)?;
        clients.wait_for_writes(10, WAIT_TIMEOUT)?;
        reflector.catch_up(rig, replicas).with_context(|| format!("round {round}"))?;
    }
    Ok(linearizability::check(&clients.stop()?)?)
}

mod native {
    #[test]
    fn reads_and_watches_stay_consistent_under_faults() -> anyhow::Result<()> {
        super::run("native-consistency", 3)
    }

    mod long {
        #[test]
        fn reads_and_watches_stay_consistent_under_many_faults() -> anyhow::Result<()> {
            super::super::run("native-consistency-long", 24)
        }
    }
}
