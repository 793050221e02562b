//! Status updates with Gateway API conditions and reasons. Route status entries written by other controllers are
//! preserved.

use std::net::IpAddr;

use jiff::Timestamp;
use podium_remedy::remedy;
use podium_types::gateway::{BACKEND_TLS_POLICIES, CONTROLLER, GATEWAY_CLASSES, GATEWAYS, GROUP};
use podium_types::kind::resources::{ACCESS_POLICIES, INGRESSES};
use podium_types::object::list_at;
use podium_types::problem::IngressProblem;
use podium_types::{EventRecord, GroupResource, Regarding, Severity, Step, object};
use podium_views::Conditions;
use podium_views::gateway::ClassSpec;
use serde_json::{Value, json};

use crate::backend_tls::Policy;
use crate::builder::{RouteProblem, route_name, truncate_message};
use crate::decode::decode_field;
use crate::dedicated::Dedicated;
use crate::gateway::{Gateway, Listener, class_rejection};
use crate::host_ownership::conflict_message;
use crate::ingress::Ingress;
use crate::route::{Parent, Route};
use crate::state::State;
use crate::virtual_hosts::Owner;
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
/// The reason of a Gateway that cannot have the address that it requests.
const UNUSABLE: &str = "AddressNotUsable";

struct Condition {
    /// The condition's `type`.
    kind: &'static str,
    is_true: bool,
    reason: &'static str,
    message: String,
}

impl Condition {
    fn new(
        kind: &'static str,
        is_true: bool,
        RouteProblem { reason, message }: RouteProblem,
    ) -> Self {
        Self { kind, is_true, reason, message }
    }

    /// Builds a condition that is True, with its type as the reason, unless there is a problem.
    fn true_unless(kind: &'static str, problem: Option<RouteProblem>) -> Self {
        match problem {
            Some(problem) => Self::new(kind, false, problem),
            None => Self { kind, is_true: true, reason: kind, message: String::new() },
        }
    }
}

/// Serializes conditions. Those that have not changed keep their transition time from `before`, the previous status or
/// a part of it.
fn serialize_conditions(
    conditions: Vec<Condition>,
    before: &Value,
    object: &Value,
    now: Timestamp,
) -> Value {
    // Unreadable conditions are overwritten.
    let stored: Conditions = decode_field(before, &["conditions"]).unwrap_or_default();
    let mut serialized = Vec::with_capacity(conditions.len());
    for Condition { kind, is_true, reason, message } in conditions {
        let status = if is_true { "True" } else { "False" };
        let unchanged = stored.find(kind).filter(|old| old.status == status);
        let since = unchanged.and_then(podium_views::Condition::transition_time).unwrap_or(now);
        serialized.push(json!({
            "type": kind, "status": status, "reason": reason, "message": truncate_message(&message),
            "observedGeneration": object::generation(object),
            "lastTransitionTime": since.strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
        }));
    }
    Value::Array(serialized)
}

/// Whether the merge patch `patch` would change nothing.
pub(crate) fn has_fields(present: &Value, patch: &Value) -> bool {
    match patch {
        Value::Object(fields) => {
            fields.iter().all(|(name, value)| has_fields(&present[name], value))
        }
        Value::Array(elements) if elements.is_empty() => present.is_null() || present == patch,
        _ => present == patch,
    }
}

/// Returns a status patch, unless the object's status already has these fields.
fn write_status(resource: GroupResource, object: &Value, status: Value) -> Option<Step> {
    let is_written = has_fields(&object["status"], &status);
    let uid = object::uid(object);
    let version = object::resource_version(object);
    let mut patch = json!({"metadata": {"uid": uid, "resourceVersion": version}});
    patch["status"] = status;
    let key = object::key_of(resource, object);
    (!is_written).then_some(Step::Patch { key, subresource: Some("status"), patch })
}

impl RouteStatuses {
    /// Plans the status updates and Events. `cluster` must be the state that was translated.
    #[must_use]
    pub fn plan(&self, cluster: &dyn Cluster, now: Timestamp) -> Plan {
        let mut steps = Vec::new();
        let mut events = Vec::new();
        let classes = cluster.list(&GATEWAY_CLASSES, None);
        for class in classes.iter().filter(|class| is_own_class(class)) {
            let conditions = vec![Condition::true_unless("Accepted", class_rejection(class))];
            let features: Vec<_> = FEATURES.split(' ').map(|name| json!({"name": name})).collect();
            let conditions = serialize_conditions(conditions, &class["status"], class, now);
            let status = json!({"conditions": conditions, "supportedFeatures": features});
            steps.extend(write_status(GATEWAY_CLASSES, class, status));
        }
        let is_unused = self.gateways.is_empty() && self.ingresses.is_empty();
        let addresses = if is_unused { Vec::new() } else { addresses::plan(cluster, &mut steps) };
        dedicated::plan(cluster, (&self.gateways, &self.classes), now, &mut steps);
        let host_owners = self.hosts.list_records(&self.stored_state.host_owners, now);
        let state = State { foreign_policies: self.foreign_policies.clone(), host_owners };
        // It comes first, because it closes routes on the workers.
        steps.splice(..0, state.write(cluster));
        for gateway in &self.gateways {
            steps.extend(write_status(
                GATEWAYS,
                &gateway.object,
                self.gateway_status(cluster, gateway, &addresses, now),
            ));
        }
        for route in &self.routes {
            steps.extend(write_status(
                route.resource.clone(),
                &route.object,
                self.route_status(route, now),
            ));
        }
        for policy in &self.policies.all {
            steps.extend(write_status(
                BACKEND_TLS_POLICIES,
                &policy.object,
                self.policy_status(policy, now),
            ));
        }
        for policy in &self.access.policies {
            let conditions = vec![Condition::true_unless("Accepted", policy.find_problem())];
            let conditions =
                serialize_conditions(conditions, &policy.object["status"], &policy.object, now);
            steps.extend(write_status(
                ACCESS_POLICIES,
                &policy.object,
                json!({"conditions": conditions, "protectedPaths": policy.protected_paths}),
            ));
        }
        for ingress in &self.ingresses {
            let entries: Value = ingress
                .class_addresses
                .as_ref()
                .unwrap_or(&addresses)
                .iter()
                .map(|address| format_ingress_address(address))
                .collect();
            steps.extend(write_status(
                INGRESSES,
                &ingress.object,
                json!({"loadBalancer": {"ingress": entries}}),
            ));
            events.extend(self.ingress_events(ingress));
        }
        let mut plan = Plan { steps, events, ..Plan::default() };
        self.acme.plan(cluster, &mut plan);
        plan
    }

    fn listener_rejection(&self, gateway: &Gateway, listener: &Listener) -> Option<RouteProblem> {
        if listener.rejection.is_some() {
            return listener.rejection.clone();
        }
        let has_host = self.hosts.is_granted(object::namespace(&gateway.object), &listener.host);
        (!has_host).then(|| RouteProblem::new("HostnameConflict", conflict_message(&listener.host)))
    }

    fn is_served(&self, gateway: &Gateway, listener: &Listener) -> bool {
        listener.node_port.is_some() && self.listener_rejection(gateway, listener).is_none()
    }

    fn gateway_status(
        &self,
        cluster: &dyn Cluster,
        gateway: &Gateway,
        addresses: &[String],
        now: Timestamp,
    ) -> Value {
        let Gateway { object, listeners, .. } = gateway;
        let unserved = listeners.iter().filter(|listener| !self.is_served(gateway, listener));
        let unserved: Vec<&str> = unserved.map(|listener| listener.name.as_str()).collect();
        let unserved_message = format!("these listeners are not served: {}", unserved.join(", "));
        let addresses =
            gateway.dedicated.as_ref().map_or_else(|| addresses.to_vec(), Dedicated::addresses);
        let no_address = addresses.is_empty().then(|| explain_missing_address(cluster, gateway));
        // The API has a reason of its own only for an unusable entry of `spec.addresses`.
        let unmet_request = no_address
            .clone()
            .filter(|problem| problem.reason == UNUSABLE && gateway.spec.addresses.is_empty());
        let unmet_request =
            unmet_request.map(|problem| RouteProblem::new("UnsupportedAddress", problem.message));
        let accepted = match gateway.rejection.clone().or(unmet_request) {
            None if !unserved.is_empty() => {
                let accepts_any = listeners
                    .iter()
                    .any(|listener| self.listener_rejection(gateway, listener).is_none());
                Condition::new(
                    "Accepted",
                    accepts_any,
                    RouteProblem::new("ListenersNotValid", unserved_message.clone()),
                )
            }
            rejection => Condition::true_unless("Accepted", rejection),
        };
        let problem = if unserved.len() == listeners.len() {
            Some(RouteProblem::new("Invalid", unserved_message))
        } else {
            no_address
        };
        let programmed = Condition::true_unless("Programmed", problem);
        json!({
            "addresses": addresses.iter().map(|address| format_gateway_address(address)).collect::<Value>(),
            "conditions": serialize_conditions(vec![accepted, programmed], &object["status"], object, now),
            "listeners": listeners.iter().map(|listener| self.listener_status(gateway, listener, now)).collect::<Value>(),
        })
    }

    fn listener_status(&self, gateway: &Gateway, listener: &Listener, now: Timestamp) -> Value {
        let rejection = self.listener_rejection(gateway, listener);
        let conflicted = match &rejection {
            Some(problem) if matches!(problem.reason, "HostnameConflict" | "ProtocolConflict") => {
                Condition::new("Conflicted", true, problem.clone())
            }
            _ => Condition::new("Conflicted", false, RouteProblem::new("NoConflicts", "")),
        };
        let cause =
            [&gateway.rejection, &rejection, &listener.unresolved].into_iter().flatten().next();
        let unserved = (!self.is_served(gateway, listener)).then(|| match cause {
            Some(problem) => RouteProblem::new("Invalid", problem.message.clone()),
            None => {
                RouteProblem::new("Pending", "the Gateway's Service in kube-system lacks this port")
            }
        });
        let conditions = vec![
            Condition::true_unless("Accepted", rejection.clone()),
            conflicted,
            Condition::true_unless("Programmed", unserved),
            Condition::true_unless("ResolvedRefs", listener.unresolved.clone()),
        ];
        let mut before = list_at(&gateway.object, &["status", "listeners"]).iter();
        let before = before.find(|entry| entry["name"] == listener.name).unwrap_or(&Value::Null);
        let kinds = listener.kinds.iter().map(|kind| json!({"group": GROUP, "kind": kind}));
        json!({
            "name": listener.name, "attachedRoutes": listener.attached, "supportedKinds": kinds.collect::<Value>(),
            "conditions": serialize_conditions(conditions, before, &gateway.object, now),
        })
    }

    fn route_status(&self, route: &Route, now: Timestamp) -> Value {
        let before = list_at(&route.object, &["status", "parents"]);
        let shadowed = self.shadowed_routes.get(&route_name(route.kind, &route.object));
        let entries = route.parents.iter().map(|parent| {
            let before = find_own_entry(before, "parentRef", &parent.reference);
            let unresolved = route.unresolved.clone().or_else(|| self.find_closed_listener(parent));
            let unresolved = unresolved.or_else(|| shadowed.cloned());
            let conditions = vec![self.acceptance(route, parent), Condition::true_unless("ResolvedRefs", unresolved)];
            let conditions = serialize_conditions(conditions, before, &route.object, now);
            json!({"controllerName": CONTROLLER, "parentRef": parent.reference, "conditions": conditions})
        });
        json!({"parents": replace_own_entries(before, entries)})
    }

    fn policy_status(&self, policy: &Policy, now: Timestamp) -> Value {
        let before = list_at(&policy.object, &["status", "ancestors"]);
        let entries = policy.ancestors.iter().map(|(gateway, is_oldest)| {
            let Owner { namespace, name } = self.gateways[*gateway].owner();
            let reference =
                json!({"group": GROUP, "kind": "Gateway", "namespace": namespace, "name": name});
            let before = find_own_entry(before, "ancestorRef", &reference);
            let conflict = (!is_oldest)
                .then(|| RouteProblem::new("Conflicted", "an older policy has the same target"));
            let rejection = conflict.or_else(|| policy.settings.clone()?.err());
            let conditions = vec![
                Condition::true_unless("Accepted", rejection),
                Condition::true_unless("ResolvedRefs", policy.unresolved.clone()),
            ];
            let conditions = serialize_conditions(conditions, before, &policy.object, now);
            json!({"controllerName": CONTROLLER, "ancestorRef": reference, "conditions": conditions})
        });
        let mut ancestors = replace_own_entries(before, entries);
        ancestors.truncate(ANCESTORS_MAX);
        json!({"ancestors": ancestors})
    }

    /// Reports a listener that rejects a route's requests. The Gateway's status has the details.
    fn find_closed_listener(&self, parent: &Parent) -> Option<RouteProblem> {
        let gateway = &self.gateways[parent.gateway];
        let mut listeners =
            parent.attached.iter().flatten().map(|(index, _)| &gateway.listeners[*index]);
        let listener = listeners.find(|listener| listener.is_closed)?;
        let Owner { namespace, name } = gateway.owner();
        let message = remedy!(
            "listener {listener} of the Gateway rejects all requests, because an access rule cannot be applied; \
             `podium why -n {namespace} gateway/{name}` has the cause",
            listener = listener.name,
            namespace,
            name
        ).to_string();
        Some(RouteProblem::new("ListenerClosed", message))
    }

    /// Builds a route's `Accepted` condition for one parent. It is true if the route may use at least one of the
    /// attached hostnames. The message names the first that it may not.
    fn acceptance(&self, route: &Route, parent: &Parent) -> Condition {
        let attached = match &parent.attached {
            Ok(attached) => attached,
            Err(problem) => return Condition::true_unless("Accepted", Some(problem.clone())),
        };
        let gateway = &self.gateways[parent.gateway];
        if let Some(problem) = &gateway.rejection {
            let message = format!("the Gateway is not accepted: {problem}");
            return Condition::new(
                "Accepted",
                false,
                RouteProblem::new("NoMatchingParent", message),
            );
        }
        let namespaces = [&route.object, &gateway.object].map(object::namespace);
        let is_granted = |(listener, host): &&(usize, String)| {
            self.hosts.is_granted_to_route(namespaces, &gateway.listeners[*listener].host, host)
        };
        let conflict = attached
            .iter()
            .find(|entry| !is_granted(entry))
            .map(|(_, host)| conflict_message(host));
        if attached.iter().any(|entry| is_granted(&entry)) {
            Condition::new(
                "Accepted",
                true,
                RouteProblem::new("Accepted", conflict.unwrap_or_default()),
            )
        } else {
            Condition::true_unless(
                "Accepted",
                conflict.map(|message| RouteProblem::new("HostnameConflict", message)),
            )
        }
    }

    fn ingress_events(&self, ingress: &Ingress) -> Vec<EventRecord> {
        let regarding = regarding(INGRESSES, "Ingress", &ingress.object);
        let lost = ingress
            .hosts
            .iter()
            .filter(|host| !self.hosts.is_granted(&regarding.key.namespace, host));
        let lost = lost.map(|host| RouteProblem::new("HostnameConflict", conflict_message(host)));
        ingress
            .problems
            .iter()
            .take(EVENTS_MAX)
            .chain(self.shadowed_routes.get(&route_name("Ingress", &ingress.object)))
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
        self.ingresses
            .iter()
            .filter_map(|ingress| {
                self.ingress_events(ingress).into_iter().filter_map(classify_event).min()
            })
            .collect()
    }
}

fn explain_missing_address(cluster: &dyn Cluster, gateway: &Gateway) -> RouteProblem {
    const PENDING: &str = "AddressNotAssigned";
    let (Some(dedicated), Some(request)) = (&gateway.dedicated, &gateway.request) else {
        return RouteProblem::new(PENDING, "no node is Ready");
    };
    let subject = format!(
        "the Gateway has its own Service kube-system/{}, which has no address",
        dedicated.key.name
    );
    match dedicated.find_allocation_failure(request, cluster) {
        Some(cause) if !request.list_addresses().is_empty() => {
            RouteProblem::new(UNUSABLE, format!("{subject}: {cause}"))
        }
        Some(cause) => RouteProblem::new(PENDING, format!("{subject}: {cause}")),
        None => RouteProblem::new(
            PENDING,
            format!("{subject} yet; it needs an AddressPool or another load balancer"),
        ),
    }
}

fn is_own_class(class: &Value) -> bool {
    decode_field::<ClassSpec>(class, &["spec"]).is_ok_and(|spec| spec.controller_name == CONTROLLER)
}

fn classify_event(
    event: EventRecord,
) -> Option<(podium_types::ObjectKey, (IngressProblem, String))> {
    let problem = match event.reason.as_str() {
        crate::ingress::IGNORED => return None,
        "HostnameConflict" => IngressProblem::HostConflict,
        "InvalidCertificateRef" => IngressProblem::Certificate,
        crate::class_address::NO_ADDRESS => IngressProblem::Address,
        "BackendNotFound" => IngressProblem::Backend,
        _ => IngressProblem::Unsupported,
    };
    Some((event.regarding.key, (problem, event.message)))
}

/// Returns Podium's entry for a parent or ancestor in a status list, or null.
fn find_own_entry<'a>(entries: &'a [Value], field: &str, reference: &Value) -> &'a Value {
    let entry = entries
        .iter()
        .find(|entry| entry["controllerName"] == CONTROLLER && entry[field] == *reference);
    entry.unwrap_or(&Value::Null)
}

fn format_ingress_address(address: &str) -> Value {
    if is_ip_address(address) { json!({"ip": address}) } else { json!({"hostname": address}) }
}

fn format_gateway_address(address: &str) -> Value {
    let address_type = if is_ip_address(address) { "IPAddress" } else { "Hostname" };
    json!({"type": address_type, "value": address})
}

/// Replaces Podium's entries in a status list. Keeps their order, because otherwise two controllers could reorder the
/// entries forever.
fn replace_own_entries(
    before: &[Value],
    mut own_entries: impl Iterator<Item = Value>,
) -> Vec<Value> {
    let kept = before.iter().filter_map(|entry| match entry["controllerName"] == CONTROLLER {
        true => own_entries.next(),
        false => Some(entry.clone()),
    });
    let mut entries: Vec<Value> = kept.collect();
    entries.extend(own_entries);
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

pub(crate) fn warning(
    regarding: &Regarding,
    RouteProblem { reason, message }: RouteProblem,
) -> EventRecord {
    EventRecord {
        regarding: regarding.clone(),
        severity: Severity::Warning,
        reason: reason.to_owned(),
        message,
        action: "Routing",
        component: "gateway",
    }
}

fn is_ip_address(text: &str) -> bool {
    text.parse::<IpAddr>().is_ok()
}
