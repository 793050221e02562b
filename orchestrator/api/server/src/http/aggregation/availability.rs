//! The Available condition of an APIService, derived from its Service and EndpointSlices with Kubernetes' reasons. No
//! I/O.

use podium_store::{Record, View};
use podium_types::kind::resources;
use podium_types::kinds::apiregistration::api_service::{self, AVAILABLE, LOCAL, availability};
use podium_types::object::{self, list_at};
use podium_types::{Now, ObjectKey, Step};
use serde_json::{Value, json};

use crate::service_endpoints;

/// The reason and message of an APIService's Available condition.
pub(super) type Availability = (&'static str, String);

pub(super) const PASSED: &str = "Passed";

/// Returns the addresses of the ready pods behind a Service port, or the reason why there are none.
pub(super) fn ready_addresses(
    view: &View,
    service: &ObjectKey,
    port: u16,
) -> Result<Vec<String>, Availability> {
    let ObjectKey { namespace, name, .. } = service;
    let description = format!("service/{name} in {namespace:?}");
    let service = view.get(&service.storage_key()).map(|record| parse(record));
    let service =
        service.ok_or_else(|| ("ServiceNotFound", format!("{description} is not present")))?;
    let number = port.to_string();
    let port = service_endpoints::port_name(&service, &number).map_err(|_| {
        ("ServicePortError", format!("{description} is not listening on port {port}"))
    })?;
    let prefix = slices(namespace);
    let is_of_service =
        |slice: &Value| object::label(slice, "kubernetes.io/service-name") == Some(name.as_str());
    let slices: Vec<Value> =
        view.range(&prefix).map(|record| parse(record)).filter(is_of_service).collect();
    if slices.is_empty() {
        return Err(("EndpointsNotFound", format!("cannot find endpointslices for {description}")));
    }
    let ready = service_endpoints::ready(&slices, port, namespace);
    if ready.is_empty() {
        let message =
            format!("endpointslices for {description} have no addresses with port name {port:?}");
        return Err(("MissingEndpoints", message));
    }
    Ok(ready.iter().map(|endpoint| format!("{}:{}", endpoint.address, endpoint.port)).collect())
}

/// Returns the store key prefix of a namespace's EndpointSlices.
pub(super) fn slices(namespace: &str) -> String {
    ObjectKey::prefix(&resources::ENDPOINT_SLICES, Some(namespace))
}

/// Returns the API write that sets the Available condition, or `None` if it is up to date. Other conditions are kept.
pub(super) fn set_condition(
    record: &Record,
    (reason, message): (&str, &str),
    now: Now,
) -> Option<Step> {
    let object = parse(record);
    let (local_reason, _) = LOCAL;
    let status = if [PASSED, local_reason].contains(&reason) { "True" } else { "False" };
    let with_same_status = availability(&object).filter(|condition| condition["status"] == status);
    if with_same_status
        .is_some_and(|condition| condition["reason"] == reason && condition["message"] == message)
    {
        return None;
    }
    let transition_time = with_same_status
        .map_or_else(|| now.time().into(), |condition| condition["lastTransitionTime"].clone());
    let mut conditions = list_at(&object, &["status", "conditions"]).to_vec();
    conditions.retain(|condition| condition["type"] != AVAILABLE);
    let condition = json!({"type": AVAILABLE, "status": status, "reason": reason, "message": message, "lastTransitionTime": transition_time});
    conditions.insert(0, condition);
    let metadata =
        json!({"uid": object::uid(&object), "resourceVersion": record.mod_revision.0.to_string()});
    Some(Step::Patch {
        key: object::key_of(api_service::RESOURCE, &object),
        subresource: Some("status"),
        patch: json!({"metadata": metadata, "status": {"conditions": conditions}}),
    })
}

pub(super) fn parse(record: &Record) -> Value {
    crate::stored::parse(record)
}
