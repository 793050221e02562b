//! What a controller is, and the list of all of them.
//!
//! A controller is level-triggered: an event only says which keys to look at again, and a plan is made from the world as
//! it is, never from the event. It holds no state of its own, so one that starts anew on another node goes on where the
//! last one stopped.

use podium_types::{EventRecord, Now, ObjectKey, Step};

use crate::autoscaler::Autoscaler;
use crate::cache::{Cache, Change};
use crate::certificate_collector::CertificateCollector;
use crate::cluster_upgrade::UpgradeController;
use crate::crd::CrdController;
use crate::cron_job::CronJobController;
use crate::daemon_set::{DaemonSetController, NodeStartup};
use crate::deployment::{DeploymentController, RollbackController};
use crate::disruption::DisruptionController;
use crate::endpoint_slice::EndpointSliceController;
use crate::endpoints::{EndpointsController, MirrorController};
use crate::event_collector::EventCollector;
use crate::flow_schema::FlowController;
use crate::garbage_collector::GarbageCollector;
use crate::ip_address::AddressController;
use crate::job::{JobController, JobPodRelease};
use crate::leader_lease::LeaderLease;
use crate::load_balancer::{AddressAllocator, Announcers, PoolStatusController};
use crate::namespace::NamespaceController;
use crate::node_ipam::NodeIpam;
use crate::node_lease::NodeLease;
use crate::node_lifecycle::NodeLifecycle;
use crate::plan::{Plan, Verb};
use crate::pod_collector::PodCollector;
use crate::pod_roster::RosterController;
use crate::rebalancer::Rebalancer;
use crate::reloader::Reloader;
use crate::replica_set::ReplicaSetController;
use crate::role_aggregation::RoleAggregation;
use crate::scheduler::Scheduler;
use crate::service_cidr::ServiceCidrController;
use crate::stateful_set::StatefulSetController;
use crate::storage::{AttachDetachController, Binder, EphemeralClaims, Protection, Reclaimer};
use crate::taint_eviction::TaintEviction;
use crate::volume_drivers;
use crate::volume_snapshot::{SnapshotController, SnapshotProtection};

/// A pure function from a part of the world to a plan.
pub trait Controller: Send + Sync {
    /// Lower-case, with hyphens; in logs, metrics and the user name `system:controller:<name>`.
    fn name(&self) -> &'static str;

    /// The keys whose plan may differ because of a change that `world` already includes. Too many is slow, too few is a bug.
    fn keys_for(&self, world: &Cache, change: &Change) -> Vec<ObjectKey>;

    /// The keys whose plan may differ because the leader judges a node anew.
    fn keys_for_judgement(&self, node: &str) -> Vec<ObjectKey> {
        let _ = node;
        Vec::new()
    }

    /// The keys whose plan may differ because the metrics of an autoscaler have been read.
    fn keys_for_advice(&self, autoscaler: &ObjectKey) -> Vec<ObjectKey> {
        let _ = autoscaler;
        Vec::new()
    }

    /// The keys whose plan may differ because extenders have answered.
    fn keys_for_answer(&self) -> Vec<ObjectKey> {
        Vec::new()
    }

    /// What to do about a key. Total: a key that does not exist any more gives [`Plan::nothing`].
    fn plan(&self, world: &Cache, key: &ObjectKey, now: Now) -> Plan;

    /// The family of a key. Plans of one family, across controllers, are made one at a time, and each one sees all writes of
    /// those before it. Keys that bound a shared number (a Deployment and its ReplicaSets share the surge) are one family.
    fn family(&self, world: &Cache, key: &ObjectKey) -> ObjectKey {
        let _ = world;
        key.clone()
    }

    /// Whether what runs depends on it to go on serving. In a long queue its keys go before those of controllers that only add.
    fn keeps_alive(&self) -> bool {
        false
    }

    /// How many things a plan of this key goes through, however little has changed. A key of thousands rests between two plans.
    fn breadth(&self, world: &Cache, key: &ObjectKey) -> usize {
        let _ = (world, key);
        0
    }

    /// What to tell the user when the API refused a step with this message, if anything.
    fn refused(
        &self,
        world: &Cache,
        key: &ObjectKey,
        verb: Verb,
        message: &str,
    ) -> Option<EventRecord> {
        let _ = (world, key, verb, message);
        None
    }

    /// The step that notes such a refusal in the object itself, if it has a place for that. Nobody waits for it.
    fn hindered(&self, world: &Cache, refusal: &EventRecord, now: Now) -> Option<Step> {
        let _ = (world, refusal, now);
        None
    }
}

/// What controllers need to know about the cluster that is not an object of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The node that leads, by name; what it leads by is not written down if this is empty.
    pub leader: String,
    /// Certificates, PEM, that clients in pods shall trust: the contents of each namespace's `kube-root-ca.crt`.
    pub root_ca_pem: String,
    /// Finished pods beyond this number are removed, oldest first. Kubernetes' 12,500 would fill a store of the usual size.
    pub terminated_pods: usize,
    /// Events are removed this long after they last occurred.
    pub event_ttl: std::time::Duration,
    /// The eviction delay of the machine config. It overrides the one that the cluster has stored.
    pub eviction_seconds: Option<u32>,
    /// Whether the leader runs on a detected cloud, which selects a new cluster's default eviction delay.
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
        // Pods leave a dead node before it is told that they serve no more: the order in which both are planned.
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
        Box::new(volume_drivers::ReplicaController),
        Box::new(volume_drivers::ReplicaRebalancer),
        Box::new(volume_drivers::SnapshotRequests),
        Box::new(volume_drivers::FailoverController),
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
    ]
}
