//! The request and response bodies of `podium plan`, which predicts the effect of a drain, a machine failure, an
//! upgrade or an apply.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A POST of a [`PlanRequest`] to this path returns a [`PlanReport`].
pub const PLAN_PATH: &str = "/podium/v1/plan";
/// A GET of this path returns the cluster's [`FaultTolerance`].
pub const FAULT_TOLERANCE_PATH: &str = "/podium/v1/fault-tolerance";

/// A query parameter of [`PLAN_PATH`], repeated for each namespace that the request concerns. A user without
/// cluster-wide access needs it.
pub const NAMESPACE_PARAMETER: &str = "namespace";

/// The namespaces about which a plan may tell its user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlanScope {
    Cluster,
    Namespaces(BTreeSet<String>),
}

impl PlanScope {
    /// The empty namespace stands for cluster-scoped objects.
    #[must_use]
    pub fn includes(&self, namespace: &str) -> bool {
        match self {
            Self::Cluster => true,
            Self::Namespaces(namespaces) => namespaces.contains(namespace),
        }
    }
}

/// The action to simulate.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase", deny_unknown_fields)]
pub enum PlanRequest {
    /// Cordons a node and evicts its pods, except those of DaemonSets.
    Drain { machine: String },
    /// Simulates the permanent failure of the named machines and of all machines in the zone.
    Lose {
        #[serde(default)]
        machines: Vec<String>,
        zone: Option<String>,
    },
    /// Runs a rolling OS upgrade of all machines.
    Upgrade {
        max_unavailable: Option<u16>,
        /// Overrides the ClusterUpgrade's setting.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        stop_in_place: Option<bool>,
    },
    /// Applies objects in order. `namespace` is the default for namespaced objects.
    Apply { namespace: String, objects: Vec<Value> },
    /// Creates objects as `podium cluster import` does, and reports all their problems.
    Import { objects: Vec<Value> },
    /// Reboot a machine without draining it.
    Reboot { machine: String },
    /// Delete objects, each given as `KIND/NAME` in any spelling that kubectl accepts.
    Delete {
        namespace: String,
        objects: Vec<String>,
        /// Further objects, as in `kubectl delete -f`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        manifests: Vec<ManifestReference>,
    },
}

/// The fields of a manifest that identify its object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ManifestReference {
    pub api_version: String,
    pub kind: String,
    /// `None` for the request's namespace.
    pub namespace: Option<String>,
    pub name: String,
}

/// The predicted outcome of an action.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PlanReport {
    /// The store revision that the simulation started from.
    pub revision: u64,
    pub quorum: Quorum,
    /// Problems that stop the action or remain after it.
    pub blockers: Vec<Finding>,
    /// Temporary outages, preemptions and reduced redundancy.
    pub warnings: Vec<Finding>,
    /// What the action takes away and is not known to be in use. The rest is among the blockers.
    pub removed: Vec<Finding>,
    pub pods: Vec<PodChange>,
    pub workloads: Vec<WorkloadChange>,
    /// The machines that an upgrade reboots, in order.
    pub reboots: Vec<String>,
    /// Everything that could make the real outcome differ.
    pub unknowns: Vec<String>,
    /// For an import: the node of a pod that uses each claim, by `namespace/name`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub claim_nodes: BTreeMap<String, String>,
    /// The pulls that the simulation has assumed to work. The server checks them, and never sends them.
    #[serde(skip)]
    pub image_pulls: Vec<ImagePull>,
}

/// An image that an applied workload needs, and that no node has.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImagePull {
    /// The workload, as `Kind namespace/name`.
    pub workload: String,
    pub image: String,
    /// The Docker config files in the pod's `imagePullSecrets`.
    pub credentials: Vec<String>,
}

/// The state of the Raft quorum after the action.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quorum {
    pub voters: usize,
    pub available: usize,
    pub holds: bool,
}

/// The reason of a finding that no majority of the voters remains.
pub const QUORUM_LOST: &str = "QuorumLost";

/// One predicted problem.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Finding {
    /// A stable CamelCase identifier, such as `Unschedulable`.
    pub reason: String,
    /// The affected object, as `Kind namespace/name`.
    pub object: String,
    pub message: String,
}

/// A pod that is replaced, created or deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PodChange {
    /// The pod's top-level owner, as `Kind namespace/name`.
    pub workload: String,
    /// The name of the existing pod. `None` for a pod that the action adds, because its name is generated later.
    pub pod: Option<String>,
    /// The node of the existing pod.
    pub from: Option<String>,
    /// The node of the new pod. `None` if the pod stays unscheduled or is not replaced.
    pub to: Option<String>,
    /// Whether the new pod stays Pending.
    pub pending: bool,
}

/// The effect of the action on the number of Ready pods of one workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct WorkloadChange {
    /// The workload, as `Kind namespace/name`.
    pub workload: String,
    pub ready_before: usize,
    pub ready_after: usize,
    /// The number of Ready pods on each node after the action.
    pub nodes: BTreeMap<String, usize>,
}

/// Whether the cluster would survive the failure of any one machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct FaultTolerance {
    /// The store revision that was examined.
    pub revision: u64,
    /// The number of reachable machines.
    pub machines: usize,
    /// The number of machines whose failure was simulated within the time limit.
    pub checked: usize,
    /// The blockers that each machine's failure would cause, by machine name.
    pub single_points_of_failure: BTreeMap<String, Vec<Finding>>,
}

impl FaultTolerance {
    /// Returns the verdict, or `None` if it depends on machines that were not checked.
    #[must_use]
    pub fn survives(&self) -> Option<bool> {
        if self.single_points_of_failure.is_empty() {
            (self.machines > 0 && self.checked == self.machines).then_some(true)
        } else {
            Some(false)
        }
    }
}
