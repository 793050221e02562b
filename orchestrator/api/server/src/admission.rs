//! What stands between a request and the store, in two lists: stages that may change an object, then stages that may
//! only refuse it. Behind each come those that users have [`Configured`]: policies and webhooks. All may wait for something.
//!
//! Validation by the rules of a kind comes between the two lists; it belongs to `podium-types`.

mod address_pools;
mod certificates;
mod claims;
mod custom_rules;
mod daemons_first;
mod escalation;
mod event_times;
mod external_ips;
mod families;
mod limit_range;
pub mod matching;
mod node_limits;
mod node_restriction;
mod pod_certificates;
mod pod_network;
pub mod pod_security;
mod policies;
mod priority;
mod restore_hold;
mod routes;
mod runtime_class;
mod service_account;
mod trust_bundles;
mod version_gate;
mod webhooks;

use std::sync::Arc;

use podium_store::StoreHandle;

use crate::pipeline::{Config, Pipeline};
use crate::seams::{Clock, Ids};

pub use crate::pipeline::admission_chain::{
    Admission, Configured, Mutating, Operation, Options, Review, Validating, Warnings, WebhookCalls,
};
pub use address_pools::AddressPools;
pub use certificates::CertificateRequests;
pub use claims::Claims;
pub use custom_rules::CustomRules;
pub use daemons_first::DaemonsFirst;
pub use escalation::NoEscalation;
pub use event_times::EventTimes;
pub use external_ips::ExternalIps;
pub use families::FamiliesStay;
pub use limit_range::LimitRanger;
pub use node_limits::NodeLimits;
pub use node_restriction::NodeRestriction;
pub use pod_certificates::PodCertificates;
pub use pod_network::PodNetworkFits;
pub use pod_security::PodSecurity;
pub use policies::{Policies, WrittenPolicies};
pub use priority::Priority;
pub use restore_hold::RestoreHold;
pub use routes::Routes;
pub use runtime_class::RuntimeClasses;
pub use service_account::ServiceAccounts;
pub use trust_bundles::TrustBundles;
pub use version_gate::VersionGate;
pub use webhooks::{WebhookConditions, Webhooks};

impl Pipeline {
    /// A pipeline with the built-in authorizer and admission plugins.
    #[must_use]
    pub fn new(
        store: Arc<dyn StoreHandle>,
        clock: Arc<dyn Clock>,
        ids: Arc<dyn Ids>,
        config: Config,
    ) -> Self {
        Self::from_parts(store, clock, ids, Admission::new(config.pod_security), config)
    }
}

impl Default for Admission {
    fn default() -> Self {
        Self::new(pod_security::Level::default())
    }
}

impl Admission {
    /// The stages of a cluster in which pods have to keep to this level where their namespace says nothing.
    #[must_use]
    pub fn new(pods: pod_security::Level) -> Self {
        Self {
            mutating: vec![
                Arc::new(ServiceAccounts),
                Arc::new(Priority),
                Arc::new(RuntimeClasses),
                Arc::new(LimitRanger),
                Arc::new(Claims),
                Arc::new(EventTimes),
                Arc::new(DaemonsFirst),
                Arc::new(Routes),
                Arc::new(RestoreHold),
                Arc::new(CertificateRequests),
            ],
            validating: vec![
                Arc::new(VersionGate::default()),
                Arc::new(CustomRules),
                Arc::new(NodeRestriction),
                Arc::new(NodeLimits::default()),
                Arc::new(NoEscalation::default()),
                Arc::new(Priority),
                Arc::new(LimitRanger),
                Arc::new(CertificateRequests),
                Arc::new(Claims),
                Arc::new(TrustBundles),
                Arc::new(AddressPools),
                Arc::new(FamiliesStay),
                Arc::new(PodNetworkFits),
                Arc::new(ExternalIps),
                Arc::new(PodCertificates),
                Arc::new(WebhookConditions),
                Arc::new(WrittenPolicies),
                Arc::new(PodSecurity::new(pods)),
            ],
            configured: vec![Arc::new(Policies::default()), Arc::new(Webhooks::default())],
        }
    }
}

/// For tests of stages that do not ask it anything.
#[cfg(test)]
fn idle_pipeline() -> Pipeline {
    use crate::seams::{SystemClock, SystemIds};
    let store = Arc::new(podium_store::EphemeralStore::default());
    let config = Config::default();
    Pipeline::new(store, Arc::new(SystemClock::default()), Arc::new(SystemIds), config)
}
