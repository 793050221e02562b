//! What is different for custom objects, and for the definitions of their kinds.
//!
//! Whatever writes a custom object rests on the definition. So none is stored by a schema that is gone, and none is made behind the
//! definition's deletion.

use std::slice;
use std::sync::Arc;

use podium_store::{Record, View};
use podium_types::crd::naming::{CrdSummary, FINALIZER};
use podium_types::kinds::resources::CUSTOM_RESOURCE_DEFINITIONS;
use podium_types::{ObjectKey, Resource, canonical, object};
use serde_json::{Value, json};

use super::served_object::parse;
use super::write::PendingWrite;
use super::{Pipeline, Target};
use crate::authentication::User;
use crate::crd_conversion::{self, Converter};
use crate::registry::definition_key;
use crate::status::Status;

impl Pipeline {
    /// What brings objects into the version of a resource.
    ///
    /// # Errors
    /// 404 if its kind is not defined any more.
    pub(crate) fn converter(&self, into: &Arc<Resource>) -> Result<Converter, Status> {
        let resources = self.resources();
        let kind = resources.custom(into.stored_as()).ok_or_else(Status::no_such_resource)?;
        let callbacks = Arc::clone(&self.outside.callbacks);
        Ok(Converter { kind: Arc::clone(kind), into: Arc::clone(into), callbacks })
    }

    /// A record that holds the object of this one as a request about it is decided on.
    pub(super) async fn current(
        &self,
        resource: &Arc<Resource>,
        record: &Arc<Record>,
    ) -> Result<Arc<Record>, Status> {
        let mut record = Arc::clone(record);
        if !crd_conversion::is_current(resource, &record) {
            self.converter(resource)?.records(slice::from_mut(&mut record)).await?;
        }
        Ok(record)
    }

    /// The version in which the cluster's own parts deal with an object: the one that it is in. They look at nothing but metadata,
    /// and so a namespace can be emptied when the webhook that converts its objects has gone before them.
    pub(super) fn version_of(&self, key: &ObjectKey) -> Option<Arc<Resource>> {
        let resources = self.resources();
        let kind = resources.custom(&key.resource)?;
        let object = parse(self.store.local().get(&key.storage_key())?);
        kind.version(crd_conversion::api_version(&object)).cloned()
    }

    /// The bytes that are to be stored of an object that was decided on a view.
    ///
    /// # Errors
    /// Of a custom object: 404 if its kind has gone, 405 for a new one of a kind that is going, 429 if it was read by a schema
    /// that is gone, 500 if it cannot be converted.
    pub(super) async fn encode(
        &self,
        user: &User,
        target: &Target<'_>,
        (view, object): (&View, &Value),
        write: &mut PendingWrite,
    ) -> Result<Vec<u8>, Status> {
        let resource = &target.resource;
        if resource.definition.custom.is_none() {
            return Ok(canonical::encode(object));
        }
        let definition = view.get(&definition_key(resource.stored_as()));
        write.rest_on(definition.ok_or_else(Status::no_such_resource)?);
        let mut converter = self.converter(resource)?;
        let (kind, is_new) =
            (&converter.kind, view.get(&target.key_of(object::name(object))).is_none());
        if is_new && kind.is_ending {
            return Err(Status::kind_ends(&resource.names));
        }
        if !kind.has(resource) {
            return Err(Status::redefined());
        }
        if resource.is_stored_form() || (user.is_cluster() && !is_new) {
            return Ok(canonical::encode(object));
        }
        converter.into = Arc::clone(kind.stored().ok_or_else(Status::no_such_resource)?);
        let mut object = object.clone();
        converter.objects(slice::from_mut(&mut object)).await?;
        crd_conversion::fit(&converter.into, &mut object);
        Ok(canonical::encode(&object))
    }

    /// Gives a definition the names that are free, so that whoever has made it can use it with their next request.
    pub(super) fn establish(&self, target: &Target<'_>, object: &mut Value) {
        if *target.resource.stored_as() != CUSTOM_RESOURCE_DEFINITIONS
            || target.subresource.is_some()
        {
            return;
        }
        let resources = self.resources();
        let all = resources.custom_kinds().map(|kind| &kind.outline);
        let standing = CrdSummary::read(object).among(all, &self.now().time());
        let status = object::child_mut(object::map_of(object), "status");
        status.insert("acceptedNames".to_owned(), json!(standing.accepted_names));
        status.insert("conditions".to_owned(), standing.conditions.into());
    }
}

/// Refuses to let a definition go before its objects: nobody could see or delete them any more.
pub(super) fn check_end(target: &Target<'_>, view: &View, object: &Value) -> Result<(), Status> {
    let is_held = object::finalizers(object).any(|finalizer| finalizer == FINALIZER);
    let is_definition = *target.resource.stored_as() == CUSTOM_RESOURCE_DEFINITIONS;
    if !is_definition || is_held || object::deletion_timestamp(object).is_none() {
        return Ok(());
    }
    let resource = CrdSummary::read(object).resource();
    let prefix = ObjectKey::prefix(&resource, None);
    let left = view.range(&prefix).next().and_then(|record| ObjectKey::parse(&record.key));
    match left.filter(|_| podium_types::kinds::stored(&resource).is_none()) {
        None => Ok(()),
        Some(left) => {
            let why = format!(
                "the finalizer {FINALIZER} stays while there are objects of the kind: take away the finalizers of {left}"
            );
            Err(Status::forbidden(&target.resource.names, target.name, &why))
        }
    }
}
