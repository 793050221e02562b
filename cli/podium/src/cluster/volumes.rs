//! `podium volumes`: all PersistentVolumes; where the copies of replicated volumes are, which are behind, and what it would cost to lose each machine now.
//!
//! It reads the ReplicatedVolumes and the Nodes, and asks no machine. Giving up what only a lost machine has is in [`accept_loss`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use podium_client::conditions::is_ready;
use podium_types::k8s::jiff::Timestamp;
use podium_types::kinds::podium::replicated_volume::health::{CopyStanding, VolumeHealth};
use podium_types::kinds::podium::replicated_volume::{CopyOrder, ReplicatedVolume};
use podium_types::{Quantity, table};
use serde::Serialize;
use serde_json::json;

use super::objects::{NODES, text};
use crate::connect::{Api, ClusterArgs};
use crate::output;

mod accept_loss;
mod persistent;

const VOLUMES: &str = "/apis/podium.dev/v1/replicatedvolumes";

/// Which cluster, or what to do.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Options {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    at: ClusterArgs,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Destructive: recover an unavailable volume from a stale replica, discarding newer writes.
    AcceptLoss(accept_loss::Options),
}

/// Draws all volumes, or runs the command.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    if let Some(Command::AcceptLoss(options)) = &options.command {
        return accept_loss::run(dir, options);
    }
    let api = options.at.api(dir)?;
    let (state, (all, table)) = (State::read(&api)?, persistent::list(&api)?);
    let survey = state.survey();
    let mut value = json!(survey);
    value["persistentVolumes"] = all;
    let heading = if survey.volumes.is_empty() { "" } else { "\nReplicated volumes:\n" };
    output::tell(&value, table + heading + &draw(&survey, Timestamp::now()))
}

/// What the cluster has said.
struct State {
    volumes: Vec<ReplicatedVolume>,
    /// The nodes that are Ready.
    ready: BTreeSet<String>,
}

#[derive(Debug, Serialize)]
struct VolumeReport<'a> {
    volumes: Vec<Volume<'a>>,
    /// Of each machine that is there and has a copy in sync.
    machines: BTreeMap<&'a str, LossImpact<'a>>,
}

#[derive(Debug, Serialize)]
struct Volume<'a> {
    name: &'a str,
    claim: &'a str,
    bytes: u64,
    state: VolumeHealth,
    /// How many copies it should have.
    wanted: u32,
    /// The machine that has it open for pods.
    writer: Option<&'a str>,
    copies: Vec<Replica<'a>>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Replica<'a> {
    node: &'a str,
    /// Of its node.
    ready: bool,
    state: CopyStanding,
    /// When it last had everything, if it ever had and has not now.
    stale_since: Option<Timestamp>,
    /// What is to be copied to it, if a writer has said so.
    behind_bytes: Option<u64>,
    /// It has old and new blocks.
    mixed: bool,
    message: &'a str,
}

/// What would happen, by claims, if a machine were lost now.
#[derive(Debug, Default, Serialize)]
struct LossImpact<'a> {
    /// No other machine has all of them.
    closes: Vec<&'a str>,
    /// Their pods would start elsewhere.
    moves: Vec<&'a str>,
    /// They would go on where they are, with a copy less.
    weakens: Vec<&'a str>,
}

impl State {
    fn read(api: &Api) -> anyhow::Result<Self> {
        let volumes = api.items(VOLUMES)?.into_iter().map(serde_json::from_value);
        let volumes = volumes.collect::<Result<_, _>>().context("a volume cannot be read")?;
        let nodes = api.items(NODES)?;
        let ready = nodes.iter().filter(|it| is_ready(it)).map(|it| text(it, "/metadata/name"));
        Ok(Self { volumes, ready: ready.map(str::to_owned).collect() })
    }

    fn survey(&self) -> VolumeReport<'_> {
        let mut volumes: Vec<Volume<'_>> = self.volumes.iter().map(|it| self.tell(it)).collect();
        volumes.sort_by_key(|volume| volume.claim);
        let mut machines: BTreeMap<&str, LossImpact<'_>> = BTreeMap::new();
        for volume in &volumes {
            let living =
                || volume.copies.iter().filter(|it| it.ready && it.state == CopyStanding::InSync);
            for copy in living() {
                let cost = machines.entry(copy.node).or_default();
                match living().count() {
                    1 => cost.closes.push(volume.claim),
                    _ if volume.writer == Some(copy.node) => cost.moves.push(volume.claim),
                    _ => cost.weakens.push(volume.claim),
                }
            }
        }
        VolumeReport { volumes, machines }
    }

    fn tell<'a>(&self, volume: &'a ReplicatedVolume) -> Volume<'a> {
        let ReplicatedVolume { metadata, spec, status } = volume;
        let replica = |copy: &'a CopyOrder| {
            let (said, state) = (status.copy(copy.id), CopyStanding::of(volume, copy));
            let stale_since = said.lag.since.as_ref().map(|it| it.0).filter(|_| said.was_in_sync);
            Replica {
                node: &copy.node_name,
                ready: self.ready.contains(&copy.node_name),
                state,
                stale_since,
                behind_bytes: said.lag.bytes,
                mixed: said.lag.mixed,
                message: &said.message,
            }
        };
        Volume {
            name: metadata.name.as_deref().unwrap_or_default(),
            claim: &spec.claim,
            bytes: status.bytes,
            state: VolumeHealth::of(volume, |node| self.ready.contains(node)),
            wanted: spec.replicas,
            writer: volume.writer().filter(|_| status.serving).map(|it| it.node_name.as_str()),
            copies: spec.copies.iter().map(replica).collect(),
        }
    }
}

fn draw(VolumeReport { volumes, machines }: &VolumeReport<'_>, now: Timestamp) -> String {
    let mut out: String = volumes.iter().map(|volume| volume.draw(now)).collect();
    if !machines.is_empty() {
        out += "\nIf a machine were lost now:\n";
    }
    for (machine, LossImpact { closes, moves, weakens }) in machines {
        let each = [
            (closes, "closed until it is back"),
            (moves, "opened elsewhere"),
            (weakens, "a copy less"),
        ];
        let some = each.iter().filter(|(claims, _)| !claims.is_empty());
        let words: Vec<String> =
            some.map(|(all, what)| format!("{what}: {}", all.join(", "))).collect();
        // Writing to a String does not fail.
        let _ = writeln!(out, "  {machine:8} {}", words.join("; "));
    }
    out
}

impl Volume<'_> {
    fn draw(&self, now: Timestamp) -> String {
        let Self { claim, state, wanted, .. } = self;
        let head = format!("{claim}  {}  {wanted} copies  {state:?}\n", size(self.bytes));
        let line = |copy: &Replica<'_>| {
            let writes = if self.writer == Some(copy.node) { ", has it open" } else { "" };
            format!("  {:8} {}{writes}\n", copy.node, copy.words(now))
        };
        head + &self.copies.iter().map(line).collect::<String>()
    }
}

impl Replica<'_> {
    fn words(&self, now: Timestamp) -> String {
        let state = match self.state {
            CopyStanding::InSync => "in sync",
            CopyStanding::Syncing => "catching up",
            CopyStanding::Stale => "stale",
            CopyStanding::New => "empty",
            CopyStanding::Refused => "not made",
            CopyStanding::Lost => "lost",
            CopyStanding::Erasing => "to be erased",
        };
        let ago = |then| table::age(now.duration_since(then).try_into().unwrap_or_default());
        let all = [
            Some(state.to_owned()),
            self.stale_since.map(|it| format!("last in sync {} ago ({it:.0})", ago(it))),
            self.behind_bytes.map(|bytes| format!("{} behind", size(bytes))),
            (self.mixed && self.stale_since.is_some())
                .then(|| "old and new blocks mixed".to_owned()),
            (!self.ready).then(|| "its machine is away".to_owned()),
            (!self.message.is_empty()).then(|| self.message.to_owned()),
        ];
        all.into_iter().flatten().collect::<Vec<_>>().join(", ")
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

    /// `shop/db` is open on n1, and its copy on n2 is stale; `shop/log` is open on n2 and in sync on n1.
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
    fn it_says_where_copies_are_what_they_lack_and_what_a_machine_is_worth() {
        let expected = "\
shop/db  1Gi  2 copies  Degraded
  n1       in sync, has it open
  n2       stale, last in sync 5m ago (2026-01-01T12:00:00Z), 12Mi behind
shop/log  1Gi  2 copies  Protected
  n1       in sync
  n2       in sync, has it open

If a machine were lost now:
  n1       closed until it is back: shop/db; a copy less: shop/log
  n2       opened elsewhere: shop/log
";
        assert_eq!(draw(&state(&["n1", "n2"]).survey(), now()), expected);
        let told = json!(state(&["n2"]).survey());
        assert_eq!(told["volumes"][0]["state"], "Closed");
        assert_eq!(told["machines"]["n2"]["closes"], json!(["shop/log"]));
    }
}
