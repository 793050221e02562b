//! IPAddress: records the exclusive owner of an IP address. The object's name is the address.
//!
//! Every Service cluster IP has one for as long as it is assigned. A user-created IPAddress reserves the address from
//! Services.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::object::{at, str_at};
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::table::{Column, NAME, NONE, name, string};
use crate::validation::{Path, Report, text};
use crate::{GroupResource, names};

/// The API resource `ipaddresses.networking.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("networking.k8s.io", "ipaddresses");

/// The label that identifies an IPAddress's manager.
pub const MANAGED_BY: &str = "ipaddress.kubernetes.io/managed-by";
/// The value of [`MANAGED_BY`] for addresses allocated to Services.
pub const ALLOCATOR: &str = "ipallocator.k8s.io";

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        ..ResourceDefinition::new(RESOURCE, "IPAddress", IpAddress).short(&["ip"])
    }
}

/// Builds the IPAddress for a Service's cluster IP.
#[must_use]
pub fn of_service(address: &str, namespace: &str, service: &str) -> Value {
    let family = if address.contains(':') { "IPv6" } else { "IPv4" };
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "IPAddress",
        "metadata": {
            "name": address,
            "labels": {"ipaddress.kubernetes.io/ip-family": family, MANAGED_BY: ALLOCATOR},
        },
        "spec": {"parentRef": {"resource": "services", "namespace": namespace, "name": service}},
    })
}

struct IpAddress;

impl Rules for IpAddress {
    fn name_errors(&self, name: &str) -> Vec<String> {
        names::ip_address(name)
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let root = Path::Root;
        let path = root.child("spec");
        let path = path.child("parentRef");
        let parent = at(object, &["spec", "parentRef"]);
        if let Some(old) = old {
            report.immutable(&path, parent, at(old, &["spec", "parentRef"]));
        }
        if parent.is_null() {
            report.required(&path, "");
            return;
        }
        let group = text(parent, "group");
        if !group.is_empty() {
            report.reasons(&path.child("group"), group, names::dns_subdomain(group));
        }
        for (field, required) in [("resource", true), ("name", true), ("namespace", false)] {
            let value = text(parent, field);
            if value.is_empty() && required {
                report.required(&path.child(field), "");
            }
            report.reasons(&path.child(field), value, names::path_segment(value));
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, string("ParentRef", "Object that owns the address.")]
    }

    fn cells(&self, object: &Value, _: Timestamp) -> Vec<Value> {
        vec![name(object), Value::from(format_parent(object).unwrap_or_else(|| NONE.to_owned()))]
    }
}

/// Formats the parent reference for a table, such as `services/default/kubernetes`.
fn format_parent(object: &Value) -> Option<String> {
    let part =
        |field| str_at(object, &["spec", "parentRef", field]).filter(|value| !value.is_empty());
    let mut parent = part("resource")?.to_lowercase();
    if let Some(group) = part("group") {
        parent = format!("{parent}.{group}");
    }
    for part in [part("namespace"), part("name")].into_iter().flatten() {
        parent = format!("{parent}/{part}");
    }
    Some(parent)
}
