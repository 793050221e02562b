//! The interface between the pipeline and admission plugins. The plugins are in [`crate::admission`].

mod exemptions;
mod pod_security_level;
mod reinvocation;
mod webhook_metrics;

use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use podium_std_ext::MutexExt as _;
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
pub use pod_security_level::{Level, UnknownLevel};
pub use reinvocation::Reinvocation;
pub use webhook_metrics::WebhookMetrics;
pub(crate) use webhook_metrics::WebhookResult;

/// The admission operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Create,
    /// An update of the object or a subresource.
    Update,
    Delete,
    /// Exec, attach, port-forward or proxy. Only [`DynamicPlugin`] plugins see it.
    Connect,
}

impl Operation {
    /// Returns the name used in match rules.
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

/// The options of a request.
#[derive(Debug, Clone, Copy)]
pub enum Options<'a> {
    None,
    /// Options of a create or update.
    Write(&'a WriteOptions),
    Delete(&'a DeleteOptions),
}

/// The admission attributes of a request.
#[derive(Clone, Copy)]
pub struct AdmissionRequest<'a> {
    pub user: &'a User,
    pub operation: Operation,
    pub resource: &'a Resource,
    /// The subresource. Empty for the main resource.
    pub subresource: &'a str,
    /// The namespace. Empty for cluster-scoped resources.
    pub namespace: &'a str,
    /// The object's name. Empty for a new object with a generated name.
    pub name: &'a str,
    pub options: Options<'a>,
    /// The existing object in storage version. `None` on create.
    pub old: Option<&'a Value>,
    /// The request's store snapshot.
    pub state: &'a View,
    /// This server's time.
    pub now: Now,
    /// Whether this is a dry run, in which plugins must have no side effects.
    pub dry_run: bool,
    /// Warnings for the client.
    pub warnings: &'a Warnings,
    /// Gives access to served resources, external dependencies and the authorizer.
    pub pipeline: &'a Pipeline,
}

/// Warnings for the client. As in Kubernetes, a rejected request gets them too.
#[derive(Debug, Default)]
pub struct Warnings(Mutex<Vec<String>>);

impl Warnings {
    /// Adds a warning.
    pub fn add(&self, warning: String) {
        self.0.lock_unpoisoned().push(warning);
    }

    /// Moves the warnings to a rejection.
    pub(crate) fn attach(&self, rejection: Status) -> Status {
        rejection.with_warnings(&self.take())
    }

    /// Removes and returns the warnings, in the order they were added.
    #[must_use]
    pub fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock_unpoisoned())
    }
}

impl AdmissionRequest<'_> {
    /// Returns true if the request creates an object of this resource.
    #[must_use]
    pub fn creates(&self, resource: &GroupResource) -> bool {
        self.is_creation() && self.resource.storage_resource() == resource
    }

    /// Returns true if the request creates an object.
    pub(crate) fn is_creation(&self) -> bool {
        self.operation == Operation::Create && self.subresource.is_empty()
    }

    /// Returns true for the scale subresource. Plugins still receive the full object.
    pub(crate) fn is_scale(&self) -> bool {
        self.resource
            .subresource(self.subresource)
            .is_some_and(|subresource| subresource.action == Action::Scale)
    }

    /// Adds an audit annotation, which is kept even if the request is rejected. Returns false if the request is not
    /// audited.
    pub fn annotate(&self, key: &str, value: &str) -> bool {
        note(|notes| notes.annotate(key, value))
    }

    /// Builds an Invalid error that omits the field's value.
    pub(crate) fn invalid(&self, object: &Value, field: &str, detail: &str) -> Status {
        let message = format!("Invalid value: {OMITTED:?}: {detail}");
        let cause = Cause { reason: CauseReason::Invalid, field: field.to_owned(), message };
        Status::invalid(&self.resource.kind, object::name(object), &[cause])
    }
}

/// A mutating admission plugin. Receives the storage version, and runs again when the write is retried.
pub trait MutatingPlugin: Send + Sync {
    /// Mutates or rejects the object.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), Status>>;
}

/// A validating admission plugin.
pub trait ValidatingPlugin: Send + Sync {
    /// Validates the object to be stored or deleted.
    fn admit<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>>;
}

/// User-configured admission (webhooks and policies). Sees every non-exempt request, including bindings, evictions and
/// connections. Use [`crate::admission::matching`] to interpret the object.
pub trait DynamicPlugin: Send + Sync {
    /// Mutates the object through [`crate::admission::matching::VersionedRequest::apply_mutation`], or rejects it.
    /// Called once per reinvocation round.
    fn mutate<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a mut Value,
        rounds: &'a mut Reinvocation,
    ) -> BoxFuture<'a, Result<(), Status>>;

    /// Validates the object.
    fn validate<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>>;

    /// Returns true if creating this resource may block on an external call.
    fn may_block(&self, state: &View, resource: &Resource) -> bool;
}

/// The admission chains.
#[derive(Clone)]
pub struct AdmissionChain {
    /// The built-in mutating plugins. They run in order, each on the result of the previous one.
    pub mutating: Vec<Arc<dyn MutatingPlugin>>,
    /// The built-in validating plugins. They run in order until the first rejection.
    pub validating: Vec<Arc<dyn ValidatingPlugin>>,
    /// Webhooks and admission policies. They run in order after the built-in plugins of each phase.
    pub configured: Vec<Arc<dyn DynamicPlugin>>,
}
