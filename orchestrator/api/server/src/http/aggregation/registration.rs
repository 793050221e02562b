//! The parsed form of an APIService that registers an aggregated API server, which runs behind a Service.

use podium_store::Record;
use podium_types::kinds::apiregistration::api_service::{availability, is_reserved};
use podium_types::object::{self, bool_at, i64_at, str_at};
use serde_json::Value;

use crate::webhook_client::WebhookTarget;

#[derive(Debug)]
pub(in crate::http) struct Registration {
    pub(super) name: String,
    pub(super) group: String,
    pub(super) version: String,
    pub(super) group_priority: i64,
    pub(super) version_priority: i64,
    pub(super) target: WebhookTarget,
    /// The APIService's `insecureSkipTLSVerify`.
    pub(super) insecure_skip_verify: bool,
    /// The Available condition, as last written by the leader.
    pub(super) is_available: bool,
}

impl Registration {
    /// Returns `None` for a local APIService, and for one whose group has since become built in.
    pub(super) fn read(record: &Record) -> Option<Self> {
        let object: Value = serde_json::from_slice(&record.value).ok()?;
        let spec = object.get("spec").filter(|spec| spec["service"].is_object())?;
        let group = str_at(spec, &["group"])?;
        let version = str_at(spec, &["version"])?;
        (!is_reserved(group, version)).then(|| Self {
            name: object::name(&object).to_owned(),
            group: group.to_owned(),
            version: version.to_owned(),
            group_priority: i64_at(spec, &["groupPriorityMinimum"]).unwrap_or_default(),
            version_priority: i64_at(spec, &["versionPriority"]).unwrap_or_default(),
            target: WebhookTarget::from_client_config(spec),
            insecure_skip_verify: bool_at(spec, &["insecureSkipTLSVerify"]),
            is_available: availability(&object)
                .is_some_and(|condition| condition["status"] == "True"),
        })
    }

    /// Returns the server's path, `apis/GROUP/VERSION`.
    pub(super) fn path(&self) -> String {
        format!("apis/{}/{}", self.group, self.version)
    }
}
