//! Resolution of a Service port to its ready pods, using EndpointSlices.

use podium_types::object::{at, i64_at, list_at, str_at};
use serde_json::Value;

use crate::status::Status;

/// A pod endpoint from an EndpointSlice.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Endpoint<'a> {
    pub(crate) pod: &'a str,
    pub(crate) address: &'a str,
    pub(crate) port: u16,
}

/// Maps a Service port name or number to its EndpointSlice port name, which is empty for an unnamed port.
pub(crate) fn port_name<'a>(
    service: &'a Value,
    name_or_number: &'a str,
) -> Result<&'a str, Status> {
    let Ok(number) = name_or_number.parse::<i64>() else { return Ok(name_or_number) };
    let mut ports = list_at(service, &["spec", "ports"]).iter();
    let matching = ports.find(|port| i64_at(port, &["port"]) == Some(number));
    let port = matching.ok_or_else(|| {
        let name = podium_types::object::name(service);
        Status::service_unavailable(format!("no service port {number} found for service {name:?}"))
    })?;
    Ok(str_at(port, &["name"]).unwrap_or_default())
}

/// Returns the ready endpoints for a port that are pods in `namespace`.
pub(crate) fn ready<'a>(slices: &'a [Value], port: &str, namespace: &str) -> Vec<Endpoint<'a>> {
    let mut ready = Vec::new();
    for slice in slices {
        let slice_port = list_at(slice, &["ports"]).iter().find(|candidate| {
            let is_tcp = str_at(candidate, &["protocol"]).is_none_or(|protocol| protocol == "TCP");
            is_tcp && str_at(candidate, &["name"]).unwrap_or_default() == port
        });
        let number = slice_port.and_then(|port| u16::try_from(i64_at(port, &["port"])?).ok());
        let Some(port) = number else { continue };
        ready.extend(list_at(slice, &["endpoints"]).iter().filter_map(|endpoint| {
            let text = |field| str_at(endpoint, &["targetRef", field]).unwrap_or_default();
            let is_pod = text("kind") == "Pod" && text("namespace") == namespace;
            // A missing condition means ready.
            let is_ready = at(endpoint, &["conditions", "ready"]) != &Value::Bool(false);
            let address = list_at(endpoint, &["addresses"]).first()?.as_str()?;
            (is_pod && is_ready).then_some(Endpoint { pod: text("name"), address, port })
        }));
    }
    ready
}

/// Whether a pod has this address.
pub(crate) fn has_address(pod: &Value, address: &str) -> bool {
    let entries = list_at(pod, &["status", "podIPs"]).iter();
    entries.filter_map(|entry| str_at(entry, &["ip"])).any(|ip| ip == address)
        || str_at(pod, &["status", "podIP"]) == Some(address)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ports_are_found_by_number_or_by_name() {
        let service = json!({"metadata": {"name": "s"}, "spec": {"ports": [{"port": 80}, {"name": "web", "port": 81}]}});
        let name =
            |asked| port_name(&service, asked).map_err(|status| (status.code, status.message));
        assert_eq!(name("81"), Ok("web"));
        assert_eq!(name("80"), Ok(""));
        assert_eq!((name("web"), name("")), (Ok("web"), Ok("")));
        let missing = "no service port 82 found for service \"s\"".to_owned();
        assert_eq!(name("82"), Err((503, missing)));
    }

    #[test]
    fn only_ready_pods_of_the_namespace_count() {
        let endpoint = |address: &str, target: Value, ready: Value| json!({"addresses": [address], "conditions": {"ready": ready}, "targetRef": target});
        let pod = |name: &str| json!({"kind": "Pod", "namespace": "a", "name": name});
        let slice =
            |port: Value, endpoints: Vec<Value>| json!({"ports": [port], "endpoints": endpoints});
        let slices = [
            slice(
                json!({"name": "web", "port": 8080, "protocol": "TCP"}),
                vec![
                    endpoint("10.0.0.1", pod("one"), json!(true)),
                    endpoint("10.0.0.2", pod("two"), Value::Null),
                    endpoint("10.0.0.3", pod("three"), json!(false)),
                    endpoint("169.254.169.254", Value::Null, json!(true)),
                    endpoint(
                        "10.0.0.4",
                        json!({"kind": "Pod", "namespace": "b", "name": "other"}),
                        json!(true),
                    ),
                    endpoint("10.0.0.5", json!({"kind": "Node", "name": "n"}), json!(true)),
                ],
            ),
            slice(
                json!({"name": "web", "port": 53, "protocol": "UDP"}),
                vec![endpoint("10.0.0.6", pod("six"), json!(true))],
            ),
            slice(
                json!({"name": "db", "port": 5432}),
                vec![endpoint("10.0.0.7", pod("seven"), json!(true))],
            ),
        ];
        let names = |port| {
            let found = ready(&slices, port, "a");
            found.iter().map(|it| (it.pod, it.address, it.port)).collect::<Vec<_>>()
        };
        assert_eq!(names("web"), [("one", "10.0.0.1", 8080), ("two", "10.0.0.2", 8080)]);
        assert_eq!(names("db"), [("seven", "10.0.0.7", 5432)]);
        assert_eq!(names(""), []);
    }
}
