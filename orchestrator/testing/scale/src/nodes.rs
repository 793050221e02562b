//! A process of hollow nodes. Each has a key and an address of its own, and one connection to each voter, on which it beats, follows
//! its share and answers for its pods as a worker does.
//!
//! They share the machine with what is measured, so they are cheap: of what all nodes are told they unpack nothing.

mod node;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use podium_controllers::node_health::Timings;
use podium_peer::{NodeKey, PeerTimeouts};
use podium_scale::usage;
use podium_uplink::heartbeat::beats_apart;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;

use crate::member::MemberAddresses;
use node::Node;

/// The argument that makes the program one.
pub(crate) const ROLE: &str = "nodes";
/// Connections of one process: it has 20,000 descriptors where this was first measured.
pub(crate) const CONNECTIONS_MAX: usize = 15_000;
/// Handshakes at once. Machines would each have a processor for theirs; here more would only take each other's time.
const DIALLING: usize = 256;

/// Its first order; the answer is the nodes' public keys.
#[derive(Serialize, Deserialize)]
pub(crate) struct NodesConfig {
    /// Their numbers.
    pub(crate) nodes: std::ops::Range<usize>,
    /// Of the whole cluster.
    pub(crate) machines: usize,
    pub(crate) factor: u32,
    pub(crate) voters: Vec<MemberAddresses>,
}

/// What it is told to do.
#[derive(Serialize, Deserialize)]
pub(crate) enum NodesCommand {
    /// All come to life at once.
    Live,
    /// The answer is a [`PodCounts`], which tells of these Deployments.
    Look(Vec<String>),
    /// Those from this number on say and do nothing any more. The answer is how many pods ran on them, by their Deployments.
    Die(usize),
}

/// What the nodes have seen since they began.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct PodCounts {
    /// Pods that were bound to them, those that are gone too.
    pub(crate) bound: usize,
    /// Pods that they were told run, likewise.
    pub(crate) running: usize,
    /// The same of the Deployments that were asked about.
    pub(crate) running_of: Vec<usize>,
    /// How often a node was told its whole share.
    pub(crate) wholes: usize,
    /// How often a voter has first answered a node's beat.
    pub(crate) greetings: usize,
    /// Bytes of feeds.
    pub(crate) bytes: u64,
    /// The revision that all living nodes have come to; none if none lives.
    pub(crate) revision: Option<u64>,
}

/// What the nodes of a process have in common.
struct SharedContext {
    voters: Vec<MemberAddresses>,
    timings: Timings,
    pace: PeerTimeouts,
    beats_apart: u32,
    dialling: Semaphore,
    seen: Mutex<ObservedPods>,
}

#[derive(Default)]
struct ObservedPods {
    tally: PodCounts,
    /// By the names of Deployments.
    running: HashMap<String, usize>,
}

struct Nodes {
    site: Arc<SharedContext>,
    /// Each with what it is doing.
    living: Vec<(Arc<Node>, Vec<AbortHandle>)>,
    runtime: Runtime,
}

/// Is a process of nodes until the input ends.
pub(crate) fn run() -> anyhow::Result<()> {
    crate::process::obey(Nodes::begin, Nodes::carry_out)
}

impl SharedContext {
    fn seen(&self) -> MutexGuard<'_, ObservedPods> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Nodes {
    fn begin(
        NodesConfig { nodes, machines, factor, voters }: NodesConfig,
    ) -> anyhow::Result<(Self, Value)> {
        let site = Arc::new(SharedContext {
            voters,
            timings: Timings::default().scaled(factor),
            pace: PeerTimeouts::default().slower(factor),
            beats_apart: beats_apart(machines),
            dialling: Semaphore::new(DIALLING),
            seen: Mutex::default(),
        });
        let (mut living, mut keys) = (Vec::new(), Vec::new());
        for index in nodes {
            let key = NodeKey::from_pkcs8(&NodeKey::generate()?)?;
            living.push((Node::new(index, &key, &site)?, Vec::new()));
            keys.push(key.public().to_vec());
        }
        Ok((Self { site, living, runtime: usage::runtime(usage::NODES, 1)? }, json!(keys)))
    }

    fn carry_out(&mut self, order: NodesCommand) -> anyhow::Result<Value> {
        Ok(match order {
            NodesCommand::Live => {
                let _there = self.runtime.enter();
                for (node, tasks) in &mut self.living {
                    *tasks = node.live();
                }
                Value::Null
            }
            NodesCommand::Look(deployments) => {
                let revision = self.living.iter().map(|(node, _)| node.revision()).min();
                let seen = self.site.seen();
                let running = |name| seen.running.get(name).copied().unwrap_or_default();
                let running_of = deployments.iter().map(running).collect();
                json!(PodCounts { running_of, revision, ..seen.tally.clone() })
            }
            NodesCommand::Die(first) => {
                let mut pods: HashMap<String, usize> = HashMap::new();
                for (node, tasks) in self.living.extract_if(.., |(node, _)| node.index >= first) {
                    tasks.iter().for_each(AbortHandle::abort);
                    for deployment in node.deployments() {
                        *pods.entry(deployment).or_default() += 1;
                    }
                }
                json!(pods)
            }
        })
    }
}
