//! The controller (reconciler) trait and the list of all controllers, as in kube-controller-manager.
//!
//! Controllers are level-triggered: an event only enqueues keys, and each reconcile computes its API writes (a *plan*)
//! from the current controller cache, never from the event. Controllers are stateless, so a new leader resumes where
//! the previous one stopped.

use podium_types::{EventRecord, Now, ObjectKey, Step};

use crate::api::crd::CrdController;
use crate::api::flow_schema::FlowController;
use crate::api::namespace::NamespaceController;
use crate::api::role_aggregation::RoleAggregation;
use crate::cache::{Cache, Change};
use crate::cleanup::certificate_collector::CertificateCollector;
use crate::cleanup::event_collector::EventCollector;
use crate::cleanup::garbage_collector::GarbageCollector;
use crate::cleanup::pod_collector::PodCollector;
use crate::machines::cluster_upgrade::UpgradeController;
use crate::machines::leader_lease::LeaderLease;
use crate::machines::node_lease::NodeLease;
use crate::machines::node_lifecycle::NodeLifecycle;
use crate::machines::reboot_cordon::RebootCordon;
use crate::machines::taint_eviction::TaintEviction;
use crate::machines::token_expiry::TokenExpiry;
use crate::networking::endpoint_slice::EndpointSliceController;
use crate::networking::endpoints::{EndpointsController, MirrorController};
use crate::networking::ip_address::AddressController;
use crate::networking::load_balancer::{AddressAllocator, Announcers, PoolStatusController};
use crate::networking::node_ipam::NodeIpam;
use crate::networking::pod_roster::RosterController;
use crate::networking::service_cidr::ServiceCidrController;
use crate::plan::{Plan, Verb};
use crate::scheduler::Scheduler;
use crate::volumes::storage::{
    AttachDetachController, Binder, EphemeralClaims, Protection, Reclaimer,
};
use crate::volumes::volume_drivers;
use crate::volumes::volume_snapshot::{SnapshotController, SnapshotProtection};
use crate::workloads::autoscaler::Autoscaler;
use crate::workloads::cron_job::CronJobController;
use crate::workloads::daemon_set::{DaemonSetController, NodeStartup};
use crate::workloads::deployment::{DeploymentController, RollbackController};
use crate::workloads::disruption::DisruptionController;
use crate::workloads::job::{JobController, JobPodRelease};
use crate::workloads::rebalancer::Rebalancer;
use crate::workloads::reloader::Reloader;
use crate::workloads::replica_set::ReplicaSetController;
use crate::workloads::resource_claim::ResourceClaimController;
use crate::workloads::stateful_set::StatefulSetController;

/// A reconciler: a pure function from the controller cache to a plan of API writes.
pub trait Controller: Send + Sync {
    /// The controller's name, in lower case with hyphens. It appears in logs, metrics and the user name
    /// `system:controller:<name>`.
    fn name(&self) -> &'static str;

    /// The keys to reconcile after a change, which the cache `cache` already includes. Extra keys cost time; a missing
    /// key is a bug.
    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey>;

    /// The keys to reconcile when the leader's health assessment of a node changes.
    fn keys_for_assessment(&self, node: &str) -> Vec<ObjectKey> {
        let _ = node;
        Vec::new()
    }

    /// The keys to reconcile when an HPA has a new recommendation.
    fn keys_for_advice(&self, autoscaler: &ObjectKey) -> Vec<ObjectKey> {
        let _ = autoscaler;
        Vec::new()
    }

    /// The keys to reconcile when scheduler extenders have responded or device selectors have been evaluated.
    fn keys_for_answer(&self) -> Vec<ObjectKey> {
        Vec::new()
    }

    /// Reconciles a key. A key that no longer exists yields [`Plan::nothing`].
    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan;

    /// Returns the key's family: a group of keys that are reconciled one at a time, across controllers, each seeing all
    /// writes of the earlier ones. Keys that share a limit form one family, such as a Deployment and its ReplicaSets,
    /// which share `maxSurge`.
    fn family(&self, cache: &Cache, key: &ObjectKey) -> ObjectKey {
        let _ = cache;
        key.clone()
    }

    /// Whether running workloads depend on this controller for availability. If so, its keys go first when the work
    /// queue is long.
    fn is_high_priority(&self) -> bool {
        false
    }

    /// The number of items that every reconcile of this key scans. Keys that scan thousands of items are rate-limited.
    fn scan_size(&self, cache: &Cache, key: &ObjectKey) -> usize {
        let _ = (cache, key);
        0
    }

    /// The Event to emit, if any, when the API server rejects a step with this message.
    fn refused(
        &self,
        cache: &Cache,
        key: &ObjectKey,
        verb: Verb,
        message: &str,
    ) -> Option<EventRecord> {
        let _ = (cache, key, verb, message);
        None
    }

    /// A fire-and-forget step that records a rejection on the object itself, if the object has a field for it.
    fn record_rejection(&self, cache: &Cache, refusal: &EventRecord, now: Now) -> Option<Step> {
        let _ = (cache, refusal, now);
        None
    }
}

/// Controller configuration that does not come from API objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The leader's node name. If it is empty, no leader Lease is written.
    pub leader: String,
    /// The PEM CA bundle for clients in pods, published as `kube-root-ca.crt` in each namespace.
    pub root_ca_pem: String,
    /// Finished pods beyond this number are removed, oldest first. Kubernetes' 12,500 would fill a store of the usual
    /// size.
    pub terminated_pods: usize,
    /// Events are removed this long after they last occurred.
    pub event_ttl: std::time::Duration,
    /// The time from a node's last heartbeat until its pods are evicted, as set in the machine config. It overrides the
    /// delay that the cluster has stored.
    pub eviction_seconds: Option<u32>,
    /// Whether the leader runs on a detected cloud, which selects a new cluster's default delay before a failed node's
    /// pods are evicted.
    pub on_cloud: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            leader: String::new(),
            root_ca_pem: String::new(),
            terminated_pods: 2_000,
            event_ttl: std::time::Duration::from_secs(3600),
            eviction_seconds: None,
            on_cloud: false,
        }
    }
}

/// All controllers that the cluster's leader runs.
#[must_use]
pub fn controllers(settings: &Settings) -> Vec<Box<dyn Controller>> {
    vec![
        Box::new(LeaderLease { holder: settings.leader.clone() }),
        Box::new(NodeLease),
        Box::new(Scheduler),
        // Order matters: a dead node's pods are evicted before they are marked not ready.
        Box::new(TaintEviction),
        Box::new(NodeLifecycle),
        Box::new(DeploymentController),
        Box::new(ReplicaSetController),
        Box::new(EndpointSliceController),
        Box::new(EndpointsController),
        Box::new(MirrorController),
        Box::new(RosterController),
        Box::new(AddressController),
        Box::new(ServiceCidrController),
        Box::new(AddressAllocator),
        Box::new(Announcers { leader: settings.leader.clone() }),
        Box::new(PoolStatusController),
        Box::new(NodeIpam),
        Box::new(RebootCordon),
        Box::new(DisruptionController),
        Box::new(UpgradeController { leader: settings.leader.clone() }),
        Box::new(RoleAggregation),
        Box::new(FlowController),
        Box::new(NamespaceController { root_ca_pem: settings.root_ca_pem.clone() }),
        Box::new(CrdController),
        Box::new(GarbageCollector),
        Box::new(PodCollector { finished: settings.terminated_pods }),
        Box::new(EventCollector { ttl: settings.event_ttl }),
        Box::new(CertificateCollector),
        Box::new(StatefulSetController),
        Box::new(Binder),
        Box::new(Reclaimer),
        Box::new(AttachDetachController),
        Box::new(Protection),
        Box::new(EphemeralClaims),
        Box::new(volume_drivers::Provisioner),
        Box::new(volume_drivers::Resizer),
        Box::new(volume_drivers::Deleter),
        Box::new(volume_drivers::Snapshotter),
        Box::new(volume_drivers::VolumeLifecycle),
        Box::new(volume_drivers::CapacityController),
        Box::new(volume_drivers::TrashReclaimer),
        Box::new(volume_drivers::ReplicaController),
        Box::new(volume_drivers::ReplicaRebalancer),
        Box::new(volume_drivers::SnapshotRequests),
        Box::new(volume_drivers::FailoverController),
        Box::new(volume_drivers::ExportController),
        Box::new(SnapshotController),
        Box::new(SnapshotProtection),
        Box::new(DaemonSetController),
        Box::new(NodeStartup),
        Box::new(JobController),
        Box::new(JobPodRelease),
        Box::new(CronJobController),
        Box::new(Autoscaler),
        Box::new(Reloader),
        Box::new(RollbackController),
        Box::new(Rebalancer),
        Box::new(ResourceClaimController),
        Box::new(TokenExpiry),
    ]
}
