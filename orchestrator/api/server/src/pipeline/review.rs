//! Review APIs: SubjectAccessReview and its variants, SelfSubjectRulesReview, SelfSubjectReview and TokenReview. The
//! result is returned in the status and not stored.

mod selectors;
mod validation;

use std::sync::Arc;

use futures::future::BoxFuture;
use podium_cel::expressions::CelAuthorizer;
use podium_types::resource::{DefaultRules, ResourceDefinition, ReviewKind};
use podium_types::schema::{Decoded, Schema, omit_empty};
use podium_types::{GroupResource, Kind, Resource, object};
use serde_json::{Value, json};

use super::create::{SERVER_FIELDS, set_namespace};
use super::{Input, Pipeline, Target, WriteOptions, WriteResult, decode};
use crate::authentication::{User, user_info};
use crate::authorization::{Attributes, Decision, Subject};
use crate::pipeline::admission_chain::AdmissionRequest;
use crate::status::Status;

impl Pipeline {
    /// Evaluates a review, and returns it with the result in its status.
    pub(super) async fn create_review(
        &self,
        user: &User,
        target: &Target<'_>,
        review_kind: ReviewKind,
        input: Input,
        options: &WriteOptions,
    ) -> Result<WriteResult, Status> {
        let Decoded { mut object, mut warnings, .. } =
            decode::decode(target.kind(), input, options.field_validation)?;
        warnings.extend(super::metadata::dedupe_owners(&mut object));
        omit_empty(&target.kind().schema, &mut object, &Value::Null);
        set_namespace(target, &mut object)?;
        for field in SERVER_FIELDS {
            object::set_metadata(&mut object, field, None);
        }
        // `Access` is a SelfSubjectAccessReview, `AccessOf` a review of another user, and `Identity` a
        // SelfSubjectReview.
        match review_kind {
            ReviewKind::Access | ReviewKind::AccessOf => {
                let needs_subject = review_kind == ReviewKind::AccessOf;
                let causes = validation::access_review(&object, needs_subject, target.namespace);
                if !causes.is_empty() {
                    return Err(Status::invalid(target.kind(), "", &causes));
                }
            }
            ReviewKind::Identity => {
                object["metadata"] = json!({"creationTimestamp": self.now().time()});
            }
            _ => {}
        }
        let spec = object::at(&object, &["spec"]);
        let status = match review_kind {
            ReviewKind::Identity => json!({"userInfo": user_info(user)}),
            ReviewKind::Usage | ReviewKind::Trouble | ReviewKind::Components => {
                return Err(Status::method_not_allowed(&target.names(), "create"));
            }
            ReviewKind::Token => self.review_token(spec).await?,
            ReviewKind::Access => self.review_access(user, spec, target.kind()).await?,
            ReviewKind::AccessOf => {
                let subject = subject_of(spec);
                self.review_access(&subject, spec, target.kind()).await?
            }
            ReviewKind::Rules => {
                let namespace = object::str_at(spec, &["namespace"]).unwrap_or_default();
                if namespace.is_empty() {
                    return Err(Status::bad_request("no namespace on request"));
                }
                let rules = json!(self.authorizer.rules(user, namespace, &self.store.local()));
                object["metadata"] = json!({});
                object["spec"] = json!({});
                rules
            }
        };
        object::ensure_map(&mut object).insert("status".to_owned(), status);
        Ok(WriteResult { object, revision: 0, warnings })
    }

    /// Authorizes the request that the spec of an access review describes, and returns the review's status.
    async fn review_access(&self, user: &User, spec: &Value, kind: &Kind) -> Result<Value, Status> {
        let resource = object::at(spec, &["resourceAttributes"]);
        let path = object::at(spec, &["nonResourceAttributes"]);
        if resource.is_null() == path.is_null() {
            let detail =
                "exactly one of nonResourceAttributes or resourceAttributes must be specified";
            return Err(invalid(kind, "spec.resourceAttributes", detail));
        }
        let attributes = if resource.is_null() { path } else { resource };
        let text = |field: &[&str]| object::str_at(attributes, field).unwrap_or_default();
        let named_resource;
        let subject = if resource.is_null() {
            Subject::Path(text(&["path"]))
        } else {
            named_resource = self.resource_of(text(&["group"]), text(&["resource"]));
            Subject::Object {
                resource: &named_resource,
                subresource: text(&["subresource"]),
                namespace: text(&["namespace"]),
                name: text(&["name"]),
            }
        };
        let selectors = selectors::parse(resource);
        let fields = &selectors.fields;
        let decision = self.decide(Attributes { user, verb: text(&["verb"]), subject, fields });
        let mut status = match decision.await? {
            Decision::Allow => json!({"allowed": true}),
            Decision::Deny(reason) if reason.is_empty() => json!({"allowed": false}),
            Decision::Deny(reason) => json!({"allowed": false, "reason": reason}),
        };
        if !selectors.errors.is_empty() {
            status["evaluationError"] = selectors.errors.join("; ").into();
        }
        Ok(status)
    }

    /// Returns the named resource in any version. Unserved names get a placeholder, which wildcard permissions still
    /// match.
    pub(crate) fn resource_of(&self, group: &str, name: &str) -> Arc<Resource> {
        let served = self.resources();
        let mut served = served.all();
        if let Some(resource) =
            served.find(|resource| resource.names.group == group && resource.names.resource == name)
        {
            return Arc::clone(resource);
        }
        let names =
            GroupResource { group: group.to_owned().into(), resource: name.to_owned().into() };
        let kind = Kind::new(group.to_owned(), "", "", Schema::custom(String::new(), Value::Null));
        Resource::all_of(&Arc::new(ResourceDefinition::from_kind(names, kind, DefaultRules)))
            .remove(0)
    }
}

impl CelAuthorizer for AdmissionRequest<'_> {
    fn review<'a>(&'a self, spec: &'a Value) -> BoxFuture<'a, Value> {
        Box::pin(async move {
            let groups = object::list_at(spec, &["groups"]).iter().filter_map(Value::as_str);
            let other = spec["user"].as_str();
            let other = other.map(|name| User::authenticated(name, groups.map(str::to_owned)));
            let user = other.as_ref().unwrap_or(self.user);
            let status = self.pipeline.review_access(user, spec, &self.resource.kind).await;
            status
                .unwrap_or_else(|error| json!({"allowed": false, "evaluationError": error.message}))
        })
    }
}

/// Returns the user that a SubjectAccessReview specifies.
fn subject_of(spec: &Value) -> User {
    let texts = |list: &Value| -> Vec<String> {
        let list = list.as_array().into_iter().flatten();
        list.filter_map(Value::as_str).map(str::to_owned).collect()
    };
    let name = object::str_at(spec, &["user"]).unwrap_or_default();
    let groups = texts(object::at(spec, &["groups"]));
    let extra = object::at(spec, &["extra"]).as_object().into_iter().flatten();
    User {
        uid: object::str_at(spec, &["uid"]).filter(|uid| !uid.is_empty()).map(str::to_owned),
        extra: extra.map(|(key, values)| (key.clone(), texts(values))).collect(),
        ..User::with_groups(name, groups)
    }
}

fn invalid(kind: &Kind, field: &str, detail: &str) -> Status {
    let subject = format!("{}.{} \"\"", kind.name, kind.group);
    Status::invalid_field(&subject, field, "FieldValueInvalid", &format!("Invalid value: {detail}"))
}
