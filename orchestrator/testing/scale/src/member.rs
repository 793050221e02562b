//! The process that acts as one control-plane machine in scale tests: the production store, API, controllers, watch streams and heartbeats.
//!
//! It has no agent or data plane. User requests call its pipeline in-process.

mod latency;
mod ports;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, anyhow};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use podium_api::client::{JoinRequest, JoinRequestError, LocalClient, SharedClient};
use podium_controllers::machines::node_health::Timings;
use podium_controllers::machines::node_lifecycle::condition;
use podium_controllers::networking::endpoint_draining::is_dead;
use podium_scale::client::Client;
use podium_scale::control_plane::{ControlPlane, STORE_THREADS};
use podium_scale::hollow::{self, Pod, Stage};
use podium_scale::leader::{Leader, Leadership};
use podium_scale::usage;
use podium_std_ext::MutexExt as _;
use podium_store::{MemberId, StoreHandle};
use podium_types::k8s::api::core::v1::Node;
use podium_types::kind::resources;
use podium_types::{ObjectKey, Step};
use podium_uplink::informer::{Informer, objects};
use podium_uplink::worker::wire::WorkerRequest;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

pub(crate) use latency::Latency;
use latency::Probe;
use ports::Ports;

/// The command-line argument that selects this role.
pub(crate) const ROLE: &str = "member";
/// Number of concurrent joins.
const ENROLLING: usize = 64;

/// The initial command, whose response is [`MemberAddresses`].
#[derive(Serialize, Deserialize)]
pub(crate) struct MemberConfig {
    pub(crate) index: usize,
    pub(crate) factor: u32,
    pub(crate) folder: PathBuf,
}

/// A member's addresses and identity.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct MemberAddresses {
    pub(crate) key: Vec<u8>,
    /// The Raft address.
    pub(crate) store: SocketAddr,
    /// The address for nodes.
    pub(crate) nodes: SocketAddr,
}

/// A command to a member process.
#[derive(Serialize, Deserialize)]
pub(crate) enum MemberCommand {
    /// Set the member list, in index order.
    Meet(Vec<MemberAddresses>),
    /// Bootstrap the store with these members, and create their Machines and Nodes.
    Found(Vec<MemberAddresses>),
    /// Create Machines and Nodes for the hollow nodes with these keys.
    Enrol(Vec<Vec<u8>>),
    /// Run the controllers.
    Lead,
    /// Send these API requests as an administrator, this many at a time.
    Call(Vec<WorkerRequest>, usize),
    /// Start the latency probe.
    Probe,
    /// Stop the probe and return its [`Latency`].
    EndProbe,
    /// Return a [`MemberReport`], given the number of live hollow nodes.
    Look(usize),
    /// Return the number of keys with this prefix and their latest revision.
    Keys(String),
    /// Return the name and UID of a running pod with this key prefix.
    Pod(String),
}

/// The status of a member.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct MemberReport {
    pub(crate) leadership: Leadership,
    pub(crate) revision: u64,
    pub(crate) machines: usize,
    /// Live nodes that were ever suspected or declared dead.
    pub(crate) doubted: usize,
    /// The number of stopped nodes that are declared dead.
    pub(crate) dead: usize,
}

/// Nodes that were ever suspected, and whether each is now declared dead.
type Suspects = Arc<Mutex<BTreeMap<String, bool>>>;

struct Member {
    plane: ControlPlane,
    ports: Ports,
    leader: Arc<Leader>,
    suspects: Suspects,
    probe: Option<Probe>,
    users: Runtime,
    store: Runtime,
    _onlooker: Runtime,
}

/// Returns a member's Node name, which sorts before those of hollow nodes.
pub(crate) fn name(index: usize) -> String {
    format!("member-{index}")
}

fn id(index: usize) -> MemberId {
    MemberId(index as u64 + 1)
}

/// Runs the member until stdin closes.
pub(crate) fn run() -> anyhow::Result<()> {
    podium_init::heap::start_trimming()?;
    crate::process::obey(Member::begin, Member::carry_out)
}

impl Member {
    fn begin(
        MemberConfig { index, factor, folder }: MemberConfig,
    ) -> anyhow::Result<(Self, Value)> {
        let store = usage::runtime(usage::STORE, STORE_THREADS)?;
        let timings = Timings::default().scaled(factor);
        let mut ports = Ports::open(index, factor, &store)?;
        let opened = ControlPlane::open(&folder, id(index), factor, ports.transport());
        let plane = store.block_on(opened)?;
        let board = ports.serve(&plane, timings);
        let leader = Arc::new(Leader::new(&name(index), timings, move || board.subscribe()));
        let (suspects, onlooker) = (Suspects::default(), usage::runtime("onlooker", 1)?);
        onlooker.spawn(suspect(Arc::clone(&plane.store), Arc::clone(&suspects)));
        let (whereabouts, users) = (json!(ports.whereabouts()), usage::runtime(usage::USERS, 1)?);
        let member =
            Self { plane, ports, leader, suspects, probe: None, users, store, _onlooker: onlooker };
        Ok((member, whereabouts))
    }

    fn carry_out(&mut self, order: MemberCommand) -> anyhow::Result<Value> {
        let admin = Client::admin(&self.plane.pipeline);
        match order {
            MemberCommand::Meet(members) => self.ports.meet(&members),
            MemberCommand::Found(members) => self.found(members)?,
            MemberCommand::Enrol(keys) => self.enrol(keys, false)?,
            MemberCommand::Lead => self.plane.lead(Arc::clone(&self.leader)),
            MemberCommand::Call(calls, at_once) => {
                let steps: Result<Vec<Step>, _> =
                    calls.into_iter().map(WorkerRequest::step).collect();
                let steps = stream::iter(steps.map_err(|why| anyhow!(why))?).map(Ok);
                let call = move |step| admin.clone().insist(step);
                self.as_users(steps.try_for_each_concurrent(at_once, call))??;
            }
            MemberCommand::Probe => {
                let _there = self.users.enter();
                self.probe = Some(Probe::start(&admin));
            }
            MemberCommand::EndProbe => {
                let probe = self.probe.take().context("no probe runs")?;
                return Ok(json!(self.as_users(probe.stop())??));
            }
            MemberCommand::Look(living) => return Ok(json!(self.look(living))),
            MemberCommand::Keys(prefix) => {
                let view = self.plane.store.local();
                let newest = view.range(&prefix).map(|record| record.mod_revision.0).max();
                return Ok(json!((view.range(&prefix).count(), newest.unwrap_or_default())));
            }
            MemberCommand::Pod(prefix) => {
                let view = self.plane.store.local();
                let running = view.range(&prefix).find_map(|record| {
                    let pod = Pod::read(record).filter(|pod| pod.stage == Stage::Running)?;
                    Some((ObjectKey::parse(&record.key)?.name, pod.uid))
                });
                return Ok(json!(running.with_context(|| format!("no pod {prefix}… runs"))?));
            }
        }
        Ok(Value::Null)
    }

    /// Runs work on the threads that are attributed to user requests.
    fn as_users<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> anyhow::Result<T> {
        Ok(self.users.block_on(self.users.spawn(work))?)
    }

    fn found(&self, members: Vec<MemberAddresses>) -> anyhow::Result<()> {
        let keys: Vec<Vec<u8>> = members.into_iter().map(|member| member.key).collect();
        let member = |(index, public_key)| podium_store::Member { id: id(index), public_key };
        let members = keys.iter().cloned().enumerate().map(member).collect();
        self.store.block_on(self.plane.member.initialise(members))?;
        self.enrol(keys, true)
    }

    fn enrol(&self, keys: Vec<Vec<u8>>, are_members: bool) -> anyhow::Result<()> {
        let pipeline = self.plane.pipeline.clone();
        let machines = stream::iter(keys.into_iter().enumerate()).map(Ok);
        let enrol = move |(index, key)| enrol(pipeline.clone(), index, key, are_members);
        self.as_users(machines.try_for_each_concurrent(ENROLLING, enrol))?
    }

    fn look(&self, living: usize) -> MemberReport {
        let suspects = self.suspects.lock_unpoisoned();
        let first_dead = hollow::name(living);
        MemberReport {
            leadership: self.leader.leadership(),
            revision: self.plane.store.local().revision().0,
            machines: self.ports.machines(),
            doubted: suspects.range(..first_dead.clone()).count(),
            dead: suspects.range(first_dead..).filter(|(_, is_dead)| **is_dead).count(),
        }
    }
}

/// Joins and registers machines. Control-plane members are not registered, so they get no pods.
async fn enrol(
    pipeline: podium_api::Pipeline,
    index: usize,
    key: Vec<u8>,
    voter: bool,
) -> anyhow::Result<()> {
    let name = if voter { name(index) } else { hollow::name(index) };
    let client: SharedClient = Arc::new(LocalClient::new(pipeline.clone(), &name));
    let enrolment = JoinRequest { name, key, voter, may_vote: voter, in_cloud: false };
    loop {
        match enrolment.attempt(&client).await {
            Err(JoinRequestError::Refused(refusal))
                if refusal.is_transient() || refusal.is("Conflict") =>
            {
                tokio::time::sleep(podium_api::node_watch::RETRY).await;
            }
            Err(error) => return Err(error).context(format!("enrol {}", enrolment.name)),
            Ok(_) => break,
        }
    }
    let steps = match voter {
        true => hollow::register_without_room(&enrolment.name),
        false => hollow::register(index, &enrolment.key),
    };
    for step in steps {
        Client::admin(&pipeline).insist(step).await.context("register a node")?;
    }
    Ok(())
}

async fn suspect(store: Arc<dyn StoreHandle>, suspects: Suspects) {
    let mut nodes = Informer::new(store, ObjectKey::prefix(&resources::NODES, None));
    loop {
        for ((_, name), node) in objects::<Node>(&nodes.next().await) {
            if let Some(node) = node.filter(|node| condition::is(node, "Ready", "Unknown")) {
                suspects.lock_unpoisoned().insert(name, is_dead(&node));
            }
        }
    }
}
