//! What stands between a request and the store, in two lists: stages that may change an object, then stages that may
//! only refuse it. Both may wait for something (a webhook is one more stage).
//!
//! Validation by the rules of a kind comes between the two lists; it belongs to `podium-types`.

mod certificates;
mod daemons_first;
mod escalation;
mod event_times;
mod limit_range;
mod node_limits;
mod node_restriction;
mod pod_certificates;
pub mod pod_security;
mod priority;
mod runtime_class;
mod service_account;
mod trust_bundles;

use std::sync::{Arc, Mutex, PoisonError};

use futures::future::BoxFuture;
use podium_store::View;
use podium_types::kinds::certificates::pem::OMITTED;
use podium_types::validation::{Cause, CauseReason};
use podium_types::{GroupResource, Now, Resource, object};
use serde_json::Value;

use crate::auth::User;
use crate::status::Status;

pub use certificates::CertificateRequests;
pub use daemons_first::DaemonsFirst;
pub use escalation::NoEscalation;
pub use event_times::EventTimes;
pub use limit_range::LimitRanger;
pub use node_limits::NodeLimits;
pub use node_restriction::NodeRestriction;
pub use pod_certificates::PodCertificates;
pub use pod_security::PodSecurity;
pub use priority::Priority;
pub use runtime_class::RuntimeClasses;
pub use service_account::ServiceAccounts;
pub use trust_bundles::TrustBundles;

/// What is being done to the object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// It is new.
    Create,
    /// It, or a part of it, changes.
    Update,
    /// It is to go.
    Delete,
}

/// A request, as stages see it.
#[derive(Debug, Clone, Copy)]
pub struct Review<'a> {
    /// Who asks.
    pub user: &'a User,
    /// What for.
    pub operation: Operation,
    /// On which resource.
    pub resource: &'a Resource,
    /// On which part; empty for the object itself.
    pub subresource: &'a str,
    /// Where; empty for the cluster scope.
    pub namespace: &'a str,
    /// The object as stored (in its stored form); `None` for one that is new.
    pub old: Option<&'a Value>,
    /// The cluster as this request sees it.
    pub state: &'a View,
    /// This server's time.
    pub now: Now,
    /// Whether nothing will be written: no side effects then.
    pub dry_run: bool,
    /// What the client is to hear beside the answer.
    pub warnings: &'a Warnings,
}

/// Sentences for a client. Those of a request that is refused are not sent.
#[derive(Debug, Default)]
pub struct Warnings(Mutex<Vec<String>>);

impl Warnings {
    /// Adds one.
    pub fn say(&self, warning: String) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(warning);
    }

    /// Those that were said, in their order.
    #[must_use]
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Review<'_> {
    /// Whether a new object of this resource is made.
    #[must_use]
    pub fn creates(&self, resource: &GroupResource) -> bool {
        let whole = self.operation == Operation::Create && self.subresource.is_empty();
        whole && self.resource.stored_as() == resource
    }

    /// The refusal of an object for a field whose value is not worth quoting.
    fn invalid(&self, object: &Value, field: &str, why: &str) -> Status {
        let message = format!("Invalid value: {OMITTED:?}: {why}");
        let cause = Cause { reason: CauseReason::Invalid, field: field.to_owned(), message };
        Status::invalid(&self.resource.kind, object::name(object), &[cause])
    }
}

/// May change an object (in its stored form). Runs again if the write has to be tried again.
pub trait Mutating: Send + Sync {
    /// Changes the object, or refuses it.
    fn admit<'a>(
        &'a self,
        review: Review<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), Status>>;
}

/// May refuse an object.
pub trait Validating: Send + Sync {
    /// Looks at the object as it will be stored; for a deletion, at the one that is to go.
    fn admit<'a>(
        &'a self,
        review: Review<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>>;
}

/// The two lists.
#[derive(Clone)]
pub struct Admission {
    /// In this order, each sees what the one before made.
    pub mutating: Vec<Arc<dyn Mutating>>,
    /// In this order; the first refusal counts.
    pub validating: Vec<Arc<dyn Validating>>,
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
                Arc::new(EventTimes),
                Arc::new(DaemonsFirst),
                Arc::new(CertificateRequests),
            ],
            validating: vec![
                Arc::new(NodeRestriction),
                Arc::new(NodeLimits::default()),
                Arc::new(NoEscalation::default()),
                Arc::new(Priority),
                Arc::new(LimitRanger),
                Arc::new(CertificateRequests),
                Arc::new(TrustBundles),
                Arc::new(PodCertificates),
                Arc::new(PodSecurity::new(pods)),
            ],
        }
    }
}
