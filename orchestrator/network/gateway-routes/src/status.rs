//! Status updates with Gateway API conditions and reasons. Route status entries written by other controllers are preserved.

use std::net::IpAddr;

use jiff::Timestamp;
use podium_types::gateway::{CONTROLLER, GATEWAY_CLASSES, GATEWAYS, GROUP};
use podium_types::kind::resources::INGRESSES;
use podium_types::{EventRecord, GroupResource, Regarding, Severity, Step, object};
use serde_json::{Value, json};

use crate::builder::{RouteProblem, items, truncate_message};
use crate::gateway::{Gateway, Listener, class_rejection};
use crate::host_ownership::conflict_message;
use crate::ingress::Ingress;
use crate::route::{Parent, Route};
use crate::{Cluster, Plan, RouteStatuses, addresses};

/// The supported Gateway API feature names, sorted.
const FEATURES: &str = "GRPCRoute Gateway GatewayHTTPListenerIsolation GatewayPort8080 HTTPRoute HTTPRoute303RedirectStatusCode \
    HTTPRoute307RedirectStatusCode HTTPRoute308RedirectStatusCode HTTPRouteBackendProtocolH2C HTTPRouteBackendProtocolWebSocket \
    HTTPRouteBackendRequestHeaderModification HTTPRouteBackendTimeout HTTPRouteHostRewrite HTTPRouteMethodMatching HTTPRouteParentRefPort \
    HTTPRoutePathRedirect HTTPRoutePathRewrite HTTPRoutePortRedirect HTTPRouteQueryParamMatching HTTPRouteRequestMirror \
    HTTPRouteRequestMultipleMirrors HTTPRouteRequestPercentageMirror HTTPRouteRequestTimeout HTTPRouteResponseHeaderModification \
    HTTPRouteSchemeRedirect ReferenceGrant TLSRoute";

/// Maximum number of Events per category for one Ingress. Writing Events delays all status updates.
const EVENTS_MAX: usize = 16;

/// A condition's type, status, and reason with message.
type Condition = (&'static str, bool, RouteProblem);

/// Builds a condition that is True, with its type as the reason, unless there is a problem.
fn unless(kind: &'static str, problem: Option<RouteProblem>) -> Condition {
    (kind, problem.is_none(), problem.unwrap_or((kind, String::new())))
}

/// Serializes conditions. `before` is the previous status or part of it, and supplies the unchanged transition times.
fn stamp(conditions: Vec<Condition>, before: &Value, object: &Value, now: Timestamp) -> Value {
    let now = Value::from(now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string());
    let stamp = |(kind, holds, (reason, message)): Condition| {
        let status = if holds { "True" } else { "False" };
        let mut known = items(before, "conditions").iter();
        let known = known.find(|it| it["type"] == kind && it["status"] == status);
        json!({
            "type": kind, "status": status, "reason": reason, "message": truncate_message(&message),
            "observedGeneration": object::generation(object),
            "lastTransitionTime": known.map_or(&now, |it| &it["lastTransitionTime"]),
        })
    };
    conditions.into_iter().map(stamp).collect()
}

/// Returns a status patch, unless the object's status already has these fields.
fn write(resource: GroupResource, object: &Value, status: Value) -> Option<Step> {
    fn has(present: &Value, wanted: &Value) -> bool {
        match wanted {
            Value::Object(fields) => fields.iter().all(|(name, it)| has(&present[name], it)),
            Value::Array(all) if all.is_empty() => present.is_null() || present == wanted,
            _ => present == wanted,
        }
    }
    let is_written = has(&object["status"], &status);
    let (uid, version) = (object::uid(object), object::resource_version(object));
    let mut patch = json!({"metadata": {"uid": uid, "resourceVersion": version}});
    patch["status"] = status;
    let key = object::key_of(resource, object);
    (!is_written).then_some(Step::Patch { key, subresource: Some("status"), patch })
}

impl RouteStatuses {
    /// Plans the status updates and Events. `cluster` must be the state that was translated.
    #[must_use]
    pub fn plan(&self, cluster: &dyn Cluster, now: Timestamp) -> Plan {
        let Plan { mut steps, events: mut notices } = Plan::default();
        let classes = cluster.list(&GATEWAY_CLASSES, None);
        for class in classes.iter().filter(|it| it["spec"]["controllerName"] == CONTROLLER) {
            let conditions = vec![unless("Accepted", class_rejection(class))];
            let features: Vec<_> = FEATURES.split(' ').map(|name| json!({"name": name})).collect();
            let conditions = stamp(conditions, &class["status"], class, now);
            let status = json!({"conditions": conditions, "supportedFeatures": features});
            steps.extend(write(GATEWAY_CLASSES, class, status));
        }
        let is_unused = self.gateways.is_empty() && self.ingresses.is_empty();
        let addresses = if is_unused { Vec::new() } else { addresses::plan(cluster, &mut steps) };
        for gateway in &self.gateways {
            steps.extend(write(
                GATEWAYS,
                &gateway.object,
                self.gateway_status(gateway, &addresses, now),
            ));
        }
        for route in &self.routes {
            steps.extend(write(
                route.resource.clone(),
                &route.object,
                self.route_status(route, now),
            ));
        }
        let point = |it: &String| json!({if is_address(it) { "ip" } else { "hostname" }: it});
        let status =
            json!({"loadBalancer": {"ingress": addresses.iter().map(point).collect::<Value>()}});
        for ingress in &self.ingresses {
            steps.extend(write(INGRESSES, &ingress.object, status.clone()));
            notices.extend(self.ingress_events(ingress));
        }
        Plan { steps, events: notices }
    }

    fn refusal(&self, gateway: &Gateway, listener: &Listener) -> Option<RouteProblem> {
        let has_host = self.hosts.has(object::namespace(&gateway.object), &listener.host);
        let lost = || (!has_host).then(|| ("HostnameConflict", conflict_message(&listener.host)));
        listener.rejection.clone().or_else(lost)
    }

    fn is_served(&self, gateway: &Gateway, listener: &Listener) -> bool {
        listener.is_served && self.refusal(gateway, listener).is_none()
    }

    fn gateway_status(&self, gateway: &Gateway, addresses: &[String], now: Timestamp) -> Value {
        let (object, all) = (&gateway.object, &gateway.listeners);
        let unserved = all.iter().filter(|it| !self.is_served(gateway, it));
        let unserved: Vec<&str> = unserved.map(|it| it.name.as_str()).collect();
        let which = format!("these listeners are not served: {}", unserved.join(", "));
        let accepted = match &gateway.rejection {
            None if !unserved.is_empty() => {
                let has_one = all.iter().any(|it| self.refusal(gateway, it).is_none());
                ("Accepted", has_one, ("ListenersNotValid", which.clone()))
            }
            refusal => unless("Accepted", refusal.clone()),
        };
        let unreached = || ("AddressNotAssigned", "no node is Ready".to_owned());
        let idle = (unserved.len() == all.len()).then_some(("Invalid", which));
        let programmed =
            unless("Programmed", idle.or_else(|| addresses.is_empty().then(unreached)));
        let address = |it: &String| json!({"type": if is_address(it) { "IPAddress" } else { "Hostname" }, "value": it});
        json!({
            "addresses": addresses.iter().map(address).collect::<Value>(),
            "conditions": stamp(vec![accepted, programmed], &object["status"], object, now),
            "listeners": all.iter().map(|it| self.listener_status(gateway, it, now)).collect::<Value>(),
        })
    }

    fn listener_status(&self, gateway: &Gateway, listener: &Listener, now: Timestamp) -> Value {
        let refusal = self.refusal(gateway, listener);
        let conflict = refusal.clone().filter(|(reason, _)| reason.ends_with("Conflict"));
        let why = [&gateway.rejection, &refusal, &listener.unresolved].into_iter().flatten().next();
        let unserved = why.filter(|_| !self.is_served(gateway, listener));
        let conditions = vec![
            unless("Accepted", refusal.clone()),
            ("Conflicted", conflict.is_some(), conflict.unwrap_or(("NoConflicts", String::new()))),
            unless("Programmed", unserved.map(|(_, why)| ("Invalid", why.clone()))),
            unless("ResolvedRefs", listener.unresolved.clone()),
        ];
        let mut before = items(&gateway.object["status"], "listeners").iter();
        let before = before.find(|it| it["name"] == listener.name).unwrap_or(&Value::Null);
        let kinds = listener.kinds.iter().map(|kind| json!({"group": GROUP, "kind": kind}));
        json!({
            "name": listener.name, "attachedRoutes": listener.attached, "supportedKinds": kinds.collect::<Value>(),
            "conditions": stamp(conditions, before, &gateway.object, now),
        })
    }

    fn route_status(&self, route: &Route, now: Timestamp) -> Value {
        let before = items(&route.object["status"], "parents");
        let of_parent = |parent: &Parent| {
            let is_this = |it: &&Value| {
                it["controllerName"] == CONTROLLER && it["parentRef"] == parent.reference
            };
            let before = before.iter().find(is_this).unwrap_or(&Value::Null);
            let conditions =
                vec![self.acceptance(parent), unless("ResolvedRefs", route.unresolved.clone())];
            let conditions = stamp(conditions, before, &route.object, now);
            json!({"controllerName": CONTROLLER, "parentRef": parent.reference, "conditions": conditions})
        };
        // Keep the existing order, or two controllers could reorder the entries forever.
        let mut ours = route.parents.iter().map(of_parent);
        let kept = before.iter().filter_map(|it| match it["controllerName"] == CONTROLLER {
            true => ours.next(),
            false => Some(it.clone()),
        });
        let mut parents: Vec<Value> = kept.collect();
        parents.extend(ours);
        json!({"parents": parents})
    }

    fn acceptance(&self, parent: &Parent) -> Condition {
        let attached = match &parent.attached {
            Ok(attached) => attached,
            Err(problem) => return unless("Accepted", Some(problem.clone())),
        };
        let namespace = object::namespace(&self.gateways[parent.gateway].object);
        let has = |(_, host): &(usize, String)| self.hosts.has(namespace, host);
        let lost = attached.iter().find(|it| !has(it)).map(|(_, host)| conflict_message(host));
        match attached.iter().any(has) {
            true => ("Accepted", true, ("Accepted", lost.unwrap_or_default())),
            false => unless("Accepted", lost.map(|why| ("HostnameConflict", why))),
        }
    }

    fn ingress_events(&self, ingress: &Ingress) -> Vec<EventRecord> {
        let regarding = Regarding {
            key: object::key_of(INGRESSES, &ingress.object),
            api_version: "networking.k8s.io/v1".to_owned(),
            kind: "Ingress".to_owned(),
            uid: object::uid(&ingress.object).to_owned(),
            resource_version: String::new(),
            field_path: String::new(),
        };
        let lost = ingress.hosts.iter().filter(|it| !self.hosts.has(&regarding.key.namespace, it));
        let lost = lost.map(|host| ("HostnameConflict", conflict_message(host)));
        let notice = |(reason, message): RouteProblem| EventRecord {
            regarding: regarding.clone(),
            severity: Severity::Warning,
            reason: reason.to_owned(),
            message,
            action: "Routing",
            component: "gateway",
        };
        ingress
            .problems
            .iter()
            .take(EVENTS_MAX)
            .cloned()
            .chain(lost.take(EVENTS_MAX))
            .map(notice)
            .collect()
    }
}

fn is_address(text: &str) -> bool {
    text.parse::<IpAddr>().is_ok()
}
