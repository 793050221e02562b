//! Diagnosis of Services without working endpoints, caused by unhealthy pods, a wrong selector or a wrong targetPort.

pub(crate) mod ports;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use podium_remedy::remedy;
use podium_types::LabelSelector;
use podium_types::gateway::class::UNUSED_SINCE;
use podium_types::kind::resources;
use podium_types::namespace::{DEFAULT, SYSTEM};
use podium_types::problem::Transport;
use podium_types::{object, ownership};
use podium_views::{EndpointPort, EndpointSlice, PortRef};

use crate::namespace::NamespaceView;
use crate::objects::{Pod, Service, find_template, into_view};
use crate::summary::ObjectSummary;
use crate::trouble::{Finding, ObjectRef, Severity, Trouble, quote, rank_and_name};
use crate::{LISTED_MAX, Reason, custom_owner, load_balancer, pod, workload};

/// Maximum number of pods diagnosed for a Service without endpoints.
const EXAMINED_PODS_MAX: usize = 16;
/// Maximum number of label suggestions for a selector that matches no pod.
const SUGGESTIONS_MAX: usize = 4;
/// Grace period before a Service without pods is a warning, because a Service and its pods are created together, in any
/// order.
const PODS_GRACE_SECONDS: i64 = 5;
/// Time within which the controller lists a ready pod as an endpoint.
const ENDPOINTS_GRACE_SECONDS: i64 = 60;
/// Namespace and name of the Services that the nodes serve themselves, without pods.
const BUILT_IN: [(&str, &str); 2] = [(DEFAULT, "kubernetes"), (SYSTEM, "kube-dns")];

/// The labels in a workload's pod template.
pub(crate) struct Template {
    kind: &'static str,
    name: String,
    labels: BTreeMap<String, String>,
}

/// The EndpointSlices of one Service, parsed once on first use.
#[derive(Default)]
pub(crate) struct Slices<'a> {
    summaries: Vec<ObjectSummary<'a>>,
    summary: OnceCell<EndpointSummary>,
}

/// Summary of a Service's EndpointSlices.
#[derive(Default)]
struct EndpointSummary {
    /// The pod name of the first ready endpoint, or empty if that endpoint is not a pod.
    ready: Option<String>,
    /// The port names in the slices.
    ports: BTreeSet<String>,
    /// The ready endpoints, unless the Service is headless. Those often list unused ports.
    endpoints: Vec<Endpoint>,
}

struct Endpoint {
    pod: String,
    targets: Rc<[Target]>,
}

/// A port of an endpoint.
struct Target {
    /// The name of the Service's port.
    name: String,
    port: u16,
    transport: Option<Transport>,
}

/// Diagnoses the Services in a namespace. Each Service without endpoints costs a scan of the pods, so at most as many
/// are examined as a report can list.
pub(crate) fn diagnose_all(view: &NamespaceView<'_>) -> Vec<Trouble> {
    let mut troubles = Vec::new();
    let mut pod_scans = 0;
    for service in view.cache.objects(&resources::SERVICES, Some(view.name)).map(Service::from) {
        let diagnoses = if let Some(trouble) = diagnose_serving(view, &service) {
            add_hints(view, trouble)
        } else if pod_scans < LISTED_MAX {
            pod_scans += 1;
            list_troubles_without_endpoints(view, &service)
        } else {
            continue;
        };
        if view.is_over_budget() {
            break;
        }
        troubles.extend(diagnoses.into_iter().filter(Trouble::is_problem));
    }
    troubles
}

/// Diagnoses the named Service.
pub(crate) fn diagnose_one(view: &NamespaceView<'_>, name: &str) -> Option<Trouble> {
    let service = view.service(name)?;
    Some(diagnose_serving(view, &service).unwrap_or_else(|| diagnose_empty(view, &service)))
}

/// All diagnoses of one Service, the worst first.
pub(crate) fn list_troubles(view: &NamespaceView<'_>, name: &str) -> Vec<Trouble> {
    let Some(service) = view.service(name) else { return Vec::new() };
    diagnose_serving(view, &service).map_or_else(
        || list_troubles_without_endpoints(view, &service),
        |trouble| add_hints(view, trouble),
    )
}

/// Adds a closed port that may be optional to the diagnosis of a working Service.
fn add_hints(view: &NamespaceView<'_>, main: Trouble) -> Vec<Trouble> {
    let subject = main.subject.clone();
    let report = ports::check(view, &subject.name).filter(|report| report.refusing_pod.is_none());
    let mut closed_ports = report.into_iter().flat_map(|report| report.closed_ports.into_values());
    let optional = closed_ports.find(|finding| finding.severity == Severity::Waiting);
    let summary = format!("{subject} has a closed port, which may be optional");
    let hint = optional.map(|finding| finding.into_hint(&subject, &summary, "closedport"));
    let summary = format!("{subject} may give different answers");
    let split = find_separate_data(view, &subject.name)
        .map(|finding| finding.into_hint(&subject, &summary, "data"));
    [main].into_iter().chain(hint).chain(split).collect()
}

/// Finds two workloads behind one cluster IP that have no claim in common.
fn find_separate_data(view: &NamespaceView<'_>, service: &str) -> Option<Finding> {
    let names: BTreeSet<String> = with_endpoints(view, service, |summary| {
        summary.endpoints.iter().map(|endpoint| endpoint.pod.clone()).collect()
    });
    // The pods of one ReplicaSet or StatefulSet differ only after the last hyphen, and need no search.
    let stems: BTreeSet<&str> =
        names.iter().map(|name| name.rsplit_once('-').map_or(&**name, |(stem, _)| stem)).collect();
    if stems.len() < 2 || view.service(service)?.is_headless() || !view.cache.try_charge_search() {
        return None;
    }
    let pods = view.pods().values().flatten().filter(|pod| names.contains(pod.name()));
    let samples: BTreeMap<_, _> =
        pods.filter_map(|pod| Some((pod.workload()?, pod.name()))).collect();
    let mut samples = samples.into_iter();
    let [(first, first_claims), (second, second_claims)] =
        [samples.next()?, samples.next()?].map(|((kind, name), pod)| {
            let claims =
                view.pod(pod).map(|pod| Vec::from_iter(pod.list_claims().map(String::from)));
            (view.object_ref(kind, name), claims.unwrap_or_default())
        });
    let has_claims = !first_claims.is_empty() || !second_claims.is_empty();
    if !has_claims || first_claims.iter().any(|claim| second_claims.contains(claim)) {
        return None;
    }
    let because = format!(
        "its selector matches {first} and {second}, which keep their data in different places"
    );
    let next =
        "Unless one replicates the other, add a label to the selector that only one of them has";
    Some(Finding::new(Reason::Misconfigured, because, next))
}

/// Reports that connections to one port of a Service are refused. `port_name` is the name of that port.
pub(crate) fn check_port(
    view: &NamespaceView<'_>,
    service: &str,
    port_name: &str,
) -> Option<Finding> {
    let Some(mut report) = ports::check(view, service) else {
        return pod::warnings::check_service(view, service);
    };
    let closed_port = report
        .closed_ports
        .remove(port_name)
        .map(|finding| finding.with_severity(Severity::Critical));
    report.refusing_pod.or(closed_port)
}

/// Lists the workloads of the pods that a Service selects.
pub(crate) fn list_workloads(view: &NamespaceView<'_>, service: &str) -> Vec<ObjectRef> {
    let Some(selector) = view.service(service).and_then(|service| service.selector()) else {
        return Vec::new();
    };
    let pods =
        view.pods().values().flatten().filter(|pod| pod.is_active() && pod.matches(&selector));
    let workloads: BTreeSet<_> =
        pods.map(|pod| pod.workload().unwrap_or(("Pod", pod.name()))).collect();
    workloads.into_iter().map(|(kind, name)| view.object_ref(kind, name)).collect()
}

/// Diagnoses a Service without endpoints. A pending or contested LoadBalancer address is reported as well, because
/// endpoints will not fix it.
fn list_troubles_without_endpoints(view: &NamespaceView<'_>, service: &Service) -> Vec<Trouble> {
    let address_problem = load_balancer::check(view, service)
        .filter(|trouble| trouble.reason != Reason::NotAnnounced);
    rank_and_name(address_problem.into_iter().chain([diagnose_empty(view, service)]).collect())
}

/// Whether a Service has a ready endpoint.
pub(crate) fn has_endpoint(view: &NamespaceView<'_>, name: &str) -> bool {
    with_endpoints(view, name, |endpoints| endpoints.ready.is_some())
}

/// Returns one of a Service's ready pods.
pub(crate) fn find_pod(view: &NamespaceView<'_>, name: &str) -> Option<Pod> {
    view.pod(&with_endpoints(view, name, |endpoints| endpoints.ready.clone())?)
}

fn check_path(view: &NamespaceView<'_>, service: &Service, pod: &Pod) -> Option<Finding> {
    let findings = [
        check_ports(view, service, pod),
        crate::network_policy::check_service(view, service, pod),
        crate::firewall::check_service(view.cache, service),
    ];
    findings.into_iter().flatten().min_by_key(|finding| finding.severity)
}

/// Reports a Service port that does not reach its pods. The pods' listening sockets decide, if the nodes have reported
/// them. Until then, the ports that the pods declare are checked too.
fn check_ports(view: &NamespaceView<'_>, service: &Service, pod: &Pod) -> Option<Finding> {
    let name = service.name();
    let undeclared = check_declared_ports(view, service, pod);
    let closed = match ports::check(view, name) {
        Some(ports::PortReport { refusing_pod, closed_ports }) => {
            let closed_port =
                closed_ports.into_values().find(|finding| finding.severity < Severity::Waiting);
            let Some(closed) = refusing_pod.or(closed_port) else {
                // The sockets show no fault, so a mere suspicion about the declared ports is dropped.
                return undeclared.filter(|finding| finding.severity < Severity::Waiting);
            };
            Some(closed)
        }
        None => pod::warnings::check_service(view, name),
    };
    match (closed, undeclared) {
        (Some(closed), Some(undeclared)) => Some(Finding { reason: undeclared.reason, ..closed }),
        (closed, undeclared) => closed.or(undeclared),
    }
}

/// Diagnoses a Service that has ready endpoints or needs none. Returns `None` otherwise.
fn diagnose_serving(view: &NamespaceView<'_>, service: &Service) -> Option<Trouble> {
    let name = service.name();
    let subject = view.object_ref("Service", name);
    if service.is_external_name() {
        return Some(check_alias(view, &subject, &service.spec.external_name));
    }
    if BUILT_IN.contains(&(view.name, name)) && service.selector().is_none() {
        return Some(subject.report_healthy("is built in and needs no pods"));
    }
    let ready_pod_name = with_endpoints(view, name, |endpoints| endpoints.ready.clone())?;
    let finding = match service.selector() {
        Some(_) => view.pod(&ready_pod_name).and_then(|pod| check_path(view, service, &pod)),
        None => check_port_names(view, service),
    };
    Some(match finding {
        Some(finding) => {
            let effect = if finding.severity == Severity::Waiting { "may not" } else { "does not" };
            let trouble =
                finding.into_trouble(&subject, &format!("{subject} {effect} reach its pods"));
            let address_problem = load_balancer::check(view, service);
            address_problem.filter(|other| other.severity < trouble.severity).unwrap_or(trouble)
        }
        None => load_balancer::check(view, service)
            .unwrap_or_else(|| subject.report_healthy("has ready endpoints")),
    })
}

/// Diagnoses an ExternalName Service. DNS answers with a CNAME, which cannot be an address, but the gateway does
/// connect to one.
fn check_alias(view: &NamespaceView<'_>, subject: &ObjectRef, target: &str) -> Trouble {
    let is_address = target.parse::<std::net::IpAddr>().is_ok();
    let finding = if !is_address {
        crate::host_names::check_alias_target(view, target)
    } else if crate::ingress::list_routes_to(view, &subject.name).is_empty() {
        let because =
            format!("its externalName {target} is an IP address, which DNS treats as a host name");
        let next = "Use a Service without a selector, and an EndpointSlice with that address";
        Some(Finding::new(Reason::Misconfigured, because, next))
    } else {
        None
    };
    match finding {
        Some(finding) => finding.into_trouble(subject, &format!("{subject} does not resolve")),
        None => subject.report_healthy(&format!("is an alias for {target}")),
    }
}

/// A Service without a selector finds its endpoints' ports by name.
fn check_port_names(view: &NamespaceView<'_>, service: &Service) -> Option<Finding> {
    if service.is_headless() {
        return None;
    }
    let slice_ports = with_endpoints(view, service.name(), |endpoints| endpoints.ports.clone());
    let mut names = service.spec.ports.iter().map(|port| port.name.as_str());
    let missing = names.find(|name| !slice_ports.contains(*name))?;
    let because = quote(&format!(
        "its port is named {missing:?}, but those of its endpoints {slice_ports:?}"
    ));
    Some(Finding::new(Reason::WrongTargetPort, because, "Give the port the same name in both"))
}

/// Diagnoses a Service without ready endpoints.
fn diagnose_empty(view: &NamespaceView<'_>, service: &Service) -> Trouble {
    let subject = view.object_ref("Service", service.name());
    let summary = format!("{subject} has no ready endpoints");
    let created = service.creation_timestamp();
    let severity = view.cache.severity_after_grace(PODS_GRACE_SECONDS, created);
    let Some(selector) = service.selector() else {
        if service.metadata.annotation(UNUSED_SINCE).is_some() {
            return subject
                .report_healthy("only remembers the address of a deleted Gateway or class");
        }
        // Patroni, for example, keeps its state in the Endpoints of such a Service.
        if service.spec.ports.is_empty() && service.is_headless() {
            return subject.report_healthy("is headless, and has neither a selector nor ports");
        }
        let because = "it has no selector, and no EndpointSlice with a ready address";
        let next = "Add a selector, or create an EndpointSlice for the Service";
        let finding = Finding::new(Reason::NoEndpoints, because, next);
        return finding.with_severity(severity).since(created).into_trouble(&subject, &summary);
    };
    let pods: Vec<&ObjectSummary<'_>> = view
        .pods()
        .values()
        .flatten()
        .filter(|pod| !pod.has_ended() && pod.matches(&selector))
        .collect();
    if let Some(ready_pod) = pods.iter().find(|pod| pod.is_ready()) {
        let pod: Pod = view.parse_within_budget(ready_pod).unwrap_or_default();
        let finding = check_declared_ports(view, service, &pod)
            .unwrap_or_else(|| explain_unlisted_pod(view, service, &pod));
        return finding.into_trouble(&subject, &summary);
    }
    let groups = workload::group_pod_problems(view, pods.iter().copied().take(EXAMINED_PODS_MAX));
    if let Some(worst) = groups.into_iter().next() {
        let summary = format!("{summary}, because its pods {}", worst.activity.plural);
        return report_outage(worst.finding, &subject, &summary, pods.len());
    }
    // An operator also creates Services for roles that no pod has, such as the standbys of a single instance.
    if let Some(owner) = ownership::find_custom_owner(&service.json)
        && custom_owner::has_ready_pod(view, owner.kind, owner.name)
    {
        let owner = view.object_ref(owner.kind, owner.name);
        return subject
            .report_healthy(&format!("selects none of the pods that {owner} has at present"));
    }
    match diagnose_matching_workload(view, &selector) {
        Some(workload) if workload.is_problem() => {
            report_outage(workload.into_finding(), &subject, &summary, pods.len())
        }
        Some(workload) => subject
            .report_healthy(&format!("has no pods, and {} currently needs none", workload.subject)),
        None => {
            let finding = explain_unmatched_selector(view, &selector);
            finding.with_severity(severity).since(created).into_trouble(&subject, &summary)
        }
    }
}

/// Reports a Service as a consequence of a problem of its pods. What is a warning for them is an outage for it.
fn report_outage(
    mut cause: Finding,
    subject: &ObjectRef,
    summary: &str,
    pod_count: usize,
) -> Trouble {
    if cause.severity == Severity::Warning {
        cause.severity = Severity::Critical;
    }
    Trouble {
        is_side_effect: true,
        affected: pod_count.max(1),
        ..cause.into_trouble(subject, summary)
    }
}

/// Explains a ready pod that no EndpointSlice lists. The controller has some time after the last change of either.
fn explain_unlisted_pod(view: &NamespaceView<'_>, service: &Service, ready_pod: &Pod) -> Finding {
    let last_write = service.managed_fields().iter().filter_map(|entry| entry.time.get()).max();
    let since = last_write.max(service.creation_timestamp()).max(ready_pod.find_ready_time());
    if view.cache.is_within(ENDPOINTS_GRACE_SECONDS, since) {
        return Finding::waiting(Reason::Starting, "its pods are about to be added as endpoints");
    }
    let next = "Check for a quota, policy or webhook that rejects EndpointSlices, and run `podium why controllers`";
    Finding::new(Reason::NoEndpoints, "its pods are ready, but no EndpointSlice lists them", next)
        .since(since)
}

/// Calls `read` with the summary of a Service's EndpointSlices, which is computed on first use.
fn with_endpoints<T>(
    view: &NamespaceView<'_>,
    service: &str,
    read: impl FnOnce(&EndpointSummary) -> T,
) -> T {
    let by_service = view.slices.get_or_init(|| index_slices(view));
    let Some(slices) = by_service.get(service) else { return read(&EndpointSummary::default()) };
    read(slices.summary.get_or_init(|| {
        let mut summary = EndpointSummary::default();
        for slice in &slices.summaries {
            summary.add_slice(slice);
        }
        summary
    }))
}

/// Groups a namespace's EndpointSlices by the name of their Service.
fn index_slices<'a>(view: &NamespaceView<'a>) -> BTreeMap<&'a str, Slices<'a>> {
    let mut by_service = BTreeMap::<_, Slices<'_>>::new();
    for slice in view.cache.summaries(&resources::ENDPOINT_SLICES, Some(view.name)) {
        let service = slice.metadata.labels.get("kubernetes.io/service-name").copied();
        by_service.entry(service.unwrap_or_default()).or_default().summaries.push(slice);
    }
    by_service
}

impl EndpointSummary {
    fn add_slice(&mut self, slice: &ObjectSummary<'_>) {
        let EndpointSlice { ports, endpoints } = into_view(slice.parse_full());
        self.ports.extend(ports.iter().map(|port| port.name.clone()));
        let ready = endpoints.into_iter().filter(podium_views::Endpoint::is_ready);
        let mut pods = ready.map(|endpoint| endpoint.target_ref.name).peekable();
        if self.ready.is_none() {
            self.ready = pods.peek().cloned();
        }
        if !slice.metadata.labels.contains_key("service.kubernetes.io/headless") {
            let targets: Rc<[Target]> = ports.into_iter().filter_map(read_target).collect();
            self.endpoints.extend(pods.map(|pod| Endpoint { pod, targets: targets.clone() }));
        }
    }
}

fn read_target(port: EndpointPort) -> Option<Target> {
    Some(Target {
        port: port.number()?,
        name: port.name,
        transport: Transport::parse(&port.protocol),
    })
}

/// Compares targetPort with the declared ports. Declaring them is optional, so a number is only a suspicion, and only
/// if every container declares ports and no Service port matches.
fn check_declared_ports(view: &NamespaceView<'_>, service: &Service, pod: &Pod) -> Option<Finding> {
    let ports = &service.spec.ports;
    let unresolved_name = ports.iter().find(|port| {
        matches!(port.target_port, PortRef::Name(_))
            && !is_declared(pod, &port.target_port)
            // Other pods may declare a port name that this pod lacks.
            && !with_endpoints(view, service.name(), |endpoints| endpoints.ports.contains(&port.name))
    });
    let no_number_matches = !service.is_headless()
        && pod.spec.containers.iter().all(|container| !container.ports.is_empty())
        && ports.iter().all(|port| {
            matches!(port.target_port, PortRef::Number(_)) && !is_declared(pod, &port.target_port)
        });
    let (wrong_port, severity) = match unresolved_name {
        Some(port) => (port, Severity::Warning),
        None if no_number_matches => (ports.first()?, Severity::Waiting),
        None => return None,
    };
    let next = remedy!(
        "Correct targetPort (`kubectl edit service {name} -n {namespace}`); if it is right, add it to the container's ports",
        name = service.name(),
        namespace = view.name
    );
    let because = format!(
        "its targetPort is {}, but the pods {}",
        wrong_port.target_port,
        describe_declared_ports(pod)
    );
    Some(Finding::new(Reason::WrongTargetPort, because, next).with_severity(severity))
}

fn is_declared(pod: &Pod, target: &PortRef) -> bool {
    pod.spec.declared_ports().any(|port| match target {
        PortRef::Number(number) => port.container_port == *number,
        PortRef::Name(name) => port.name.as_ref() == Some(name),
        PortRef::Unset => false,
    })
}

/// Returns a verb phrase whose subject is the pods.
fn describe_declared_ports(pod: &Pod) -> String {
    let ports = pod.spec.declared_ports().map(|port| match &port.name {
        Some(name) => format!("{} ({name})", port.container_port),
        None => port.container_port.to_string(),
    });
    let ports: Vec<String> = ports.collect();
    if ports.is_empty() {
        return "declare no ports".to_owned();
    }
    format!("declare that they listen on {}", quote(&ports.join(", ")))
}

/// Diagnoses the workload whose pod template matches the selector.
fn diagnose_matching_workload(
    view: &NamespaceView<'_>,
    selector: &LabelSelector,
) -> Option<Trouble> {
    let templates = view.templates.get_or_init(|| list_templates(view));
    let template = templates.iter().find(|template| {
        selector.matches_labels(|key| template.labels.get(key).map(String::as_str))
    })?;
    workload::diagnose_one(view, template.kind, &template.name).into_iter().next()
}

/// Lists the pod labels of a namespace's workloads, except CronJobs and ReplicaSets.
fn list_templates(view: &NamespaceView<'_>) -> Vec<Template> {
    let mut templates = Vec::new();
    for (kind, resource) in workload::KINDS {
        if matches!(kind, "CronJob" | "ReplicaSet") {
            continue;
        }
        for workload in view.cache.objects(&resource, Some(view.name)) {
            let labels = object::labels(find_template(&workload));
            let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
            templates.push(Template { kind, name: object::name(&workload).to_owned(), labels });
        }
    }
    templates
}

/// Diagnoses a selector that matches no pod. Lists the values that existing pods have for the selector's label keys, to
/// reveal a typo.
fn explain_unmatched_selector(view: &NamespaceView<'_>, selector: &LabelSelector) -> Finding {
    let mut suggestions = BTreeSet::new();
    for pod in view.pods().values().flatten().filter(|pod| pod.is_active()) {
        let keys = selector.requirements().iter().map(|requirement| requirement.key.as_str());
        let labels: Vec<String> = keys
            .filter_map(|key| Some(format!("{key}={}", pod.metadata.labels.get(key)?)))
            .collect();
        if !labels.is_empty() {
            suggestions.insert(labels.join(","));
        }
        if suggestions.len() == SUGGESTIONS_MAX {
            break;
        }
    }
    let mut because = format!("no pod has the labels {}", quote(&selector.to_string()));
    if !suggestions.is_empty() {
        because += &format!(" (pods here have {})", quote(&Vec::from_iter(suggestions).join("; ")));
    }
    let next = remedy!(
        "Correct its selector, or the pods' labels: `kubectl get pods -n {namespace} --show-labels`",
        namespace = view.name
    );
    Finding::new(Reason::NoPodMatches, because, next)
}
