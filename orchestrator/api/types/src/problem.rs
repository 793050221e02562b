//! The problems that components report, as types. The component that knows writes one, and `podium why` and
//! `podium plan` read it.
//!
//! Kubernetes' Events and conditions carry details only as a message, in wording that clients expect. Each message is
//! therefore defined here once, for both directions. Machines of the previous release write the same texts, so add a
//! variant instead of rewording one.

mod listening_ports;
pub mod pull;
mod template;

pub use listening_ports::{Exposure, LISTENING, ListeningPorts, Transport};

/// The pod condition that a node sets while one of the pod's volumes is nearly full. Its reason is [`VOLUME_FULL`] or
/// [`VOLUME_FILLING`].
pub const VOLUME_SPACE_LOW: &str = "podium.dev/VolumeSpaceLow";
pub const VOLUME_FULL: &str = "VolumeFull";
pub const VOLUME_FILLING: &str = "VolumeFilling";
/// The pod condition that a node sets while the pod listens on none of the TCP ports to which a Service sends
/// connections.
pub const PORT_CLOSED: &str = "podium.dev/PortClosed";
/// The pod condition that a node sets while a container has files in its writable layer, and an empty PVC.
pub const DATA_OUTSIDE_VOLUME: &str = "podium.dev/DataOutsideVolume";
/// The reason of the Events whose messages are [`RouteResponses`].
pub const GATEWAY_RESPONSES: &str = "GatewayResponses";
/// The reason of the Event about a pod whose connections a NetworkPolicy drops.
pub const CONNECTION_DROPPED: &str = "ConnectionDropped";
/// The retention of Events with those two reasons. They are the only evidence of a failure while no client tries again.
pub const EVIDENCE_RETENTION: std::time::Duration = std::time::Duration::from_secs(24 * 3600);
/// The annotation that lists the acknowledged diagnoses of an object.
pub const ACKNOWLEDGED: &str = "podium.dev/acknowledged";

/// Why the gateway does not serve an Ingress as it is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum IngressProblem {
    HostConflict,
    Unsupported,
    Certificate,
    Backend,
    Address,
}

/// What a voter knows of its peers apart from the store.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum PeerConflict {
    /// The history of the first voter conflicts with that of the second.
    Diverged { odd: String, other: String },
    /// This machine belongs to another cluster with the same token.
    OtherCluster(String),
    /// A running machine of this cluster has no Machine. `key` is its identity key in base64.
    Unregistered { name: String, key: String },
    /// `odd` still acts as a voter, although the cluster of the voter `other` does not list it as one.
    UnlistedVoter { odd: String, other: String },
}

/// The Node annotation with the address of a stopped clone of its machine.
pub const CLONE_ADDRESS: &str = "podium.dev/clone-address";

/// The Node annotation with the [`PortRule`]s of its host firewall, as JSON.
pub const PORT_RULES: &str = "podium.dev/firewall-rules";

/// A rule of `cluster.firewall`, without its sources.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct PortRule {
    /// As in a Service, such as `TCP`.
    pub protocols: Vec<String>,
    pub ports: std::ops::RangeInclusive<u16>,
    /// Whether the rule has any source.
    pub open: bool,
}

/// Whether a message quotes `ENOSPC`, in the C library's or Go's spelling. CSI drivers report it only as text.
#[must_use]
pub fn is_out_of_space(message: &str) -> bool {
    message.to_ascii_lowercase().contains("no space left on device")
}

template::messages! {
    /// Why the scheduler has not bound a pod.
    pub enum Unscheduled {
        NoNodes = "no nodes available to schedule pods",
        Rejected { nodes, rejections } = "0/{nodes} nodes are available: {rejections}",
        AwaitsVolumes { node } = "Waiting for its volumes to be made for node {node}.",
        AwaitsPreemption { node } = "Waiting for other pods to leave node {node}.",
    }

    /// Why the scheduler rejects a node for a pod.
    pub enum NodeRejection {
        Taint { key, value } = "node(s) had untolerated taint {{{key}: {value}}}",
        Insufficient { resource } = "Insufficient {resource}",
        NotReady = "node(s) were not ready",
        Cordoned = "node(s) were unschedulable",
        NodeSelector = "node(s) didn't match Pod's node affinity/selector",
        TooManyPods = "Too many pods",
        HostPorts = "node(s) didn't have free ports for the requested pod ports",
        PodAffinity = "node(s) didn't match pod affinity rules",
        PodAntiAffinity = "node(s) didn't match pod anti-affinity rules",
        ExistingAntiAffinity = "node(s) didn't satisfy existing pods anti-affinity rules",
        SpreadLabel = "node(s) didn't match pod topology spread constraints (missing required label)",
        Spread = "node(s) didn't match pod topology spread constraints",
        ReadWriteOncePod = "node(s) could not use a ReadWriteOncePod claim that another pod is using",
        ReadWriteOnce = "node(s) could not use a ReadWriteOnce volume that another node is using",
        VolumeAffinity = "node(s) had volume node affinity conflict",
        ProvisionedElsewhere = "node(s) were not the one that a volume is being made for",
        NoDriver = "node(s) didn't have the CSI driver of a volume",
        VolumeCount = "node(s) exceed max volume count",
        NoVolume = "node(s) didn't find available persistent volumes to bind",
        AllowedTopologies = "node(s) were outside the allowedTopologies of a StorageClass",
        NoStorage = "node(s) did not have enough free storage",
    }

    /// What a pod's variables or volumes refer to in vain.
    pub enum MissingConfig {
        ConfigMap { name } = "configmap \"{name}\" not found",
        Secret { name } = "secret \"{name}\" not found",
        VariableKey { key, kind, namespace, name } = "couldn't find key {key} in {kind} {namespace}/{name}",
        VolumeKey { kind, name, key } = "references non-existent {kind} key: {name}/{key}",
    }

    /// Why a node has ended or refused a pod.
    pub enum PodFailure {
        NodeLow { resource } = "The node was low on resource: {resource}.",
        ReservedPort { port } = "hostPort {port} is the machine's own",
    }

    /// What a node reports about a container in an Event.
    pub enum ContainerEvent {
        PullFailed { image, error } = "Failed to pull image \"{image}\": {error}",
        ProbeFailed { probe, output } = "{probe} probe failed: {output}",
        KilledByProbe { container, probe } = "Container {container} failed {probe} probe, will be restarted",
    }

    /// The message of [`VOLUME_SPACE_LOW`] or [`PORT_CLOSED`].
    pub enum PodWarning {
        VolumeSpace { claim, percent, resource } = "PVC {claim} has used at least {percent}% of its {resource}",
        NotListening { service, port } = "Service {service} sends to TCP port {port}, on which nothing listens",
        LoopbackOnly { service, port } = "Service {service} sends to TCP port {port}, which is open only on localhost",
    }

    /// The message of [`DATA_OUTSIDE_VOLUME`]. A container chooses the names of its directories, so they come last.
    pub enum DataOutside {
        Written { claim, container, directory } = "PVC {claim} is empty, but container {container} has written files to {directory}",
        Growing { claim, container, directory } = "PVC {claim} is empty, but container {container} keeps writing files to {directory}",
    }

    /// The message of a [`CONNECTION_DROPPED`] Event.
    pub enum DroppedConnection {
        Egress { protocol, port } = "The pod's egress policies drop its connections to {protocol} port {port}",
        Ingress { protocol, port } = "The pod's ingress policies drop connections to its {protocol} port {port}",
    }

    /// What a node's gateway has answered to the latest requests for an Ingress or route.
    pub enum RouteResponses {
        AllFailed { status } = "the latest requests were answered with status {status}",
        SomeFailed { status } = "some requests are answered with status {status}",
        NeverServed { status } = "every request so far was answered with status {status}",
        Recovered = "requests succeed again",
    }

    /// Why a volume is not attached.
    pub enum AttachFailure {
        InUse { volume, detail } = "Multi-Attach error for volume \"{volume}\" {detail}",
    }

    /// Why admission rejects a write.
    pub enum WriteRejection {
        Policy { policy, binding, detail } = " '{policy}' with binding '{binding}' denied request: {detail}",
        Webhook { webhook } = "admission webhook \"{webhook}\" denied the request",
        WebhookDown { webhook, error } = "failed calling webhook \"{webhook}\": {error}",
        PodSecurity { level, detail } = "violates PodSecurity \"{level}\": {detail}",
        QuotaExceeded { quota, usage } = "exceeded quota: {quota}, {usage}",
        QuotaUnspecified { quota, missing } = "failed quota: {quota}: must specify {missing}",
        LimitRange { scope, limit } = " usage per {scope} is {limit}",
        LimitRatio { scope, limit } = " max limit to request ratio per {scope} is {limit}",
        StoreFull { detail } = "the store has no room for this: {detail}",
    }

    /// What keeps an upgrade from its next step.
    pub enum UpgradeWait {
        Refused { machine, reasons } = "{machine} refuses it: {reasons}",
        FellBack { machine, detail } = "{machine} fell back from {detail}",
        Immovable { budget, pod } = "disruption budget {budget} blocks eviction of {pod}, which fits no other machine",
        Budget { budget, pod } = "disruption budget {budget} blocks eviction of {pod}",
        BudgetInFirstRelease { budget, pod } = "disruption budget {budget} keeps {pod}",
        Budgets { pod } = "multiple disruption budgets block eviction of {pod}",
        Members { kind, name, namespace, ready, expected } = "waiting for {kind}/{name} in {namespace}, which has {ready} of {expected} ready pods",
        MembersOverdue { kind, name, namespace, ready, expected } = "for over five minutes, {kind}/{name} in {namespace} has had {ready} of {expected} ready pods",
        Quorum { detail } = "quorum is at risk, because {detail}",
        QuorumInFirstRelease = "not serve now",
    }

    /// The message of a `ProvisioningFailed` Event about a claim's `dataSource`.
    pub enum DataSourceEvent {
        Lost { name } = "the data source {name} has lost its data with its machine or disk",
    }
}
