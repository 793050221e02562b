//! Cluster membership tests. Machines run in one process, each on its own killable runtime, and communicate over
//! loopback.

mod catching_up;
mod restart;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use podium_api::client::{JoinRequest, LocalClient, SharedClient};
use podium_api::host_traits::{SystemClock, SystemIds};
use podium_api::pipeline::WriteOptions;
use podium_api::pipeline::{AllocatableCidr, Config as PipelineConfig, PodRange, ReadOptions};
use podium_api::streams::{LogOptions, NoPodStreams};
use podium_api::{Pipeline, User, bootstrap};
use podium_bootstrap::JoinResponse;
use podium_controllers::machines::node_health::Timings;
use podium_images::Images;
use podium_init::os_image::OsVersion;
use podium_init::protocol::SlotsStatus;
use podium_link::Cidr;
use podium_membership::join_client;
use podium_membership::join_server::JoinServer;
use podium_membership::startup::{Cluster, DiscoveryConfig, OpenedMachine, Options};
use podium_node_telemetry::crash_log::PeerLogs;
use podium_peer::operator::{self, OperatorError};
use podium_peer::{PeerTimeouts, Protocol};
use podium_pki::ca::CertificateAuthority;
use podium_store::{
    Member, MemberChange, MemberId, MembershipAdmin as _, MembershipSnapshot, Role, StoreHandle,
};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_upgrade::OsUpgrader;
use podium_uplink::endpoint_draining::DrainProgress;
use podium_uplink::heartbeat::HeartbeatTable;
use podium_uplink::machine_directory::MachineDirectory;
use podium_uplink::voters::Keys;
use serde_json::json;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::machine_api::local::ThisMachine;
use crate::peer_sessions::Sessions;
use crate::streams::remote;

const DEADLINE: Duration = Duration::from_secs(90);
const PORT: u16 = 26444;
const TOKEN: [u8; 16] = [7; 16];

/// A running machine.
struct Node {
    runtime: Option<Runtime>,
    cluster: Cluster,
    pipeline: Pipeline,
    authority: String,
    pods: Cidr,
}

/// A machine that is still starting.
struct StartingNode {
    at: usize,
    runtime: Runtime,
    started: tokio::task::JoinHandle<(Cluster, Pipeline, String, Cidr)>,
}

/// A set of test machines, each with a disk that survives its restarts.
struct TestCluster {
    disks: Vec<TempDir>,
    network: u8,
    expect: u32,
    nodes: Vec<Option<Node>>,
}

fn runtime() -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().build().expect("a runtime")
}

impl TestCluster {
    /// Creates `count` machines with blank disks. No other test may use the same `network` number at the same time.
    fn new(count: usize, network: u8) -> Self {
        let disks = (0..count).map(|_| tempfile::tempdir().expect("a folder")).collect();
        let expect = count.min(3) as u32;
        Self { disks, network, expect, nodes: (0..count).map(|_| None).collect() }
    }

    fn address(&self, at: usize) -> SocketAddr {
        let process = std::process::id();
        let net = Ipv4Addr::new(127, 64 + (process % 128) as u8, self.network, 10 + at as u8);
        SocketAddr::from((net, PORT))
    }

    /// Starts machines and waits until each has joined the cluster.
    fn on(&mut self, which: &[usize], problem: &watch::Sender<Option<String>>) {
        let starting = which.iter().map(|at| self.begin(*at, problem)).collect();
        self.finish(starting);
    }

    /// Starts a machine.
    fn begin(&self, at: usize, problem: &watch::Sender<Option<String>>) -> StartingNode {
        let runtime = runtime();
        let (options, discovery) = self.settings(at, problem);
        let started = runtime.spawn(start(options, discovery, problem.clone()));
        StartingNode { at, runtime, started }
    }

    fn settings(
        &self,
        at: usize,
        problem: &watch::Sender<Option<String>>,
    ) -> (Options, DiscoveryConfig) {
        let state = self.disks[at].path().to_owned();
        let options = Options { state, expect: self.expect, timing_factor: 1, encrypts: true };
        let address = self.address(at);
        let discovery = DiscoveryConfig {
            name: format!("n{}", at + 1),
            may_rename: false,
            token: TOKEN.to_vec(),
            voter_token: None,
            join_token: None,
            listen: address,
            addresses: watch::channel(vec![address.ip()]).1,
            configured_peers: (0..self.disks.len()).map(|at| self.address(at)).collect(),
            multicast: false,
            problem: problem.clone(),
        };
        (options, discovery)
    }

    /// Waits until the machines have joined the cluster.
    fn finish(&mut self, starting: Vec<StartingNode>) {
        let waiting = runtime();
        for StartingNode { at, runtime, started } in starting {
            let started = waiting.block_on(async { tokio::time::timeout(DEADLINE, started).await });
            let (cluster, pipeline, authority, pods) =
                started.unwrap_or_else(|_| panic!("n{} starts in time", at + 1)).expect("a node");
            self.nodes[at] =
                Some(Node { runtime: Some(runtime), cluster, pipeline, authority, pods });
        }
    }

    /// Simulates a power failure on a machine.
    fn off(&mut self, at: usize) {
        if let Some(mut node) = self.nodes[at].take()
            && let Some(runtime) = node.runtime.take()
        {
            runtime.shutdown_timeout(Duration::from_secs(10));
        }
    }

    fn node(&self, at: usize) -> &Node {
        self.nodes[at].as_ref().expect("it is on")
    }

    fn runtime(&self, at: usize) -> &Runtime {
        self.node(at).runtime.as_ref().expect("it is on")
    }

    fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|at| self.nodes[*at].is_some()).collect()
    }

    /// The index of the leader.
    fn leader(&self) -> usize {
        let begun = Instant::now();
        loop {
            let leads = |at: &usize| self.node(*at).cluster.store.status().role == Role::Leader;
            if let Some(at) = self.running().into_iter().find(leads) {
                return at;
            }
            assert!(begun.elapsed() < DEADLINE, "somebody leads");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Creates the cluster's bootstrap objects, as the leader would.
    fn create_bootstrap_objects(&self) {
        let servers = [IpAddr::from([10, 77, 0, 11])];
        let made = bootstrap::ensure(&self.node(self.leader()).pipeline, &servers, 6443);
        self.runtime(self.leader()).block_on(made).expect("the cluster's own objects");
    }

    /// Writes an object through one machine, and immediately reads it through the others.
    fn write_and_read(&self, writer: usize, name: &str) {
        let key = ObjectKey::new(resources::CONFIG_MAPS, "default", name);
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": name, "namespace": "default"}, "data": {"by": writer.to_string()}});
        // Use the machine's own runtime, so that the connections it opens keep running there.
        self.runtime(writer).block_on(async {
            let begun = Instant::now();
            loop {
                let pipeline = &self.node(writer).pipeline;
                let target = pipeline.collection(&key.resource, &key.namespace).expect("served");
                let options = WriteOptions::default();
                match pipeline
                    .create(&User::admin(), &target, object.clone().into(), &options)
                    .await
                {
                    Ok(_) => break,
                    Err(status) if status.is_already_exists() => break,
                    Err(status) => {
                        let message = status.message;
                        assert!(begun.elapsed() < DEADLINE, "{message}: {}", self.describe());
                    }
                }
            }
        });
        for reader in self.running() {
            self.runtime(reader).block_on(async {
                let pipeline = &self.node(reader).pipeline;
                let target = pipeline.target(&key).expect("served");
                let begun = Instant::now();
                loop {
                    match pipeline.get(&User::admin(), &target, &ReadOptions::default()).await {
                        Ok(_) => break,
                        Err(status) if status.is_not_found() => {
                            panic!("n{} read the past of n{}", reader + 1, writer + 1)
                        }
                        Err(status) => assert!(begun.elapsed() < DEADLINE, "{}", status.message),
                    }
                }
            });
        }
    }

    fn describe(&self) -> String {
        let say = |at: usize| format!("\nn{}: {:?}", at + 1, self.node(at).cluster.store.status());
        self.running().into_iter().map(say).collect()
    }

    /// Requests a pod log from another machine and returns the response. No machine has containers.
    fn request_log(&self, from: usize, to: usize) -> String {
        let key = self.node(to).cluster.identity.key.public();
        let peers = &self.node(from).cluster.peers;
        let pod = json!({"metadata": {"namespace": "default", "name": "p", "uid": "u"}});
        let asked = async {
            let session = loop {
                match peers.open(key, Protocol::Streams).await {
                    Ok(session) => break session.stream,
                    Err(_) => tokio::task::yield_now().await,
                }
            };
            remote::logs(session, &pod, LogOptions::default()).await.err().map(|it| it.message)
        };
        let asked = async { tokio::time::timeout(DEADLINE, asked).await };
        runtime().block_on(asked).expect("in time").expect("there is no log")
    }

    /// Applies a membership change computed from the current membership.
    fn change(&self, change: impl Fn(&MembershipSnapshot) -> MemberChange) {
        let begun = Instant::now();
        loop {
            let leader = self.leader();
            let store = &self.node(leader).cluster.store;
            let Some(roll) = store.roll() else { continue };
            match self.runtime(leader).block_on(store.change(&roll, change(&roll))) {
                Ok(()) => return,
                // The membership snapshot is stale, or the leader changed.
                Err(error) => assert!(begun.elapsed() < DEADLINE, "{error}"),
            }
        }
    }

    /// Runs a task on one machine's runtime and returns its result.
    fn run_on<T: Send + 'static>(
        &self,
        at: usize,
        work: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let work = self.runtime(at).block_on(async { tokio::time::timeout(DEADLINE, work).await });
        work.expect("in time")
    }

    fn revision(&self, at: usize) -> u64 {
        self.node(at).cluster.store.status().applied.0
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        for at in 0..self.nodes.len() {
            self.off(at);
        }
    }
}

/// Runs node startup up to the point where pods would start.
async fn start(
    options: Options,
    discovery: DiscoveryConfig,
    problem: watch::Sender<Option<String>>,
) -> (Cluster, Pipeline, String, Cidr) {
    let (name, disk) = (discovery.name.clone(), options.state.clone());
    let cluster = OpenedMachine::open(options)
        .await
        .expect("opened")
        .form_or_join(discovery)
        .await
        .expect("met");
    let store: Arc<dyn StoreHandle> = cluster.store.clone();
    let config = PipelineConfig {
        pods: Some(PodRange {
            cidr: AllocatableCidr::new(Ipv4Addr::new(10, 244, 0, 0), 16),
            node_prefix: 24,
        }),
        ..PipelineConfig::default()
    };
    let pipeline = Pipeline::new(
        Arc::clone(&store),
        Arc::new(SystemClock::default()),
        Arc::new(SystemIds),
        config,
    );
    let (directory, clock) =
        (watch::channel(MachineDirectory::new()).1, Arc::new(SystemClock::default()));
    let progress = DrainProgress::new(&name, directory.clone());
    let client: SharedClient = Arc::new(LocalClient::new(pipeline.clone(), &name));
    let images = Images::open(disk.join("images"), podium_images::Config::default());
    let os = OsUpgrader::new(podium_upgrade::UpgradeContext {
        sources: podium_upgrade::Sources {
            name: name.clone(),
            state: Arc::clone(&store),
            directory: directory.clone(),
            peers: Arc::clone(&cluster.peers),
            images: images.expect("a store of images"),
        },
        client: Arc::clone(&client),
        running: OsVersion::default(),
        slots: watch::channel(SlotsStatus::default()).1,
        keys: Vec::new(),
        config: 1,
        machine: podium_init::config::Machine::default(),
        member: None,
        attempt_file: disk.join("tried"),
    });
    let machine = ThisMachine {
        recovery: None,
        name: name.clone(),
        recorder: disk.join("recorder"),
        take_image: Box::new(|_, _, _| Box::pin(async { Err(Vec::new()) })),
        images: Images::open(disk.join("loaded"), podium_images::Config::default())
            .expect("images"),
        backup_session: Box::new(|| unreachable!("nobody takes a backup")),
        metrics: Box::new(|_| Box::pin(async { Ok(String::new()) })),
        measure: Box::new(|_| Box::pin(async { Err(std::io::ErrorKind::Unsupported.into()) })),
    };
    let copies = PeerLogs {
        name: name.clone(),
        directory: disk.join("copies"),
        machines: directory.clone(),
    };
    let sessions = Sessions {
        names: podium_uplink::key_index::KeyIndex::follow(directory),
        voters: cluster.voters.clone(),
        node_service: None,
        in_cloud: false,
        heartbeats: HeartbeatTable::new(&name, Timings::default(), clock, progress),
        streams: Arc::new(NoPodStreams),
        os,
        machine: Arc::new(machine),
        peer_logs: Arc::new(copies),
    };
    assert!(cluster.bootstrap.sessions.set(Arc::new(sessions)).is_ok());
    if let Some(joined) = cluster.joined.clone() {
        let pods = joined.pods.parse().expect("a range");
        return (cluster, pipeline, joined.authority_pem, pods);
    }
    let authority = CertificateAuthority::obtain(&*store).await.expect("an authority").pem();
    let key = cluster.identity.key.public().to_vec();
    let enrolment = JoinRequest { name, key, voter: true, may_vote: true, in_cloud: false };
    let pods = join_client::enrol(&enrolment, &client, || store.local(), &problem).await;
    let admission = JoinServer {
        pipeline: pipeline.clone(),
        cluster: cluster.id,
        authority_pem: authority.clone(),
        voters: cluster.voters.clone(),
        in_cloud: false,
    };
    assert!(cluster.bootstrap.join_handler.set(Arc::new(admission)).is_ok());
    (cluster, pipeline, authority, pods)
}

fn all_good() -> watch::Sender<Option<String>> {
    watch::channel(None).0
}

#[test]
fn three_machines_bootstrap_and_survive_leader_and_power_loss() {
    let mut rack = TestCluster::new(3, 1);
    rack.on(&[0, 1, 2], &all_good());
    let authorities: BTreeSet<_> = (0..3).map(|at| rack.node(at).authority.clone()).collect();
    assert_eq!(authorities.len(), 1, "one authority");
    let pod_cidrs: Vec<_> = (0..3).map(|at| rack.node(at).pods).collect();
    assert_eq!(pod_cidrs.iter().map(ToString::to_string).collect::<BTreeSet<_>>().len(), 3);
    for at in 0..3 {
        let status = rack.node(at).cluster.store.status();
        assert_eq!(status.membership.members.len(), 3);
        assert!(status.membership.members.keys().all(|id| status.membership.is_voter(*id)));
    }
    rack.create_bootstrap_objects();
    for round in 0..12 {
        rack.write_and_read(round % 3, &format!("before-{round}"));
    }

    let leader = rack.leader();
    rack.off(leader);
    for (round, writer) in rack.running().into_iter().enumerate() {
        rack.write_and_read(writer, &format!("without-{round}"));
    }
    rack.on(&[leader], &all_good());
    rack.write_and_read(leader, "back");

    let revision = (0..3).map(|at| rack.revision(at)).max().expect("three");
    for at in 0..3 {
        rack.off(at);
    }
    rack.on(&[0, 1, 2], &all_good());
    for (at, pod_cidr) in pod_cidrs.iter().enumerate() {
        assert_eq!(rack.node(at).authority, *authorities.first().expect("one"));
        assert_eq!(rack.node(at).pods, *pod_cidr, "a node keeps its pod CIDR");
    }
    rack.write_and_read(0, "after");
    assert!(rack.revision(0) > revision);
}

#[test]
fn two_of_three_machines_wait_and_report_the_missing_one() {
    let mut rack = TestCluster::new(3, 2);
    let (problem, mut told) = watch::channel(None);
    let waiting = runtime();
    let mut starting = vec![rack.begin(0, &problem), rack.begin(1, &problem)];
    let missing = waiting.block_on(async {
        let missing = told.wait_for(|line: &Option<String>| {
            line.as_ref().is_some_and(|line| {
                line.starts_with("2 of 3: ") && line.ends_with("; waiting for 1 more")
            })
        });
        tokio::time::timeout(DEADLINE, missing).await.expect("told").expect("alive").clone()
    });
    let line = missing.expect("a line");
    assert!(line.contains(" (me), n"), "{line}");
    starting.push(rack.begin(2, &problem));
    rack.finish(starting);
    rack.off(1);
    rack.off(2);
    let lost = waiting.block_on(async {
        let lost = told.wait_for(|line: &Option<String>| {
            line.as_ref().is_some_and(|line| line.starts_with("waiting for quorum of cluster "))
        });
        tokio::time::timeout(DEADLINE, lost).await.expect("told").expect("alive").clone()
    });
    let line = lost.expect("a line");
    assert!(line.contains("n2") && line.contains("n3") && line.ends_with(" missing"), "{line}");
}

#[test]
fn operator_bootstraps_two_of_three_and_third_joins() {
    let mut rack = TestCluster::new(3, 5);
    let starting = vec![rack.begin(0, &all_good()), rack.begin(1, &all_good())];
    let addresses = [rack.address(0), rack.address(1)];
    let told = runtime().block_on(async {
        let told = async {
            loop {
                match operator::form(&TOKEN, None, &addresses, PeerTimeouts::default()).await {
                    // The machines are not listening yet.
                    Err(OperatorError::Unreachable { .. }) => tokio::task::yield_now().await,
                    told => break told,
                }
            }
        };
        tokio::time::timeout(DEADLINE, told).await.expect("in time").expect("told")
    });
    assert_eq!(told.into_iter().collect::<BTreeSet<_>>().len(), 2);
    rack.finish(starting);
    assert_eq!(rack.node(0).cluster.store.status().membership.members.len(), 2);
    let form = operator::form(&TOKEN, None, &addresses, PeerTimeouts::default());
    let again = runtime().block_on(form).expect_err("they are in a cluster").to_string();
    assert!(again.contains("this machine belongs to cluster"), "{again}");
    rack.on(&[2], &all_good());
    assert_eq!(rack.node(2).cluster.id, rack.node(0).cluster.id);
    assert!(rack.node(2).cluster.joined.is_some(), "it is a worker");
}

#[test]
fn single_machine_bootstraps_alone() {
    let mut rack = TestCluster::new(1, 3);
    rack.on(&[0], &all_good());
    let pods = rack.node(0).pods;
    assert_eq!(pods.to_string(), "10.244.0.0/24");
    rack.off(0);
    rack.on(&[0], &all_good());
    assert_eq!(rack.node(0).pods, pods);
}

#[test]
fn fourth_machine_joins_as_worker_and_keeps_its_membership() {
    let mut rack = TestCluster::new(4, 4);
    rack.on(&[0, 1, 2], &all_good());
    rack.on(&[3], &all_good());
    let worker = rack.node(3);
    let (id, pods) = (worker.cluster.id, worker.pods);
    assert_eq!(id, rack.node(0).cluster.id);
    assert_eq!(worker.authority, rack.node(0).authority);
    assert!((0..3).all(|at| rack.node(at).pods != pods));
    assert_eq!(rack.node(0).cluster.store.status().membership.members.len(), 3);
    let voters: Keys =
        (0..3).map(|at| rack.node(at).cluster.identity.key.public().to_vec()).collect();
    for at in 0..4 {
        assert_eq!(rack.node(at).cluster.voters.keys(), voters, "as n{} knows them", at + 1);
    }
    for (from, to) in [(0, 3), (0, 1)] {
        assert_eq!(rack.request_log(from, to), "this server runs no containers");
    }
    let refused = rack.request_log(3, 0);
    assert!(refused.starts_with("the pod's node does not answer"), "{refused}");
    rack.off(3);
    rack.on(&[3], &all_good());
    assert_eq!((rack.node(3).cluster.id, rack.node(3).pods), (id, pods));
}

#[test]
fn worker_is_promoted_and_removed_voter_continues_as_worker() {
    let mut rack = TestCluster::new(4, 6);
    rack.on(&[0, 1, 2], &all_good());
    rack.create_bootstrap_objects();
    rack.on(&[3], &all_good());
    let worker = rack.node(3);
    let (key, place) = (worker.cluster.identity.key.public().to_vec(), worker.pods);
    let learner = Member { id: MemberId(77), public_key: key };
    rack.change(|_| MemberChange::AddLearner(learner.clone()));
    let lists = rack.node(0).cluster.bootstrap.members();
    let seating = Arc::clone(&worker.cluster.membership);
    let taken = rack.run_on(3, async move { seating.wait_for_promotion(lists).await });
    assert_eq!(taken, "this machine now has a replica of the store");
    rack.off(3);
    rack.on(&[3], &all_good());
    let member = rack.node(3);
    assert!(member.cluster.joined.is_none(), "it is a worker no more");
    assert_eq!((member.cluster.identity.member, member.pods), (MemberId(77), place));
    rack.write_and_read(3, "as-a-member");

    let leader = rack.leader();
    let leaves = (0..3).find(|at| *at != leader).expect("three");
    let left = rack.node(leaves).cluster.identity.member;
    rack.change(|roll| {
        let voters = roll.membership.voters.iter().flatten().copied().chain([MemberId(77)]);
        MemberChange::SetVoters(voters.filter(|id| *id != left).collect())
    });
    let mut lists = rack.node(leader).cluster.bootstrap.members();
    let node = rack.node(leaves);
    let (seating, store) = (Arc::clone(&node.cluster.membership), Arc::clone(&node.cluster.store));
    let place = JoinResponse {
        cluster: node.cluster.id,
        authority_pem: node.authority.clone(),
        pods: node.pods.to_string(),
        voters: Vec::new(),
    };
    let pods = node.pods;
    rack.run_on(leaves, async move {
        loop {
            let told = lists.borrow_and_update().clone();
            if seating.has_left(&store, &told, &place).await {
                return;
            }
            lists.changed().await.expect("the leader is there");
        }
    });
    rack.off(leaves);
    rack.write_and_read(3, "as-a-voter");
    rack.on(&[leaves], &all_good());
    let node = rack.node(leaves);
    let joined = node.cluster.joined.as_ref().expect("it is a worker");
    assert_eq!((joined.voters.len(), node.pods), (3, pods));
}

/// The thread pools belong to the process, so this test needs one of its own, which nextest provides.
#[test]
fn raft_works_while_every_general_worker_is_blocked() {
    podium_tasks::start_thread_pools(2).unwrap();
    let mut cluster = TestCluster::new(3, 40);
    cluster.on(&[0, 1, 2], &all_good());
    cluster.create_bootstrap_objects();
    let general = (0..podium_limits::sizing::WORKER_THREADS.get())
        .map(|_| podium_tasks::ThreadPool::General.handle());
    let workers: Vec<_> =
        general.chain((0..3).map(|at| cluster.runtime(at).handle().clone())).collect();
    let barrier = Arc::new(std::sync::Barrier::new(workers.len() + 1));
    for worker in workers {
        let barrier = Arc::clone(&barrier);
        worker.spawn(async move {
            barrier.wait();
            barrier.wait();
        });
    }
    barrier.wait();
    let commit_through_each_voter = async {
        for at in 0..3 {
            while cluster.node(at).pipeline.barrier().await.is_err() {
                tokio::task::yield_now().await;
            }
        }
    };
    let result = runtime()
        .block_on(async { tokio::time::timeout(DEADLINE, commit_through_each_voter).await });
    barrier.wait();
    result.unwrap();
}
