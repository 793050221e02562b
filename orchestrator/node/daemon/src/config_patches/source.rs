//! The text of a MachineConfigPatch: where it is, and whether it is valid.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::{BoxFuture, ready};
use podium_api::Status;
use podium_api::admission::{AdmissionRequest, ValidatingPlugin};
use podium_init::config::patch::{self, Patch};
use podium_store::View;
use podium_types::kind::resources;
use podium_types::{ObjectKey, namespace};
use serde_json::Value;

/// Returns `None` if its Secret is missing or has changed.
pub(super) fn read_text(view: &View, object: &Value) -> Option<String> {
    let spec = &object["spec"];
    let Some(name) = spec["secretName"].as_str().filter(|name| !name.is_empty()) else {
        return spec["patch"].as_str().map(str::to_owned);
    };
    let record =
        view.get(&ObjectKey::new(resources::SECRETS, namespace::SYSTEM, name).storage_key())?;
    let secret: Value = serde_json::from_slice(&record.value).ok()?;
    let text = String::from_utf8(STANDARD.decode(secret["data"]["patch"].as_str()?).ok()?).ok()?;
    (spec["secretDigest"] == patch::digest(&text)).then_some(text)
}

/// Checks new patches, because an invalid one holds up the later ones.
pub(crate) struct PatchValidator;

impl ValidatingPlugin for PatchValidator {
    fn admit<'a>(
        &'a self,
        request: AdmissionRequest<'a>,
        object: &'a Value,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(ready(if request.creates(&resources::MACHINE_CONFIG_PATCHES) {
            validate(&request, object)
        } else {
            Ok(())
        }))
    }
}

/// Rejects a patch that is unreadable or invalid. Warns if it exposes a secret, or if an existing patch overrides it.
fn validate(request: &AdmissionRequest<'_>, object: &Value) -> Result<(), Status> {
    let text = read_text(request.state, object).ok_or_else(|| {
        Status::bad_request(
            "spec.secretName: kube-system has no such Secret whose key patch has spec.secretDigest",
        )
    })?;
    let reject = |problem| Status::bad_request(format!("spec.patch: {problem}"));
    let patch = Patch::parse(&text).map_err(reject)?;
    if patch.has_secrets() && object["spec"]["patch"] == text {
        request.warnings.add(
            "spec.patch has a secret, which all readers of this object see; use spec.secretName"
                .to_owned(),
        );
    }
    patch::check_values(&text).map_err(reject)?;
    let last_patch = request
        .state
        .range(&ObjectKey::prefix(&resources::MACHINE_CONFIG_PATCHES, None))
        .last()
        .and_then(|record| ObjectKey::parse(&record.key));
    if let Some(ObjectKey { name, .. }) = last_patch
        && name.as_str() > podium_types::object::name(object)
    {
        request.warnings.add(format!("patches apply in the order of their names, so {name} overrides this one where both set a field"));
    }
    patch.check().map_err(reject)
}
