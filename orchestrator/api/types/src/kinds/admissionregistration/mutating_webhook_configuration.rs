//! MutatingWebhookConfiguration: admission webhooks that can mutate an object before it is stored.

use super::validating_webhook_configuration::Webhooks;
use crate::GroupResource;
use crate::resource::ResourceDefinition;
use crate::schema::{MergeMarker, by};

/// The API resource `mutatingwebhookconfigurations.admissionregistration.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("admissionregistration.k8s.io", "mutatingwebhookconfigurations");

const KIND: &str = "MutatingWebhookConfiguration";
const MERGE: &[MergeMarker] =
    &[(KIND, "webhooks", by("name")), ("MutatingWebhook", "matchConditions", by("name"))];

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    Webhooks { mutate: true }.definition(RESOURCE, KIND, MERGE)
}
