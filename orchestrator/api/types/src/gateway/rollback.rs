//! Finds the routes and Gateways that a release before 0.5.0 would serve without their protection.

use serde_json::Value;

use super::class::has_own_address;
use super::foreign_policy::UNENFORCED;
use super::{CONTROLLER, GATEWAY_CLASSES, GATEWAYS, ROUTES, address, to_class_key};
use crate::kinds::resources::{ACCESS_POLICIES, SERVICES};
use crate::object::{self, items, list_at};
use crate::{GroupResource, namespace};

/// Describes one such object, if there is any. `list` lists the objects of a resource.
pub fn find_protected(list: impl Fn(&GroupResource) -> Vec<Value>) -> Option<String> {
    let describe = |kind: &str, object: &Value| {
        format!("the {kind} {}/{}", object::namespace(object), object::name(object))
    };
    if let Some(policy) = list(&ACCESS_POLICIES).first() {
        return Some(describe("AccessPolicy", policy));
    }
    let (classes, services) = (list(&GATEWAY_CLASSES), list(&SERVICES));
    let is_private = |gateway: &&Value| {
        let class_name = to_class_key(gateway).name;
        let class = classes.iter().find(|class| object::name(class) == class_name);
        class.is_some_and(|class| {
            class["spec"]["controllerName"] == CONTROLLER
                && loses_address(gateway, class, &services)
        })
    };
    let gateways = list(&GATEWAYS);
    if let Some(gateway) = gateways.iter().find(is_private) {
        return Some(format!("the own address of {}", describe("Gateway", gateway)));
    }
    if let Some(gateway) = gateways.iter().find(|gateway| is_closed(gateway, "listeners")) {
        return Some(format!("the access rules of {}", describe("Gateway", gateway)));
    }
    ROUTES.iter().find_map(|(kind, resource)| {
        let routes = list(resource);
        let route =
            routes.iter().find(|route| is_closed(route, "parents") || has_external_auth(route))?;
        Some(format!("the access rules of {}", describe(kind, route)))
    })
}

/// Earlier releases know only the class's type of Service, and find that Service by the Gateway's UID.
fn loses_address(gateway: &Value, class: &Value, services: &[Value]) -> bool {
    let uid_name = address::to_uid_service_name(gateway);
    let has_uid_service = services.iter().any(|service| {
        object::namespace(service) == namespace::SYSTEM && object::name(service) == uid_name
    });
    address::is_requested_by_gateway(gateway)
        || address::is_restricted_by_class(class)
        || (has_own_address(class) && !has_uid_service)
}

fn is_closed(object: &Value, status_list: &str) -> bool {
    let entries = list_at(object, &["status", status_list]).iter();
    entries
        .flat_map(|entry| items(entry, "conditions"))
        .any(|condition| condition["reason"] == UNENFORCED)
}

fn has_external_auth(route: &Value) -> bool {
    let rules = list_at(route, &["spec", "rules"]).iter();
    let is_served = list_at(route, &["status", "parents"])
        .iter()
        .any(|parent| parent["controllerName"] == CONTROLLER);
    is_served
        && rules
            .flat_map(|rule| items(rule, "filters"))
            .any(|filter| filter["type"] == "ExternalAuth")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::gateway::HTTP_ROUTES;

    #[test]
    fn only_what_an_earlier_release_would_open_is_found() {
        let find = |class_annotations: Value, objects: &[(GroupResource, Value)]| {
            let class = json!({"metadata": {"name": "c", "annotations": class_annotations}, "spec": {"controllerName": CONTROLLER}});
            let all = [objects, &[(GATEWAY_CLASSES, class)]].concat();
            find_protected(|resource| {
                all.iter()
                    .filter(|(other, _)| other == resource)
                    .map(|(_, object)| object.clone())
                    .collect()
            })
        };
        let metadata = json!({"namespace": "a", "name": "b", "uid": "1"});
        let plain = (GATEWAYS, json!({"metadata": metadata, "spec": {"gatewayClassName": "c"}}));
        let mut pinned = plain.clone();
        pinned.1["spec"]["addresses"] = json!([{"value": "192.0.2.1"}]);
        let service =
            (SERVICES, json!({"metadata": {"namespace": "kube-system", "name": "gateway-1"}}));
        let dedicated = json!({"gateway.podium.dev/service-type": "LoadBalancer"});
        let address = Some("the own address of the Gateway a/b".to_owned());
        assert_eq!(find(json!({}), std::slice::from_ref(&plain)), None);
        assert_eq!(find(json!({}), &[pinned]), address);
        assert_eq!(find(dedicated.clone(), std::slice::from_ref(&plain)), address);
        assert_eq!(find(dedicated, &[plain.clone(), service.clone()]), None);
        assert_eq!(find(json!({"podium.dev/address-pool": "lan"}), &[plain, service]), address);
        let policy = (ACCESS_POLICIES, json!({"metadata": metadata}));
        assert_eq!(find(json!({}), &[policy]).unwrap(), "the AccessPolicy a/b");
        let closed = json!({"metadata": metadata, "status": {"parents": [{"conditions": [{"reason": UNENFORCED}]}]}});
        assert_eq!(
            find(json!({}), &[(HTTP_ROUTES, closed)]).unwrap(),
            "the access rules of the HTTPRoute a/b"
        );
    }
}
