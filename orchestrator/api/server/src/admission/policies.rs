//! CEL admission policies: ValidatingAdmissionPolicy (KEP-3488) and MutatingAdmissionPolicy (KEP-3962).
//!
//! ```text
//!  policy + binding ── both match ──► for each parameter ── conditions ──► mutations, or validations
//! ```
//!
//! Policies run in name order and are read from the request's store snapshot, so a new policy applies from the next
//! write. Every error in a policy is handled by its `failurePolicy`.

mod mutation;
mod parameters;
mod policy_validation;
mod type_checking;
mod validation;

use std::sync::Arc;

use futures::future::BoxFuture;
use podium_cel::expressions::Evaluation;
use podium_store::{Record, View};
use podium_types::kind::resources;
use podium_types::object::text;
use podium_types::problem::WriteRejection;
use podium_types::{GroupResource, ObjectKey, Resource, object};
use serde_json::Value;

use super::matching::{
    ExpressionError, MatchCriteria, MutationError, Reinvocation, VersionedRequest, all_met,
    namespace_of,
};
use super::{AdmissionRequest, DynamicPlugin, Operation};
use crate::decode_cache::DecodeCache;
use crate::patch::bounded_json_patch::JsonPatchError;
use crate::status::Status;
use mutation::ApplyConfigurationError;
use parameters::ParameterError;

pub use policy_validation::PolicyValidator;

/// The API resources of one kind of policy.
struct Kinds {
    policies: GroupResource,
    bindings: GroupResource,
}

const MUTATING: Kinds = Kinds {
    policies: resources::MUTATING_ADMISSION_POLICIES,
    bindings: resources::MUTATING_ADMISSION_POLICY_BINDINGS,
};
const VALIDATING: Kinds = Kinds {
    policies: resources::VALIDATING_ADMISSION_POLICIES,
    bindings: resources::VALIDATING_ADMISSION_POLICY_BINDINGS,
};

/// A failure to evaluate a policy, which its `failurePolicy` handles.
#[derive(Debug, thiserror::Error)]
enum PolicyError {
    #[error(transparent)]
    Expression(#[from] ExpressionError),
    /// The object cannot be converted to the matched API version.
    #[error(transparent)]
    Conversion(Status),
    #[error(
        "failed to configure policy: failed to find resource referenced by paramKind: '{api_version}, Kind={kind}'"
    )]
    UnknownParameterKind { api_version: String, kind: String },
    #[error("failed to configure binding: {0}")]
    Parameters(#[from] ParameterError),
    #[error("JSON Patch: {0}")]
    MalformedPatch(#[source] serde_json::Error),
    #[error("JSON Patch: the patch {0}")]
    Patch(#[from] JsonPatchError),
    #[error("invalid ApplyConfiguration: {0}")]
    ApplyConfiguration(#[from] ApplyConfigurationError),
    #[error(transparent)]
    Mutation(#[from] MutationError),
}

#[derive(Debug, Default)]
pub struct Policies(DecodeCache<Vec<BoundPolicy>>);

/// A stored admission policy or policy binding.
#[derive(Debug)]
struct PolicyObject {
    name: String,
    spec: Value,
    criteria: MatchCriteria,
}

/// A policy with one of its bindings.
#[derive(Debug)]
struct BoundPolicy {
    policy: Arc<PolicyObject>,
    binding: PolicyObject,
}

impl Policies {
    /// Returns the policies of one kind with their bindings, or `None` if there is no binding.
    fn list_bound(&self, state: &View, kinds: &Kinds) -> Option<Arc<Vec<BoundPolicy>>> {
        let binding_prefix = ObjectKey::prefix(&kinds.bindings, None);
        state.range(&binding_prefix).next()?;
        let policy_prefix = ObjectKey::prefix(&kinds.policies, None);
        let records = || state.range(&policy_prefix).chain(state.range(&binding_prefix));
        Some(self.0.get_or_parse(&policy_prefix, records, |_| {
            read_bound_policies(state, &policy_prefix, &binding_prefix)
        }))
    }
}

/// Pairs each stored binding with its policy, ordered by policy name. Bindings without a policy are ignored.
fn read_bound_policies(
    state: &View,
    policy_prefix: &str,
    binding_prefix: &str,
) -> Vec<BoundPolicy> {
    let policies: Vec<_> = state
        .range(policy_prefix)
        .map(|record| Arc::new(PolicyObject::read(record, "matchConstraints")))
        .collect();
    let mut bound = Vec::new();
    for record in state.range(binding_prefix) {
        let binding = PolicyObject::read(record, "matchResources");
        if let Some(policy) =
            policies.iter().find(|policy| binding.spec["policyName"] == policy.name)
        {
            bound.push(BoundPolicy { policy: Arc::clone(policy), binding });
        }
    }
    bound.sort_by(|a, b| a.policy.name.cmp(&b.policy.name));
    bound
}

impl DynamicPlugin for Policies {
    fn mutate<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a mut Value,
        rounds: &'a mut Reinvocation,
    ) -> BoxFuture<'a, Result<(), Status>> {
        let policies = match self.list_bound(review.state, &MUTATING) {
            Some(policies) if review.operation != Operation::Delete => policies,
            _ => return Box::pin(std::future::ready(Ok(()))),
        };
        Box::pin(async move {
            for bound in policies.iter() {
                mutation::mutate(bound, review, object, rounds).await?;
            }
            Ok(())
        })
    }

    fn validate<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        let Some(policies) = self.list_bound(review.state, &VALIDATING) else {
            return Box::pin(std::future::ready(Ok(())));
        };
        Box::pin(async move { validation::validate(&policies, review, object).await })
    }

    fn may_block(&self, state: &View, resource: &Resource) -> bool {
        let may_match = |bound: &BoundPolicy| {
            bound.policy.criteria.may_match_new(resource)
                && bound.binding.criteria.may_match_new(resource)
        };
        let mut lists =
            [MUTATING, VALIDATING].into_iter().filter_map(|kinds| self.list_bound(state, &kinds));
        lists.any(|bound| bound.iter().any(may_match))
    }
}

impl PolicyObject {
    fn read(record: &Record, criteria: &str) -> Self {
        let object: Value = crate::stored::parse(record);
        let spec = object["spec"].clone();
        let criteria = MatchCriteria::of_resources(&spec[criteria]);
        Self { name: object::name(&object).to_owned(), spec, criteria }
    }

    fn list(&self, field: &str) -> &[Value] {
        object::list_at(&self.spec, &[field])
    }
}

impl BoundPolicy {
    /// Returns the API version in which the policy matches the request, or `None` unless both the policy and its
    /// binding match.
    fn matches(&self, review: AdmissionRequest<'_>, object: &Value) -> Option<Resource> {
        let version = self.policy.criteria.matches(review, object)?;
        self.binding.criteria.matches(review, object).map(|_| version)
    }

    fn ignores_failures(&self) -> bool {
        self.policy.spec["failurePolicy"] == "Ignore"
    }

    /// Builds the denial. `policy_noun` is the name that Kubernetes' messages use for this kind of policy.
    fn denial(
        &self,
        review: AdmissionRequest<'_>,
        policy_noun: &str,
        reason: &str,
        detail: &str,
    ) -> Status {
        let policy = &self.policy.name;
        let binding = &self.binding.name;
        let message =
            format!("{policy_noun}{}", WriteRejection::Policy { policy, binding, detail });
        let (code, reason) = match reason {
            "Unauthorized" => (401, "Unauthorized"),
            "Forbidden" => (403, "Forbidden"),
            "RequestEntityTooLarge" => (413, "RequestEntityTooLarge"),
            _ => (422, "Invalid"),
        };
        let forbidden = Status::forbidden(&review.resource.names, review.name, &message);
        Status { code, reason, ..forbidden }.cause("", message, "")
    }
}

/// CEL evaluation context of a policy for one request and one parameter.
struct PolicyEvaluation<'a> {
    review: AdmissionRequest<'a>,
    policy: &'a PolicyObject,
    evaluation: Evaluation,
}

impl<'a> PolicyEvaluation<'a> {
    /// Binds the CEL variables of the request and the parameter, and declares the policy's own variables.
    fn new(
        review: AdmissionRequest<'a>,
        policy: &'a PolicyObject,
        versioned: &VersionedRequest,
        parameter: &Value,
    ) -> Self {
        let mut bindings = versioned.bindings();
        bindings.insert("params".to_owned(), parameter.clone());
        bindings.insert("namespaceObject".to_owned(), namespace_of(review));
        let read_variable = |variable: &Value| {
            (text(variable, "name").to_owned(), text(variable, "expression").to_owned())
        };
        let variables = policy.list("variables").iter().map(read_variable).collect();
        Self {
            review,
            policy,
            evaluation: Evaluation { bindings, variables, expressions: Vec::new() },
        }
    }

    async fn meets_conditions(&mut self) -> Result<bool, ExpressionError> {
        let conditions = self.policy.list("matchConditions").iter();
        let values = self
            .evaluate(conditions.map(|condition| text(condition, "expression")).collect())
            .await?;
        all_met(&self.evaluation.expressions, values)
    }

    /// Returns each expression's result, or an error if the whole evaluation was aborted.
    async fn evaluate(
        &mut self,
        expressions: Vec<&str>,
    ) -> Result<Vec<Result<Value, String>>, ExpressionError> {
        self.evaluation.expressions = expressions.into_iter().map(str::to_owned).collect();
        if self.evaluation.expressions.is_empty() {
            return Ok(Vec::new());
        }
        let runner = &self.review.pipeline.external().expressions;
        Ok(runner.evaluate_with(&self.evaluation, &self.review).await?)
    }
}
