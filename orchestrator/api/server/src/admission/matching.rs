//! Request matching for admission webhooks and policies: match criteria ([`MatchCriteria`]), the versioned view of a
//! request ([`VersionedRequest`]) and reinvocation ([`Reinvocation`]).
//!
//! ```text
//!  request ──► match criteria ──► convert to the matched API version ──► match conditions ──► webhook or policy ──► apply mutation
//! ```
//!
//! See `pipeline::admission_chain::exemptions` for requests that bypass all webhooks and policies.

mod rule;
mod versioned_request;

use podium_types::kind::resources;
use podium_types::{LabelSelector, ObjectKey, Resource, object};
use serde_json::Value;

use super::{AdmissionRequest, Operation};
use rule::Rule;

pub use crate::pipeline::admission_chain::Reinvocation;
pub(super) use versioned_request::all_met;
pub use versioned_request::{
    CONDITION_VARIABLES, ExpressionError, MutationError, VersionedRequest, convert,
};

/// Parsed match rules and selectors.
#[derive(Debug, Clone)]
pub struct MatchCriteria {
    /// The rules, of which one must match. `None` matches every request.
    rules: Option<Vec<Rule>>,
    excluded: Vec<Rule>,
    namespaces: LabelSelector,
    objects: LabelSelector,
    /// `matchPolicy: Equivalent`: a rule for one version matches all versions.
    equivalent: bool,
}

impl MatchCriteria {
    /// Parses a webhook's criteria. A webhook without rules matches nothing.
    #[must_use]
    pub fn of_webhook(webhook: &Value) -> Self {
        Self { rules: Some(Rule::parse_all(&webhook["rules"])), ..Self::of_resources(webhook) }
    }

    /// Parses a `MatchResources`: a policy's `matchConstraints` or a binding's `matchResources`. Null or omitted fields
    /// match everything.
    #[must_use]
    pub fn of_resources(spec: &Value) -> Self {
        let selector = |field: &str| match &spec[field] {
            Value::Null => LabelSelector::everything(),
            selector => {
                LabelSelector::from_object(selector).unwrap_or_else(|_| LabelSelector::nothing())
            }
        };
        Self {
            rules: Some(Rule::parse_all(&spec["resourceRules"])).filter(|rules| !rules.is_empty()),
            excluded: Rule::parse_all(&spec["excludeResourceRules"]),
            namespaces: selector("namespaceSelector"),
            objects: selector("objectSelector"),
            equivalent: spec["matchPolicy"] != "Exact",
        }
    }

    /// Returns true if a create request for the resource could match. [`MatchCriteria::matches`] decides for a specific
    /// request.
    #[must_use]
    pub fn may_match_new(&self, resource: &Resource) -> bool {
        let fits = |rule: &Rule| rule.is_for(Operation::Create, resource, "");
        self.rules.as_ref().is_none_or(|rules| rules.iter().any(fits))
    }

    /// Returns the API version in which the request matches, if any. `object` is the object under admission.
    #[must_use]
    pub fn matches(&self, review: AdmissionRequest<'_>, object: &Value) -> Option<Resource> {
        let version = match &self.rules {
            Some(rules) => self.find_version(rules, review)?,
            None => review.resource.clone(),
        };
        let is_selected = self.find_version(&self.excluded, review).is_none()
            && self.selects_object(review, object)
            && self.selects_namespace(review, object);
        is_selected.then_some(version)
    }

    /// Returns the request's version if a rule lists it, otherwise the first equivalent version that a rule lists.
    fn find_version(&self, rules: &[Rule], review: AdmissionRequest<'_>) -> Option<Resource> {
        let AdmissionRequest { operation, resource, subresource, name, .. } = review;
        let fits =
            |rule: &&Rule| rule.is_for(operation, resource, subresource) && rule.is_for_name(name);
        let rules: Vec<&Rule> = rules.iter().filter(fits).collect();
        if rules.iter().any(|rule| rule.is_for_version(resource)) {
            return Some(resource.clone());
        }
        if rules.is_empty() || !self.equivalent {
            return None;
        }
        let served = review.pipeline.resources();
        let is_equivalent = |other: &Resource| {
            other.storage_resource() == resource.storage_resource()
                && (subresource.is_empty() || other.subresource(subresource).is_some())
        };
        let find_listed = |rule: &&Rule| {
            served.all().find(|other| is_equivalent(other) && rule.is_for_version(other))
        };
        rules.iter().find_map(find_listed).map(|other| Resource::clone(other))
    }

    /// Applies the object selector to the old and new labels. A Scale has no labels.
    fn selects_object(&self, review: AdmissionRequest<'_>, object: &Value) -> bool {
        if self.objects.matches_all() {
            return true;
        }
        if review.is_scale() {
            return self.objects.matches(&Value::Null);
        }
        let has_new_object = matches!(review.operation, Operation::Create | Operation::Update);
        (has_new_object && self.objects.matches(object))
            || review.old.is_some_and(|old| self.objects.matches(old))
    }

    /// Applies the namespace selector. A Namespace matches by its own labels; other cluster-scoped objects always
    /// match.
    fn selects_namespace(&self, review: AdmissionRequest<'_>, object: &Value) -> bool {
        if self.namespaces.matches_all() {
            return true;
        }
        if *review.resource.storage_resource() == resources::NAMESPACES {
            let namespace = match review.old {
                Some(old) if review.operation == Operation::Delete => old,
                _ => object,
            };
            return self.namespaces.matches(namespace);
        }
        !review.resource.namespaced() || self.namespaces.matches(&namespace_of(review))
    }
}

/// Returns the request's Namespace object, or null for a cluster-scoped request.
#[must_use]
pub fn namespace_of(review: AdmissionRequest<'_>) -> Value {
    let record = review.state.get(&ObjectKey::of_namespace(review.namespace).storage_key());
    let read = record.and_then(|record| {
        let mut namespace = serde_json::from_slice(&record.value).ok()?;
        object::set_metadata(&mut namespace, "managedFields", None);
        object::set_resource_version(&mut namespace, Some(record.mod_revision.0));
        Some(namespace)
    });
    read.unwrap_or_default()
}
