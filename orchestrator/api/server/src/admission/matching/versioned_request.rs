//! A request as webhooks and policies are shown it: in the version that they name, and with the objects that its client knows.

use std::sync::Arc;

use podium_cel::expressions::Evaluation;
use podium_types::resource::Action;
use podium_types::schema::{self, FieldValidation};
use podium_types::{Kind, Resource, object};
use serde_json::{Map, Value, json};

use super::Reinvocation;
use crate::admission::{AdmissionRequest, Operation, Options};
use crate::authentication::user_info;
use crate::pipeline::{Pipeline, ServedObject, decode, scale};
use crate::status::Status;

/// What the match conditions of a webhook can see.
pub const CONDITION_VARIABLES: [&str; 4] = ["object", "oldObject", "request", "authorizer"];
/// What is the server's to say, whatever is made of it.
const KEPT: [&str; 7] = [
    "uid",
    "resourceVersion",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "managedFields",
    "selfLink",
];

/// See the module.
#[derive(Debug, Clone)]
pub struct VersionedRequest {
    /// The version that it is seen in.
    pub resource: Resource,
    /// Null for a deletion.
    pub object: Value,
    /// Null for what is new, and for a connection.
    pub old: Value,
    /// An `AdmissionRequest` without `uid`, `object` and `oldObject`.
    pub request: Value,
}

/// An object of one version of a resource in another. Nothing else in admission converts.
///
/// # Errors
/// Of the webhook that converts a custom kind.
pub async fn convert(
    pipeline: &Pipeline,
    mut object: Value,
    from: &Resource,
    to: &Resource,
) -> Result<Value, Status> {
    if from == to {
        return Ok(object);
    }
    if to.definition.custom.is_some() {
        let converter = pipeline.converter(&Arc::new(to.clone()))?;
        converter.objects(std::slice::from_mut(&mut object)).await?;
    }
    if let Some(conversion) = from.conversion() {
        object = (conversion.to_storage)(&object);
    }
    if let Some(conversion) = to.conversion() {
        object = (conversion.from_storage)(&object);
    }
    Ok(object)
}

impl VersionedRequest {
    /// `resource` is what [`super::MatchCriteria::matches`] gave for this review and object.
    ///
    /// # Errors
    /// Of [`convert`].
    pub async fn of(
        review: AdmissionRequest<'_>,
        resource: Resource,
        object: &Value,
    ) -> Result<Self, Status> {
        let new = (review.operation != Operation::Delete).then_some(object);
        let (object, old) =
            (show(review, &resource, new).await?, show(review, &resource, review.old).await?);
        let request = request(review, &resource, &object);
        Ok(Self { resource, object, old, request })
    }

    /// The [`CONDITION_VARIABLES`] that are values, for expressions.
    #[must_use]
    pub fn bindings(&self) -> Map<String, Value> {
        let values = [&self.object, &self.old, &self.request].map(Value::clone);
        CONDITION_VARIABLES.map(str::to_owned).into_iter().zip(values).collect()
    }

    /// Whether all `matchConditions` are true. One that is false counts more than one that fails.
    ///
    /// # Errors
    /// Why that is not known; the failure policy says what follows.
    pub async fn meets(
        &self,
        review: AdmissionRequest<'_>,
        conditions: &[Value],
    ) -> Result<bool, String> {
        if conditions.is_empty() {
            return Ok(true);
        }
        let text = |it: &Value| it["expression"].as_str().unwrap_or_default().to_owned();
        let expressions = conditions.iter().map(text).collect();
        let asked = Evaluation { bindings: self.bindings(), expressions, ..Evaluation::default() };
        let values = review.pipeline.outside().expressions.evaluate_with(&asked, &review).await;
        all_met(&asked.expressions, values.map_err(|it| it.0)?)
    }

    /// Takes what somebody has made of [`VersionedRequest::object`] for the object of the stage: without fields that its kind does not have, and
    /// with the defaults of those that it has.
    ///
    /// # Errors
    /// Why it cannot be that object: it is of another kind, has fields of wrong types, or says another name or place.
    pub async fn put_back(
        &self,
        review: AdmissionRequest<'_>,
        changed: Value,
        object: &mut Value,
        rounds: &mut Reinvocation,
    ) -> Result<(), String> {
        if changed == self.object {
            return Ok(());
        }
        if !matches!(review.operation, Operation::Create | Operation::Update) {
            let operation = review.operation.as_str();
            return Err(format!("attempted to modify the object of a {operation}"));
        }
        self.check_identity(review, &changed)?;
        let kind = kind_of(review, &self.resource);
        let read = schema::check(kind, changed, FieldValidation::Ignore);
        let mut changed = read
            .map_err(|error| format!("made what cannot be read: {}", error.message(kind)))?
            .object;
        decode::set_header(kind, &mut changed);
        if review.is_scale() {
            changed = scale::put(&review.resource.definition, object, &changed);
        } else if !travels(review) {
            let working = working(review.resource);
            if self.resource != working && self.resource.is_stored_form() {
                self.resource.rules().set_defaults(&mut changed);
            }
            let converted = convert(review.pipeline, changed, &self.resource, &working).await;
            changed =
                converted.map_err(|status| format!("made what cannot be converted: {status}"))?;
            review.resource.rules().set_defaults(&mut changed);
        }
        for field in KEPT {
            let value = Some(object::at(object, &["metadata", field]).clone());
            object::set_metadata(&mut changed, field, value.filter(|it| !it.is_null()));
        }
        if changed != *object {
            *object = changed;
            rounds.note_change();
        }
        Ok(())
    }

    /// A new object may be given another name. Who may make it was decided for its namespace.
    fn check_identity(&self, review: AdmissionRequest<'_>, changed: &Value) -> Result<(), String> {
        let fixed: [&[&str]; 5] = [
            &["apiVersion"],
            &["kind"],
            &["metadata", "namespace"],
            &["metadata", "name"],
            &["metadata", "uid"],
        ];
        let fixed = &fixed[..if review.is_creation() { 3 } else { fixed.len() }];
        let differs = |path: &&&[&str]| object::at(changed, path) != object::at(&self.object, path);
        match fixed.iter().find(differs) {
            Some(path) => Err(format!("attempted to modify {}", path.join("."))),
            None => Ok(()),
        }
    }
}

/// What the values of conditions come to.
pub(in crate::admission) fn all_met(
    expressions: &[String],
    values: Vec<Result<Value, String>>,
) -> Result<bool, String> {
    let mut met = Ok(true);
    for (expression, value) in expressions.iter().zip(values) {
        let why = match value {
            Ok(Value::Bool(false)) => return Ok(false),
            Ok(Value::Bool(true)) => continue,
            Ok(_) => "must evaluate to bool".to_owned(),
            Err(why) => why,
        };
        met = met.and(Err(format!("expression '{expression}' resulted in error: {why}")));
    }
    met
}

/// The version in which stages are given the objects of a resource.
fn working(resource: &Resource) -> Resource {
    Resource::clone(&Resource::all_of(&resource.definition)[0])
}

/// Whether the object is one that is not stored, and the same in all versions: a Binding, the options of an exec.
fn travels(review: AdmissionRequest<'_>) -> bool {
    let part = review.resource.subresource(review.subresource);
    part.is_some_and(|part| !matches!(part.action, Action::Part | Action::Scale))
}

fn kind_of<'a>(review: AdmissionRequest<'_>, resource: &'a Resource) -> &'a Kind {
    let part = resource.subresource(review.subresource).and_then(|part| part.kind.as_ref());
    part.unwrap_or(&resource.kind)
}

async fn show(
    review: AdmissionRequest<'_>,
    to: &Resource,
    object: Option<&Value>,
) -> Result<Value, Status> {
    let Some(object) = object else { return Ok(Value::Null) };
    if review.is_scale() {
        return Ok(scale::of(&review.resource.definition, object));
    }
    if travels(review) {
        return Ok(object.clone());
    }
    let shown = convert(review.pipeline, object.clone(), &working(review.resource), to).await?;
    if object::at(&shown, &["metadata", "managedFields"]).is_null() {
        return Ok(shown);
    }
    // Its managers may be noted in brief.
    let in_full = ServedObject::made(Arc::new(to.clone()), shown).json();
    serde_json::from_slice(&in_full).map_err(Status::internal)
}

fn request(review: AdmissionRequest<'_>, seen_as: &Resource, object: &Value) -> Value {
    let kind = |resource: &Resource| {
        if review.operation == Operation::Connect {
            return json!({"group": "", "version": "v1", "kind": object["kind"]});
        }
        let kind = kind_of(review, resource);
        json!({"group": kind.group, "version": kind.version, "kind": kind.name})
    };
    let resource = |Resource { names, kind, .. }: &Resource| json!({"group": names.group, "version": kind.version, "resource": names.resource});
    let mut request = json!({
        "kind": kind(seen_as), "resource": resource(seen_as),
        "requestKind": kind(review.resource), "requestResource": resource(review.resource),
        "operation": review.operation.as_str(), "userInfo": user_info(review.user),
        "dryRun": review.dry_run, "options": options(review),
    });
    let is_namespace = *review.resource.stored_as() == podium_types::kind::resources::NAMESPACES;
    for (field, text) in [
        ("name", review.name),
        ("namespace", if is_namespace { review.name } else { review.namespace }),
        ("subResource", review.subresource),
        ("requestSubResource", review.subresource),
    ] {
        if !text.is_empty() {
            request[field] = text.into();
        }
    }
    request
}

fn options(review: AdmissionRequest<'_>) -> Value {
    let mut options = match review.options {
        Options::None => return Value::Null,
        Options::Write(options) => {
            let creates = review.operation == Operation::Create;
            let validation =
                Some(options.field_validation).filter(|it| *it != FieldValidation::Warn);
            json!({
                "kind": if creates { "CreateOptions" } else { "UpdateOptions" },
                "fieldManager": Some(&options.manager).filter(|name| !name.is_empty()),
                "fieldValidation": validation.map(|it| format!("{it:?}")),
            })
        }
        Options::Delete(options) => {
            let mut rests_on =
                json!({"uid": options.uid, "resourceVersion": options.resource_version});
            object::map_of(&mut rests_on).retain(|_, value| !value.is_null());
            json!({
                "kind": "DeleteOptions", "gracePeriodSeconds": options.grace_period_seconds,
                "propagationPolicy": options.propagation.map(|it| format!("{it:?}")),
                "preconditions": Some(rests_on).filter(|it| *it != json!({})),
            })
        }
    };
    options["apiVersion"] = json!("meta.k8s.io/v1");
    options["dryRun"] = json!(review.dry_run.then_some(["All"]));
    object::map_of(&mut options).retain(|_, value| !value.is_null());
    options
}
