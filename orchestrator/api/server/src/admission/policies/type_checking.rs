//! Type checks of ValidatingAdmissionPolicies against the kinds that they match. The result goes to
//! `status.typeChecking`, and does not affect admission.

use std::sync::Arc;

use podium_cel::expressions::EvaluationAborted;
use podium_store::Record;
use podium_types::kind::resources;
use podium_types::object::{self, list_at};
use podium_types::{ObjectKey, Resource, Step};
use serde_json::{Value, json};

use super::parameters;
use crate::authentication::User;
use crate::pipeline::Pipeline;
use crate::status::Status;
use crate::step_executor;

/// As in Kubernetes, further kinds are not checked.
const KINDS_MAX: usize = 10;

impl Pipeline {
    /// Writes the status of each policy whose generation has not been checked.
    ///
    /// # Errors
    /// Returns the first failure, after trying all policies.
    pub async fn check_policy_types(&self) -> Result<(), Status> {
        let view = self.store().local();
        let prefix = ObjectKey::prefix(&resources::VALIDATING_ADMISSION_POLICIES, None);
        let records: Vec<_> = view.range(&prefix).cloned().collect();
        let mut result = Ok(());
        for record in records {
            result = result.and(self.update_policy_status(&record).await);
        }
        result
    }

    /// Writes a policy's `status.typeChecking`, unless its generation has been checked.
    async fn update_policy_status(&self, record: &Record) -> Result<(), Status> {
        let policy = crate::stored::parse(record);
        let generation = &policy["metadata"]["generation"];
        if policy["status"]["observedGeneration"] == *generation {
            return Ok(());
        }
        let warnings = self.find_warnings(&policy["spec"]).await.map_err(Status::internal)?;
        let step = Step::Patch {
            key: object::key_of(resources::VALIDATING_ADMISSION_POLICIES, &policy),
            subresource: Some("status"),
            patch: json!({
                "metadata": {"resourceVersion": record.mod_revision.0.to_string()},
                "status": {"observedGeneration": generation, "typeChecking": {"expressionWarnings": warnings}},
            }),
        };
        let results =
            step_executor::execute_all(self, &User::system("controller:policy-status"), vec![step])
                .await;
        results.into_iter().try_for_each(|result| result.map(drop))
    }

    /// Type-checks a policy's expressions against each matched kind, and returns one warning per failing expression.
    async fn find_warnings(&self, spec: &Value) -> Result<Vec<Value>, EvaluationAborted> {
        let (fields, expressions): (Vec<_>, Vec<_>) = list_expressions(spec).into_iter().unzip();
        let parameters = parameters::resource_of(self, &spec["paramKind"]);
        let parameters = parameters.map(|resource| resource.kind.schema.outline());
        let mut messages = vec![String::new(); expressions.len()];
        for resource in self.find_matched_resources(spec) {
            let kind = &resource.kind;
            let outline = resource.kind.schema.outline();
            let variables = json!({"object": outline, "oldObject": outline, "params": parameters});
            let errors =
                self.external().expressions.find_type_errors(&expressions, &variables).await?;
            for (message, error) in messages.iter_mut().zip(errors) {
                if let Some(error) = error {
                    *message +=
                        &format!("{}/{}, Kind={}: {error}\n", kind.group, kind.version, kind.name);
                }
            }
        }
        let failed = fields.into_iter().zip(messages).filter(|(_, message)| !message.is_empty());
        Ok(failed.map(|(field, message)| json!({"fieldRef": field, "warning": message})).collect())
    }

    /// Returns the resources that a rule names without wildcards.
    fn find_matched_resources(&self, spec: &Value) -> Vec<Arc<Resource>> {
        let rules = list_at(spec, &["matchConstraints", "resourceRules"]);
        let is_matched = |resource: &&Arc<Resource>| {
            let names = [
                ("apiGroups", &*resource.kind.group),
                ("apiVersions", &*resource.kind.version),
                ("resources", &*resource.names.resource),
            ];
            rules.iter().any(|rule| {
                names
                    .iter()
                    .all(|(list, name)| list_at(rule, &[list]).iter().any(|item| item == name))
            })
        };
        self.resources().all().filter(is_matched).take(KINDS_MAX).cloned().collect()
    }
}

/// Returns the field path and source of each checked expression.
fn list_expressions(spec: &Value) -> Vec<(String, String)> {
    let mut expressions = Vec::new();
    for (index, validation) in list_at(spec, &["validations"]).iter().enumerate() {
        for field in ["expression", "messageExpression"] {
            if let Some(source) = validation[field].as_str().filter(|source| !source.is_empty()) {
                expressions.push((format!("spec.validations[{index}].{field}"), source.to_owned()));
            }
        }
    }
    expressions
}
