//! Diagnosis of Ingresses, Gateways, Gateway API routes and their AccessPolicies.
//!
//! Gateways and routes report problems in their conditions. An Ingress has none, so its class, Secrets and backends are
//! checked here.

mod duplicates;
mod responses;

use std::collections::BTreeSet;

use podium_remedy::remedy;
use podium_types::GroupResource;
use podium_types::gateway::{
    self, GATEWAYS, GRPC_ROUTES, HTTP_ROUTES, TCP_ROUTES, TLS_ROUTES, UDP_ROUTES,
};
use podium_types::kind::resources::{ACCESS_POLICIES, INGRESS_CLASSES, INGRESSES, SECRETS};
use podium_types::kinds::networking::{ingress, ingress_class};
use podium_types::problem::IngressProblem;
use podium_views::gateway::ListenerSpec;
use podium_views::{Conditions, IngressService, IngressTls, Object, PathType, PortRef, Secret};
use serde_json::Value;

use crate::namespace::NamespaceView;
use crate::objects::{IngressClass, RoutingObject, into_view};
use crate::trouble::{Finding, ObjectRef, Severity, Trouble, quote, quote_condition};
use crate::{LISTED_MAX, Reason, service};
use crate::{certificate, network_policy};

/// Time after an object's creation before its problems count as warnings, because related objects are applied together,
/// in any order.
const GRACE_SECONDS: i64 = 5;

type Check = fn(&NamespaceView<'_>, &RoutingObject) -> Option<Finding>;
type Kind = (&'static str, GroupResource, Check);

static KINDS: [Kind; 8] = [
    ("AccessPolicy", ACCESS_POLICIES, check_policy),
    ("Ingress", INGRESSES, check_ingress),
    ("Gateway", GATEWAYS, check_gateway),
    ("HTTPRoute", HTTP_ROUTES, check_route),
    ("GRPCRoute", GRPC_ROUTES, check_route),
    ("TLSRoute", TLS_ROUTES, check_route),
    ("TCPRoute", TCP_ROUTES, check_route),
    ("UDPRoute", UDP_ROUTES, check_route),
];

/// Returns the problems of all Ingresses, Gateways and routes in a namespace.
pub(crate) fn diagnose_all(view: &NamespaceView<'_>) -> Vec<Trouble> {
    let diagnosed = KINDS.iter().flat_map(|(kind, resource, check)| {
        let objects = view.cache.objects(resource, Some(view.name));
        objects.flat_map(move |object| diagnose(view, kind, *check, &object.into()))
    });
    diagnosed
        .take_while(|_| !view.is_over_budget())
        .filter(Trouble::is_problem)
        .take(LISTED_MAX)
        .collect()
}

/// Diagnoses one object. `kind` is in lower case.
pub(crate) fn diagnose_one(view: &NamespaceView<'_>, kind: &str, name: &str) -> Vec<Trouble> {
    let Some((kind, resource, check)) =
        KINDS.iter().find(|(listed, ..)| listed.eq_ignore_ascii_case(kind))
    else {
        return Vec::new();
    };
    let Some(object) = view.get(resource.clone(), name) else { return Vec::new() };
    diagnose(view, kind, *check, &object.into())
}

fn list_kinds() -> impl Iterator<Item = (&'static str, GroupResource)> {
    KINDS.iter().map(|(kind, resource, _)| (*kind, resource.clone()))
}

/// Lists the Ingresses and routes that send to a Service.
pub(crate) fn list_routes_to(view: &NamespaceView<'_>, service: &str) -> Vec<ObjectRef> {
    let mut routes = Vec::new();
    for (kind, resource) in list_kinds() {
        for route in view.cache.objects(&resource, Some(view.name)).map(RoutingObject::from) {
            if list_backends(view, &route).iter().any(|backend| backend.service == service) {
                routes.push(view.object_ref(kind, route.name()));
            }
        }
    }
    routes
}

/// Lists the names of the Services to which an Ingress or route sends.
pub(crate) fn list_backends_of(view: &NamespaceView<'_>, route: &ObjectRef) -> BTreeSet<String> {
    let kind = list_kinds().find(|(kind, _)| *kind == route.kind);
    let route = kind.and_then(|(_, resource)| view.get(resource, &route.name)).unwrap_or_default();
    list_backends(view, &route.into()).into_iter().map(|backend| backend.service).collect()
}

/// A port of a Service in the route's namespace. The user may not be allowed to see other namespaces.
struct Backend {
    service: String,
    port: PortRef,
    /// The gateway also accepts the port's `targetPort` from an Ingress.
    may_name_target: bool,
}

/// Lists the Service ports in this namespace to which an Ingress or route sends traffic.
fn list_backends(view: &NamespaceView<'_>, route: &RoutingObject) -> Vec<Backend> {
    let mut backends = Vec::new();
    let ingress_backends = route.ingress_paths().map(|path| &path.backend);
    let ingress_backends = ingress_backends.chain(&route.spec.ingress.default_backend);
    for IngressService { name, port } in ingress_backends.flat_map(|backend| &backend.service) {
        let port = if port.name.is_empty() {
            to_port_ref(port.number)
        } else {
            PortRef::Name(port.name.clone())
        };
        backends.push(Backend { service: name.clone(), port, may_name_target: true });
    }
    for reference in route.spec.route_rules.iter().flat_map(|rule| &rule.backend_refs) {
        if let Some(key) = gateway::target(&reference.target, "Service", view.name)
            && key.namespace == view.name
            && reference.weight != Some(0)
        {
            let port = to_port_ref(reference.port);
            backends.push(Backend { service: key.name, port, may_name_target: false });
        }
    }
    backends
}

fn to_port_ref(number: Option<i32>) -> PortRef {
    number.and_then(|number| u16::try_from(number).ok()).map_or(PortRef::Unset, PortRef::Number)
}

/// Returns the most severe problem of a route's backends. It is critical only if no backend works.
fn check_backends(view: &NamespaceView<'_>, route: &RoutingObject) -> Option<Finding> {
    let backends = list_backends(view, route);
    let findings: Vec<Finding> =
        backends.iter().filter_map(|backend| check_backend(view, backend)).collect();
    let is_down = findings.len() == backends.len()
        && findings.iter().all(|finding| finding.severity < Severity::Waiting);
    let worst = findings.into_iter().min_by_key(|finding| finding.severity)?;
    let severity = if is_down { Severity::Critical } else { worst.severity.max(Severity::Warning) };
    Some(worst.with_severity(severity))
}

/// Diagnoses an object by the `check` of its kind, and by the errors that the gateways have returned for it.
fn diagnose(
    view: &NamespaceView<'_>,
    kind: &str,
    check: Check,
    object: &RoutingObject,
) -> Vec<Trouble> {
    let subject = view.object_ref(kind, object.name());
    let healthy = subject.report_healthy(&remedy!(
        "has no known problem; `kubectl describe {kind} {name} -n {namespace}` shows its Events",
        kind = kind.to_lowercase(),
        name = object.name(),
        namespace = view.name
    ));
    // The responses confirm a known cause, and are the only sign of the others.
    let finding = match (check(view, object), responses::check(view, object)) {
        // A cause that breaks traffic takes on the more severe of the two levels.
        (Some(cause), Some(response_errors))
            if cause.severity < Severity::Waiting && !is_about_certificate(&cause) =>
        {
            Finding { severity: cause.severity.min(response_errors.severity), ..cause }
        }
        (Some(cause), Some(response_errors))
            if cause.reason == Reason::Starting || cause.severity <= response_errors.severity =>
        {
            cause
        }
        // Errors that are old or may be intended are only a hint.
        (None, Some(response_errors)) if response_errors.severity == Severity::Waiting => {
            return vec![
                healthy,
                response_errors.into_hint(
                    &subject,
                    &format!("{subject} may not work"),
                    "responses",
                ),
            ];
        }
        (_, Some(finding)) | (Some(finding), None) => finding,
        (None, None) => return vec![healthy],
    };
    let is_new = view.cache.is_within(GRACE_SECONDS, object.creation_timestamp());
    let finding = if is_new { finding.with_severity(Severity::Waiting) } else { finding };
    let effect = if is_about_certificate(&finding) {
        "needs a new certificate"
    } else if kind == "AccessPolicy" {
        "does not work as it is written"
    } else {
        "cannot serve all its traffic"
    };
    // Listed after the workload or Service that may be the cause.
    vec![Trouble {
        is_side_effect: true,
        ..finding.into_trouble(&subject, &format!("{subject} {effect}"))
    }]
}

fn is_about_certificate(finding: &Finding) -> bool {
    matches!(finding.reason, Reason::CertificateExpiring | Reason::CertificateFailed)
}

/// Returns the most severe problem of an Ingress's class, certificates, backends and paths.
fn check_ingress(view: &NamespaceView<'_>, ingress: &RoutingObject) -> Option<Finding> {
    let class_name = ingress::class_of(&ingress.json);
    let Some(class) = find_ingress_class(view, class_name) else {
        return explain_missing_class(ingress, class_name);
    };
    // Other controllers may give references a meaning of their own.
    if class.spec.controller != gateway::CONTROLLER {
        return None;
    }
    let secrets = ingress.spec.ingress.tls.iter().filter_map(IngressTls::find_secret);
    let mut secrets = secrets.filter(|name| !name.is_empty());
    let finding = certificate::check_order(view, &ingress.json)
        .or_else(|| secrets.clone().find_map(|name| check_secret(view, name)))
        .or_else(|| check_backends(view, ingress))
        .or_else(|| check_paths(ingress))
        .or_else(|| duplicates::check(view, ingress));
    let expiry = secrets.find_map(|name| certificate::check_secret(view, name));
    let bad_certificate =
        check_tls_hosts(view, ingress).into_iter().chain(expiry).min_by_key(Finding::rank);
    let refusal = explain_gateway_refusal(view, ingress);
    // A missing endpoint is listed for its Service too, and must not hide what the gateway refuses.
    let finding = match (finding, &refusal) {
        (Some(finding), Some(refusal)) if finding.reason == Reason::NoEndpoints => {
            Some(refusal.clone().with_severity(finding.severity.min(refusal.severity)))
        }
        (finding, _) => finding,
    };
    [finding, refusal, bad_certificate, crate::firewall::check_ingress(view.cache, ingress)]
        .into_iter()
        .flatten()
        .min_by_key(|finding| finding.severity)
}

/// Returns the named IngressClass, or without a name the default one.
fn find_ingress_class(view: &NamespaceView<'_>, name: Option<&str>) -> Option<IngressClass> {
    let class = match name {
        Some(name) => view.get_cluster_scoped(INGRESS_CLASSES, name),
        None => {
            let classes: Vec<Value> = view.cache.objects(&INGRESS_CLASSES, None).collect();
            ingress_class::find_default(&classes).cloned()
        }
    };
    class.map(IngressClass::from)
}

/// Reports an Ingress without an IngressClass object, unless another controller serves it all the same.
fn explain_missing_class(ingress: &RoutingObject, class_name: Option<&str>) -> Option<Finding> {
    // An address that Podium's gateway wrote is left over from an earlier class.
    let is_address_stale = ingress
        .managed_fields()
        .iter()
        .any(|entry| entry.subresource == "status" && entry.manager == "kube-controller-manager");
    if !ingress.status.load_balancer.ingress.is_empty() && !is_address_stale {
        return None;
    }
    let because = match class_name {
        Some(name) => format!("IngressClass {} does not exist", quote(name)),
        None => "it has no class, and there is no default IngressClass".to_owned(),
    };
    let next = "Set spec.ingressClassName to one of `kubectl get ingressclasses`";
    Some(Finding::new(Reason::ClassMissing, because, next))
}

/// Finds paths and rewrites that other controllers, or older versions of ingress-nginx, read differently.
fn check_paths(ingress: &RoutingObject) -> Option<Finding> {
    let mut paths = ingress.ingress_paths();
    if let Some(target) = ingress.metadata.annotation("nginx.ingress.kubernetes.io/rewrite-target")
    {
        if target.contains('$') || paths.all(|path| path.has_type(PathType::Exact)) {
            return None;
        }
        let because = format!(
            "rewrite-target replaces the whole path of every request with {}",
            quote(target)
        );
        let next =
            "To keep the rest of the path, capture it in a group, and add `$1` to the target";
        return Some(
            Finding::new(Reason::Misconfigured, because, next).with_severity(Severity::Waiting),
        );
    }
    if ingress.metadata.annotation("nginx.ingress.kubernetes.io/use-regex").is_some() {
        return None;
    }
    let path = paths.map(|path| &path.path).find(|path| path.contains('*'))?;
    let because =
        format!("`*` in its path {} is not a wildcard, so other paths get status 404", quote(path));
    let next = "Remove the `*` and use pathType: Prefix, or set the annotation use-regex";
    Some(Finding::new(Reason::Misconfigured, because, next))
}

/// Reports a host under `spec.tls` for which the certificate in its Secret is not valid.
fn check_tls_hosts(view: &NamespaceView<'_>, ingress: &RoutingObject) -> Option<Finding> {
    ingress.spec.ingress.tls.iter().find_map(|entry| {
        let secret = entry.find_secret()?;
        // Rules may use only some hosts of a wildcard, for which the certificate is valid.
        let mut hosts = entry.hosts.iter().filter(|host| !host.starts_with('*'));
        hosts.find_map(|host| certificate::check_host(view, &[secret], host))
    })
}

/// Reports the problem that the gateway's route compiler has found in an Ingress.
fn explain_gateway_refusal(view: &NamespaceView<'_>, ingress: &RoutingObject) -> Option<Finding> {
    let (problem, message) = view.cache.context.state.ingress_problem(view.name, ingress.name())?;
    let (reason, next) = match problem {
        IngressProblem::HostConflict => (
            Reason::HostConflict,
            "Use another host, or ask its owner for the annotation gateway.podium.dev/shared-with",
        ),
        IngressProblem::Unsupported => (
            Reason::NotAccepted,
            "Correct it, or use an HTTPRoute or another Ingress controller; remove it only if it protects nothing",
        ),
        IngressProblem::Certificate => {
            let next = remedy!(
                "Delete the Secret, and create it again with `kubectl create secret tls NAME -n {namespace} --cert=CERTIFICATE_FILE --key=KEY_FILE`",
                namespace = view.name
            );
            return Some(Finding::new(Reason::CertificateInvalid, quote(message), next));
        }
        IngressProblem::Address => (
            Reason::NoAddress,
            "Create an AddressPool, or change the annotations of the IngressClass",
        ),
        IngressProblem::Backend => {
            (Reason::BackendMissing, "Use a TCP port of a Service that selects pods")
        }
    };
    Some(Finding::new(reason, quote(message), next))
}

fn check_secret(view: &NamespaceView<'_>, name: &str) -> Option<Finding> {
    let problem = match view.get(SECRETS, name).map(into_view::<Secret>) {
        None => "does not exist",
        Some(secret) if secret.r#type != gateway::SECRET_TYPE => "is not of type kubernetes.io/tls",
        Some(_) => return None,
    };
    let next = remedy!(
        "Create it with `kubectl create secret tls {name} -n {namespace} --cert=CERTIFICATE_FILE --key=KEY_FILE`, or check its certificate issuer",
        name,
        namespace = view.name
    );
    Some(Finding::new(Reason::ConfigMissing, format!("TLS Secret {} {problem}", quote(name)), next))
}

/// Checks that a backend Service exists, has the port (a number or a name) and has a ready endpoint.
fn check_backend(view: &NamespaceView<'_>, backend: &Backend) -> Option<Finding> {
    let Backend { service: name, port, may_name_target } = backend;
    let Some(service) = view.service(name) else {
        let because = format!("Service {} does not exist", quote(name));
        return Some(Finding::new(
            Reason::BackendMissing,
            because,
            "Create it, or correct the backend",
        ));
    };
    if service.is_external_name() {
        return None;
    }
    let mut service_port = service.find_port(port);
    if service_port.is_none() && *may_name_target {
        service_port = service.spec.ports.iter().find(|listed| listed.target_port == *port);
    }
    let Some(service_port) = service_port else {
        let because = format!("Service {name} has no port {port}");
        let next = "Use a `port` of the Service, not its `targetPort`";
        return Some(Finding::new(Reason::BackendMissing, because, next));
    };
    if !service::has_endpoint(view, name) {
        return Some(explain_no_endpoints(view, name));
    }
    service::check_port(view, name, &service_port.name)
        .or_else(|| network_policy::check_gateway(view, &service, service_port.port))
}

/// Explains why a backend Service has no ready endpoints, as far as this run's scan limit allows.
fn explain_no_endpoints(view: &NamespaceView<'_>, name: &str) -> Finding {
    let because = format!("Service {name} has no ready endpoints");
    let diagnosis =
        if view.cache.try_charge_search() { service::diagnose_one(view, name) } else { None };
    match diagnosis {
        Some(cause) if cause.is_problem() => cause.into_finding(),
        // Scaled to zero, for example.
        Some(_) => {
            let next = "Scale its workload up, or send the traffic to another Service";
            Finding::new(Reason::NoEndpoints, because, next).with_severity(Severity::Waiting)
        }
        None => Finding::new(
            Reason::NoEndpoints,
            because,
            remedy!("Run `podium why svc/{name} -n {namespace}`", name, namespace = view.name),
        ),
    }
}

/// Returns the first problem of a Gateway's class, conditions and certificates.
fn check_gateway(view: &NamespaceView<'_>, gateway: &RoutingObject) -> Option<Finding> {
    let Object { spec, status, .. } = &gateway.view;
    if view.get_cluster_scoped(gateway::GATEWAY_CLASSES, &spec.gateway_class_name).is_none() {
        let because = format!("GatewayClass {} does not exist", quote(&spec.gateway_class_name));
        let next = "Set spec.gatewayClassName to one of `kubectl get gatewayclasses`";
        return Some(Finding::new(Reason::ClassMissing, because, next));
    }
    let listener_conditions = status.listeners.iter().map(|listener| &listener.conditions);
    let references = spec.listeners.iter().flat_map(ListenerSpec::certificate_refs);
    let mut secrets = references
        .filter_map(|reference| gateway::target(reference, "Secret", view.name))
        .filter(|key| key.namespace == view.name);
    certificate::check_order(view, &gateway.json)
        .or_else(|| listener_conditions.chain([&status.conditions]).find_map(check_conditions))
        .or_else(|| secrets.find_map(|key| certificate::check_secret(view, &key.name)))
        .or_else(|| spec.listeners.iter().find_map(|listener| check_listener_host(view, listener)))
}

/// Reports a listener whose certificates are not valid for its host. Secrets in other namespaces are not read.
fn check_listener_host(view: &NamespaceView<'_>, listener: &ListenerSpec) -> Option<Finding> {
    let host =
        Some(&listener.hostname).filter(|host| !host.is_empty() && !host.starts_with('*'))?;
    let mut secrets = Vec::new();
    for reference in listener.certificate_refs() {
        let key = gateway::target(reference, "Secret", view.name)?;
        if key.namespace != view.name {
            return None;
        }
        secrets.push(key.name);
    }
    let names: Vec<&str> = secrets.iter().map(String::as_str).collect();
    certificate::check_host(view, &names, host)
}

fn check_policy(_: &NamespaceView<'_>, policy: &RoutingObject) -> Option<Finding> {
    check_conditions(&policy.status.conditions)
}

fn check_route(view: &NamespaceView<'_>, route: &RoutingObject) -> Option<Finding> {
    let parents = &route.status.parents;
    if parents.is_empty() {
        let next = "Check spec.parentRefs against `kubectl get gateways -A`";
        return Some(Finding::new(Reason::NotAccepted, "no Gateway has accepted it", next));
    }
    let rejection = parents.iter().find_map(|parent| check_conditions(&parent.conditions));
    rejection.or_else(|| check_weights(route)).or_else(|| check_backends(view, route))
}

fn check_weights(route: &RoutingObject) -> Option<Finding> {
    let index = route.spec.route_rules.iter().position(|rule| {
        let mut backends = rule.backend_refs.iter();
        !rule.backend_refs.is_empty() && backends.all(|backend| backend.weight == Some(0))
    })?;
    let because = format!("all backends of spec.rules[{index}] have weight 0");
    Some(Finding::new(Reason::BackendMissing, because, "Give one backend a positive weight"))
}

/// Reports the first standard condition of the Gateway API that is present and not true.
fn check_conditions(conditions: &Conditions) -> Option<Finding> {
    ["Accepted", "ResolvedRefs", "Programmed"].into_iter().find_map(|kind| {
        let failed =
            conditions.iter().find(|condition| condition.r#type == kind && !condition.is_true())?;
        let reason = quote(&failed.reason);
        let because =
            format!("condition {kind} is not met ({reason}): {}", quote_condition(&failed.message));
        let next = "Correct the object or what it refers to; its status has all conditions";
        Some(Finding::new(Reason::NotAccepted, because, next))
    })
}
