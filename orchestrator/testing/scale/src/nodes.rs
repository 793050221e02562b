//! Process that hosts the hollow (simulated) nodes of a scale test. Each has its own key and address, and one connection per voter for
//! heartbeats, its watch and pod updates.
//!
//! The nodes share the host with the control-plane processes being measured, so they skip decoding cluster-wide objects.

mod node;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use podium_controllers::machines::node_health::Timings;
use podium_peer::{NodeKey, PeerTimeouts};
use podium_scale::usage;
use podium_std_ext::MutexExt as _;
use podium_uplink::heartbeat::{datagram, heartbeat_stride};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;

use crate::member::MemberAddresses;
use node::Node;

/// The command-line argument that selects this role.
pub(crate) const ROLE: &str = "nodes";
/// Sockets per process, to stay below a limit of 20,000 file descriptors.
pub(crate) const CONNECTIONS_MAX: usize = 15_000;
/// Concurrent TLS handshakes. More would only compete for the host's CPUs.
const DIALLING: usize = 256;

/// The initial command, whose response is the nodes' public keys.
#[derive(Serialize, Deserialize)]
pub(crate) struct NodesConfig {
    /// The node indices of this process.
    pub(crate) nodes: std::ops::Range<usize>,
    /// The size of the whole cluster.
    pub(crate) machines: usize,
    pub(crate) factor: u32,
    pub(crate) voters: Vec<MemberAddresses>,
}

/// A command to a node process.
#[derive(Serialize, Deserialize)]
pub(crate) enum NodesCommand {
    /// Start all nodes at once.
    Live,
    /// Return a [`PodCounts`] with counts for these Deployments.
    Look(Vec<String>),
    /// Stop the nodes from this index on, and return their pod counts by Deployment.
    Die(usize),
}

/// Cumulative counters of the hollow nodes.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct PodCounts {
    /// Pods seen as bound, including deleted ones.
    pub(crate) bound: usize,
    /// Pods seen as running, including deleted ones.
    pub(crate) running: usize,
    /// Running pods of each requested Deployment.
    pub(crate) running_of: Vec<usize>,
    /// Number of full resyncs.
    pub(crate) wholes: usize,
    /// Number of heartbeat sessions established.
    pub(crate) greetings: usize,
    /// Bytes received on watch streams.
    pub(crate) bytes: u64,
    /// The lowest revision among live nodes, if any.
    pub(crate) revision: Option<u64>,
}

/// State shared by the nodes of one process.
struct SharedContext {
    voters: Vec<MemberAddresses>,
    timings: Timings,
    pace: PeerTimeouts,
    heartbeat_stride: u32,
    uses_datagrams: bool,
    dialling: Semaphore,
    seen: Mutex<ObservedPods>,
}

#[derive(Default)]
struct ObservedPods {
    tally: PodCounts,
    /// Running pods by Deployment name.
    running: HashMap<String, usize>,
}

struct Nodes {
    site: Arc<SharedContext>,
    /// The live nodes and their tasks.
    living: Vec<(Arc<Node>, Vec<AbortHandle>)>,
    runtime: Runtime,
}

/// Runs the node process until stdin closes.
pub(crate) fn run() -> anyhow::Result<()> {
    crate::process::obey(Nodes::begin, Nodes::carry_out)
}

impl SharedContext {
    fn seen(&self) -> MutexGuard<'_, ObservedPods> {
        self.seen.lock_unpoisoned()
    }
}

impl Nodes {
    fn begin(
        NodesConfig { nodes, machines, factor, voters }: NodesConfig,
    ) -> anyhow::Result<(Self, Value)> {
        let site = Arc::new(SharedContext {
            voters,
            timings: Timings::default().scaled(factor),
            pace: PeerTimeouts::default().scaled(factor),
            heartbeat_stride: heartbeat_stride(machines),
            uses_datagrams: machines >= datagram::MACHINES_MIN as usize,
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
