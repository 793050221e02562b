//! Runs the admission plugins for a request, in order: the mutating chain before the object is validated, and the
//! validating chain afterwards.

use podium_store::View;
use podium_types::Resource;
use serde_json::Value;

use super::{Pipeline, Target, WriteOptions};
use crate::authentication::User;
use crate::host_traits;
use crate::pipeline::admission_chain::{
    AdmissionRequest, DynamicPlugin, Operation, Options, Reinvocation, Warnings, is_exempt,
};
use crate::status::Status;

impl Pipeline {
    /// Returns a pipeline without webhooks and policies, for objects that must exist before those can run.
    #[must_use]
    pub fn without_dynamic_admission(&self) -> Self {
        let mut pipeline = self.clone();
        pipeline.admission.configured.clear();
        pipeline
    }

    /// Generates the UID of a webhook request.
    pub(crate) fn new_uid(&self) -> String {
        host_traits::uid(self.ids.random())
    }

    /// Runs mutating admission. Returns true if a webhook or policy changed the object.
    pub(super) async fn mutate(
        &self,
        review: AdmissionRequest<'_>,
        object: &mut Value,
    ) -> Result<bool, Status> {
        let mut rounds = Reinvocation::default();
        // A change by a webhook or policy causes one more round.
        loop {
            // Built-in plugins handle only objects that are being stored.
            if review.operation == Operation::Update || review.is_creation() {
                for plugin in &self.admission.mutating {
                    plugin
                        .admit(review, object)
                        .await
                        .map_err(|status| review.warnings.attach(status))?;
                }
            }
            for plugin in self.configured(review) {
                plugin
                    .mutate(review, object, &mut rounds)
                    .await
                    .map_err(|status| review.warnings.attach(status))?;
            }
            if !rounds.needs_reinvocation() {
                return Ok(rounds.has_changed());
            }
        }
    }

    /// Runs validating admission.
    pub(super) async fn admit(
        &self,
        review: AdmissionRequest<'_>,
        object: &Value,
    ) -> Result<(), Status> {
        self.admit_built_in(review, object).await?;
        self.admit_configured(review, object).await
    }

    pub(super) async fn admit_built_in(
        &self,
        review: AdmissionRequest<'_>,
        object: &Value,
    ) -> Result<(), Status> {
        for plugin in &self.admission.validating {
            plugin.admit(review, object).await.map_err(|status| review.warnings.attach(status))?;
        }
        Ok(())
    }

    async fn admit_configured(
        &self,
        review: AdmissionRequest<'_>,
        object: &Value,
    ) -> Result<(), Status> {
        for plugin in self.configured(review) {
            plugin
                .validate(review, object)
                .await
                .map_err(|status| review.warnings.attach(status))?;
        }
        Ok(())
    }

    /// Runs webhooks and policies for an object that is not stored: a Binding, an Eviction or a connection. Only a
    /// connection has no options. Returns the warnings, or the denial as an error.
    pub(crate) async fn admit_action(
        &self,
        user: &User,
        target: &Target<'_>,
        object: &mut Value,
        options: Option<&WriteOptions>,
    ) -> Result<Vec<String>, Status> {
        // A connection's target has just been read, so local state is fresh.
        let state = if options.is_some() { self.view().await? } else { self.store.local() };
        let warnings = Warnings::default();
        let review = AdmissionRequest {
            user,
            operation: if options.is_some() { Operation::Create } else { Operation::Connect },
            resource: &target.resource,
            subresource: target.subresource_name(),
            namespace: target.namespace,
            name: target.name,
            old: None,
            options: options.map_or(Options::None, Options::Write),
            state: &state,
            now: self.now(),
            dry_run: options.is_some_and(|options| options.dry_run),
            warnings: &warnings,
            pipeline: self,
        };
        self.mutate(review, object).await?;
        self.admit_configured(review, object).await?;
        Ok(warnings.take())
    }

    /// Returns true if creating this resource may block on an external call.
    pub(super) fn admission_may_block(&self, state: &View, resource: &Resource) -> bool {
        self.admission.configured.iter().any(|plugin| plugin.may_block(state, resource))
    }

    fn configured(&self, review: AdmissionRequest<'_>) -> &[std::sync::Arc<dyn DynamicPlugin>] {
        if is_exempt(review) { &[] } else { &self.admission.configured }
    }
}
