//! The server-side apply verb, which creates or updates an object.

use podium_types::resource::{Action, Verb};
use podium_types::schema::{Cursor, Decoded, FieldValidation};
use podium_types::{Kind, object};
use serde_json::{Value, json};

use super::create::{name_mismatch, normalize};
use super::read::check_verb;
use super::update::UpdatedObject;
use super::{
    ATTEMPTS_MAX, Input, Pipeline, Target, WriteOptions, WriteResult, decode, managed_fields, scale,
};
use crate::authentication::User;
use crate::patch::{self, ApplyRequest, FieldManager};
use crate::status::Status;

impl Pipeline {
    /// Performs a server-side apply on an object or subresource, and also returns whether the object was created.
    /// `force` takes over conflicting fields.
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
        let configuration = decode_configuration(user, target, input, options)?;
        let mut last_error = Status::modified(&target.resource.names, target.name);
        for _ in 0..ATTEMPTS_MAX {
            // An update finds out by itself if the object has gone.
            let exists = self.store.local().get(&target.key()).is_some()
                || self.view().await?.get(&target.key()).is_some();
            if exists {
                match self.apply_to_existing(user, target, &configuration, force, options).await {
                    Err(status) if status.is_not_found() => last_error = status,
                    result => return result.map(|written| (written, false)),
                }
            } else if target.subresource.is_some() {
                return Err(Status::not_found(&target.resource.names, target.name));
            } else {
                match self.apply_as_new(user, target, &configuration, options).await {
                    Err(status) if status.is_already_exists() => last_error = status,
                    result => return result.map(|written| (written, true)),
                }
            }
        }
        Err(last_error)
    }

    /// Merges an applied configuration into the stored object, and updates the field managers.
    async fn apply_to_existing(
        &self,
        user: &User,
        target: &Target<'_>,
        configuration: &Decoded,
        force: bool,
        options: &WriteOptions,
    ) -> Result<WriteResult, Status> {
        let definition = &target.resource.definition;
        let warnings = &configuration.warnings;
        let configuration = restrict_to_subresource(target, &configuration.object);
        let name = managed_fields::name(user, options);
        let time = self.now().time();
        let author = FieldManager { name, part: target.subresource_name(), time: &time };
        let request = ApplyRequest { author, configuration: &configuration, force };
        let merge = |stored: &Value, _: &Value| {
            let managers = patch::managers_of(definition, stored);
            let applied = patch::apply(definition, stored, &managers, &request);
            let (object, managers) =
                applied.map_err(|conflicts| Status::apply_conflict(&conflicts))?;
            Ok(UpdatedObject { object, warnings: warnings.clone(), managers: Some(managers) })
        };
        // An apply rejects unknown fields, so the undecoded request has nothing more to preserve.
        let no_undecoded_request = |_: &Value| None;
        self.read_modify_write(user, "patch", target, options, &merge, &no_undecoded_request).await
    }

    /// Creates the object from an applied configuration. The client's field manager owns the fields that it specified.
    async fn apply_as_new(
        &self,
        user: &User,
        target: &Target<'_>,
        configuration: &Decoded,
        options: &WriteOptions,
    ) -> Result<WriteResult, Status> {
        self.authorize_target(user, "create", target).await?;
        check_verb(target, Verb::Create)?;
        let names = &target.resource.names;
        let definition = &target.resource.definition;
        let uid = object::uid(&configuration.object);
        if !uid.is_empty() {
            let detail = format!(
                "uid mismatch: the provided object specified uid {uid}, and no existing object was found"
            );
            return Err(Status::conflict(names, target.name, &detail));
        }
        let time = self.now().time();
        let author =
            FieldManager { name: managed_fields::name(user, options), part: "", time: &time };
        let applied_fields = restrict_to_subresource(target, &configuration.object);
        let managers = patch::owner_of_new(definition, &author, &applied_fields);
        let mut requested = configuration.clone();
        normalize(user, target, &mut requested.object)?;
        // An empty list, unlike a missing one, keeps the create verb from computing the managers again.
        let entries = managers
            .to_json(definition.versions[0].kind.api_version())
            .unwrap_or_else(|| json!([]));
        managed_fields::set(&mut requested.object, Some(entries));
        self.create_decoded(user, target, requested, options).await.map(WriteResult::from)
    }
}

/// Decodes the applied configuration. Unknown fields cannot be owned, so they are always rejected.
fn decode_configuration(
    user: &User,
    target: &Target<'_>,
    input: Input,
    options: &WriteOptions,
) -> Result<Decoded, Status> {
    let kind = target.kind();
    let raw = match &input {
        // `decode` rejects invalid JSON below.
        Input::Json(bytes) => serde_json::from_slice(bytes).unwrap_or_default(),
        Input::Object(object) => object.clone(),
    };
    let Decoded { mut object, warnings, unknown_fields } =
        decode::decode(kind, input, FieldValidation::Warn)?;
    if !unknown_fields.is_empty() {
        let details: Vec<String> = unknown_fields
            .iter()
            .map(|path| format!(".{path}: field not declared in schema"))
            .collect();
        return Err(schema_violation(target, kind, &details.join(", ")));
    }
    let warnings = match options.field_validation {
        FieldValidation::Strict if !warnings.is_empty() => {
            let detail = warnings.join(", ");
            return Err(Status::bad_request(format!("error strict decoding patch: {detail}")));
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
        other => return Err(name_mismatch(other, target.name)),
    }
    if let Some(duplicate) = patch::find_duplicate_key(kind, &object) {
        return Err(schema_violation(target, kind, &duplicate.to_string()));
    }
    // Applying `field: null` takes ownership of the field, so put back the nulls that decoding dropped.
    // A body that is converted (another version, or a Scale) has other field paths than the stored object.
    let is_converted =
        target.resource.conversion().is_some() || target.action() == Some(Action::Scale);
    // Defaulting removes the nulls again before storage, but only from built-in objects that a user writes.
    let will_drop_nulls = !kind.schema.is_custom() && !user.is_cluster();
    if will_drop_nulls && !is_converted {
        patch::restore_nulls(Cursor::root(&kind.schema), &mut object, &raw, &[]);
    }
    Ok(Decoded { object, warnings, unknown_fields })
}

fn schema_violation(target: &Target<'_>, kind: &Kind, detail: &str) -> Status {
    let namespace = target.namespace;
    let name = target.name;
    let version = kind.api_version();
    let kind = &kind.name;
    Status::bad_request(format!(
        "failed to create typed patch object ({namespace}/{name}; {version}, Kind={kind}): {detail}"
    ))
}

/// Restricts an applied configuration to the target subresource, as a full object in storage version.
fn restrict_to_subresource(target: &Target<'_>, configuration: &Value) -> Value {
    let kind = &target.resource.definition.versions[0].kind;
    let is_status = target.subresource_name() == "status";
    let mut restricted = match (target.action(), target.resource.conversion()) {
        (Some(Action::Scale), _) => {
            scale::applied_configuration(&target.resource.definition, configuration)
        }
        (_, Some(conversion)) => (conversion.to_storage)(configuration),
        (_, None) => configuration.clone(),
    };
    let map = object::ensure_map(&mut restricted);
    if is_status {
        map.retain(|field, _| matches!(field.as_str(), "metadata" | "status"));
    } else if target.resource.definition.has_status() {
        map.remove("status");
    }
    if target.subresource.is_some() {
        // Keep the identity fields, and annotations for a status.
        let identity_fields = ["name", "namespace", "uid", "resourceVersion"];
        let is_kept =
            |field: &str| identity_fields.contains(&field) || is_status && field == "annotations";
        object::metadata_mut(&mut restricted).retain(|field, _| is_kept(field));
    }
    decode::set_header(kind, &mut restricted);
    restricted
}
