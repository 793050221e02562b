//! Diagnosis of Services without working endpoints, caused by unhealthy pods, a wrong selector or a wrong targetPort.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use podium_types::LabelSelector;
use podium_types::kind::resources;
use podium_types::namespace::{DEFAULT, SYSTEM};
use podium_types::object::{self, list_at};
use serde_json::Value;

use crate::namespace::NamespaceView;
use crate::summary::{ObjectSummary, text};
use crate::trouble::{Finding, Severity, Trouble, quote, rank_and_name};
use crate::{LISTED_MAX, Reason, load_balancer, pod, workload};

/// Maximum number of pods diagnosed for a Service without endpoints.
const EXAMINED_PODS_MAX: usize = 16;
/// Maximum number of label suggestions for a selector that matches no pod.
const SUGGESTIONS_MAX: usize = 4;
/// Grace period before a Service without pods is a warning, because a Service and its pods are created together, in any order.
const PODS_GRACE_SECONDS: i64 = 5;
/// Namespace and name of the Services that the nodes serve themselves, without pods.
const BUILT_IN: [(&str, &str); 2] = [(DEFAULT, "kubernetes"), (SYSTEM, "kube-dns")];

/// The labels in a workload's pod template.
pub(crate) struct Template {
    kind: &'static str,
    name: String,
    labels: Value,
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
}

/// Diagnoses the Services in a namespace. Each Service without endpoints costs a scan of the pods, so at most as many are examined as a
/// report can list.
pub(crate) fn all(view: &NamespaceView<'_>) -> Vec<Trouble> {
    let mut walks = 0;
    let services = view.cache.objects(&resources::SERVICES, Some(view.name));
    let diagnosed = services.filter_map(|service| {
        serving(view, &service).map(|it| vec![it]).or_else(|| {
            walks += 1;
            (walks <= LISTED_MAX).then(|| without_endpoints(view, &service))
        })
    });
    diagnosed.take_while(|_| !view.is_spent()).flatten().filter(Trouble::is_wrong).collect()
}

/// Diagnoses the named Service.
pub(crate) fn one(view: &NamespaceView<'_>, name: &str) -> Option<Trouble> {
    let service = view.get(resources::SERVICES, name)?;
    Some(serving(view, &service).unwrap_or_else(|| empty(view, &service)))
}

/// All diagnoses of one Service, the worst first.
pub(crate) fn troubles(view: &NamespaceView<'_>, name: &str) -> Vec<Trouble> {
    let Some(service) = view.get(resources::SERVICES, name) else { return Vec::new() };
    serving(view, &service).map_or_else(|| without_endpoints(view, &service), |it| vec![it])
}

/// Diagnoses a Service without endpoints. A pending or contested LoadBalancer address is reported as well, because endpoints will not
/// fix it.
fn without_endpoints(view: &NamespaceView<'_>, service: &Value) -> Vec<Trouble> {
    let pending = load_balancer::of(view, service).filter(|it| it.reason != Reason::NotAnnounced);
    rank_and_name(pending.into_iter().chain([empty(view, service)]).collect())
}

/// Whether a Service has a ready endpoint.
pub(crate) fn has_endpoint(view: &NamespaceView<'_>, name: &str) -> bool {
    summary(view, name, |it| it.ready.is_some())
}

/// Returns one of a Service's ready pods.
pub(crate) fn find_pod(view: &NamespaceView<'_>, name: &str) -> Option<Value> {
    view.get(resources::PODS, &summary(view, name, |endpoints| endpoints.ready.clone())?)
}

fn check_path(view: &NamespaceView<'_>, service: &Value, pod: &Value) -> Option<Finding> {
    let closed = pod::warnings::check_service(view, object::name(service));
    match (wrong_port(view, service, pod), closed) {
        (Some(undeclared), Some(closed)) => Some(Finding { origin: closed.origin, ..undeclared }),
        (undeclared, closed) => undeclared
            .or(closed)
            .or_else(|| crate::network_policy::check_service(view, service, pod))
            .or_else(|| crate::firewall::check_service(view.cache, service)),
    }
}

/// Diagnoses a Service that has ready endpoints or needs none. Returns `None` otherwise.
fn serving(view: &NamespaceView<'_>, service: &Value) -> Option<Trouble> {
    let name = object::name(service);
    let about = view.about("Service", name);
    if service["spec"]["type"] == "ExternalName" {
        return Some(
            about.fine(&format!("is an alias for {}", text(service, &["spec", "externalName"]))),
        );
    }
    if BUILT_IN.contains(&(view.name, name)) && selector(service).is_none() {
        return Some(about.fine("is built in and needs no pods"));
    }
    let pod = summary(view, name, |it| it.ready.clone())?;
    let pod = view.get(resources::PODS, &pod).filter(|_| selector(service).is_some());
    Some(match pod.and_then(|pod| check_path(view, service, &pod)) {
        Some(finding) => finding.into_trouble(&about, &format!("{about} does not reach its pods")),
        None => {
            load_balancer::of(view, service).unwrap_or_else(|| about.fine("has ready endpoints"))
        }
    })
}

/// Diagnoses a Service without ready endpoints.
fn empty(view: &NamespaceView<'_>, service: &Value) -> Trouble {
    let about = view.about("Service", object::name(service));
    let nowhere = format!("{about} has no ready endpoints");
    let created = object::creation_timestamp(service);
    let Some(selector) = selector(service) else {
        // Patroni, for example, keeps its state in the Endpoints of such a Service.
        if list_at(service, &["spec", "ports"]).is_empty() && service["spec"]["clusterIP"] == "None"
        {
            return about.fine("is headless, and has neither a selector nor ports");
        }
        let because = "it has no selector, and no EndpointSlice with a ready address";
        let finding = Finding::new(
            Reason::NoEndpoints,
            because,
            "Add a selector, or create an EndpointSlice for the Service",
        );
        return finding
            .with(view.cache.severity_after_grace(PODS_GRACE_SECONDS, created))
            .since(created)
            .into_trouble(&about, &nowhere);
    };
    let pods = view.pods().values().flatten().filter(|it| it.is_active() && it.is_in(&selector));
    let pods: Vec<&ObjectSummary<'_>> = pods.collect();
    let follows = |finding: Finding, what: &str| {
        let severity = if finding.severity == Severity::Warning {
            Severity::Critical
        } else {
            finding.severity
        };
        Trouble {
            follows: true,
            affected: pods.len().max(1),
            ..finding.with(severity).into_trouble(&about, what)
        }
    };
    if let Some(ready) = pods.iter().find(|it| it.serves()) {
        let waits =
            || Finding::waiting(Reason::Starting, "its pods are about to be added as endpoints");
        return view
            .parse_within_budget(ready)
            .and_then(|pod| wrong_port(view, service, &pod))
            .unwrap_or_else(waits)
            .into_trouble(&about, &nowhere);
    }
    let worst =
        workload::groups(view, pods.iter().copied().take(EXAMINED_PODS_MAX)).into_iter().next();
    if let Some((([_, activity], finding), _)) = worst {
        return follows(finding, &format!("{nowhere}, because its pods {activity}"));
    }
    match matching_workload(view, &selector) {
        Some(maker) if maker.is_wrong() => follows(maker.into_finding(), &nowhere),
        Some(maker) => {
            about.fine(&format!("has no pods, and {} currently needs none", maker.about))
        }
        None => {
            let severity = view.cache.severity_after_grace(PODS_GRACE_SECONDS, created);
            unmatched(view, &selector).with(severity).since(created).into_trouble(&about, &nowhere)
        }
    }
}

fn selector(service: &Value) -> Option<LabelSelector> {
    let labels = &service["spec"]["selector"];
    labels.as_object().is_some_and(|it| !it.is_empty()).then(|| LabelSelector::from_map(labels))
}

/// Calls a closure with the summary of a Service's EndpointSlices.
fn summary<T>(
    view: &NamespaceView<'_>,
    service: &str,
    ask: impl FnOnce(&EndpointSummary) -> T,
) -> T {
    let all = view.slices.get_or_init(|| {
        let mut all = BTreeMap::<_, Slices<'_>>::new();
        for slice in view.cache.summaries(&resources::ENDPOINT_SLICES, Some(view.name)) {
            let service = slice.metadata.labels.get("kubernetes.io/service-name").copied();
            all.entry(service.unwrap_or_default()).or_default().summaries.push(slice);
        }
        all
    });
    let Some(own) = all.get(service) else { return ask(&EndpointSummary::default()) };
    ask(own.summary.get_or_init(|| {
        let (mut ready, mut ports) = (None, BTreeSet::new());
        for slice in own.summaries.iter().map(ObjectSummary::parse_full) {
            let pod = ready_endpoint(&slice).map(|it| text(it, &["targetRef", "name"]).to_owned());
            ready = ready.or(pod);
            ports.extend(
                list_at(&slice, &["ports"]).iter().map(|it| text(it, &["name"]).to_owned()),
            );
        }
        EndpointSummary { ready, ports }
    }))
}

fn ready_endpoint(slice: &Value) -> Option<&Value> {
    list_at(slice, &["endpoints"]).iter().find(|it| it["conditions"]["ready"] != false)
}

/// Detects a wrong targetPort. Declaring ports is optional, so a numeric port is reported only if every container declares ports and no
/// Service port matches.
fn wrong_port(view: &NamespaceView<'_>, service: &Value, pod: &Value) -> Option<Finding> {
    let declared: Vec<&Value> =
        pod::containers(pod).flat_map(|it| list_at(it, &["ports"])).collect();
    let known =
        declared.iter().flat_map(|it| [it["containerPort"].to_string(), it["name"].to_string()]);
    let known: BTreeSet<String> = known.collect();
    let is_declared = |target: &Value| known.contains(&target.to_string());
    let ports = list_at(service, &["spec", "ports"]);
    // Other pods may declare a port name that this pod lacks.
    let is_led = |port: &Value| {
        summary(view, object::name(service), |it| it.ports.contains(text(port, &["name"])))
    };
    let unnamed = ports
        .iter()
        .find(|it| it["targetPort"].is_string() && !is_declared(&it["targetPort"]) && !is_led(it));
    let all_declare =
        list_at(pod, &["spec", "containers"]).iter().all(|it| !list_at(it, &["ports"]).is_empty());
    let none_fits = all_declare
        && service["spec"]["clusterIP"] != "None"
        && ports.iter().all(|it| it["targetPort"].is_number() && !is_declared(&it["targetPort"]));
    let wrong = unnamed.or(ports.first().filter(|_| none_fits))?;
    let name = |it: &&Value| match it["name"].as_str() {
        Some(name) => format!("{} ({name})", it["containerPort"]),
        None => it["containerPort"].to_string(),
    };
    let has = quote(&declared.iter().map(name).collect::<Vec<_>>().join(", "));
    let has = if has.is_empty() {
        "declare no ports".to_owned()
    } else {
        format!("declare that they listen on {has}")
    };
    let next = format!(
        "Correct targetPort (`kubectl edit service {} -n {}`); if it is right, add it to the container's ports",
        object::name(service),
        view.name
    );
    let because = format!("its targetPort is {}, but the pods {has}", wrong["targetPort"]);
    Some(Finding::new(Reason::WrongTargetPort, because, next))
}

/// Diagnoses the workload whose pod template matches the selector.
fn matching_workload(view: &NamespaceView<'_>, selector: &LabelSelector) -> Option<Trouble> {
    let templates = view.templates.get_or_init(|| {
        let kinds = workload::KINDS
            .into_iter()
            .filter(|(kind, _)| !matches!(*kind, "CronJob" | "ReplicaSet"));
        let of_kind = |(kind, resource)| {
            view.cache.objects(&resource, Some(view.name)).map(move |it| Template {
                kind,
                name: object::name(&it).to_owned(),
                labels: it["spec"]["template"]["metadata"]["labels"].clone(),
            })
        };
        kinds.flat_map(of_kind).collect()
    });
    let template =
        templates.iter().find(|it| selector.matches_labels(|key| it.labels[key].as_str()))?;
    workload::one(view, template.kind, &template.name).into_iter().next()
}

/// Diagnoses a selector that matches no pod. Lists the values that existing pods have for the selector's label keys, to reveal a typo.
fn unmatched(view: &NamespaceView<'_>, selector: &LabelSelector) -> Finding {
    let mut offered = BTreeSet::new();
    for pod in view.pods().values().flatten().filter(|it| it.is_active()) {
        let own = selector.requirements().iter().filter_map(|it| {
            pod.metadata.labels.get(it.key.as_str()).map(|value| format!("{}={value}", it.key))
        });
        offered.extend(Some(own.collect::<Vec<_>>().join(",")).filter(|it| !it.is_empty()));
        if offered.len() == SUGGESTIONS_MAX {
            break;
        }
    }
    let offered = quote(&offered.into_iter().collect::<Vec<_>>().join("; "));
    let offered = if offered.is_empty() { offered } else { format!(" (pods here have {offered})") };
    Finding::new(
        Reason::NoPodMatches,
        format!("no pod has the labels {}{offered}", quote(&selector.to_string())),
        format!(
            "Correct its selector, or the pods' labels: `kubectl get pods -n {} --show-labels`",
            view.name
        ),
    )
}
