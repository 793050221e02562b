//! `podium why`: prints problems with their causes and remedies, as diagnosed by the cluster (`troubles.podium.dev`).

mod failing_dependency;
mod log_errors;
mod report;

use std::path::Path;

use clap::Args;
use podium_client::exit::ExitReason;
use podium_remedy::remedy;
use podium_types::object;
use serde::Serialize;
use serde_json::json;

use super::objects::{Page, Pod, Subject, Trouble, WithJson};
use crate::connect::api::escaped;
use crate::connect::{Api, ClusterArgs};
use crate::output;
use log_errors::LogErrors;

const GROUP: &str = "/apis/podium.dev/v1";
/// The namespace of cluster-wide Troubles.
const SYSTEM: &str = "kube-system";
/// Severities, most severe first.
const SEVERITIES: [&str; 4] = ["Critical", "Warning", "Waiting", "Fine"];
/// The number of log lines shown for one object, and for each of the first problems of a list.
const LOG_LINES_OF_ONE: usize = 15;
const LOG_LINES_IN_LIST: usize = 5;
const LOGS_IN_LIST: usize = 10;
/// The most requests with which an object is searched in other namespaces.
const SEARCH_REQUESTS_MAX: usize = 120;
/// The kinds that are tried for a bare name.
const CANDIDATE_KINDS: [&str; 12] = [
    "deployment",
    "statefulset",
    "daemonset",
    "cronjob",
    "job",
    "pod",
    "service",
    "ingress",
    "gateway",
    "httproute",
    "persistentvolumeclaim",
    "node",
];
/// kubectl's short names, and names that are not a kind plus `s`.
const KIND_ALIASES: [(&str, &str); 21] = [
    ("accesspolicies", "accesspolicy"),
    ("cj", "cronjob"),
    ("claim", "persistentvolumeclaim"),
    ("deploy", "deployment"),
    ("ds", "daemonset"),
    ("gtw", "gateway"),
    ("hpa", "horizontalpodautoscaler"),
    ("ing", "ingress"),
    ("ingress", "ingress"),
    ("ingresses", "ingress"),
    ("netpol", "networkpolicy"),
    ("networkpolicies", "networkpolicy"),
    ("no", "node"),
    ("ns", "namespace"),
    ("po", "pod"),
    ("pvc", "persistentvolumeclaim"),
    ("rc", "replicationcontroller"),
    ("rs", "replicaset"),
    ("sa", "serviceaccount"),
    ("sts", "statefulset"),
    ("svc", "service"),
];
const CLUSTER_PARTS: [&str; 3] = ["voters", "controllers", "pod-network"];
const CLUSTER_SCOPED_KINDS: [&str; 8] = [
    "apiservice",
    "backupplan",
    "cluster",
    "clusterupgrade",
    "machine",
    "mutatingwebhookconfiguration",
    "node",
    "validatingwebhookconfiguration",
];

/// Options of `podium why`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// `KIND/NAME`, `KIND NAME`, `NAME`, `upgrade`, `voters`, `controllers` or `pod-network`. If omitted, all problems are listed.
    #[arg(value_name = "OBJECT", num_args = 0..=2, conflicts_with = "all-namespaces")]
    about: Vec<String>,
    /// Namespace of the object (defaults to the context's). Without an object, list only this namespace's problems.
    #[arg(long, short)]
    namespace: Option<String>,
    #[command(flatten)]
    _all: super::AllNamespaces,
    #[command(flatten)]
    cluster: ClusterArgs,
}

/// A kind in lower case, and a name.
type ObjectRef = (String, String);

/// The structured output for one object.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Diagnosis<'a> {
    #[serde(flatten)]
    trouble: &'a WithJson<Trouble>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    log_errors: Vec<LogErrors>,
}

/// The structured output for a list.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ProblemList {
    troubles: Vec<WithJson<Trouble>>,
    /// The number of problems that the server has left out.
    more: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    log_errors: Vec<LogErrors>,
}

/// Prints the diagnosis. The exit code shows whether there is a problem.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let candidates = list_candidates(&options.about)?;
    let api = options.cluster.api(dir)?;
    let namespace = options.namespace.as_deref();
    api.reuse_connections();
    if candidates.is_empty() {
        return list_problems(&api, namespace);
    }
    let namespace = namespace.unwrap_or(api.namespace());
    let Some(mut trouble) = find_most_severe(&api, namespace, &candidates)? else {
        let about = options.about.join(" ");
        if options.namespace.is_none()
            && let Some((other, subject)) = find_in_other_namespace(&api, &candidates)
        {
            return Err(ExitReason::NotFound.because(remedy!(
                "there is no {about} in namespace {namespace}, but there is one in {other}: run `podium why {kind}/{name} -n {other}`",
                about, namespace, other, kind = subject.kind.to_lowercase(), name = subject.name
            )));
        }
        return Err(ExitReason::NotFound.because(format!(
            "there is no {about} to diagnose in namespace {namespace}; run `podium why` without arguments to list all problems. \
             If it was deleted, `podium trash list` shows whether it can be brought back"
        )));
    };
    report::attach_log(&api, &mut trouble, LOG_LINES_OF_ONE);
    let Subject { kind, name, namespace: subject_namespace } = &trouble.about;
    let mut log_errors = Vec::new();
    if trouble.log.is_none() && !subject_namespace.is_empty() {
        log_errors = log_errors::search(&api, Some(subject_namespace), |pod| {
            log_errors::belongs_to(pod, kind, name)
        });
    }
    log_errors::confirm(&mut trouble, &log_errors);
    if !trouble.acknowledged && (trouble.is_waiting() || trouble.severity == "Fine") {
        let failing = find_failing_dependencies(&api, std::slice::from_ref(&trouble), &log_errors);
        if let Some(mut failing) = failing.into_iter().find(|failing| !failing.acknowledged) {
            failing.view.related = std::mem::take(&mut trouble.view.related);
            failing.view.log = trouble.view.log.take();
            for field in ["related", "log"] {
                if let Some(value) = trouble.json.get(field) {
                    failing.json[field] = value.clone();
                }
            }
            trouble = failing;
        }
    }
    let description = report::describe_one(&trouble, &log_errors);
    output::print_result(&json!(Diagnosis { trouble: &trouble, log_errors }), description)?;
    match trouble.severity.as_str() {
        _ if trouble.acknowledged => Ok(()),
        "Fine" => Ok(()),
        "Waiting" => Err(ExitReason::Late.because("")),
        _ => Err(ExitReason::Trouble.because("")),
    }
}

/// Examines the ready containers that log errors, and the starting ones whose log was read.
fn find_failing_dependencies(
    api: &Api,
    troubles: &[WithJson<Trouble>],
    log_errors: &[LogErrors],
) -> Vec<WithJson<Trouble>> {
    let waiting = troubles.iter().filter(|trouble| trouble.is_waiting());
    let starting = waiting.filter_map(|trouble| {
        let log = trouble.log.as_ref().filter(|log| log.lines.is_some() && !log.previous)?;
        let source = (&*trouble.about.namespace, &*log.pod, &*log.container);
        Some((source, failing_dependency::STARTING_GRACE))
    });
    let ready = log_errors.iter().map(|errors| (errors.source(), failing_dependency::READY_GRACE));
    let containers = starting.chain(ready);
    containers
        .filter_map(|(source, grace)| failing_dependency::examine(api, source, grace))
        .collect()
}

/// Returns the kind and name of each object that the arguments of `podium why` could refer to.
fn list_candidates(arguments: &[String]) -> anyhow::Result<Vec<ObjectRef>> {
    let arguments: Vec<&str> = arguments.iter().flat_map(|argument| argument.split('/')).collect();
    let to_ref = |kind: &str, name: &str| (kind.to_owned(), name.to_owned());
    Ok(match arguments[..] {
        [] => Vec::new(),
        ["upgrade"] => vec![to_ref("clusterupgrade", "cluster")],
        [part] if CLUSTER_PARTS.contains(&part) => vec![to_ref("cluster", part)],
        [name] if !name.is_empty() => {
            CANDIDATE_KINDS.iter().map(|kind| to_ref(kind, name)).collect()
        }
        [kind, name] if !kind.is_empty() && !name.is_empty() => {
            // Accepts `Deployments.apps`. A kind's singular may itself end in `s`.
            let kind = kind.split('.').next().unwrap_or(kind).to_lowercase();
            match (KIND_ALIASES.iter().find(|(alias, _)| *alias == kind), kind.strip_suffix('s')) {
                (Some((_, long)), _) => vec![to_ref(long, name)],
                (None, Some(singular)) => vec![to_ref(singular, name), to_ref(&kind, name)],
                (None, None) => vec![to_ref(&kind, name)],
            }
        }
        _ => {
            return Err(ExitReason::Usage.because("name one object: KIND/NAME, KIND NAME, or NAME"));
        }
    })
}

/// Returns the paths at which an object's diagnosis may be. A Cluster is a part of Podium, or an operator's object.
fn list_paths(namespace: &str, (kind, name): &ObjectRef) -> Vec<String> {
    let namespaces = match &**kind {
        "namespace" => vec![&**name],
        "cluster" if !CLUSTER_PARTS.contains(&&**name) => vec![namespace, SYSTEM],
        kind if CLUSTER_SCOPED_KINDS.contains(&kind) => vec![SYSTEM],
        _ => vec![namespace],
    };
    let trouble = escaped(&format!("{kind}.{name}")).to_string();
    namespaces
        .into_iter()
        .map(|namespace| format!("{GROUP}/namespaces/{}/troubles/{trouble}", escaped(namespace)))
        .collect()
}

/// Returns the most severe diagnosis among the candidates that exist. Permission errors count only if all candidates
/// have one.
fn find_most_severe(
    api: &Api,
    namespace: &str,
    candidates: &[ObjectRef],
) -> anyhow::Result<Option<WithJson<Trouble>>> {
    let mut troubles = Vec::new();
    let mut denied = Vec::new();
    let paths: Vec<String> =
        candidates.iter().flat_map(|candidate| list_paths(namespace, candidate)).collect();
    for path in &paths {
        match api.read_as(path) {
            Ok(trouble) => troubles.push(trouble),
            Err(error) if ExitReason::of(&error) == ExitReason::NotFound => {}
            Err(error) if ExitReason::of(&error) == ExitReason::Denied => denied.push(error),
            Err(error) => return Err(error),
        }
    }
    if denied.len() == paths.len() {
        return Err(denied.swap_remove(0));
    }
    Ok(troubles.into_iter().min_by_key(rank))
}

/// Looks for the object in the first namespaces. A user who may not list them gets no result.
fn find_in_other_namespace(api: &Api, candidates: &[ObjectRef]) -> Option<(String, Subject)> {
    let namespaces = api.find("/api/v1/namespaces?limit=500").ok()??;
    let names = object::list_at(&namespaces, &["items"]).iter().map(object::name);
    names.take(SEARCH_REQUESTS_MAX / candidates.len()).find_map(|name| {
        let trouble = find_most_severe(api, name, candidates).ok()??;
        Some((name.to_owned(), trouble.view.about))
    })
}

fn rank(trouble: &WithJson<Trouble>) -> usize {
    SEVERITIES.iter().position(|severity| trouble.severity == *severity).unwrap_or_default()
}

/// Lists the problems of a namespace, or of all. Falls back to the context's namespace without cluster-wide permission.
fn list_problems(api: &Api, namespace: Option<&str>) -> anyhow::Result<()> {
    let read_namespace = |namespace: &str| {
        api.read_as(&format!("{GROUP}/namespaces/{}/troubles", escaped(namespace)))
    };
    let (page, listed_namespace): (Page<WithJson<Trouble>>, _) = match namespace {
        Some(namespace) => (read_namespace(namespace)?, Some(namespace)),
        None => match api.read_as(&format!("{GROUP}/troubles")) {
            Err(error) if ExitReason::of(&error) == ExitReason::Denied => {
                (read_namespace(api.namespace())?, Some(api.namespace()))
            }
            list => (list?, None),
        },
    };
    let mut troubles = page.items;
    let omitted = page.metadata.remaining_item_count.unwrap_or_default();
    let with_log = troubles.iter_mut().filter(|trouble| trouble.log.is_some());
    for trouble in with_log.take(LOGS_IN_LIST) {
        report::attach_log(api, trouble, LOG_LINES_IN_LIST);
    }
    if let Some(namespace) = listed_namespace
        && troubles.is_empty()
        && api.get(&format!("/api/v1/namespaces/{}", escaped(namespace)))?.status == 404
    {
        return Err(ExitReason::NotFound.because(format!("there is no namespace {namespace}")));
    }
    let is_shown = |pod: &Pod| {
        troubles.iter().flat_map(|trouble| &trouble.log).any(|log| log.pod == pod.metadata.name)
    };
    let mut log_errors = Vec::new();
    if !api.is_stale() {
        log_errors = log_errors::search(api, listed_namespace, |pod| !is_shown(pod));
    }
    for trouble in &mut troubles {
        log_errors::confirm(trouble, &log_errors);
    }
    let failing = find_failing_dependencies(api, &troubles, &log_errors);
    let first_waiting = troubles.iter().take_while(|trouble| !trouble.is_waiting()).count();
    troubles.splice(first_waiting..first_waiting, failing);
    let has_problems = omitted > 0 || troubles.iter().any(|trouble| !trouble.is_waiting());
    let description = report::describe_list(&troubles, omitted, listed_namespace, &log_errors);
    output::print_result(&json!(ProblemList { troubles, more: omitted, log_errors }), description)?;
    if has_problems { Err(ExitReason::Trouble.because("")) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_named_as_for_kubectl() {
        let asked = |line: &str| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let first = list_candidates(&words).ok()?.into_iter().next()?;
            Some(list_paths("shop", &first)[0].replace("/apis/podium.dev/v1/namespaces/", ""))
        };
        for (line, expected) in [
            ("deploy/web", "shop/troubles/deployment.web"),
            ("Deployments.apps web", "shop/troubles/deployment.web"),
            ("ingresses/web", "shop/troubles/ingress.web"),
            ("clusters.example.org/pg", "shop/troubles/cluster.pg"),
            ("voters", "kube-system/troubles/cluster.voters"),
            ("ds logs", "shop/troubles/daemonset.logs"),
            ("nodes/n2", "kube-system/troubles/node.n2"),
            ("ns old", "old/troubles/namespace.old"),
            ("upgrade", "kube-system/troubles/clusterupgrade.cluster"),
            ("pod/a?b", "shop/troubles/pod.a%3Fb"),
        ] {
            assert_eq!(asked(line).as_deref(), Some(expected), "{line}");
        }
        for line in ["pod/", "pod/a b", ""] {
            assert_eq!(asked(line), None, "{line:?}");
        }
    }
}
