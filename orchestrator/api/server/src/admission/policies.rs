//! CEL admission policies: ValidatingAdmissionPolicy (KEP-3488) and MutatingAdmissionPolicy (KEP-3962).
//!
//! ```text
//!  policy + binding ── both match ──► for each parameter ── conditions ──► mutations, or validations
//! ```
//!
//! Policies run in name order and are read from the request's store snapshot, so a new policy applies from the next write. Every error in a
//! policy is handled by its `failurePolicy`.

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
use podium_types::problem::WriteRejection;
use podium_types::{GroupResource, ObjectKey, Resource, object};
use serde_json::Value;

use super::matching::{MatchCriteria, Reinvocation, VersionedRequest, all_met, namespace_of};
use super::{AdmissionRequest, DynamicPlugin, Operation};
use crate::decode_cache::DecodeCache;
use crate::status::Status;

pub use policy_validation::PolicyValidator;

/// The API resource of a policy kind, and that of its bindings.
type Kinds = (GroupResource, GroupResource);
const MUTATING: Kinds =
    (resources::MUTATING_ADMISSION_POLICIES, resources::MUTATING_ADMISSION_POLICY_BINDINGS);
const VALIDATING: Kinds =
    (resources::VALIDATING_ADMISSION_POLICIES, resources::VALIDATING_ADMISSION_POLICY_BINDINGS);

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
    fn bound(&self, state: &View, (policies, bindings): &Kinds) -> Option<Arc<Vec<BoundPolicy>>> {
        let bindings = ObjectKey::prefix(bindings, None);
        state.range(&bindings).next()?;
        let policies = ObjectKey::prefix(policies, None);
        let records = || state.range(&policies).chain(state.range(&bindings));
        Some(self.0.get_or_parse(&policies, records, |_| {
            let read = |it: &Arc<Record>| Arc::new(PolicyObject::read(it, "matchConstraints"));
            let known: Vec<_> = state.range(&policies).map(read).collect();
            let bind = |record: &Arc<Record>| {
                let binding = PolicyObject::read(record, "matchResources");
                let policy = known.iter().find(|it| binding.spec["policyName"] == it.name)?;
                Some(BoundPolicy { policy: Arc::clone(policy), binding })
            };
            let mut all: Vec<BoundPolicy> = state.range(&bindings).filter_map(bind).collect();
            all.sort_by(|a, b| a.policy.name.cmp(&b.policy.name));
            all
        }))
    }
}

impl DynamicPlugin for Policies {
    fn mutate<'a>(
        &'a self,
        review: AdmissionRequest<'a>,
        object: &'a mut Value,
        rounds: &'a mut Reinvocation,
    ) -> BoxFuture<'a, Result<(), Status>> {
        let all = self.bound(review.state, &MUTATING);
        let Some(all) = all.filter(|_| review.operation != Operation::Delete) else {
            return Box::pin(std::future::ready(Ok(())));
        };
        Box::pin(async move {
            for bound in all.iter() {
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
        let Some(all) = self.bound(review.state, &VALIDATING) else {
            return Box::pin(std::future::ready(Ok(())));
        };
        Box::pin(async move { validation::validate(&all, review, object).await })
    }

    fn may_block(&self, state: &View, resource: &Resource) -> bool {
        let may_match = |it: &BoundPolicy| {
            it.policy.criteria.may_match_new(resource)
                && it.binding.criteria.may_match_new(resource)
        };
        let mut all = [MUTATING, VALIDATING].into_iter().filter_map(|it| self.bound(state, &it));
        all.any(|bound| bound.iter().any(may_match))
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
    /// Returns the API version in which the policy matches the request, or `None` unless both the policy and its binding match.
    fn matches(&self, review: AdmissionRequest<'_>, object: &Value) -> Option<Resource> {
        let version = self.policy.criteria.matches(review, object)?;
        self.binding.criteria.matches(review, object).map(|_| version)
    }

    fn ignores_failures(&self) -> bool {
        self.policy.spec["failurePolicy"] == "Ignore"
    }

    /// Builds the denial. `what` is the name that Kubernetes' messages use for this kind of policy.
    fn denial(&self, review: AdmissionRequest<'_>, what: &str, reason: &str, why: &str) -> Status {
        let (policy, binding) = (&self.policy.name, &self.binding.name);
        let why = format!("{what}{}", WriteRejection::Policy { policy, binding, detail: why });
        let (code, reason) = match reason {
            "Unauthorized" => (401, "Unauthorized"),
            "Forbidden" => (403, "Forbidden"),
            "RequestEntityTooLarge" => (413, "RequestEntityTooLarge"),
            _ => (422, "Invalid"),
        };
        let forbidden = Status::forbidden(&review.resource.names, review.name, &why);
        Status { code, reason, ..forbidden }.cause("", why, "")
    }
}

/// CEL evaluation context of a policy for one request and one parameter.
struct PolicyEvaluation<'a> {
    review: AdmissionRequest<'a>,
    policy: &'a PolicyObject,
    evaluation: Evaluation,
}

impl<'a> PolicyEvaluation<'a> {
    fn new(
        review: AdmissionRequest<'a>,
        policy: &'a PolicyObject,
        seen: &VersionedRequest,
        parameter: &Value,
    ) -> Self {
        let mut bindings = seen.bindings();
        bindings.insert("params".to_owned(), parameter.clone());
        bindings.insert("namespaceObject".to_owned(), namespace_of(review));
        let named = |it: &Value| (text(it, "name").to_owned(), text(it, "expression").to_owned());
        let variables = policy.list("variables").iter().map(named).collect();
        Self {
            review,
            policy,
            evaluation: Evaluation { bindings, variables, expressions: Vec::new() },
        }
    }

    async fn meets_conditions(&mut self) -> Result<bool, String> {
        let conditions = self.policy.list("matchConditions").iter();
        let values = self.values(conditions.map(|it| text(it, "expression")).collect()).await?;
        all_met(&self.evaluation.expressions, values)
    }

    /// Returns each expression's result, or an error if the whole evaluation was aborted.
    async fn values(
        &mut self,
        expressions: Vec<&str>,
    ) -> Result<Vec<Result<Value, String>>, String> {
        self.evaluation.expressions = expressions.into_iter().map(str::to_owned).collect();
        if self.evaluation.expressions.is_empty() {
            return Ok(Vec::new());
        }
        let runner = &self.review.pipeline.outside().expressions;
        runner.evaluate_with(&self.evaluation, &self.review).await.map_err(|stopped| stopped.0)
    }
}

fn text<'a>(owner: &'a Value, field: &str) -> &'a str {
    owner[field].as_str().unwrap_or_default()
}

fn failed(expression: &str, why: &str) -> String {
    format!("expression '{expression}' resulted in error: {why}")
}
