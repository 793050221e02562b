//! MutatingWebhookConfiguration: servers that may change an object before it is stored.

use super::validating_webhook_configuration::Webhooks;
use crate::GroupResource;
use crate::resource::Definition;
use crate::schema::{Mark, by};

/// `mutatingwebhookconfigurations.admissionregistration.k8s.io`
pub const RESOURCE: GroupResource =
    GroupResource::new("admissionregistration.k8s.io", "mutatingwebhookconfigurations");

const KIND: &str = "MutatingWebhookConfiguration";
const MERGE: &[Mark] =
    &[(KIND, "webhooks", by("name")), ("MutatingWebhook", "matchConditions", by("name"))];

pub(in crate::kinds) fn definition() -> Definition {
    Webhooks { mutate: true }.definition(RESOURCE, KIND, MERGE)
}
