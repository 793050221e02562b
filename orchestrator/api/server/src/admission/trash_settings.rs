//! Admission plugin that protects the settings of the trash on `kube-system` and on claims. Weakening them makes later
//! deletions permanent.
//!
//! An update that omits a setting keeps it, because `kubectl replace` and GitOps tools do that by accident. Only
//! administrators, who may also purge the trash, may weaken one.

use futures::future::BoxFuture;
use podium_types::kind::resources;
use podium_types::trash::{EVICTION, RETENTION, has_opted_out, parse_retention};
use podium_types::{namespace, object};
use serde_json::Value;

use super::{AdmissionRequest, MutatingPlugin};
use crate::authentication::MASTERS;
use crate::status::Status;

#[derive(Debug)]
pub(super) struct TrashSettings;

impl MutatingPlugin for TrashSettings {
    fn admit<'a>(
        &'a self,
        request: AdmissionRequest<'a>,
        object: &'a mut Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        let is_system = *request.resource.storage_resource() == resources::NAMESPACES
            && request.name == namespace::SYSTEM;
        let is_claim = *request.resource.storage_resource() == resources::PERSISTENT_VOLUME_CLAIMS;
        let result = match request.old {
            _ if is_claim && object.is_object() => protect_claim(&request, object),
            Some(old) if is_system && object.is_object() => protect(&request, old, object),
            Some(_) | None => Ok(()),
        };
        Box::pin(std::future::ready(result))
    }
}

/// Lets only administrators opt a claim out. For others the annotation is dropped, because it may be in the template of a
/// workload, whose claims must still be created.
fn protect_claim(request: &AdmissionRequest<'_>, claim: &mut Value) -> Result<(), Status> {
    let old = request.old.and_then(|old| object::annotation(old, RETENTION));
    let Some(new) = object::annotation(claim, RETENTION).filter(|new| Some(*new) != old) else {
        return Ok(());
    };
    if !["on", "off"].contains(&new.to_ascii_lowercase().as_str()) {
        let cause = format!("the annotation {RETENTION} of a claim must be on or off");
        return Err(Status::forbidden(
            &resources::PERSISTENT_VOLUME_CLAIMS,
            object::name(claim),
            &cause,
        ));
    }
    if has_opted_out(claim) && (request.user.is_cluster() || !request.user.is_in_group(MASTERS)) {
        object::set_annotation(claim, RETENTION, old);
        request.warnings.add(format!(
            "the annotation {RETENTION} was ignored; only {MASTERS} may set it to off"
        ));
    }
    Ok(())
}

/// Keeps the trash settings that an update of `kube-system` omits, and lets only administrators weaken them.
/// `RETENTION` is how long deleted objects are kept. A shorter one is weaker, and so is changing `EVICTION` from off to
/// on.
fn protect(request: &AdmissionRequest<'_>, old: &Value, new: &mut Value) -> Result<(), Status> {
    let refuse =
        |cause: &str| Err(Status::forbidden(&resources::NAMESPACES, namespace::SYSTEM, cause));
    let old_retention = object::annotation(old, RETENTION);
    if old_retention.is_some() && object::annotation(new, RETENTION).is_none() {
        object::set_annotation(new, RETENTION, old_retention);
        request
            .warnings
            .add(format!("the annotation {RETENTION} was kept; the value off turns the trash off"));
    }
    let was_protected = object::label(old, EVICTION) == Some("off");
    match object::label(new, EVICTION) {
        None if was_protected => {
            object::set_label(new, EVICTION, Some("off"));
            request
                .warnings
                .add(format!("the label {EVICTION} was kept; the value on restores the default"));
        }
        None | Some("on" | "off") => {}
        Some(_) => return refuse(&format!("the label {EVICTION} must be on or off")),
    }
    let is_shorter = object::annotation(new, RETENTION).and_then(parse_retention)
        < old_retention.and_then(parse_retention);
    let is_weaker = is_shorter || (was_protected && object::label(new, EVICTION) == Some("on"));
    if is_weaker && !request.user.is_in_group(MASTERS) {
        return refuse(&format!("only {MASTERS} may shorten {RETENTION} or turn {EVICTION} on"));
    }
    Ok(())
}
