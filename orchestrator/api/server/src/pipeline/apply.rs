//! The server-side apply verb, which creates or updates an object.

use podium_types::resource::{Action, Verb};
use podium_types::schema::{Cursor, Decoded, FieldValidation};
use podium_types::{Kind, object};
use serde_json::{Value, json};

use super::create::{complete, other_name};
use super::read::check_verb;
use super::update::UpdatedObject;
use super::{
    ATTEMPTS_MAX, Input, Pipeline, Target, WriteOptions, WriteResult, decode, managed_fields, scale,
};
use crate::authentication::User;
use crate::patch::{self, ApplyRequest, FieldManager};
use crate::status::Status;

impl Pipeline {
    /// Performs a server-side apply on an object or subresource, and also returns whether the object was created. `force` takes over
    /// conflicting fields.
    ///
    /// # Errors
    /// As [`Pipeline::create`] and [`Pipeline::update`], and 409 with one cause per conflicting field.
    pub async fn apply(
        &self,
        user: &User,
        target: &Target<'_>,
        input: Input,
        force: bool,
        options: &WriteOptions,
    ) -> Result<(WriteResult, bool), Status> {
        self.authorize_target(user, "patch", target).await?;
        check_verb(target, Verb::Patch)?;
        let said = configuration(user, target, input, options)?;
        let mut refused = Status::modified(&target.resource.names, target.name);
        for _ in 0..ATTEMPTS_MAX {
            // An update finds out by itself if the object has gone.
            let present = self.store.local().get(&target.key()).is_some()
                || self.view().await?.get(&target.key()).is_some();
            if present {
                match self.apply_to_present(user, target, &said, force, options).await {
                    Err(status) if status.is_not_found() => refused = status,
                    done => return done.map(|written| (written, false)),
                }
            } else if target.subresource.is_some() {
                return Err(Status::not_found(&target.resource.names, target.name));
            } else {
                match self.apply_as_new(user, target, &said, options).await {
                    Err(status) if status.is_already_exists() => refused = status,
                    done => return done.map(|written| (written, true)),
                }
            }
        }
        Err(refused)
    }

    async fn apply_to_present(
        &self,
        user: &User,
        target: &Target<'_>,
        configuration: &Decoded,
        force: bool,
        options: &WriteOptions,
    ) -> Result<WriteResult, Status> {
        let definition = &target.resource.definition;
        let (configuration, warnings) =
            (of_part(target, &configuration.object), &configuration.warnings);
        let (name, time) = (managed_fields::name(user, options), self.now().time());
        let author = FieldManager { name, part: target.subresource_name(), time: &time };
        let saying = ApplyRequest { author, configuration: &configuration, force };
        let wanted = |stored: &Value, _: &Value| {
            let managers = patch::managers_of(definition, stored);
            let applied = patch::apply(definition, stored, &managers, &saying);
            let (object, managers) =
                applied.map_err(|conflicts| Status::apply_conflict(&conflicts))?;
            Ok(UpdatedObject { object, warnings: warnings.clone(), managers: Some(managers) })
        };
        self.change(user, "patch", target, options, &wanted, &|_| None).await
    }

    async fn apply_as_new(
        &self,
        user: &User,
        target: &Target<'_>,
        configuration: &Decoded,
        options: &WriteOptions,
    ) -> Result<WriteResult, Status> {
        self.authorize_target(user, "create", target).await?;
        check_verb(target, Verb::Create)?;
        let (names, definition) = (&target.resource.names, &target.resource.definition);
        let uid = object::uid(&configuration.object);
        if !uid.is_empty() {
            let why = format!(
                "uid mismatch: the provided object specified uid {uid}, and no existing object was found"
            );
            return Err(Status::conflict(names, target.name, &why));
        }
        let time = self.now().time();
        let author =
            FieldManager { name: managed_fields::name(user, options), part: "", time: &time };
        let owners =
            patch::owner_of_new(definition, &author, &of_part(target, &configuration.object));
        let mut wanted = configuration.clone();
        complete(user, target, &mut wanted.object)?;
        let noted = owners.to_json(definition.forms[0].kind.api_version());
        managed_fields::note(&mut wanted.object, Some(noted.unwrap_or_else(|| json!([]))));
        self.make_object(user, target, wanted, options).await.map(WriteResult::from)
    }
}

/// Decodes the applied configuration. Unknown fields cannot be owned, so they are always rejected.
fn configuration(
    user: &User,
    target: &Target<'_>,
    input: Input,
    options: &WriteOptions,
) -> Result<Decoded, Status> {
    let kind = target.kind();
    let raw = match &input {
        Input::Json(bytes) => serde_json::from_slice(bytes).unwrap_or_default(),
        Input::Object(object) => object.clone(),
    };
    let Decoded { mut object, warnings } = decode::decode(kind, input, FieldValidation::Warn)?;
    let unknown: Vec<String> = warnings
        .iter()
        .filter_map(|warning| warning.strip_prefix("unknown field "))
        .map(|field| format!(".{}: field not declared in schema", field.trim_matches('"')))
        .collect();
    if !unknown.is_empty() {
        return Err(untyped(target, kind, &unknown.join(", ")));
    }
    let warnings = match options.field_validation {
        FieldValidation::Strict if !warnings.is_empty() => {
            let why = warnings.join(", ");
            return Err(Status::bad_request(format!("error strict decoding patch: {why}")));
        }
        FieldValidation::Warn => warnings,
        FieldValidation::Strict | FieldValidation::Ignore => Vec::new(),
    };
    if managed_fields::take(&mut object).is_some() {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }
    match object::name(&object) {
        "" => object::set_metadata(&mut object, "name", Some(target.name.into())),
        name if name == target.name => {}
        other => return Err(other_name(other, target.name)),
    }
    if let Some(twice) = patch::duplicate(kind, &object) {
        return Err(untyped(target, kind, &twice));
    }
    // Nulls claim their fields. Defaulting removes them, but only from built-in objects that a user writes.
    let is_converted =
        target.resource.conversion().is_some() || target.action() == Some(Action::Scale);
    if !is_converted && !kind.schema.is_custom() && !user.is_cluster() {
        patch::restore_nulls(Cursor::root(&kind.schema), &mut object, &raw, &[]);
    }
    Ok(Decoded { object, warnings })
}

fn untyped(target: &Target<'_>, kind: &Kind, why: &str) -> Status {
    let (namespace, name) = (target.namespace, target.name);
    let (version, kind) = (kind.api_version(), &kind.name);
    Status::bad_request(format!(
        "failed to create typed patch object ({namespace}/{name}; {version}, Kind={kind}): {why}"
    ))
}

/// Restricts an applied configuration to the target subresource, as a full object in storage version.
fn of_part(target: &Target<'_>, configuration: &Value) -> Value {
    let kind = &target.resource.definition.forms[0].kind;
    let status = target.subresource_name() == "status";
    let mut part = match (target.action(), target.resource.conversion()) {
        (Some(Action::Scale), _) => {
            scale::applied_configuration(&target.resource.definition, configuration)
        }
        (_, Some(conversion)) => (conversion.to_storage)(configuration),
        (_, None) => configuration.clone(),
    };
    let map = object::map_of(&mut part);
    if status {
        map.retain(|field, _| matches!(field.as_str(), "metadata" | "status"));
    } else if target.resource.definition.has_status() {
        map.remove("status");
    }
    if target.subresource.is_some() {
        // Keep the identity fields, and annotations for a status.
        let kept = ["name", "namespace", "uid", "resourceVersion"];
        let keeps = |field: &str| kept.contains(&field) || status && field == "annotations";
        object::metadata_mut(&mut part).retain(|field, _| keeps(field));
    }
    decode::set_header(kind, &mut part);
    part
}
