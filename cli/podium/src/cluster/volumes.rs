//! `podium volume`: lists PersistentVolumes, the placement and lag of their replicas, and the impact of losing each
//! machine.
//!
//! It reads only API objects, or the API server's report on one namespace. The submodules implement the commands that
//! change a volume.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use podium_client::exit::ExitReason;
use podium_types::k8s::api::core::v1::PersistentVolume;
use podium_types::k8s::jiff::Timestamp;
use podium_types::kinds::podium::replicated_volume::health::{ReplicaHealth, VolumeHealth};
use podium_types::kinds::podium::replicated_volume::{CopyOrder, ReplicatedVolume};
use podium_types::{Quantity, table, trash};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::namespace_report;
use super::objects::{Node, list_nodes};
use crate::connect::{Api, ClusterArgs};
use crate::output;

mod accept_loss;
pub(super) mod adopt;
pub(crate) mod copy;
mod discard_replica;
pub(super) mod new_storage;
mod persistent;
mod relocate;
mod repair;
pub(super) mod target;

pub(super) const VOLUMES: &str = "/apis/podium.dev/v1/replicatedvolumes";

/// Options of `podium volume`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    list: ListOptions,
}

#[derive(Debug, Args)]
struct ListOptions {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Show only the volumes of this namespace's claims.
    #[arg(long, short)]
    namespace: Option<String>,
    #[command(flatten)]
    all: super::AllNamespaces,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List persistent volumes, their replicas, and the impact of losing each machine.
    List(ListOptions),
    /// Copy files into or out of a claim, also while no pod runs.
    Cp(copy::Options),
    /// Move volumes to another machine, disk or class. Their pods stop during the copy.
    Move(relocate::Options),
    /// Check and repair a volume's file system when it is next mounted.
    Repair(repair::Options),
    /// Create a claim for a volume that is on a machine's disk, but that the cluster has forgotten.
    Adopt(adopt::Options),
    /// Destructive: erase one replica of a volume, and rebuild it from the others.
    DiscardReplica(discard_replica::Options),
    /// Destructive: recover an unavailable volume from a stale replica, discarding newer writes.
    AcceptLoss(accept_loss::Options),
}

pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    match &options.command {
        None => list(dir, &options.list),
        Some(Command::List(options)) => list(dir, options),
        Some(Command::Adopt(options)) => adopt::run(dir, options),
        Some(Command::Cp(options)) => copy::run(dir, options),
        Some(Command::Move(options)) => relocate::run(dir, options),
        Some(Command::Repair(options)) => repair::run(dir, options),
        Some(Command::DiscardReplica(options)) => discard_replica::run(dir, options),
        Some(Command::AcceptLoss(options)) => accept_loss::run(dir, options),
    }
}

/// Prints all volumes, or the report of one namespace if that is requested or the user lacks cluster-wide access.
fn list(dir: &Path, options: &ListOptions) -> anyhow::Result<()> {
    let api = options.cluster.api(dir)?;
    if options.namespace.is_none() {
        match State::read(&api) {
            Ok(state) => return print(&state, persistent::list(&api)?),
            Err(error) if ExitReason::of(&error) == ExitReason::Denied && !options.all.is_set() => {
            }
            Err(error) => return Err(error),
        }
    }
    let namespace = namespace_report::select_namespace(&api, options.namespace.as_deref());
    let report: NamespaceVolumes = namespace_report::read(&api, namespace, "volumes")?;
    let state = State { volumes: report.replicated_volumes, ready: report.ready_nodes };
    print(&state, persistent::describe(&api, report.persistent_volumes, Some(namespace))?)
}

fn print(state: &State, (persistent_volumes, table): (Value, String)) -> anyhow::Result<()> {
    let report = state.build_report();
    let result = json!({
        "volumes": report.volumes, "machines": report.machines, "persistentVolumes": persistent_volumes,
    });
    let heading = if report.volumes.is_empty() { "" } else { "\nReplicated volumes:\n" };
    output::print_result(&result, table + heading + &format_report(&report, Timestamp::now()))
}

/// The API server's report on the volumes of one namespace.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NamespaceVolumes {
    persistent_volumes: Vec<PersistentVolume>,
    replicated_volumes: Vec<ReplicatedVolume>,
    ready_nodes: BTreeSet<String>,
}

/// Replicated volumes and node readiness from the API.
struct State {
    volumes: Vec<ReplicatedVolume>,
    /// The nodes that are Ready.
    ready: BTreeSet<String>,
}

#[derive(Debug, Serialize)]
struct VolumeReport<'a> {
    volumes: Vec<Volume<'a>>,
    /// Failure impact for each Ready machine with an in-sync replica.
    machines: BTreeMap<&'a str, LossImpact<'a>>,
}

#[derive(Debug, Serialize)]
struct Volume<'a> {
    name: &'a str,
    claim: &'a str,
    bytes: u64,
    state: VolumeHealth,
    /// The desired number of replicas.
    wanted: u32,
    /// The primary.
    writer: Option<&'a str>,
    copies: Vec<Replica<'a>>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Replica<'a> {
    node: &'a str,
    /// Whether the replica's node is Ready.
    ready: bool,
    state: ReplicaHealth,
    /// When a stale replica was last in sync, if ever.
    stale_since: Option<Timestamp>,
    /// Bytes left to resynchronize, if the primary has reported them.
    behind_bytes: Option<u64>,
    /// Whether an unfinished resync left a mix of old and new blocks.
    mixed: bool,
    message: &'a str,
}

/// The PVCs affected if a machine failed now.
#[derive(Debug, Default, Serialize)]
struct LossImpact<'a> {
    /// Volumes that would become unavailable.
    closes: Vec<&'a str>,
    /// Volumes whose pods would fail over.
    moves: Vec<&'a str>,
    /// Volumes that would lose a replica.
    weakens: Vec<&'a str>,
}

impl State {
    fn read(api: &Api) -> anyhow::Result<Self> {
        let volumes = api.items(VOLUMES)?.into_iter().map(serde_json::from_value);
        let volumes =
            volumes.collect::<Result<_, _>>().context("cannot parse a ReplicatedVolume")?;
        let ready_nodes = list_nodes(api)?.into_iter().filter(Node::is_ready);
        Ok(Self { volumes, ready: ready_nodes.map(|node| node.metadata.name).collect() })
    }

    /// Describes each volume, and what the loss of each machine would do to it.
    fn build_report(&self) -> VolumeReport<'_> {
        let is_in_trash = |volume: &&ReplicatedVolume| {
            volume.metadata.labels.iter().any(|labels| labels.contains_key(trash::VOLUME_LABEL))
        };
        let live = self.volumes.iter().filter(|volume| !is_in_trash(volume));
        let mut volumes: Vec<Volume<'_>> =
            live.map(|volume| self.describe_volume(volume)).collect();
        volumes.sort_by_key(|volume| volume.claim);
        let mut machines: BTreeMap<&str, LossImpact<'_>> = BTreeMap::new();
        for volume in &volumes {
            let in_sync_replicas = || {
                volume
                    .copies
                    .iter()
                    .filter(|replica| replica.ready && replica.state == ReplicaHealth::InSync)
            };
            for replica in in_sync_replicas() {
                let impact = machines.entry(replica.node).or_default();
                // Without this machine, the volume becomes unavailable, fails over, or only loses a replica.
                match in_sync_replicas().count() {
                    1 => impact.closes.push(volume.claim),
                    _ if volume.writer == Some(replica.node) => impact.moves.push(volume.claim),
                    _ => impact.weakens.push(volume.claim),
                }
            }
        }
        VolumeReport { volumes, machines }
    }

    /// Summarizes a volume's health, its primary and the lag of each replica.
    fn describe_volume<'a>(&self, volume: &'a ReplicatedVolume) -> Volume<'a> {
        let ReplicatedVolume { metadata, spec, status } = volume;
        let replica = |copy: &'a CopyOrder| {
            let replica_status = status.copy(copy.id);
            let state = ReplicaHealth::from_status(volume, copy);
            let last_in_sync = replica_status.lag.since.as_ref().map(|time| time.0);
            let stale_since = if replica_status.was_in_sync { last_in_sync } else { None };
            Replica {
                node: &copy.node_name,
                ready: self.ready.contains(&copy.node_name),
                state,
                stale_since,
                behind_bytes: replica_status.lag.bytes,
                mixed: replica_status.lag.mixed,
                message: &replica_status.message,
            }
        };
        let primary =
            if status.serving && volume.suspension().is_none() { volume.writer() } else { None };
        Volume {
            name: metadata.name.as_deref().unwrap_or_default(),
            claim: &spec.claim,
            bytes: status.bytes,
            state: VolumeHealth::compute(volume, |node| self.ready.contains(node)),
            wanted: spec.replicas,
            writer: primary.map(|replica| replica.node_name.as_str()),
            copies: spec.copies.iter().map(replica).collect(),
        }
    }
}

/// Formats each volume, and then what the loss of each machine would do to the volumes.
fn format_report(VolumeReport { volumes, machines }: &VolumeReport<'_>, now: Timestamp) -> String {
    let mut out: String = volumes.iter().map(|volume| volume.format(now)).collect();
    if !machines.is_empty() {
        out += "\nIf a machine were lost now:\n";
    }
    for (machine, LossImpact { closes, moves, weakens }) in machines {
        let effects = [
            (closes, "unavailable until it returns"),
            (moves, "fails over"),
            (weakens, "loses a replica"),
        ];
        let occurring = effects.iter().filter(|(claims, _)| !claims.is_empty());
        let descriptions: Vec<String> =
            occurring.map(|(claims, effect)| format!("{effect}: {}", claims.join(", "))).collect();
        // Writing to a String does not fail.
        let _ = writeln!(out, "  {machine:8} {}", descriptions.join("; "));
    }
    out
}

impl Volume<'_> {
    fn format(&self, now: Timestamp) -> String {
        let Self { claim, state, wanted, .. } = self;
        let summary = match (wanted, state) {
            (1, VolumeHealth::Protected) => "1 replica  Unprotected".to_owned(),
            (1, _) => format!("1 replica  {state:?}"),
            _ => format!("{wanted} replicas  {state:?}"),
        };
        let heading = format!("{claim}  {}  {summary}\n", size(self.bytes));
        let line = |copy: &Replica<'_>| {
            let role = if self.writer == Some(copy.node) { ", primary" } else { "" };
            format!("  {:8} {}{role}\n", copy.node, copy.describe(now))
        };
        heading + &self.copies.iter().map(line).collect::<String>()
    }
}

impl Replica<'_> {
    /// Formats the replica's state, with its lag and problems.
    fn describe(&self, now: Timestamp) -> String {
        let state = match self.state {
            ReplicaHealth::InSync => "in sync",
            ReplicaHealth::Syncing => "catching up",
            ReplicaHealth::Stale => "stale",
            ReplicaHealth::New => "empty",
            ReplicaHealth::Refused => "not created",
            ReplicaHealth::Lost => "lost",
            ReplicaHealth::Erasing => "to be erased",
        };
        let age = |then| table::age(now.duration_since(then).try_into().unwrap_or_default());
        let details = [
            Some(state.to_owned()),
            self.stale_since.map(|time| format!("last in sync {} ago ({time:.0})", age(time))),
            self.behind_bytes.map(|bytes| format!("{} behind", size(bytes))),
            (self.mixed && self.stale_since.is_some())
                .then(|| "old and new blocks mixed".to_owned()),
            (!self.ready).then(|| "node not Ready".to_owned()),
            (!self.message.is_empty()).then(|| self.message.to_owned()),
        ];
        details.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}

fn size(bytes: u64) -> Quantity {
    Quantity::from_bytes(i64::try_from(bytes).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn now() -> Timestamp {
        "2026-01-01T12:05:00Z".parse().expect("a time")
    }

    /// `shop/db` has its primary on n1 and a stale replica on n2. `shop/log` has its primary on n2 and is in sync on
    /// n1.
    pub(super) fn state(ready: &[&str]) -> State {
        let volume = |name: &str, writer: u32, in_sync: &[u32], lag| {
            let copies = json!([{"id": 1, "nodeName": "n1"}, {"id": 2, "nodeName": "n2"}]);
            let said = json!([
                {"id": 1, "phase": "Ready", "wasInSync": true},
                {"id": 2, "phase": "Ready", "wasInSync": true, "lag": lag},
            ]);
            let object = json!({
                "metadata": {"name": format!("pvc-{name}")},
                "spec": {"claim": format!("shop/{name}"), "replicas": 2, "copies": copies},
                "status": {"epoch": 4, "writer": writer, "serving": true, "inSync": in_sync, "bytes": 1 << 30, "copies": said},
            });
            serde_json::from_value(object).expect("a volume")
        };
        let lag = json!({"since": "2026-01-01T12:00:00Z", "bytes": 12 << 20});
        let volumes = vec![volume("log", 2, &[1, 2], json!({})), volume("db", 1, &[1], lag)];
        State { volumes, ready: ready.iter().copied().map(str::to_owned).collect() }
    }

    #[test]
    fn volume_report_shows_replicas_lag_and_failure_impact() {
        let expected = "shop/db  1Gi  2 replicas  Degraded\n  n1       in sync, primary\n  n2       stale, last in sync 5m ago (2026-01-01T12:00:00Z), 12Mi behind\nshop/log  1Gi  2 replicas  Protected\n  n1       in sync\n  n2       in sync, primary\n\nIf a machine were lost now:\n  n1       unavailable until it returns: shop/db; loses a replica: shop/log\n  n2       fails over: shop/log\n";
        assert_eq!(format_report(&state(&["n1", "n2"]).build_report(), now()), expected);
        let told = json!(state(&["n2"]).build_report());
        assert_eq!(told["volumes"][0]["state"], "Closed");
        assert_eq!(told["machines"]["n2"]["closes"], json!(["shop/log"]));
    }

    #[test]
    fn only_replica_is_not_called_protected() {
        let mut state = state(&["n1", "n2"]);
        state.volumes[1].spec.replicas = 1;
        let report = format_report(&state.build_report(), now());
        assert!(report.starts_with("shop/db  1Gi  1 replica  Unprotected\n"), "{report}");
    }

    #[test]
    fn volume_in_the_trash_is_not_reported() {
        let mut state = state(&["n1", "n2"]);
        let labels = [(trash::VOLUME_LABEL.to_owned(), "true".to_owned())];
        state.volumes[0].metadata.labels = Some(labels.into());
        let report = format_report(&state.build_report(), now());
        assert!(report.contains("shop/db") && !report.contains("shop/log"), "{report}");
    }
}
