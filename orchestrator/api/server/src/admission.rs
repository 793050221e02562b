//! Built-in admission plugins (Kubernetes' admission controllers). The mutating plugins run first, then the validating
//! plugins. Each of the two chains ends with the user-configured admission policies and webhooks ([`DynamicPlugin`]).
//! All plugins are asynchronous.
//!
//! Per-kind validation runs between the two chains and lives in `podium-types`.

mod address_pools;
mod certificates;
mod crd_validation;
mod default_times;
mod device_requests;
mod event_times;
mod external_ips;
mod ingress;
mod ip_families;
mod limit_range;
pub mod matching;
mod network_policy_limits;
mod node_limits;
mod node_restriction;
mod pause;
mod pod_certificates;
mod pod_network;
pub mod pod_security;
mod policies;
mod priority;
mod rbac_escalation;
mod reservation;
mod restore_hold;
mod revocation;
mod runtime_class;
mod service_account;
mod startup_taint;
mod storage_class;
mod system_events;
mod trash_settings;
mod trust_bundles;
mod version_gate;
mod webhooks;

use std::sync::Arc;

use podium_store::StoreHandle;

use crate::host_traits::{Clock, IdSource};
use crate::pipeline::{Config, Pipeline};

pub use crate::pipeline::admission_chain::{
    AdmissionChain, AdmissionRequest, DynamicPlugin, MutatingPlugin, Operation, Options,
    ValidatingPlugin, Warnings, WebhookMetrics,
};
pub use address_pools::AddressPools;
pub use certificates::CertificateRequests;
pub use crd_validation::CrdValidationRules;
pub use default_times::DefaultTimes;
pub use device_requests::DeviceRequests;
pub use event_times::EventTimes;
pub use external_ips::ExternalIps;
pub use ingress::IngressAdmission;
pub use ip_families::IpFamilyProtection;
pub use limit_range::LimitRanger;
pub use node_limits::NodeLimits;
pub use node_restriction::NodeRestriction;
pub use pod_certificates::PodCertificates;
pub use pod_network::PodNetworkAdmission;
pub use pod_security::PodSecurity;
pub use policies::{Policies, PolicyValidator};
pub use priority::Priority;
pub use rbac_escalation::NoEscalation;
pub use restore_hold::RestoreHold;
pub use runtime_class::RuntimeClasses;
pub use service_account::ServiceAccounts;
pub use startup_taint::StartupTaint;
pub use storage_class::StorageClassAdmission;
pub use trust_bundles::TrustBundles;
pub use version_gate::VersionGate;
pub use webhooks::{WebhookConditions, Webhooks};

impl Pipeline {
    /// A pipeline with the built-in authorizer and admission plugins.
    #[must_use]
    pub fn new(
        store: Arc<dyn StoreHandle>,
        clock: Arc<dyn Clock>,
        ids: Arc<dyn IdSource>,
        config: Config,
    ) -> Self {
        Self::from_parts(store, clock, ids, AdmissionChain::new(config.pod_security), config)
    }

    /// Returns a pipeline with the same configuration over a copy of the store. It evaluates admission policies but
    /// calls no webhooks.
    #[must_use]
    pub fn fork(&self, store: Arc<dyn StoreHandle>, clock: Arc<dyn Clock>) -> Self {
        let config = self.config().clone();
        let mut admission = AdmissionChain::new(config.pod_security);
        admission.configured = vec![Arc::new(Policies::default())];
        Self::from_parts(store, clock, Arc::new(crate::host_traits::SystemIds), admission, config)
            .with_registry(crate::registry::Registry::starting_from(self.resources()))
            .with_expressions(Arc::clone(&self.external().expressions))
    }
}

impl Default for AdmissionChain {
    fn default() -> Self {
        Self::new(pod_security::Level::default())
    }
}

impl AdmissionChain {
    /// Builds the admission chains. `pods` is the Pod Security level for namespaces that set none.
    #[must_use]
    pub fn new(pods: pod_security::Level) -> Self {
        Self {
            mutating: vec![
                Arc::new(ServiceAccounts),
                Arc::new(Priority),
                Arc::new(RuntimeClasses),
                Arc::new(LimitRanger),
                Arc::new(StorageClassAdmission),
                Arc::new(EventTimes),
                Arc::new(DefaultTimes),
                Arc::new(StartupTaint),
                Arc::new(IngressAdmission),
                Arc::new(RestoreHold),
                Arc::new(revocation::Revocations),
                Arc::new(trash_settings::TrashSettings),
                Arc::new(pause::PausedNamespaces),
                Arc::new(reservation::Reservations),
                Arc::new(CertificateRequests),
            ],
            validating: vec![
                Arc::new(VersionGate::default()),
                Arc::new(CrdValidationRules),
                Arc::new(NodeRestriction),
                Arc::new(revocation::Revocations),
                Arc::new(system_events::SystemEvents),
                Arc::new(NodeLimits::default()),
                Arc::new(NoEscalation::default()),
                Arc::new(Priority),
                Arc::new(RuntimeClasses),
                Arc::new(LimitRanger),
                Arc::new(CertificateRequests),
                Arc::new(StorageClassAdmission),
                Arc::new(TrustBundles),
                Arc::new(AddressPools),
                Arc::new(IpFamilyProtection),
                Arc::new(PodNetworkAdmission),
                Arc::new(ExternalIps),
                Arc::new(network_policy_limits::NetworkPolicyLimits),
                Arc::new(DeviceRequests),
                Arc::new(PodCertificates),
                Arc::new(WebhookConditions),
                Arc::new(PolicyValidator),
                Arc::new(PodSecurity::new(pods)),
            ],
            configured: vec![Arc::new(Policies::default()), Arc::new(Webhooks::default())],
        }
    }
}

/// A pipeline for tests of plugins that never call it.
#[cfg(test)]
fn idle_pipeline() -> Pipeline {
    use crate::host_traits::{SystemClock, SystemIds};
    let store = Arc::new(podium_store::EphemeralStore::default());
    let config = Config::default();
    Pipeline::new(store, Arc::new(SystemClock::default()), Arc::new(SystemIds), config)
}
