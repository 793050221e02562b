//! NetworkPolicy enforcement: reconciles the node firewall with the cluster's policies and the local pods.
//!
//! ```text
//! NetworkPolicies, Namespaces, PodRosters, Machines ─┐
//! pods attached to this node ────────────────────────┴─ store snapshot ─► compiler ─► kernel ─► those pods may start
//! ```
//!
//! Events only trigger a reconcile pass. Each pass reads a single revision, because a mix of two could allow traffic
//! that neither allows. A snapshot that contains a pod also contains all policies older than the pod.
//!
//! A node that starts with running pods changes nothing until it has caught up with the cluster, because the kernel's
//! rules may be newer than its store.

mod cache;
pub mod drop_events;
pub mod drops;
mod limit_events;
mod pod_attachment;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use podium_api::client::SharedClient;
use podium_api::host_traits::Clock;
use podium_dataplane::network_policy::{NetworkRanges, PolicyFilter};
use podium_dataplane::overlay::OverlayMode;
use podium_dataplane::{Family, FlowCleaner, dns_source_address, node_address};
use podium_network_policy_rules::{CompiledRules, Compiler, DenyReason, Node};
use podium_node_common::{events, quarantine};
use podium_store::{StoreHandle, View};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::kinds::networking::ingress::GATEWAY_USER_ID;
use podium_uplink::informer::Informer;
use tokio::sync::watch;

use crate::ip_families::ClusterCidrs;
use crate::overlay::caught_up;

use cache::PolicyCache;
use limit_events::LimitEvents;
pub use pod_attachment::PolicyPodNetwork;

/// Retry interval. It is short because kernel modules load during node startup and pods are waiting.
const RETRY: Duration = Duration::from_millis(500);

/// A pod that has a network interface.
#[derive(Clone, Debug, PartialEq, Eq)]
struct AttachedPod {
    /// The pod's store key; `None` if a previous node process attached the pod.
    key: Option<String>,
    addresses: Vec<IpAddr>,
}

/// Attached pods by interface name.
type Links = BTreeMap<String, AttachedPod>;

/// The last reconcile result per interface: the admitted addresses, or the reason the pod is blocked.
type EnforcementState = BTreeMap<String, Result<Vec<IpAddr>, BlockReason>>;

/// The reason why a pod may not start yet.
#[derive(Clone, Debug, thiserror::Error)]
enum BlockReason {
    #[error("the node has not synced the cluster's NetworkPolicies yet")]
    NotSynced,
    /// The last reconcile pass failed with this message, which applies to all pods.
    #[error("{0}")]
    Failed(String),
    #[error("the node does not know the pod's labels and namespace for NetworkPolicy yet")]
    UnknownPod,
    #[error("other nodes still attribute its address {0} to a previous pod")]
    InheritedAddress(IpAddr),
}

/// The dependencies of the enforcement loop.
pub struct PolicyContext {
    pub store: Arc<dyn StoreHandle>,
    /// This node's name.
    pub name: String,
    pub families: watch::Receiver<ClusterCidrs>,
    /// The machine's own addresses.
    pub addresses: watch::Receiver<Vec<IpAddr>>,
    pub dns: IpAddr,
    pub overlay: OverlayMode,
    /// The API's port on every node.
    pub api_port: u16,
    /// Receives the addresses of other nodes' pods that have ended.
    pub flow_cleaner: FlowCleaner,
    pub client: SharedClient,
    pub clock: Arc<dyn Clock>,
}

/// Keeps the kernel firewall in sync with the store. Never returns.
async fn run(
    mut context: PolicyContext,
    mut links: watch::Receiver<Links>,
    state: watch::Sender<EnforcementState>,
) -> ! {
    let store = Arc::clone(&context.store);
    let has_running_pods = !links.borrow().is_empty();
    if has_running_pods {
        caught_up(&*store).await;
    }
    let follow = |resource| Informer::new(Arc::clone(&store), ObjectKey::prefix(&resource, None));
    let mut policies = follow(resources::NETWORK_POLICIES);
    let mut rosters = follow(resources::POD_ROSTERS);
    let mut namespaces = follow(resources::NAMESPACES);
    let mut machines = follow(resources::MACHINES);
    let system_services =
        ObjectKey::prefix(&resources::SERVICES, Some(podium_types::namespace::SYSTEM));
    let mut services = Informer::new(Arc::clone(&store), system_services);
    let mut pods = follow(resources::PODS);
    // Wait for the initial sync, so that a worker's empty cache is not mistaken for a cluster without policies.
    policies.next().await;
    // Likewise, wait for the IPv6 ranges. The CIDR watch runs as long as the node does.
    let _ = context.families.wait_for(|cidrs| cidrs.covers(&store.local())).await;
    let mut reconciler = PolicyReconciler::default();
    loop {
        let inputs = ReconcileInputs {
            ranges: context.ranges(),
            name: context.name.clone(),
            links: links.borrow_and_update().clone(),
            addresses: context.addresses.borrow_and_update().clone(),
            // Take the snapshot last, so that it is no older than any attached pod.
            view: store.local(),
        };
        let task = podium_tasks::spawn_blocking(move || {
            let state = reconciler.reconcile_contained(&inputs);
            (reconciler, state)
        });
        let new_state;
        (reconciler, new_state) =
            task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        state.send_replace(new_state);
        context.flow_cleaner.add_remote_pods(reconciler.policy_cache.take_released());
        for event in reconciler.limit_events.take_new() {
            tracing::warn!(pod = %event.regarding.key, "{}", event.message);
            let client = Arc::clone(&context.client);
            let clock = Arc::clone(&context.clock);
            podium_tasks::spawn(async move { events::record(&client, &*clock, &event).await });
        }
        // Wait for a change that affects the rules, or for a retry.
        loop {
            tokio::select! { event = pods.next() => if !reconciler.policy_cache.is_relevant(&event) { continue },
                _ = policies.next() => {}
                _ = rosters.next() => {}
                _ = services.next() => {}
                _ = namespaces.next() => {}
                _ = machines.next() => {}
                Ok(()) = links.changed() => {}
                Ok(()) = context.families.changed() => {}
                Ok(()) = context.addresses.changed() => {}
                () = tokio::time::sleep(RETRY), if reconciler.last_error.is_some() => {}
            }
            break;
        }
    }
}

impl PolicyContext {
    fn ranges(&mut self) -> NetworkRanges {
        let ClusterCidrs { cluster_pods, node_pods, services } =
            self.families.borrow_and_update().clone();
        NetworkRanges {
            node_pods,
            cluster_pods,
            services,
            dns: self.dns,
            api_port: self.api_port,
            overlay: self.overlay.clone(),
            gateway_user: GATEWAY_USER_ID,
        }
    }
}

const COMPONENT: &str = "network-policy";

/// The inputs of one reconcile pass.
struct ReconcileInputs {
    view: View,
    name: String,
    links: Links,
    addresses: Vec<IpAddr>,
    ranges: NetworkRanges,
}

/// The state kept between reconcile passes.
#[derive(Default)]
struct PolicyReconciler {
    policy_cache: PolicyCache,
    compiler: Compiler,
    filter: Option<PolicyFilter>,
    /// The error from the last attempt to program the kernel.
    last_error: Option<String>,
    limit_events: LimitEvents,
}

impl PolicyReconciler {
    /// Runs one reconcile pass and catches a panic in it. After a panic, the kernel keeps its rules, the caches are
    /// dropped, and no new pod starts until a pass succeeds.
    fn reconcile_contained(&mut self, inputs: &ReconcileInputs) -> EnforcementState {
        let all_policies = ObjectKey::new(resources::NETWORK_POLICIES, "", "");
        quarantine::attempt(COMPONENT, all_policies, || self.reconcile(inputs)).unwrap_or_else(
            || {
                let message = "NetworkPolicy enforcement panicked".to_owned();
                *self = Self { last_error: Some(message.clone()), ..Self::default() };
                let reason = BlockReason::Failed(message);
                inputs.links.keys().map(|link| (link.clone(), Err(reason.clone()))).collect()
            },
        )
    }

    /// Compiles the NetworkPolicies and programs the firewall. Blocks the thread. Returns, for each pod's interface,
    /// its admitted addresses or the reason why it is blocked.
    fn reconcile(&mut self, inputs: &ReconcileInputs) -> EnforcementState {
        let pods = self.policy_cache.refresh(inputs);
        let node_addresses: Vec<IpAddr> =
            inputs.ranges.node_pods.iter().copied().map(node_address).collect();
        let dns_sources: Vec<IpAddr> =
            inputs.ranges.node_pods.iter().copied().map(dns_source_address).collect();
        let node = Node {
            name: &inputs.name,
            addresses: &node_addresses,
            dns_sources: &dns_sources,
            dns: inputs.ranges.dns,
            pods: &pods,
        };
        let compiled =
            self.compiler.compile(self.policy_cache.cluster(inputs.ranges.api_port), node);
        let affected = compiled.omissions.iter().filter_map(|(link, omissions)| {
            Some((self.policy_cache.pod_on(link)?, omissions.as_slice()))
        });
        self.limit_events.update(affected);
        let last_error =
            self.apply(&inputs.ranges, &compiled).err().map(|error| format!("{error:#}"));
        match &last_error {
            _ if last_error == self.last_error => {}
            Some(message) => tracing::warn!("cannot program the node firewall: {message}"),
            None => tracing::info!("node firewall is in sync"),
        }
        self.last_error = last_error;
        let mut state = EnforcementState::new();
        for (link, attached) in &inputs.links {
            let admitted = match (&self.last_error, compiled.closed.get(link)) {
                (Some(last_error), _) => Err(BlockReason::Failed(last_error.clone())),
                (None, Some(DenyReason::Unknown)) => Err(BlockReason::UnknownPod),
                (None, Some(DenyReason::Inherited(address))) => {
                    Err(BlockReason::InheritedAddress(*address))
                }
                (None, None) => Ok(attached.addresses.clone()),
            };
            state.insert(link.clone(), admitted);
        }
        state
    }

    /// Programs the compiled rules into the kernel. Opens the firewall on first use.
    fn apply(&mut self, ranges: &NetworkRanges, compiled: &CompiledRules) -> anyhow::Result<()> {
        // After startup, the IPv6 ranges become known slightly later than the pods that use them.
        let has_range = |address: &IpAddr| {
            ranges
                .node_pods
                .iter()
                .any(|range| Family::from_address(range.address) == Family::from_address(*address))
        };
        anyhow::ensure!(
            compiled.rules.pods.keys().all(has_range),
            "the node does not know its pod CIDRs yet"
        );
        let filter = match &mut self.filter {
            Some(filter) => filter,
            none => none.insert(PolicyFilter::open()?),
        };
        Ok(filter.apply(ranges, &compiled.rules)?)
    }
}
