//! CSIDriver defaulting, validation and table columns.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::defaults::set_default;
use crate::object::{bool_at, child_mut, ensure_map};
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::table::{AGE, Column, NAME, UNSET, age_cell, name, or_none, string};
use crate::validation::token::validate_seconds;
use crate::validation::{Path, Report, items, text};
use crate::{GroupResource, names};

/// The API resource `csidrivers.storage.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("storage.k8s.io", "csidrivers");

const MODES: &str = "volumeLifecycleModes";

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        returns_deleted: true,
        has_generation: true,
        unconditional_update: false,
        ..ResourceDefinition::new(RESOURCE, "CSIDriver", Driver)
    }
}

struct Driver;

impl Rules for Driver {
    fn set_defaults(&self, object: &mut Value) {
        let spec = child_mut(ensure_map(object), "spec");
        set_default(spec, "attachRequired", true);
        for field in ["podInfoOnMount", "requiresRepublish", "seLinuxMount", "storageCapacity"] {
            set_default(spec, field, false);
        }
        set_default(spec, "fsGroupPolicy", "ReadWriteOnceWithFSType");
        if spec.get(MODES).and_then(Value::as_array).is_none_or(Vec::is_empty) {
            spec.insert(MODES.to_owned(), json!(["Persistent"]));
        }
    }

    fn name_errors(&self, name: &str) -> Vec<String> {
        name_reasons(name)
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let path = Path::Root.child("spec");
        let spec = &object["spec"];
        let policies = ["File", "None", "ReadWriteOnceWithFSType"];
        report.one_of(&path.child("fsGroupPolicy"), &spec["fsGroupPolicy"], &policies);
        let period = "nodeAllocatableUpdatePeriodSeconds";
        if let Some(seconds) = spec[period].as_i64().filter(|seconds| *seconds < 10) {
            report.invalid(
                &path.child(period),
                seconds,
                "must be greater than or equal to 10 seconds",
            );
        }
        for mode in items(spec, MODES) {
            report.one_of(&path.child(MODES), mode, &["Ephemeral", "Persistent"]);
        }
        let list = path.child("tokenRequests");
        let requests = items(spec, "tokenRequests");
        for (index, request) in requests.iter().enumerate() {
            let path = list.index(index);
            let audience = text(request, "audience");
            validate_seconds(
                report,
                &path.child("expirationSeconds"),
                &request["expirationSeconds"],
            );
            if requests.iter().take(index).any(|earlier| text(earlier, "audience") == audience) {
                report.duplicate(&path.child("audience"), audience);
            }
        }
        let Some(old) = old else { return };
        for field in ["attachRequired", MODES] {
            report.immutable(&path.child(field), &spec[field], &old["spec"][field]);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            NAME,
            Column::new(
                "boolean",
                "AttachRequired",
                "Whether volumes must be attached before mounting.",
            ),
            Column::new(
                "boolean",
                "PodInfoOnMount",
                "Whether the driver receives pod information on mount.",
            ),
            Column::new(
                "boolean",
                "StorageCapacity",
                "Whether the driver reports storage capacity.",
            ),
            string("TokenRequests", "Audiences of the pod tokens that the driver receives."),
            Column::new(
                "boolean",
                "RequiresRepublish",
                "Whether volumes are republished periodically.",
            ),
            string("Modes", "Supported lifecycle modes: Persistent or Ephemeral."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let spec = &object["spec"];
        let flag = |field| Value::from(bool_at(spec, &[field]));
        let audiences: Vec<_> =
            items(spec, "tokenRequests").iter().map(|request| text(request, "audience")).collect();
        let modes: Vec<_> = items(spec, MODES).iter().filter_map(Value::as_str).collect();
        vec![
            name(object),
            flag("attachRequired"),
            flag("podInfoOnMount"),
            flag("storageCapacity"),
            if audiences.is_empty() { UNSET.into() } else { audiences.join(",").into() },
            flag("requiresRepublish"),
            or_none(&modes.join(",")).into(),
            age_cell(object, now),
        ]
    }
}

/// Validates a CSI driver name (see `GetPluginInfo`).
pub(crate) fn name_reasons(name: &str) -> Vec<String> {
    let mut reasons = names::dns_subdomain(&name.to_lowercase());
    if name.len() > names::LABEL_BYTES {
        reasons.push(format!("must be no more than {} characters", names::LABEL_BYTES));
    }
    reasons
}
