//! The interface between the pipeline and admission plugins. The plugins are in [`crate::admission`].

mod exemptions;
mod pod_security_level;
mod reinvocation;
mod webhook_metrics;

use std::sync::{Arc, Mutex, PoisonError};

use futures::future::BoxFuture;
use podium_store::View;
use podium_types::kinds::certificates::pem::OMITTED;
use podium_types::resource::Action;
use podium_types::validation::{Cause, CauseReason};
use podium_types::{GroupResource, Now, Resource, object};
use serde_json::Value;

use crate::audit::annotations::note;
use crate::authentication::User;
use crate::pipeline::{DeleteOptions, Pipeline, WriteOptions};
use crate::status::Status;

pub(crate) use exemptions::is_exempt;
pub use pod_security_level::Level;
pub use reinvocation::Reinvocation;
pub use webhook_metrics::WebhookMetrics;
pub(crate) use webhook_metrics::WebhookResult;

/// What is being done to the object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// It is new.
    Create,
    /// It, or a part of it, changes.
    Update,
    /// It is to go.
    Delete,
    /// Somebody connects to it: exec, attach, port-forward, proxy. Only [`DynamicPlugin`] stages hear of it.
    Connect,
}

impl Operation {
    /// As rules spell it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// What a request asks for beside its object.
#[derive(Debug, Clone, Copy)]
pub enum Options<'a> {
    /// Nothing.
    None,
    /// Of what is made or changed.
    Write(&'a WriteOptions),
    /// Of what is to go.
    Delete(&'a DeleteOptions),
}

/// A request, as stages see it.
#[derive(Clone, Copy)]
pub struct AdmissionRequest<'a> {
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
    /// On which object; empty for a new one whose name is generated.
    pub name: &'a str,
    /// What else is asked for.
    pub options: Options<'a>,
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
    /// Who decides: it knows what is served, what is outside, and who may do what.
    pub pipeline: &'a Pipeline,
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

impl AdmissionRequest<'_> {
    /// Whether a new object of this resource is made.
    #[must_use]
    pub fn creates(&self, resource: &GroupResource) -> bool {
        self.is_creation() && self.resource.stored_as() == resource
    }

    /// Whether a new object is made.
    pub(crate) fn is_creation(&self) -> bool {
        self.operation == Operation::Create && self.subresource.is_empty()
    }

    /// Whether the client has sent a Scale. Stages are given the whole object all the same.
    pub(crate) fn is_scale(&self) -> bool {
        self.resource.subresource(self.subresource).is_some_and(|it| it.action == Action::Scale)
    }

    /// Adds an annotation to the request's events in the audit log, also if it is refused. Says whether it has any.
    pub fn annotate(&self, key: &str, value: &str) -> bool {
        note(|notes| notes.annotate(key, value))
    }

    /// The refusal of an object for a field whose value is not worth quoting.
    pub(crate) fn invalid(&self, object: &Value, field: &str, why: &str) -> Status {
        let message = format!("Invalid value: {OMITTED:?}: {why}");
        let cause = Cause { reason: CauseReason::Invalid, field: field.to_owned(), message };
        Status::invalid(&self.resource.kind, object::name(object), &[cause])
    }
}

/// May change an object (in its stored form). Runs again if the write has to be tried again.
pub trait MutatingPlugin: Send + Sync {
    /// Changes the object, or refuses it.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), Status>>;
}

/// May refuse an object.
pub trait ValidatingPlugin: Send + Sync {
    /// Looks at the object as it will be stored; for a deletion, at the one that is to go.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>>;
}

/// Stages that users configure. They hear of all that a client asks for, also of bindings, evictions and connections, and of nothing
/// that is exempt. What they are given is for [`crate::admission::matching`], which knows what it is.
pub trait DynamicPlugin: Send + Sync {
    /// Changes the object by [`crate::admission::matching::VersionedRequest::put_back`], or refuses it. Called once in each round.
    fn mutate<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a mut Value,
        rounds: &'a mut Reinvocation,
    ) -> BoxFuture<'a, Result<(), Status>>;

    /// May refuse it.
    fn validate<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>>;

    /// Whether new objects of a resource may have to wait for something outside.
    fn may_hold_up(&self, state: &View, resource: &Resource) -> bool;
}

/// The lists.
#[derive(Clone)]
pub struct AdmissionChain {
    /// In this order, each sees what the one before made.
    pub mutating: Vec<Arc<dyn MutatingPlugin>>,
    /// In this order; the first refusal counts.
    pub validating: Vec<Arc<dyn ValidatingPlugin>>,
    /// In this order, behind each of the two.
    pub configured: Vec<Arc<dyn DynamicPlugin>>,
}
