//! The views of cluster-scoped objects.

use podium_types::VoterEligibility;
use podium_types::kinds::podium::cluster_upgrade::OsFailure;
use podium_types::kinds::podium::machine::PendingMachine;
use serde::de::IgnoredAny;

use super::{Conditions, ConditionsStatus, Named, Object, Time};

pub(crate) type Namespace = Object<NamespaceSpec, ConditionsStatus>;
pub(crate) type Node = Object<NodeSpec, NodeStatus>;
pub(crate) type Machine = Object<MachineSpec, MachineStatus>;
pub(crate) type ClusterUpgrade = Object<UpgradeSpec, UpgradeStatus>;
pub(crate) type BackupPlan = Object<BackupPlanSpec, BackupPlanStatus>;
pub(crate) type ApiService = Object<ServiceTarget, ConditionsStatus>;

views! {
    struct NamespaceSpec {
        finalizers: Vec<String>,
    }

    struct NodeSpec {
        unschedulable: bool,
        #[serde(rename = "podCIDR")]
        pod_cidr: String,
        #[serde(rename = "podCIDRs")]
        pod_cidrs: Vec<String>,
        taints: Vec<NodeTaint>,
    }

    struct NodeTaint {
        key: String,
    }

    struct NodeCapacity {
        memory: String,
    }

    struct NodeStatus {
        capacity: NodeCapacity,
        conditions: Conditions,
        volumes_attached: Vec<Named>,
    }

    struct MachineSpec {
        identity_key: Option<IgnoredAny>,
        voting: Option<VoterEligibility>,
        newcomer: Option<PendingMachine>,
    }

    struct MachineStatus {
        voter: bool,
        learner: bool,
        /// Each has the form `field=value`.
        shared_settings: Vec<String>,
    }

    struct UpgradeSpec {
        version: String,
        apply: Option<bool>,
        stop_in_place: bool,
    }

    struct UpgradeStatus {
        conditions: Conditions,
        machines: u64,
        updated: u64,
        failed: Option<OsFailure>,
        waits_for: Vec<String>,
    }

    struct BackupPlanSpec {
        suspend: bool,
        schedule: String,
        time_zone: Option<String>,
        s3: Option<IgnoredAny>,
    }

    struct BackupPlanStatus {
        conditions: Conditions,
        backup: BackupRun,
        damaged: Vec<String>,
        progress: Option<BackupProgress>,
    }

    struct BackupRun {
        succeeded: Time,
    }

    struct BackupProgress {
        task: String,
        message: Option<String>,
        error: String,
    }

    /// The store's record of a restore.
    struct RestoreRecord {
        phase: String,
        backup: String,
    }

    /// A MutatingWebhookConfiguration or ValidatingWebhookConfiguration.
    struct WebhookConfiguration {
        metadata: Named,
        webhooks: Vec<Webhook>,
    }

    struct Webhook {
        name: String,
        failure_policy: String,
        client_config: ServiceTarget,
    }

    /// The Service of a webhook or APIService.
    struct ServiceTarget {
        service: ServiceReference,
    }

    struct ServiceReference {
        namespace: Option<String>,
        name: Option<String>,
    }
}
