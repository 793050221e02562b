//! Pipeline support for custom resources and CustomResourceDefinitions (CRDs).
//!
//! A write to a custom resource commits only if its CRD is unchanged. No object is therefore stored under an outdated
//! schema, or created after its CRD was deleted.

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
    /// Returns a converter to a resource's version.
    ///
    /// # Errors
    /// 404 if the CRD no longer exists.
    pub(crate) fn converter(&self, into: &Arc<Resource>) -> Result<Converter, Status> {
        let resources = self.resources();
        let kind =
            resources.custom(into.storage_resource()).ok_or_else(Status::no_such_resource)?;
        let webhook_client = Arc::clone(&self.external.webhook_client);
        Ok(Converter { kind: Arc::clone(kind), into: Arc::clone(into), webhook_client })
    }

    /// Returns a record's object in the version that the request works with.
    pub(super) async fn convert_record(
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

    /// Returns the API version in which an object is stored. Internal components use it because they need only
    /// metadata, so a namespace can be emptied even after a conversion webhook is gone.
    pub(super) fn find_stored_version(&self, key: &ObjectKey) -> Option<Arc<Resource>> {
        if podium_types::kinds::stored(&key.resource).is_some() {
            return None;
        }
        let resources = self.resources();
        let kind = resources.custom(&key.resource)?;
        let object = parse(self.store.local().get(&key.storage_key())?);
        kind.version(crd_conversion::api_version(&object)).cloned()
    }

    /// Encodes an object for storage.
    ///
    /// # Errors
    /// For custom resources: 404 if the CRD is gone, 405 on create if it is terminating, 429 if the schema has changed,
    /// 500 if conversion fails.
    pub(super) async fn encode(
        &self,
        user: &User,
        target: &Target<'_>,
        view: &View,
        object: &Value,
        write: &mut PendingWrite,
    ) -> Result<Vec<u8>, Status> {
        let resource = &target.resource;
        if resource.definition.custom.is_none() {
            return Ok(canonical::encode(object));
        }
        let crd = view.get(&definition_key(resource.storage_resource()));
        write.guard_unchanged(crd.ok_or_else(Status::no_such_resource)?);
        let mut converter = self.converter(resource)?;
        let kind = &converter.kind;
        let is_new = view.get(&target.key_of(object::name(object))).is_none();
        if is_new && kind.is_terminating {
            return Err(Status::crd_terminating(&resource.names));
        }
        if !kind.has(resource) {
            return Err(Status::redefined());
        }
        // Updates by the cluster's own components keep the object's version, so they need no conversion webhook.
        if resource.is_stored_form() || (user.is_cluster() && !is_new) {
            return Ok(canonical::encode(object));
        }
        converter.into = Arc::clone(kind.stored().ok_or_else(Status::no_such_resource)?);
        let mut object = object.clone();
        converter.objects(slice::from_mut(&mut object)).await?;
        crd_conversion::prune_and_default(&converter.into, &mut object);
        Ok(canonical::encode(&object))
    }

    /// Accepts a CRD's non-conflicting names as part of its write, so that the CRD is usable from the next request.
    pub(super) fn accept_crd_names(&self, target: &Target<'_>, object: &mut Value) {
        if *target.resource.storage_resource() != CUSTOM_RESOURCE_DEFINITIONS
            || target.subresource.is_some()
        {
            return;
        }
        let resources = self.resources();
        let other_crds = resources.custom_kinds().map(|kind| &kind.summary);
        let computed = CrdSummary::read(object).compute_status(other_crds, &self.now().time());
        let status = object::child_mut(object::ensure_map(object), "status");
        status.insert("acceptedNames".to_owned(), json!(computed.accepted_names));
        status.insert("conditions".to_owned(), computed.conditions.into());
    }
}

/// Blocks removal of a CRD that still has objects, which would become unreadable and undeletable.
pub(super) fn check_crd_removal(
    target: &Target<'_>,
    view: &View,
    object: &Value,
) -> Result<(), Status> {
    let has_finalizer = object::finalizers(object).any(|finalizer| finalizer == FINALIZER);
    let is_crd = *target.resource.storage_resource() == CUSTOM_RESOURCE_DEFINITIONS;
    if !is_crd || has_finalizer || object::deletion_timestamp(object).is_none() {
        return Ok(());
    }
    let resource = CrdSummary::read(object).resource();
    if podium_types::kinds::stored(&resource).is_some() {
        // The objects belong to a built-in kind of the same name, which outlives the CRD.
        return Ok(());
    }
    let prefix = ObjectKey::prefix(&resource, None);
    let remaining = view.range(&prefix).next().and_then(|record| ObjectKey::parse(&record.key));
    let Some(remaining) = remaining else { return Ok(()) };
    let detail = format!(
        "the finalizer {FINALIZER} cannot be removed while custom resources exist: remove the finalizers of {remaining}"
    );
    Err(Status::forbidden(&target.resource.names, target.name, &detail))
}
