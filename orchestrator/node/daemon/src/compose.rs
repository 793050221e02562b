//! Node daemon startup: constructs and starts the components in dependency order.

mod api_failover;
mod backup;
mod capacity;
mod cidrs;
mod console_status;
mod crash_log;
mod devices;
mod directory_watches;
mod expulsion;
mod firewall;
mod gateway;
mod identity;
mod kubelet;
mod load_balancer;
mod membership;
mod netboot;
mod network_policy;
mod nftables_monitor;
mod pki;
mod pod_network;
mod problem_detector;
mod registration;
pub(crate) mod storage;
mod store_disk;
mod telemetry;
mod upgrade;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use podium_agent::{Agent, AgentConfig, AgentEnv, ProcessLauncher};
use podium_api::authentication::certificate_signer::ClientCertSigner;
use podium_api::authentication::client_certificate::AdminKey;
use podium_api::client::SharedClient;
use podium_api::host_traits::{Clock, IdSource as _, SystemClock, SystemIds};
use podium_api::http::{OpenPath, Server};
use podium_api::machines::MachineStreams;
use podium_api::streams::PodStreams;
use podium_control_plane::{API_PORT, ImageLookup, PlanRunner, RaftStore, serve_api};
use podium_controllers::Settings;
use podium_controllers::machines::node_health::Timings;
use podium_controllers::machines::voters::VoterTimeouts;
use podium_dataplane::overlay::OverlayMode;
use podium_images::Images;
use podium_init::config::{MachineConfig, PEER_PORT};
use podium_init::protocol::Status as MachineStatus;
use podium_leader::{ControllerManager, VoterManager};
use podium_membership::identity::Identity;
use podium_membership::node_name::{NameSources, Renamed};
use podium_membership::startup::{Cluster, OpenedMachine, Options, RestartSender};
use podium_node_common::init_client::{self, InitEvents};
use podium_node_health::self_check::HealthCheck;
use podium_node_images::{
    BuiltInImage, ImageCollection, LocalImages, PeerSelector, find_pull_obstacle,
};
use podium_node_network::ip_families::{self, ClusterCidrs};
use podium_node_network::overlay::{self, OverlayEndpoint};
use podium_node_network::pod_network::{Network, SharedDataplane};
use podium_node_network::service_proxy::{self, ThisNode};
use podium_node_network::{api_proxy, dns};
use podium_pki::ca::ServingCertificate;
use podium_pki::ca_discovery::CaDiscoveryHandler;
use podium_pki::csr_signer::{self, Signer};
use podium_pki::pod_certificates::PodCertificates;
use podium_pki::service_account_tokens::PodTokens;
use podium_store::{MemberId, MembershipAdmin as _, StoreHandle, WatchCache};
use podium_upgrade::OsUpgrader;
use podium_uplink::endpoint_draining::DrainProgress;
use podium_uplink::heartbeat::{HeartbeatSender, HeartbeatTable, KnownVoters};
use podium_uplink::key_index::KeyIndex;
use podium_uplink::large_cluster;
use podium_uplink::machine_directory::MachineDirectory;
use podium_uplink::worker::NodeService;
use tokio::sync::watch;

use crate::config_patches::PatchController;
use crate::leader_environment::NodeLeaderEnv;
use crate::machine_api::commands;
use crate::machine_api::local::AUDIT_DIR;
use crate::manifests;
use crate::object_source::Replica;
use crate::peer_sessions::Sessions;
use crate::registration::{LabelsAndTaints, Registration};
use crate::repair::RepairServer;
use crate::repair::admin_keys::AdminKeys;
use crate::status_writer::{EventWriter, StatusWriter};
use crate::streams::local::Streams;
use crate::streams::proxy::PodStreamProxy;

use cidrs::Ranges;
use console_status::ReportedState;
use directory_watches::watch_derived;
use firewall::HostFirewall;
use membership::{Membership, VoterParts};

const STATE: &str = "/var/lib/podium";
/// Interval between warnings while the machine waits for an IP address. DHCP takes seconds under emulation, and startup
/// continues whenever a cable is plugged in.
const ADDRESS_REMINDER: Duration = Duration::from_secs(10);
/// The part of the shutdown grace period that is reserved for exiting the process after the pods have terminated.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// State shared by the node's components.
struct NodeContext {
    config: MachineConfig,
    machine_status: MachineStatus,
    machine: InitEvents,
    name: String,
    /// This machine's view of the cluster state.
    state: Arc<dyn StoreHandle>,
    /// On a worker, the watch cache that backs `state`.
    watch_cache: Option<WatchCache>,
    client: SharedClient,
    clock: Arc<dyn Clock>,
    cluster: Cluster,
    clone_guard: Arc<podium_membership::clone_guard::CloneGuard>,
    /// The components that only a voter has. `None` on a worker.
    voter: Option<VoterParts>,
    published: watch::Receiver<podium_pki::ca::PublishedKeys>,
    directory: watch::Receiver<MachineDirectory>,
    cut_off: watch::Sender<Option<String>>,
    /// The heartbeat table and its start time. Set when heartbeats start.
    heartbeats: Arc<std::sync::OnceLock<(Arc<HeartbeatTable>, tokio::time::Instant)>>,
    health_check: Arc<HealthCheck>,
    dataplane: SharedDataplane,
    disks: Arc<podium_disks::Disks>,
    ranges: Ranges,
    families: watch::Receiver<ClusterCidrs>,
    overlay: OverlayMode,
    /// DNS server counters and unresponsive upstreams.
    dns: watch::Sender<Option<podium_dns::process::Report>>,
    /// Trace spans passed from the API server to the exporter.
    spans: Arc<podium_telemetry::spans::Spans>,
}

/// Runs the node until the machine shuts down or the store fails. A store failure ends the process, because nothing
/// works without the store and a restart may recover it. Pods keep running meanwhile.
pub(crate) async fn run() -> anyhow::Result<()> {
    let started = Instant::now();
    podium_node_storage::thaw();
    rustls::crypto::ring::default_provider()
        .install_default()
        .map_err(|_| anyhow::anyhow!("the TLS crypto provider is already installed"))?;
    let (config, status) = init_client::fetch_config_and_status().await?;
    let machine = init_client::listen()?;
    let options = Options {
        state: STATE.into(),
        expect: config.cluster.expect,
        encrypts: crate::store_key_rotation::is_the_only_version(&status.slots),
        timing_factor: config.timings.factor.max(1),
    };
    let key = Identity::open(&options.identity())?.key;
    let reported = ReportedState::start(
        &machine,
        (status.hostname, key.fingerprint()),
        options.timing_factor,
        started,
    );
    let firewall = HostFirewall::open(&config)?;
    let repairs = RepairServer::start(&config, &options.identity(), &key)?;
    let opened = OpenedMachine::open(options).await?;
    if opened.is_blank() {
        repairs.admin_keys.mark_blank();
    }
    tracing::info!(milliseconds = started.elapsed().as_millis(), "the store is open");
    let store_failure = opened.failure();
    let (restart, mut restart_requested) = watch::channel(None);
    let access = (firewall, &repairs.admin_keys);
    let result = tokio::select! {
        result = join_and_run(config, machine, (opened, reported), access, (started, restart)) => match result {
            Err(error) if error.is::<Renamed>() => {
                tracing::warn!("{error}; restarting the node process");
                Ok(())
            }
            result => result,
        },
        reason = store_failure => bail!("the store has stopped, so the node is exiting: {reason}"),
        Ok(reason) = restart_requested.wait_for(Option::is_some) => {
            tracing::info!("{}; restarting the node process, pods keep running", (*reason).unwrap_or_default());
            Ok(())
        }
    };
    repairs.finish().await;
    result
}

/// Joins the cluster and runs the components for this machine's role.
async fn join_and_run(
    config: MachineConfig,
    mut machine: InitEvents,
    (opened, reported): (OpenedMachine, ReportedState),
    (firewall, admin_keys): (HostFirewall, &Arc<AdminKeys>),
    (started, restart): (Instant, RestartSender),
) -> anyhow::Result<()> {
    let ReportedState {
        name: reported_name,
        join_problem,
        cluster_problem,
        cut_off,
        registered,
        health_check,
    } = reported;
    wait_for_address(&mut machine).await;
    // Query again, because DHCP supplies the hostname with the address.
    let (_, machine_status) = init_client::fetch_config_and_status().await?;
    let configured = config.machine.hostname.as_deref();
    let name =
        opened.keep_name(NameSources { configured, discovered: &machine_status.hostname })?;
    reported_name.send_replace(name.clone());
    if expulsion::is_recorded() {
        join_problem.send_replace(Some(expulsion::MESSAGE.to_owned()));
        return unless_shutdown::<()>(&machine, std::future::pending()).await.map(drop);
    }
    let discovery = membership::configure_discovery(&config, &name, &machine, cluster_problem);
    let clone_guard = identity::build_guard(&config, &machine, &opened);
    let discover = async {
        clone_guard.check_at_start(&join_problem).await;
        opened.form_or_join(discovery).await
    };
    let cluster = unless_shutdown(&machine, discover).await?;
    let Some(cluster) = cluster else { return Ok(()) };
    identity::start_guard(&clone_guard, &cluster.peers);
    // `joined` is set only on a worker.
    if cluster.joined.is_none() {
        // Only set here, so this cannot fail.
        let _ = health_check.store.set(Arc::clone(&cluster.store));
    }
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::default());
    let restart_on_deleted_tables = restart.clone();
    let start_role = async {
        match &cluster.joined {
            None => {
                admin_keys.follow_store(cluster.store.clone());
                membership::voter(&config, &name, &cluster, &clock, (&join_problem, restart)).await
            }
            Some(joined) => membership::worker(&name, &cluster, joined, admin_keys, restart),
        }
    };
    let Some(membership) = unless_shutdown(&machine, start_role).await? else {
        cluster.store.shutdown().await;
        return Ok(());
    };
    let Membership { state, watch_cache, client, published, directory, voter, node_pods } =
        membership;
    let ranges = Ranges::new(&config, node_pods)?;
    let overlay = overlay::mode(config.cluster.overlay, &Path::new(STATE).join("identity"))?;
    let context = NodeContext {
        families: ip_families::follow(Arc::clone(&state), ranges.ipv4()),
        disks: storage::open(&config),
        config,
        machine_status,
        machine,
        name,
        state,
        watch_cache,
        client,
        clock,
        cluster,
        clone_guard,
        voter,
        published,
        directory,
        cut_off,
        heartbeats: Arc::default(),
        health_check,
        dataplane: Arc::new(Mutex::new(pod_network::open_dataplane(ranges, &overlay)?)),
        ranges,
        overlay,
        dns: watch::Sender::default(),
        spans: Arc::default(),
    };
    tracing::info!(
        milliseconds = started.elapsed().as_millis(),
        pods = %ranges.node_pods,
        "this machine has joined the cluster"
    );
    let tables = podium_dataplane::TableMonitor::open()?;
    podium_tasks::spawn(nftables_monitor::run(tables, restart_on_deleted_tables));
    podium_tasks::spawn(firewall.follow(context.directory.clone(), context.families.clone()));
    context.start(registered).await
}

/// Waits for `work`. Returns `None` if the machine shuts down first.
async fn unless_shutdown<T>(
    machine: &InitEvents,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<Option<T>> {
    let mut shutdown = machine.shutdown.clone();
    tokio::select! {
        done = work => done.map(Some),
        _ = shutdown.wait_for(Option::is_some) => Ok(None),
    }
}

async fn wait_for_address(machine: &mut InitEvents) {
    while machine.addresses.borrow().is_empty() {
        tokio::select! {
            changed = machine.addresses.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            () = tokio::time::sleep(ADDRESS_REMINDER) => tracing::warn!("this machine has no address yet"),
        }
    }
}

impl NodeContext {
    /// Starts all components, waits for a shutdown or an expulsion, and then stops the pods, the API and the store.
    async fn start(self, registered: watch::Sender<bool>) -> anyhow::Result<()> {
        podium_images::set_panic_boundary(|work| {
            let _logged = podium_types::panic_containment::contain("images", work);
        });
        let images = self.open_images()?;
        let progress = DrainProgress::new(&self.name, self.directory.clone());
        if self.voter.is_some() {
            podium_tasks::spawn(Arc::clone(&progress).follow(Arc::clone(&self.state)));
        }
        let agent = self.start_agent(images.clone(), Arc::clone(&progress)).await?;
        let upgrader = self.start_upgrader(images.clone(), registered.subscribe());
        let collection = ImageCollection {
            images: images.clone(),
            agent: agent.clone(),
            client: Arc::clone(&self.client),
            clock: Arc::clone(&self.clock),
            name: self.name.clone(),
        };
        podium_tasks::spawn(collection.run());
        let store = Arc::clone(&self.state);
        self.start_gateway(&progress);
        podium_tasks::spawn(service_proxy::run(
            Arc::clone(&store),
            ThisNode::new(self.name.clone(), API_PORT),
            (self.machine.addresses.clone(), self.families.clone(), self.start_api_failover()),
            Arc::clone(&self.dataplane),
            Arc::clone(&progress),
        ));
        podium_tasks::spawn(service_proxy::service_cidrs::run(
            Arc::clone(&store),
            Arc::clone(&self.dataplane),
        ));
        let overlay = self.start_overlay(agent.clone());
        let nameservers = self.machine.nameservers.clone();
        let dns_network = (self.ranges.dns, self.ranges.cluster_pods);
        podium_tasks::spawn(dns::supervise(
            Arc::clone(&store),
            dns_network,
            nameservers,
            self.dns.clone(),
        ));
        // Only set here, so this cannot fail.
        let _ = self.health_check.parts.set(self.health_sources(&progress, overlay));
        let _ = self.health_check.directory.set(self.directory.clone());
        self.start_netboot();
        let heartbeats = self.start_heartbeats(&registered, Arc::clone(&progress));
        if self.voter.is_some() {
            heartbeats.accept_datagrams(podium_uplink::heartbeat::datagram::PORT);
        }
        let _ = self.health_check.heartbeats.set(Arc::clone(&heartbeats));
        let announcer_handover = self.start_announcer(Arc::clone(&heartbeats));
        let streams: Arc<dyn PodStreams> = Arc::new(Streams(agent.clone()));
        let (peer_logs, machine_api) =
            self.start_recorder(Arc::clone(&upgrader), agent.clone(), images.clone(), progress);
        let sessions = Sessions {
            names: KeyIndex::follow(self.directory.clone()),
            voters: self.cluster.voters.clone(),
            node_service: self.voter.as_ref().map(|voter| {
                let members = self.cluster.bootstrap.members();
                NodeService::start(voter.pipeline.clone(), members, voter.authority.clone())
            }),
            heartbeats: Arc::clone(&heartbeats),
            streams: Arc::clone(&streams),
            os: Arc::clone(&upgrader),
            machine: Arc::clone(&machine_api),
            peer_logs,
            in_cloud: self.config.cluster.external_cloud,
        };
        // Only set here, so this cannot fail.
        let _ = self.cluster.bootstrap.sessions.set(Arc::new(sessions));
        self.start_pod_watch(agent.clone());
        podium_tasks::spawn(self.registration(agent.clone(), &upgrader).run(registered));
        self.start_kubelet_port();
        let (close_api, api_closed) = watch::channel(false);
        let server = match &self.voter {
            Some(voter) => {
                let streams = self.route_pod_streams(streams);
                voter.https.set_pod_dialer(Arc::clone(&streams));
                self.start_controller_manager(
                    voter,
                    Arc::clone(&heartbeats),
                    self.machines(Arc::clone(&machine_api)),
                );
                let backends = (streams, machine_api, images);
                self.start_server(voter, backends, heartbeats, api_closed).await?
            }
            None => self.start_api_proxy(api_closed).await?,
        };
        let grace = self.wait_for_shutdown(&close_api).await?;
        self.stop_pods(&agent, grace.saturating_sub(SHUTDOWN_TIMEOUT)).await;
        announcer_handover.await;
        close_api.send_replace(true);
        // Process exit closes any remaining connections.
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, server).await;
        if let Some(voter) = &self.voter {
            hand_over(&voter.store).await;
            voter.store.shutdown().await;
        }
        Ok(())
    }

    /// Stops the pods, and then the clients of shared volumes.
    async fn stop_pods(&self, agent: &Agent, limit: Duration) {
        let started = tokio::time::Instant::now();
        let pods_left = agent.shutdown(limit).await;
        tracing::info!(left = pods_left, "pod shutdown finished");
        let remaining = limit.saturating_sub(started.elapsed());
        podium_node_storage::release_shared_volumes(&self.name, remaining).await;
    }

    /// Waits for a shutdown or an expulsion, and returns the pods' grace period.
    async fn wait_for_shutdown(&self, close_api: &watch::Sender<bool>) -> anyhow::Result<Duration> {
        let mut shutdown = self.machine.shutdown.clone();
        tokio::select! {
            grace = shutdown.wait_for(Option::is_some) => grace.ok().and_then(|grace| *grace).context("lost the connection to PID 1"),
            () = self.wait_for_expulsion() => {
                tracing::error!("{}", expulsion::MESSAGE);
                close_api.send_replace(true);
                expulsion::record().map(|()| expulsion::POD_GRACE_PERIOD)
            }
        }
    }

    /// Returns a backend for the logs, exec and port forwarding of pods on any node.
    fn route_pod_streams(&self, local: Arc<dyn PodStreams>) -> Arc<dyn PodStreams> {
        let (peers, directory) = (Arc::clone(&self.cluster.peers), self.directory.clone());
        Arc::new(PodStreamProxy { name: self.name.clone(), local, peers, directory })
    }

    /// Runs the controller manager whenever this member is the leader.
    fn start_controller_manager(
        &self,
        voter: &VoterParts,
        heartbeats: Arc<HeartbeatTable>,
        machines: Arc<dyn MachineStreams>,
    ) {
        let controllers = ControllerManager {
            store: Arc::clone(&self.state),
            pipeline: voter.pipeline.clone(),
            settings: Settings {
                leader: self.name.clone(),
                eviction_seconds: self.config.cluster.node_eviction_seconds,
                on_cloud: crate::maintenance::is_on_cloud(),
                ..Settings::default()
            },
            port: API_PORT,
            voter_manager: Some(VoterManager {
                membership: voter.store.clone(),
                ids: Arc::new(|_| MemberId(SystemIds.random() as u64)),
                timeouts: VoterTimeouts::default(),
                max_voters: self.config.cluster.voters.map(|count| count as usize),
            }),
        };
        let aggregator = Arc::clone(&voter.aggregator);
        let metrics = Arc::clone(&voter.metrics);
        let environment = Arc::new(NodeLeaderEnv {
            servers: self.servers(),
            heartbeats,
            machines,
            aggregator,
            metrics,
        });
        self.run_while_leader(voter, controllers, environment);
        podium_tasks::spawn(manifests::run(manifests::ManifestInstaller {
            manifests: self.config.cluster.manifests.clone(),
            pipeline: voter.pipeline.clone(),
            client: Arc::clone(&self.client),
        }));
        podium_tasks::spawn(csr_signer::run(Signer {
            pipeline: voter.pipeline.clone(),
            authority: Arc::clone(&voter.authority),
        }));
    }

    /// Starts a worker's API proxy, which forwards the API port to a voter.
    async fn start_api_proxy(
        &self,
        mut closed: watch::Receiver<bool>,
    ) -> anyhow::Result<tokio::task::JoinHandle<()>> {
        let address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, API_PORT));
        let listener = podium_peer::bind(address)
            .with_context(|| format!("cannot bind the API proxy to {address}"))?;
        let voters = self.voter_addresses();
        Ok(podium_tasks::spawn(async move {
            tokio::select! {
                never = api_proxy::run(listener, voters) => never,
                _ = closed.wait_for(|closed| *closed) => {}
            }
        }))
    }

    /// Starts sending heartbeats to the voters and receiving those of other nodes.
    fn start_heartbeats(
        &self,
        registered: &watch::Sender<bool>,
        progress: Arc<DrainProgress>,
    ) -> Arc<HeartbeatTable> {
        let timings = Timings::default().scaled(self.config.timings.factor);
        let heartbeats =
            HeartbeatTable::new(&self.name, timings, Arc::clone(&self.clock), progress);
        self.heartbeats.get_or_init(|| (Arc::clone(&heartbeats), tokio::time::Instant::now()));
        let voters = watch_derived(&self.directory, &self.machine.addresses, |directory, _| {
            let voters = directory.iter().filter(|(_, entry)| entry.voter);
            voters.map(|(name, _)| name.clone()).collect()
        });
        let known_voters = KnownVoters {
            transport: Arc::clone(&self.cluster.uplink),
            directory: self.directory.clone(),
        };
        let sender = HeartbeatSender {
            heartbeat_table: Arc::clone(&heartbeats),
            voters,
            dialer: Arc::new(known_voters),
            ready: registered.subscribe(),
            isolation_message: self.cut_off.clone(),
        };
        podium_tasks::ThreadPool::Raft.spawn(sender.run());
        podium_tasks::spawn(large_cluster::follow(
            Arc::downgrade(&self.cluster.peers),
            self.directory.clone(),
        ));
        heartbeats
    }

    fn open_images(&self) -> anyhow::Result<Images> {
        let mut config = podium_node_images::config(&self.config);
        config.sandbox_program = Some(std::env::current_exe()?);
        let folder = Path::new(STATE).join("images");
        commands::wipe_images_if_requested(&folder, &self.machine_status.boot_id)
            .context("cannot wipe the image store")?;
        Images::open(folder, config).context("cannot open the image store")
    }

    /// Builds the node agent's config and its interfaces to the cluster, and starts it with the volume drivers.
    async fn start_agent(
        &self,
        images: Images,
        progress: Arc<DrainProgress>,
    ) -> anyhow::Result<Agent> {
        let addresses = pod_network::host_ips(&self.machine.addresses.borrow());
        let mut config = AgentConfig::production(
            self.name.clone(),
            addresses,
            vec![IpAddr::V4(self.ranges.dns)],
        );
        capacity::apply(&mut config, &self.config, self.voter.is_some());
        config.data_disks = storage::list_data_disks(&self.config);
        let resources = self.config.machine.devices.clone();
        config.device_resources =
            podium_tasks::spawn_blocking(move || devices::scan(&resources)).await?;
        config.drain_timeout = config.drain_timeout.saturating_mul(self.config.timings.factor);
        let address_file = PathBuf::from(STATE).join("network").join("addresses.json");
        std::fs::create_dir_all(Path::new(STATE).join("network"))?;
        let store = Arc::clone(&self.state);
        let network = Network::open(
            Arc::clone(&self.dataplane),
            self.ranges.node_pods,
            address_file,
            (Arc::clone(&store), progress),
        )?;
        let copier = podium_node_images::loaded_images::LoadedImageCopier {
            name: self.name.clone(),
            images: images.clone(),
            peers: Arc::clone(&self.cluster.peers),
            directory: self.directory.clone(),
            marker: Path::new(STATE).join("images/copied"),
        };
        podium_tasks::spawn(copier.run());
        let peer_selector = PeerSelector {
            name: self.name.clone(),
            client: Arc::clone(&self.client),
            state: Arc::clone(&self.state),
            peers: Arc::clone(&self.cluster.peers),
            directory: self.directory.clone(),
        };
        let built_in =
            BuiltInImage::new(config.shim.clone(), Path::new(STATE).join("built-in-image"));
        let (drivers, start_volume_tasks) = self.build_volume_drivers();
        let env = AgentEnv {
            drivers,
            storage: Arc::new(podium_node_storage::pvc_client::Storage::new(&store, &self.client)),
            objects: Arc::new(Replica::new(store)),
            statuses: Arc::new(StatusWriter::new(
                Arc::clone(&self.client),
                Arc::clone(&self.state),
            )),
            events: Arc::new(EventWriter::start(Arc::clone(&self.client), Arc::clone(&self.clock))),
            network: Arc::new(self.start_network_policy(network)?),
            images: Arc::new(LocalImages::new(images, peer_selector, built_in)),
            tokens: Arc::new(PodTokens {
                client: Arc::clone(&self.client),
                published: self.published.clone(),
            }),
            certificates: Arc::new(PodCertificates {
                client: Arc::clone(&self.client),
                node: self.name.clone(),
            }),
            launcher: Arc::new(ProcessLauncher::new(config.shim.clone())),
        };
        let agent = Agent::start(config, env).await.context("cannot start the node agent")?;
        start_volume_tasks(&agent);
        devices::watch(self.config.machine.devices.clone(), agent.clone())
            .context("cannot listen for uevents")?;
        Ok(agent)
    }

    /// Starts a voter's API server with all its backends. It serves until `closed` becomes true.
    async fn start_server(
        &self,
        voter: &VoterParts,
        (streams, machine, images): (Arc<dyn PodStreams>, Arc<dyn MachineStreams>, Images),
        heartbeats: Arc<HeartbeatTable>,
        mut closed: watch::Receiver<bool>,
    ) -> anyhow::Result<tokio::task::JoinHandle<()>> {
        let admin = AdminKey(self.config.cluster.admin_key.clone());
        let names = self.with_api_names(self.server_names());
        let serving_certificate = ServingCertificate::start(Arc::clone(&voter.authority), names)?;
        let ca = Arc::clone(&voter.authority);
        let presented = serving_certificate.clone();
        let token = self.config.cluster.token.as_bytes();
        let ca_discovery_handler =
            CaDiscoveryHandler::new(token, move || ca.pem(), move || presented.certificate());
        let ca_discovery = OpenPath {
            path: podium_init::ca_discovery::PATH,
            parameter: podium_init::ca_discovery::NONCE_PARAMETER,
            handler: Box::new(move |nonce| ca_discovery_handler.answer(nonce)),
        };
        let pipeline = voter.pipeline.clone().with_heartbeats(heartbeats);
        let server = Server::with_open_path(pipeline, Arc::clone(&streams), Some(ca_discovery));
        let acceptor = self.tls_acceptor(voter, &server, serving_certificate, &admin)?;
        server.set_cluster_name(self.config.cluster.name.clone());
        server.set_recovery(self.build_recovery(voter));
        self.start_backups(voter, &server, streams, Arc::clone(&machine));
        let machines = self.machines(machine);
        server.set_machine_streams(Arc::clone(&machines) as _);
        podium_tasks::spawn(
            PatchController { name: self.name.clone(), pipeline: voter.pipeline.clone(), machines }
                .run(),
        );
        let look_up_image: ImageLookup = Arc::new(move |pull| {
            let images = images.clone();
            Box::pin(
                async move { find_pull_obstacle(&images, &pull.image, &pull.credentials).await },
            )
        });
        server.set_planner(Arc::new(PlanRunner::new(voter.pipeline.clone(), look_up_image)));
        server.set_audit_directory(AUDIT_DIR.into());
        server.set_telemetry(voter.metrics.clone(), Arc::clone(&self.spans));
        voter.aggregate(&server);
        server.set_certificate_signer(Arc::clone(&voter.authority) as Arc<dyn ClientCertSigner>);
        let address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, API_PORT));
        let listener = podium_peer::bind(address)
            .with_context(|| format!("cannot bind the API server to {address}"))?;
        let shutdown = async move {
            let _ = closed.wait_for(|closed| *closed).await;
        };
        Ok(podium_tasks::spawn(serve_api(listener, acceptor, server, admin, Box::pin(shutdown))))
    }
}

/// Transfers leadership to another voter on graceful shutdown, to avoid waiting for an election.
async fn hand_over(store: &RaftStore) {
    let leader_state = store.standing();
    let successor = store.roll().and_then(|roll| roll.successor());
    if let Some(successor) = successor
        && store.transfer_leadership(successor).await.is_ok()
    {
        // If the transfer times out, a normal election follows.
        let _ =
            tokio::time::timeout(SHUTDOWN_TIMEOUT, store.standing_other_than(leader_state)).await;
    }
}
