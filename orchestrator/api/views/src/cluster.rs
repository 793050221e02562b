//! Namespaces, Leases, upgrades, backup plans, metrics, and the extensions of the API.

use podium_types::kinds::podium::cluster_upgrade::OsFailure;
use serde::de::IgnoredAny;

use crate::{Conditions, ConditionsStatus, Metadata, Named, Object, Resources, Time};

pub type Namespace = Object<NamespaceSpec, ConditionsStatus>;
pub type Lease = Object<LeaseSpec, IgnoredAny>;
pub type ClusterUpgrade = Object<UpgradeSpec, UpgradeStatus>;
pub type BackupPlan = Object<BackupPlanSpec, BackupPlanStatus>;
pub type ApiService = Object<ServiceTarget, ConditionsStatus>;
/// A CustomResourceDefinition.
pub type Crd = Object<CrdSpec, IgnoredAny>;

serde_fields!(OsFailure);

views! {
    struct NamespaceSpec {
        finalizers: Vec<String>,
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
        /// Only in an APIService.
        group: String,
    }

    struct NodeMetrics {
        metadata: Metadata,
        usage: Resources,
    }

    struct PodMetrics {
        metadata: Metadata,
        containers: Vec<ContainerMetrics>,
    }

    struct ContainerMetrics {
        usage: Resources,
    }

    struct ServiceReference {
        namespace: Option<String>,
        name: Option<String>,
    }

    struct CrdSpec {
        group: String,
        names: CrdNames,
        versions: Vec<CrdVersion>,
    }

    struct CrdNames {
        kind: String,
    }

    struct CrdVersion {
        name: String,
        served: bool,
    }

    struct LeaseSpec {
        holder_identity: String,
    }
}
