//! Status updates with Gateway API conditions and reasons. Route status entries written by other controllers are preserved.

use std::net::IpAddr;

use jiff::Timestamp;
use podium_types::gateway::{BACKEND_TLS_POLICIES, CONTROLLER, GATEWAY_CLASSES, GATEWAYS, GROUP};
use podium_types::kind::resources::INGRESSES;
use podium_types::problem::IngressProblem;
use podium_types::{EventRecord, GroupResource, Regarding, Severity, Step, object};
use serde_json::{Value, json};

use crate::backend_tls::Policy;
use crate::builder::{RouteProblem, items, truncate_message};
use crate::gateway::{Gateway, Listener, class_rejection};
use crate::host_ownership::conflict_message;
use crate::ingress::Ingress;
use crate::route::{Parent, Route};
use crate::{Cluster, Plan, RouteStatuses, addresses, dedicated};

/// The supported Gateway API feature names, sorted.
const FEATURES: &str = "BackendTLSPolicy BackendTLSPolicySANValidation GRPCRoute GRPCRouteNamedRouteRule Gateway \
    GatewayHTTPListenerIsolation GatewayPort8080 HTTPRoute HTTPRoute303RedirectStatusCode HTTPRoute307RedirectStatusCode \
    HTTPRoute308RedirectStatusCode HTTPRouteBackendProtocolH2C HTTPRouteBackendProtocolWebSocket \
    HTTPRouteBackendRequestHeaderModification HTTPRouteBackendTimeout HTTPRouteCORS HTTPRouteDestinationPortMatching HTTPRouteHostRewrite \
    HTTPRouteMethodMatching HTTPRouteNamedRouteRule HTTPRouteParentRefPort HTTPRoutePathRedirect HTTPRoutePathRewrite \
    HTTPRoutePortRedirect HTTPRouteQueryParamMatching HTTPRouteRequestMirror HTTPRouteRequestMultipleMirrors \
    HTTPRouteRequestPercentageMirror HTTPRouteRequestTimeout HTTPRouteResponseHeaderModification HTTPRouteSchemeRedirect ReferenceGrant \
    TCPRoute TLSRoute UDPRoute";

/// Maximum number of Events per category for one Ingress. Writing Events delays all status updates.
const EVENTS_MAX: usize = 16;
/// Maximum number of entries in a policy's status.
const ANCESTORS_MAX: usize = 16;

/// A condition's type, status, and reason with message.
type Condition = (&'static str, bool, RouteProblem);

/// Builds a condition that is True, with its type as the reason, unless there is a problem.
fn unless(kind: &'static str, problem: Option<RouteProblem>) -> Condition {
    (kind, problem.is_none(), problem.unwrap_or((kind, String::new())))
}

/// Serializes conditions. Those that have not changed keep their transition time from `before`, the previous status or a part of it.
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

/// Whether the merge patch `wanted` would change nothing.
pub(crate) fn has_fields(present: &Value, wanted: &Value) -> bool {
    match wanted {
        Value::Object(fields) => {
            fields.iter().all(|(name, value)| has_fields(&present[name], value))
        }
        Value::Array(all) if all.is_empty() => present.is_null() || present == wanted,
        _ => present == wanted,
    }
}

/// Returns a status patch, unless the object's status already has these fields.
fn write(resource: GroupResource, object: &Value, status: Value) -> Option<Step> {
    let is_written = has_fields(&object["status"], &status);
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
        let (mut steps, mut events) = (Vec::new(), Vec::new());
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
        dedicated::plan(cluster, &self.gateways, &self.classes, &mut steps);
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
        for policy in &self.policies.all {
            steps.extend(write(
                BACKEND_TLS_POLICIES,
                &policy.object,
                self.policy_status(policy, now),
            ));
        }
        let point = |it: &String| json!({if is_address(it) { "ip" } else { "hostname" }: it});
        for ingress in &self.ingresses {
            let points: Value =
                ingress.class_addresses.as_ref().unwrap_or(&addresses).iter().map(point).collect();
            steps.extend(write(
                INGRESSES,
                &ingress.object,
                json!({"loadBalancer": {"ingress": points}}),
            ));
            events.extend(self.ingress_events(ingress));
        }
        let mut plan = Plan { steps, events, ..Plan::default() };
        self.acme.plan(cluster, &mut plan);
        plan
    }

    fn refusal(&self, gateway: &Gateway, listener: &Listener) -> Option<RouteProblem> {
        let has_host = self.hosts.has(object::namespace(&gateway.object), &listener.host);
        let lost = || (!has_host).then(|| ("HostnameConflict", conflict_message(&listener.host)));
        listener.rejection.clone().or_else(lost)
    }

    fn is_served(&self, gateway: &Gateway, listener: &Listener) -> bool {
        listener.node_port.is_some() && self.refusal(gateway, listener).is_none()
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
        let (addresses, why) = match &gateway.dedicated {
            Some(it) => (it.addresses(), "the Gateway's Service in kube-system has no address"),
            None => (addresses.to_vec(), "no node is Ready"),
        };
        let unreached = || ("AddressNotAssigned", why.to_owned());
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
        let unserved = (!self.is_served(gateway, listener)).then(|| match why {
            Some((_, why)) => ("Invalid", why.clone()),
            None => ("Pending", "the Gateway's Service in kube-system lacks this port".to_owned()),
        });
        let conditions = vec![
            unless("Accepted", refusal.clone()),
            ("Conflicted", conflict.is_some(), conflict.unwrap_or(("NoConflicts", String::new()))),
            unless("Programmed", unserved),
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
        json!({"parents": replace_own_entries(before, route.parents.iter().map(of_parent))})
    }

    fn policy_status(&self, policy: &Policy, now: Timestamp) -> Value {
        let before = items(&policy.object["status"], "ancestors");
        let of_ancestor = |(gateway, is_oldest): (&usize, &bool)| {
            let (namespace, name) = self.gateways[*gateway].owner();
            let reference =
                json!({"group": GROUP, "kind": "Gateway", "namespace": namespace, "name": name});
            let is_this =
                |it: &&Value| it["controllerName"] == CONTROLLER && it["ancestorRef"] == reference;
            let before = before.iter().find(is_this).unwrap_or(&Value::Null);
            let conflict = (!is_oldest)
                .then(|| ("Conflicted", "an older policy has the same target".to_owned()));
            let rejection = conflict.or_else(|| policy.settings.clone()?.err());
            let conditions = vec![
                unless("Accepted", rejection),
                unless("ResolvedRefs", policy.unresolved.clone()),
            ];
            let conditions = stamp(conditions, before, &policy.object, now);
            json!({"controllerName": CONTROLLER, "ancestorRef": reference, "conditions": conditions})
        };
        let mut ancestors = replace_own_entries(before, policy.ancestors.iter().map(of_ancestor));
        ancestors.truncate(ANCESTORS_MAX);
        json!({"ancestors": ancestors})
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
        let regarding = regarding(INGRESSES, "Ingress", &ingress.object);
        let lost = ingress.hosts.iter().filter(|it| !self.hosts.has(&regarding.key.namespace, it));
        let lost = lost.map(|host| ("HostnameConflict", conflict_message(host)));
        ingress
            .problems
            .iter()
            .take(EVENTS_MAX)
            .cloned()
            .chain(lost.take(EVENTS_MAX))
            .map(|problem| warning(&regarding, problem))
            .collect()
    }

    /// Returns the most important problem of each Ingress that has one.
    #[must_use]
    pub fn ingress_problems(
        &self,
    ) -> std::collections::BTreeMap<podium_types::ObjectKey, (IngressProblem, String)> {
        let classify = |event: EventRecord| {
            let problem = match event.reason.as_str() {
                crate::ingress::IGNORED => return None,
                "HostnameConflict" => IngressProblem::HostConflict,
                "InvalidCertificateRef" => IngressProblem::Certificate,
                crate::class_address::NO_ADDRESS => IngressProblem::Address,
                "BackendNotFound" => IngressProblem::Backend,
                _ => IngressProblem::Unsupported,
            };
            Some((event.regarding.key, (problem, event.message)))
        };
        self.ingresses
            .iter()
            .filter_map(|ingress| {
                self.ingress_events(ingress).into_iter().filter_map(classify).min()
            })
            .collect()
    }
}

/// Replaces Podium's entries in a status list. Keeps their order, because otherwise two controllers could reorder the entries forever.
fn replace_own_entries(before: &[Value], mut own: impl Iterator<Item = Value>) -> Vec<Value> {
    let kept = before.iter().filter_map(|it| match it["controllerName"] == CONTROLLER {
        true => own.next(),
        false => Some(it.clone()),
    });
    let mut entries: Vec<Value> = kept.collect();
    entries.extend(own);
    entries
}

/// Builds the reference to an Ingress or Gateway for an Event.
pub(crate) fn regarding(resource: GroupResource, kind: &str, object: &Value) -> Regarding {
    Regarding {
        api_version: format!("{}/v1", resource.group),
        key: object::key_of(resource, object),
        kind: kind.to_owned(),
        uid: object::uid(object).to_owned(),
        resource_version: String::new(),
        field_path: String::new(),
    }
}

pub(crate) fn warning(regarding: &Regarding, (reason, message): RouteProblem) -> EventRecord {
    EventRecord {
        regarding: regarding.clone(),
        severity: Severity::Warning,
        reason: reason.to_owned(),
        message,
        action: "Routing",
        component: "gateway",
    }
}

fn is_address(text: &str) -> bool {
    text.parse::<IpAddr>().is_ok()
}
