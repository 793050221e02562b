//! Role-specific startup: a voter runs a store replica and the API server, and a worker watches a voter.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Context as _;
use podium_api::Pipeline;
use podium_api::client::JoinRequest;
use podium_api::client::{LocalClient, SharedClient};
use podium_api::host_traits::Clock;
use podium_api::http::{Aggregator, Server};
use podium_api::machines::MachineCommand;
use podium_api::webhook_client::HttpsClient;
use podium_bootstrap::StateFiles;
use podium_bootstrap::{JoinResponse, MemberList};
use podium_control_plane::RaftStore;
use podium_init::config::MachineConfig;
use podium_link::Cidr;
use podium_membership::bootstrap::Listing;
use podium_membership::join_server::{self, JoinServer};
use podium_membership::startup::{Cluster, DiscoveryConfig};
use podium_membership::{address_verification, join_client, learner, recovered_volumes};
use podium_node_telemetry::metrics::voter::VoterMetrics;
use podium_pki::ca::{CertificateAuthority, PublishedKeys, front_proxy};
use podium_pki::node_credential::CredentialRenewer;
use podium_pki::service_account_tokens;
use podium_store::{HistoryLimits, Role, StoreHandle, WatchCache};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_uplink::informer::Informer;
use podium_uplink::machine_directory::{self, MachineDirectory};
use podium_uplink::voters::VoterKeyCache;
use podium_uplink::worker::{self, AnyVoter, RemoteClient};
use tokio::sync::watch;

use super::cidrs::pipeline_config;
use super::{InitEvents, PEER_PORT, RestartSender, STATE};
use crate::machine_api::commands;
use crate::repair::admin_keys::AdminKeys;

/// A machine's handles to its cluster.
pub(super) struct Membership {
    pub(super) state: Arc<dyn StoreHandle>,
    /// On a worker, the watch cache that backs `state`.
    pub(super) watch_cache: Option<WatchCache>,
    pub(super) client: SharedClient,
    /// The public keys that verify API servers and tokens.
    pub(super) published: watch::Receiver<PublishedKeys>,
    pub(super) directory: watch::Receiver<MachineDirectory>,
    pub(super) voter: Option<VoterParts>,
    pub(super) node_pods: Cidr,
}

/// Components that only exist on a machine with a store replica.
pub(super) struct VoterParts {
    pub(super) store: Arc<RaftStore>,
    pub(super) pipeline: Pipeline,
    /// The request pipeline's client for webhooks and other external servers.
    pub(super) https: Arc<HttpsClient>,
    pub(super) authority: Arc<CertificateAuthority>,
    pub(super) aggregator: Arc<Aggregator>,
    pub(super) metrics: Arc<VoterMetrics>,
    pub(super) restart: RestartSender,
}

impl VoterParts {
    /// Enables API aggregation for APIServices. Call it only after pods are reachable.
    pub(super) fn aggregate(&self, server: &Server) {
        server.set_aggregator(Arc::clone(&self.aggregator));
        let (aggregator, clients) = (Arc::clone(&self.aggregator), Arc::clone(&self.authority));
        podium_tasks::spawn(front_proxy::aggregate(aggregator, self.store.clone(), clients));
    }
}

pub(super) fn configure_discovery(
    config: &MachineConfig,
    name: &str,
    machine: &InitEvents,
    problem: watch::Sender<Option<String>>,
) -> DiscoveryConfig {
    DiscoveryConfig {
        name: name.to_owned(),
        may_rename: config.machine.hostname.is_none(),
        token: config.cluster.token.as_bytes().to_vec(),
        voter_token: config.cluster.voter_token.as_ref().map(|token| token.as_bytes().to_vec()),
        join_token: config.cluster.join_token.as_ref().map(|token| token.as_bytes().to_vec()),
        listen: SocketAddr::from((Ipv4Addr::UNSPECIFIED, PEER_PORT)),
        addresses: machine.addresses.clone(),
        configured_peers: config.cluster.peers.clone(),
        multicast: true,
        problem,
    }
}

pub(super) fn any_voter(cluster: &Cluster) -> AnyVoter {
    let (way, voters) = (Arc::clone(&cluster.uplink), cluster.voters.clone());
    // Spread machines across the voters.
    let first = cluster.identity.key.fingerprint().0[0];
    AnyVoter { transport: way, voters, next_index: AtomicUsize::new(first.into()) }
}

/// Sets up a machine with a store replica. Such a machine runs the API server and handles its own join request.
pub(super) async fn voter(
    config: &MachineConfig,
    name: &str,
    cluster: &Cluster,
    clock: &Arc<dyn Clock>,
    (join_problem, restart): (&watch::Sender<Option<String>>, RestartSender),
) -> anyhow::Result<Membership> {
    let store = Arc::clone(&cluster.store);
    let state: Arc<dyn StoreHandle> = store.clone();
    let extra_cas = config.machine.certificates.clone().unwrap_or_default();
    let https = Arc::new(HttpsClient::new(Arc::clone(&state)).trusting(extra_cas));
    let expressions = podium_cel::Pool::new(
        &[podium_cel::ROLE],
        podium_cel::Limits::within(podium_upgrade::free_memory_bytes()),
    );
    let pipeline =
        podium_control_plane::pipeline(&store, Arc::clone(clock), pipeline_config(config)?)
            .with_expressions(Arc::new(expressions))
            .with_validator(Arc::new(crate::config_patches::PatchValidator))
            .with_webhook_client(https.clone())
            .with_leaders(cluster.bootstrap.clone());
    recovered_volumes::suspend_after_recovery(&pipeline)
        .await
        .context("cannot complete the quorum recovery")?;
    let client: SharedClient = Arc::new(LocalClient::new(pipeline.clone(), name));
    let key = cluster.identity.key.public().to_vec();
    let in_cloud = config.cluster.external_cloud;
    let join_request =
        JoinRequest { name: name.to_owned(), key, voter: true, may_vote: true, in_cloud };
    let authority = Arc::new(CertificateAuthority::obtain(&*state).await?);
    podium_tasks::spawn(Arc::clone(&authority).follow(Arc::clone(&state)));
    service_account_tokens::prepare(Arc::clone(&state)).await;
    let node_pods =
        join_client::enrol(&join_request, &client, || state.local(), join_problem).await;
    let directory = machine_directory::follow(Arc::clone(&state), &cluster.voters);
    podium_tasks::spawn(join_server::found_token(pipeline.clone()));
    podium_tasks::spawn(address_verification::verify_addresses(
        Arc::clone(&state),
        Arc::clone(&client),
        Arc::clone(&cluster.peers),
    ));
    let join_server = JoinServer {
        pipeline: pipeline.clone(),
        cluster: cluster.id,
        authority_pem: authority.pem(),
        voters: cluster.voters.clone(),
        in_cloud,
    };
    // Only set here, so this cannot fail.
    let _ = cluster.bootstrap.join_handler.set(Arc::new(join_server));
    let join_response = JoinResponse {
        cluster: cluster.id,
        authority_pem: authority.pem(),
        pods: node_pods.to_string(),
        voters: Vec::new(),
    };
    // After a demotion, the process restarts as a worker.
    let membership = Arc::clone(&cluster.membership);
    let raft_store = Arc::clone(&store);
    let other_voters = any_voter(cluster);
    if membership.was_replaced(&store, &other_voters, &join_response).await {
        drop(podium_tasks::spawn_blocking(podium_node_storage::mark_store_rolled_back).await);
        restart.send_replace(Some("the cluster was recovered without this machine"));
        return std::future::pending().await;
    }
    let restart_on_demotion = restart.clone();
    podium_tasks::spawn(async move {
        let reason = membership.await_demotion(&raft_store, &other_voters, join_response).await;
        // This member has given up its history for that of the others. The only voter may have continued by itself.
        let status = raft_store.status();
        let was_replaced =
            status.role == Role::Superseded && status.membership.is_alone(status.member);
        if was_replaced || *membership.bootstrap.listing.borrow() == Listing::Left {
            drop(podium_tasks::spawn_blocking(podium_node_storage::mark_store_rolled_back).await);
            tokio::time::sleep(podium_membership::quorum_recovery::RESTART_DELAY).await;
        }
        restart_on_demotion.send_replace(Some(reason));
    });
    let published = PublishedKeys::initial(&authority.pem()).follow(Arc::clone(&state));
    let aggregator = Aggregator::new(pipeline.clone());
    let metrics = VoterMetrics::start(Arc::clone(&state));
    let voter =
        Some(VoterParts { store, pipeline, https, aggregator, authority, metrics, restart });
    Ok(Membership { state, watch_cache: None, client, published, directory, voter, node_pods })
}

/// Sets up a worker, which uses any voter for its node-scoped watch and API calls.
pub(super) fn worker(
    name: &str,
    cluster: &Cluster,
    joined: &JoinResponse,
    admin_keys: &Arc<AdminKeys>,
    restart: RestartSender,
) -> anyhow::Result<Membership> {
    let watch_cache = WatchCache::new(cluster.identity.member, HistoryLimits::default());
    let state: Arc<dyn StoreHandle> = Arc::new(watch_cache.clone());
    admin_keys.follow_watch_cache(Arc::clone(&state));
    let directory = machine_directory::follow(Arc::clone(&state), &cluster.voters);
    let voter_dialer = Arc::new(any_voter(cluster));
    let client: SharedClient = Arc::new(RemoteClient::new(voter_dialer.clone()));
    let initial_keys = PublishedKeys::initial(&joined.authority_pem);
    let published = initial_keys.clone().follow(Arc::clone(&state));
    podium_tasks::spawn(renew_credential(
        name.to_owned(),
        initial_keys,
        Arc::clone(&state),
        voter_dialer.clone(),
    ));
    let mut voter_keys =
        VoterKeyCache::new(cluster.voters.clone(), joined.clone(), cluster.files.clone());
    let (members, members_rx) = watch::channel(MemberList::default());
    let former = Arc::clone(&cluster.bootstrap);
    let trusted = cluster.voters.clone();
    let on_member_list = move |list: MemberList| {
        learner::update_keys(&Path::new(STATE).join("identity"), &trusted, &list.learners());
        former.reported_term.fetch_max(list.at.term, Ordering::Relaxed);
        voter_keys.update(list.voters());
        members.send_replace(list);
    };
    let followed_cache = watch_cache.clone();
    let restart_on_rollback = restart.clone();
    podium_tasks::spawn(async move {
        // Returns only if the voters were rolled back.
        worker::follow(voter_dialer, followed_cache, on_member_list).await;
        drop(podium_tasks::spawn_blocking(podium_node_storage::mark_store_rolled_back).await);
        restart_on_rollback.send_replace(Some("the voters were rolled back to an earlier state"));
    });
    // `take` waits for a promotion to Raft member, which needs a restart.
    let membership = Arc::clone(&cluster.membership);
    let peers = Arc::clone(&cluster.peers);
    podium_tasks::spawn(async move {
        let reason = membership.wait_for_promotion(members_rx).await;
        // The Node has just become Ready, which is when its owner starts to use it.
        peers.finish_user_requests().await;
        restart.send_replace(Some(reason));
    });
    podium_tasks::spawn(follow_pod_cidr(
        name.to_owned(),
        joined.pods.clone(),
        cluster.files.clone(),
        Arc::clone(&state),
    ));
    let pods: Cidr = joined.pods.parse().map_err(|error| anyhow::anyhow!("{error}"))?;
    Ok(Membership {
        state,
        watch_cache: Some(watch_cache),
        client,
        published,
        directory,
        voter: None,
        node_pods: pods,
    })
}

/// Reboots with the Node's pod CIDR if that differs: another machine has taken the previous one while the Node was
/// deleted.
async fn follow_pod_cidr(
    name: String,
    current: String,
    files: StateFiles,
    state: Arc<dyn StoreHandle>,
) {
    let key = ObjectKey::new(resources::NODES, "", name).storage_key();
    let mut changes = Informer::new(Arc::clone(&state), key.clone());
    loop {
        changes.next().await;
        let node = state
            .local()
            .get(&key)
            .and_then(|record| serde_json::from_slice::<serde_json::Value>(&record.value).ok());
        if let Some(pods) = node.as_ref().and_then(|node| node["spec"]["podCIDR"].as_str())
            && pods != current
        {
            tracing::warn!(pods, "the Node has a new pod CIDR; rebooting");
            match reboot_with_pod_cidr(&files, pods).await {
                Ok(()) => return,
                Err(error) => tracing::error!("cannot change the pod CIDR: {error:#}"),
            }
        }
    }
}

async fn reboot_with_pod_cidr(files: &StateFiles, pods: &str) -> anyhow::Result<()> {
    let joined = files.read_joined().await?.context("the saved result of joining is missing")?;
    files.write_joined(&JoinResponse { pods: pods.to_owned(), ..joined }).await?;
    commands::execute(MachineCommand::Reset { what: "reboot".to_owned() }).await.map(drop)
}

/// Starts renewing the node's API credential after the initial sync, because the CA may have rotated since this machine
/// joined.
async fn renew_credential(
    name: String,
    initial_keys: PublishedKeys,
    state: Arc<dyn StoreHandle>,
    dial: Arc<dyn worker::Dial>,
) {
    podium_uplink::informer::wait_for_sync(&*state).await;
    let identity = Path::new(STATE).join("identity");
    CredentialRenewer::new(&identity, &name, initial_keys.follow(state), dial)
        .run(watch::Sender::new(None))
        .await;
}
