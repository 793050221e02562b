//! Cached API objects: metadata, plus a typed view for the kinds that controllers inspect.
//!
//! Objects are reference-counted. For high-cardinality kinds ([`Pod`]s and [`Event`]s), only the fields that
//! controllers use are decoded. Small kinds are kept in full. For kinds that no controller inspects, such as custom
//! resources, only the metadata is kept.

use std::sync::Arc;

use bytes::Bytes;
use podium_network_policy::pod_roster::PodRoster;
use podium_types::crd::naming::CrdSummary;
use podium_types::k8s::api::apps::v1::{
    ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet,
};
use podium_types::k8s::api::autoscaling::v2::HorizontalPodAutoscaler;
use podium_types::k8s::api::batch::v1::{CronJob, Job};
use podium_types::k8s::api::certificates::v1::CertificateSigningRequest;
use podium_types::k8s::api::coordination::v1::Lease;
use podium_types::k8s::api::core::v1::{ConfigMap, Endpoints, Namespace, Node, Service};
use podium_types::k8s::api::discovery::v1::EndpointSlice;
use podium_types::k8s::api::flowcontrol::v1::FlowSchema;
use podium_types::k8s::api::networking::v1::{IPAddress, NetworkPolicy, ServiceCIDR};
use podium_types::k8s::api::policy::v1::PodDisruptionBudget;
use podium_types::k8s::api::rbac::v1::ClusterRole;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::LabelSelector;
use podium_types::k8s::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use podium_types::kind::resources;
use podium_types::kinds;
use podium_types::kinds::core::replication_controller::as_replica_set;
use podium_types::kinds::podium::address_pool::AddressPool;
use podium_types::kinds::podium::allotment::Allotment;
use podium_types::kinds::podium::announcement::Announcement;
use podium_types::kinds::podium::bgp_peer::BgpPeer;
use podium_types::kinds::podium::join_token::JoinToken;
use podium_types::kinds::podium::machine_operation::MachineOperation;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_types::kinds::podium::scheduler_profile::SchedulerProfile;
use podium_types::{
    ClusterUpgrade, EventRecord, GroupResource, Machine, ObjectKey, Propagation, Regarding,
    Severity, Step,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::cache::Interner;
use crate::pod::Pod;
use crate::volumes::storage;

mod event;
mod metadata;
mod values;

pub use event::Event;
pub(crate) use metadata::StoredMetadata;
pub use metadata::{Metadata, OwnerReference};
pub use values::Values;

/// The ConfigMap that publishes the cluster CA in each namespace; the only one that is fully decoded.
pub const ROOT_CA: &str = "kube-root-ca.crt";

/// An object's `apiVersion` and `kind`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TypeMeta {
    /// The API version, as `group/version`.
    pub api_version: String,
    pub kind: String,
}

/// A ReplicationController, converted to the equivalent ReplicaSet.
#[derive(Debug)]
pub struct ReplicationController(pub ReplicaSet);

impl ReplicationController {
    fn decode(json: &[u8]) -> Result<TypedView, serde_json::Error> {
        let set = read(&serde_json::to_vec(&as_replica_set(&read(json)?))?)?;
        Ok(TypedView::ReplicationController(Arc::new(Self(set))))
    }
}

/// The cached contents of an object, apart from its metadata.
#[derive(Debug, Clone)]
#[allow(
    missing_docs,
    reason = "each variant holds the kind of that name; the last ones have words"
)]
pub enum TypedView {
    APIService(Arc<APIService>),
    Namespace(Arc<Namespace>),
    Node(Arc<Node>),
    Pod(Arc<Pod>),
    Service(Arc<Service>),
    EndpointSlice(Arc<EndpointSlice>),
    Endpoints(Arc<Endpoints>),
    IPAddress(Arc<IPAddress>),
    ServiceCIDR(Arc<ServiceCIDR>),
    NetworkPolicy(Arc<NetworkPolicy>),
    PodRoster(Arc<PodRoster>),
    Deployment(Arc<Deployment>),
    ReplicaSet(Arc<ReplicaSet>),
    ReplicationController(Arc<ReplicationController>),
    StatefulSet(Arc<StatefulSet>),
    DaemonSet(Arc<DaemonSet>),
    ControllerRevision(Arc<ControllerRevision>),
    Job(Arc<Job>),
    CronJob(Arc<CronJob>),
    HorizontalPodAutoscaler(Arc<HorizontalPodAutoscaler>),
    ConfigMap(Arc<ConfigMap>),
    PodDisruptionBudget(Arc<PodDisruptionBudget>),
    Event(Arc<Event>),
    Lease(Arc<Lease>),
    CertificateSigningRequest(Arc<CertificateSigningRequest>),
    ClusterRole(Arc<ClusterRole>),
    FlowSchema(Arc<FlowSchema>),
    SchedulerProfile(Arc<SchedulerProfile>),
    Machine(Arc<Machine>),
    ClusterUpgrade(Arc<ClusterUpgrade>),
    MachineOperation(Arc<MachineOperation>),
    AddressPool(Arc<AddressPool>),
    Announcement(Arc<Announcement>),
    BgpPeer(Arc<BgpPeer>),
    JoinToken(Arc<JoinToken>),
    Claim(Arc<storage::Claim>),
    Volume(Arc<storage::Volume>),
    Class(Arc<storage::Class>),
    Attachment(Arc<storage::Attachment>),
    Driver(Arc<storage::Driver>),
    NodeDrivers(Arc<storage::NodeDrivers>),
    Capacity(Arc<storage::Capacity>),
    Allotment(Arc<Allotment>),
    ReplicatedVolume(Arc<ReplicatedVolume>),
    /// A VolumeSnapshot, VolumeSnapshotContent or VolumeSnapshotClass; see [`crate::volumes::volume_snapshot`].
    Snapshotting(Arc<crate::volumes::volume_snapshot::SnapshotObject>),
    /// A DeviceClass, ResourceClaim, ResourceClaimTemplate or ResourceSlice.
    Devices(Arc<crate::workloads::resource_claim::DeviceObject>),
    /// A CustomResourceDefinition.
    Outline(Arc<CrdSummary>),
    /// A Secret, or a ConfigMap other than `kube-root-ca.crt`.
    Values(Arc<Values>),
    /// Any other kind, or an object that failed to decode as its kind.
    Bare(Arc<TypeMeta>),
}

impl TypedView {
    /// A workload's pod selector.
    pub(crate) fn selector(&self) -> Option<&LabelSelector> {
        match self {
            Self::Deployment(deployment) => Some(&deployment.spec.selector),
            Self::StatefulSet(set) => Some(&set.spec.selector),
            Self::DaemonSet(set) => Some(&set.spec.selector),
            Self::Job(job) => job.spec.as_ref()?.selector.as_ref(),
            _ => Some(&self.replica_set()?.spec.selector),
        }
    }

    /// A scalable workload's desired replicas.
    pub(crate) fn replicas(&self) -> Option<i32> {
        match self {
            Self::Deployment(deployment) => deployment.spec.replicas,
            Self::StatefulSet(set) => set.spec.replicas,
            _ => self.replica_set()?.spec.replicas,
        }
    }

    /// The data of a ConfigMap or Secret.
    pub(crate) fn values(&self) -> Option<&Values> {
        if let Self::Values(values) = self { Some(values) } else { None }
    }

    /// A ReplicaSet or converted ReplicationController.
    pub(crate) fn replica_set(&self) -> Option<&ReplicaSet> {
        match self {
            Self::ReplicaSet(set) => Some(set),
            Self::ReplicationController(controller) => Some(&controller.0),
            _ => None,
        }
    }
}

/// A kind with a typed view in the cache.
pub trait Typed: Sized {
    /// The kind's API resource.
    const RESOURCE: GroupResource;
    /// The kind's name in object references.
    const KIND: &'static str;
    /// Returns the typed object if `view` holds this kind.
    fn from_view(view: &TypedView) -> Option<&Arc<Self>>;
}

macro_rules! typed {
    ($($kind:ident => $resource:expr),* $(,)?) => {
        $(impl Typed for $kind {
            const RESOURCE: GroupResource = $resource;
            const KIND: &'static str = stringify!($kind);
            fn from_view(view: &TypedView) -> Option<&Arc<Self>> {
                if let TypedView::$kind(object) = view { Some(object) } else { None }
            }
        })*
    };
}

impl Typed for CrdSummary {
    const RESOURCE: GroupResource = resources::CUSTOM_RESOURCE_DEFINITIONS;
    const KIND: &'static str = "CustomResourceDefinition";
    fn from_view(view: &TypedView) -> Option<&Arc<Self>> {
        if let TypedView::Outline(outline) = view { Some(outline) } else { None }
    }
}

macro_rules! whole {
    ($($kind:ident),* $(,)?) => {
        /// Decodes an object of a kind that is cached in full; `None` for other kinds.
        fn read_whole(key: &ObjectKey, revision: u64, json: &[u8]) -> Option<Result<TypedView, serde_json::Error>> {
            $(if key.resource == $kind::RESOURCE {
                return Some(read::<$kind>(json).map(|mut object| {
                    object.metadata.resource_version = Some(revision.to_string());
                    TypedView::$kind(Arc::new(object))
                }));
            })*
            None
        }
    };
}

typed! {
    APIService => resources::API_SERVICES,
    Namespace => resources::NAMESPACES,
    Node => resources::NODES,
    Pod => resources::PODS,
    Service => resources::SERVICES,
    EndpointSlice => resources::ENDPOINT_SLICES,
    Endpoints => resources::ENDPOINTS,
    IPAddress => resources::IP_ADDRESSES,
    ServiceCIDR => resources::SERVICE_CIDRS,
    NetworkPolicy => resources::NETWORK_POLICIES,
    PodRoster => resources::POD_ROSTERS,
    Deployment => resources::DEPLOYMENTS,
    ReplicaSet => resources::REPLICA_SETS,
    ReplicationController => resources::REPLICATION_CONTROLLERS,
    StatefulSet => resources::STATEFUL_SETS,
    DaemonSet => resources::DAEMON_SETS,
    ControllerRevision => resources::CONTROLLER_REVISIONS,
    Job => resources::JOBS,
    CronJob => resources::CRON_JOBS,
    HorizontalPodAutoscaler => resources::HORIZONTAL_POD_AUTOSCALERS,
    ConfigMap => resources::CONFIG_MAPS,
    PodDisruptionBudget => resources::POD_DISRUPTION_BUDGETS,
    Event => resources::EVENTS,
    Lease => resources::LEASES,
    CertificateSigningRequest => resources::CERTIFICATE_SIGNING_REQUESTS,
    ClusterRole => resources::CLUSTER_ROLES,
    FlowSchema => resources::FLOW_SCHEMAS,
    SchedulerProfile => resources::SCHEDULER_PROFILES,
    Machine => resources::MACHINES,
    Allotment => resources::ALLOTMENTS,
    ReplicatedVolume => resources::REPLICATED_VOLUMES,
    MachineOperation => resources::MACHINE_OPERATIONS,
    ClusterUpgrade => resources::CLUSTER_UPGRADES,
    AddressPool => resources::ADDRESS_POOLS,
    Announcement => resources::ANNOUNCEMENTS,
    BgpPeer => resources::BGP_PEERS,
    JoinToken => resources::JOIN_TOKENS,
}

whole! {
    MachineOperation, NetworkPolicy, PodRoster,
    APIService, AddressPool, Announcement, BgpPeer, JoinToken,
    Namespace, Node, Service, EndpointSlice, Endpoints, IPAddress, ServiceCIDR, Deployment, ReplicaSet, ConfigMap, PodDisruptionBudget,
    Lease, CertificateSigningRequest, ClusterRole, Machine, ClusterUpgrade, StatefulSet, DaemonSet, ControllerRevision, Job, CronJob,
    HorizontalPodAutoscaler, FlowSchema, SchedulerProfile, Allotment, ReplicatedVolume,
}

fn read<T: DeserializeOwned>(json: &[u8]) -> Result<T, serde_json::Error> {
    podium_types::object::from_stored(json)
}

/// One object at one revision.
#[derive(Debug, Clone)]
pub struct Object {
    pub key: Arc<ObjectKey>,
    /// The object's resourceVersion.
    pub revision: u64,
    pub metadata: Arc<Metadata>,
    /// The decoded contents.
    pub view: TypedView,
    /// The decoding error, if any. Such an object is invisible to typed controllers, but not to garbage collection or
    /// namespace deletion.
    pub decode_error: Option<Arc<str>>,
}

/// The fields common to all objects.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ObjectHeader {
    api_version: String,
    kind: String,
    metadata: StoredMetadata,
}

impl Object {
    /// Decodes a stored object. Never fails: a malformed object becomes [`TypedView::Bare`].
    pub(crate) fn decode(
        key: &Arc<ObjectKey>,
        revision: u64,
        json: &Bytes,
        interner: &mut Interner,
    ) -> Self {
        let object = |metadata, view, decode_error: Option<serde_json::Error>| Self {
            key: Arc::clone(key),
            revision,
            metadata,
            view,
            decode_error: decode_error.map(|error| error.to_string().into()),
        };
        let mut decode_error = None;
        // `None` if the kind has no typed view.
        let decoded = if key.resource == Pod::RESOURCE {
            match Pod::decode(key, revision, json, interner) {
                Ok(pod) => {
                    return object(Arc::clone(&pod.metadata), TypedView::Pod(Arc::new(pod)), None);
                }
                Err(error) => Some(Err(error)),
            }
        } else if key.resource == Event::RESOURCE {
            match Event::decode(json, interner) {
                Ok((event, metadata)) => {
                    return object(Arc::new(metadata), TypedView::Event(Arc::new(event)), None);
                }
                Err(error) => Some(Err(error)),
            }
        } else if key.resource == ReplicationController::RESOURCE {
            Some(ReplicationController::decode(json))
        } else if crate::volumes::volume_snapshot::is_kind(&key.resource) {
            let view = crate::volumes::volume_snapshot::SnapshotObject::decode(&key.resource, json);
            Some(view.map(|object| TypedView::Snapshotting(Arc::new(object))))
        } else if crate::workloads::resource_claim::is_kind(&key.resource) {
            let view = crate::workloads::resource_claim::DeviceObject::decode(&key.resource, json);
            Some(view.map(|object| TypedView::Devices(Arc::new(object))))
        } else if key.resource == CrdSummary::RESOURCE {
            Some(read(json).map(|summary| TypedView::Outline(Arc::new(summary))))
        } else if key.resource == resources::SECRETS
            || (key.resource == ConfigMap::RESOURCE && key.name != ROOT_CA)
        {
            Some(Ok(TypedView::Values(Arc::new(Values::new(json.clone())))))
        } else {
            storage::read(key, revision, json).or_else(|| read_whole(key, revision, json))
        };
        let view = match decoded {
            Some(Ok(view)) => {
                decode_error = storage::find_field_error(&view).map(serde::de::Error::custom);
                Some(view)
            }
            Some(Err(error)) => {
                decode_error = Some(error);
                None
            }
            None => None,
        };
        let header: ObjectHeader = read(json).unwrap_or_else(|error| {
            decode_error.get_or_insert(error);
            ObjectHeader::default()
        });
        let ObjectHeader { api_version, kind, metadata } = header;
        let view =
            view.unwrap_or_else(|| TypedView::Bare(Arc::new(TypeMeta { api_version, kind })));
        object(Arc::new(Metadata::new(metadata, interner)), view, decode_error)
    }

    /// Builds an object with only its metadata, for use when decoding or indexing the rest has panicked.
    pub(crate) fn opaque(
        key: &Arc<ObjectKey>,
        revision: u64,
        json: &[u8],
        shared: &mut Interner,
    ) -> Self {
        let ObjectHeader { api_version, kind, metadata } = read(json).unwrap_or_default();
        let metadata = Arc::new(Metadata::new(metadata, shared));
        let view = TypedView::Bare(Arc::new(TypeMeta { api_version, kind }));
        Self { key: Arc::clone(key), revision, metadata, view, decode_error: None }
    }

    /// The object's UID, or an empty string.
    #[must_use]
    pub fn uid(&self) -> &str {
        &self.metadata.uid
    }

    /// Whether the object is deleted and waiting for its finalizers or grace period.
    #[must_use]
    pub fn terminating(&self) -> bool {
        self.metadata.terminating
    }

    /// The object's `apiVersion` and `kind`.
    #[must_use]
    pub fn type_names(&self) -> (&str, &str) {
        let known = kinds::stored(&self.key.resource).map(|resource| &resource.kind);
        match (&self.view, known) {
            (TypedView::Bare(bare), _) if !bare.kind.is_empty() => (&bare.api_version, &bare.kind),
            (TypedView::Snapshotting(view), _) => (&view.api_version, &view.kind),
            (_, Some(kind)) => (kind.api_version(), &kind.name),
            (_, None) => ("", ""),
        }
    }

    /// The step that deletes the object, with a UID precondition.
    #[must_use]
    pub fn delete(&self, propagation: Propagation) -> Step {
        let (key, uid) = ((*self.key).clone(), self.uid().to_owned());
        Step::Delete { key, uid, grace_seconds: None, propagation }
    }

    /// The step that merge-patches the object, with UID and resourceVersion preconditions.
    pub(crate) fn patch(
        &self,
        subresource: Option<&'static str>,
        mut patch: serde_json::Value,
    ) -> Step {
        patch["metadata"]["uid"] = self.uid().into();
        patch["metadata"]["resourceVersion"] = self.revision.to_string().into();
        Step::Patch { key: (*self.key).clone(), subresource, patch }
    }

    /// The step that adds a finalizer.
    pub(crate) fn add_finalizer(&self, finalizer: &str) -> Step {
        let all: Vec<_> =
            self.metadata.finalizers.iter().map(String::as_str).chain([finalizer]).collect();
        self.patch(None, serde_json::json!({"metadata": {"finalizers": all}}))
    }

    /// Builds an Event about this object.
    #[must_use]
    pub fn build_event(
        &self,
        component: &'static str,
        severity: Severity,
        reason: &str,
        message: String,
    ) -> EventRecord {
        let (api_version, kind) = self.type_names();
        let regarding = Regarding {
            key: (*self.key).clone(),
            api_version: api_version.to_owned(),
            kind: kind.to_owned(),
            uid: self.uid().to_owned(),
            resource_version: self.revision.to_string(),
            field_path: String::new(),
        };
        let reason = reason.to_owned();
        EventRecord { regarding, severity, reason, message, action: "", component }
    }
}
