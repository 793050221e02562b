//! Cached subset of `PodSpec`, shared between pods of the same template.

use std::cmp::Ordering;
use std::ops::Deref;
use std::sync::Arc;

use podium_pod_lifecycle::resources::{PodRequests, Resources};
use podium_types::k8s::api::core::v1::{
    Affinity, PodAffinityTerm, Toleration, TopologySpreadConstraint,
};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::selector::Labels;

/// The pod spec fields that controllers use.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Spec {
    /// Pods with a higher priority are scheduled first.
    pub priority: i32,
    /// Whether the pod may preempt lower-priority pods.
    pub preempts: bool,
    /// The pod's `schedulerName`; empty for the default scheduler.
    pub scheduler: String,
    /// Whether the pod has scheduling gates.
    pub gated: bool,
    /// Whether its `restartPolicy` is `Never`, as for the tasks that an operator runs.
    pub is_never_restarted: bool,
    /// The pod's resource requests and host ports.
    pub resources: PodRequests,
    pub node_selector: Labels,
    /// Node affinity and inter-pod affinity.
    pub affinity: RawJson<Affinity>,
    pub tolerations: RawJson<Vec<Toleration>>,
    /// The pod's `topologySpreadConstraints`.
    pub spread: RawJson<Vec<TopologySpreadConstraint>>,
    /// The named container ports.
    pub ports: Vec<Port>,
    /// The regular and sidecar containers.
    pub containers: Vec<LongRunningContainer>,
    /// The pod's PVCs, deduplicated.
    pub claims: Vec<ClaimUse>,
    pub resource_claims: Vec<ResourceClaimUse>,
}

/// An entry of a pod's `spec.resourceClaims`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(default)]
pub struct ResourceClaimUse {
    pub name: String,
    /// The ResourceClaim's name. For a template it comes from the pod's status, once the claim is created.
    #[serde(rename = "resourceClaimName")]
    pub claim: Option<String>,
    #[serde(rename = "resourceClaimTemplateName")]
    pub template: Option<String>,
}

/// A pod's reference to a PVC.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClaimUse {
    /// The PVC's name, in the pod's namespace.
    pub name: String,
    /// The template and owner of the PVC, if it belongs to a generic ephemeral volume.
    pub ephemeral: Option<EphemeralClaim>,
}

/// A generic ephemeral volume: a PVC that lives as long as its pod.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EphemeralClaim {
    /// The UID of the owning pod.
    pub pod_uid: Arc<str>,
    /// The `volumeClaimTemplate`, as JSON.
    pub template: String,
}

/// A container that runs as long as its pod.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LongRunningContainer {
    pub name: String,
    /// The image reference, as written in the spec.
    pub image: String,
    pub requests: Resources,
}

impl Spec {
    /// The required pod anti-affinity terms.
    pub(crate) fn required_anti_affinity(&self) -> &[PodAffinityTerm] {
        let against = self.affinity.pod_anti_affinity.as_ref();
        let terms = against.and_then(|anti_affinity| {
            anti_affinity.required_during_scheduling_ignored_during_execution.as_ref()
        });
        terms.map_or(&[], Vec::as_slice)
    }
}

/// A named container port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    pub name: String,
    /// The protocol: `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    pub number: i32,
}

/// A value that is compared and ordered by its JSON text, because the API types have no ordering. Stored JSON is
/// canonical, so equal values have equal text.
#[derive(Debug, Clone, Default)]
pub struct RawJson<T> {
    text: Option<Box<str>>,
    value: T,
}

impl<T: Default + DeserializeOwned> RawJson<T> {
    /// Decodes the value; absent or null gives the default.
    pub(super) fn read(text: Option<&str>) -> Result<Self, serde_json::Error> {
        let Some(text) = text else {
            return Ok(Self { text: None, value: T::default() });
        };
        Ok(Self { text: Some(text.into()), value: serde_json::from_str(text)? })
    }
}

impl<T> Deref for RawJson<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> PartialEq for RawJson<T> {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl<T> Eq for RawJson<T> {}

impl<T> PartialOrd for RawJson<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> Ord for RawJson<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.text.cmp(&other.text)
    }
}
