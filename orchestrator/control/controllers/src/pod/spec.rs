//! What of a pod's spec controllers decide by. Pods of one template have the same, and share it.

use std::cmp::Ordering;
use std::ops::Deref;
use std::sync::Arc;

use podium_pod_lifecycle::resources::{PodRequests, Resources};
use podium_types::k8s::api::core::v1::{
    Affinity, PodAffinityTerm, Toleration, TopologySpreadConstraint,
};
use serde::de::DeserializeOwned;

use crate::selector::Labels;

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Spec {
    /// More important pods are placed first.
    pub priority: i32,
    /// Whether less important pods make room for it.
    pub preempts: bool,
    /// Who places it; empty for the cluster's own scheduler.
    pub scheduler: String,
    /// Whether somebody still has to allow that it is placed.
    pub gated: bool,
    /// What it takes of its node.
    pub needs: PodRequests,
    /// The labels that its node must have.
    pub node_selector: Labels,
    /// What else it wants of its node, and of other pods there.
    pub affinity: RawJson<Affinity>,
    /// The taints that it bears.
    pub tolerations: RawJson<Vec<Toleration>>,
    /// Over what it is to be spread.
    pub spread: RawJson<Vec<TopologySpreadConstraint>>,
    /// Its ports that have names.
    pub ports: Vec<Port>,
    /// Its containers and sidecars.
    pub containers: Vec<LongRunningContainer>,
    /// Its claims, each once.
    pub claims: Vec<ClaimUse>,
}

/// A claim that a pod has as a volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClaimUse {
    /// Its name, in the pod's namespace.
    pub name: String,
    /// If it is made for the pod.
    pub made: Option<EphemeralClaim>,
}

/// A claim that lives as long as its pod.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EphemeralClaim {
    /// Who owns it.
    pub pod_uid: Arc<str>,
    /// What it is made from, in JSON.
    pub template: String,
}

/// A container that runs as long as its pod.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LongRunningContainer {
    /// Its name.
    pub name: String,
    /// Its image, as the user wrote it.
    pub image: String,
    /// What it asks for.
    pub requests: Resources,
}

impl Spec {
    /// The pods that must not be near it.
    pub(crate) fn shuns(&self) -> &[PodAffinityTerm] {
        let against = self.affinity.pod_anti_affinity.as_ref();
        let terms =
            against.and_then(|it| it.required_during_scheduling_ignored_during_execution.as_ref());
        terms.map_or(&[], Vec::as_slice)
    }
}

/// A port of a container, as Services name it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    /// Its name.
    pub name: String,
    /// `TCP`, `UDP`, `SCTP`.
    pub protocol: String,
    /// Its number.
    pub number: i32,
}

/// A part of an object that is compared by its text. Objects are stored as canonical JSON, so what is equal has equal text; the
/// API's types have an order of neither kind.
#[derive(Debug, Clone, Default)]
pub struct RawJson<T> {
    text: Option<Box<str>>,
    value: T,
}

impl<T: Default + DeserializeOwned> RawJson<T> {
    /// Absent and null are the default.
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
