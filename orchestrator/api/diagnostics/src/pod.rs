//! Diagnosis of pods in lifecycle order: scheduling, volumes, images, containers, probes and termination.

mod container;
mod image;
mod probes;
mod restarts;
mod scheduling;
pub(crate) mod warnings;

use std::sync::LazyLock;

use jiff::Timestamp;
use podium_remedy::{Remedy, remedy};
use podium_types::config_reference::ConfigKind;
use podium_types::kind::resources;
use podium_types::object;
use podium_types::ownership;
use podium_types::problem::{MissingConfig, PodFailure};
use podium_views::{Container, ContainerStatus};

use crate::namespace::{self, DELETION_GRACE_SECONDS, NamespaceView, REPEATED_WITHIN_SECONDS};
use crate::objects::{Node, Pod};
use crate::trouble::{Finding, LogSource, Severity, Trouble, quote, shell_safe};
use crate::{Reason, config, pvc};

pub(crate) use scheduling::{NodeLabelsAndTaints, check_placement};

/// Time after which a pod that is still starting, with no reported cause, gets a warning. Even large images are pulled
/// in less time.
const STARTS_WITHIN_SECONDS: i64 = 300;
/// The time that an init container may run, as for the migration of a database.
const INITIALIZES_WITHIN_SECONDS: i64 = 900;

/// The remedy for a volume that is attached to another node.
pub(crate) const RELEASE: &str = "Stop the pods that use the volume on that node; if the machine is definitely \
    powered off, taint it with \
 node.kubernetes.io/out-of-service=nodeshutdown:NoExecute";

/// The remedy for a pod whose node cannot confirm its termination.
const OUT_OF_SERVICE: &str = "if the machine is definitely powered off, taint it with \
 node.kubernetes.io/out-of-service=nodeshutdown:NoExecute to release its pods and volumes";

/// A verb phrase for a pod's state, in singular and plural.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PodActivity {
    pub(crate) singular: &'static str,
    pub(crate) plural: &'static str,
}

const UNSCHEDULED: PodActivity =
    PodActivity { singular: "is not scheduled", plural: "are not scheduled" };
const UNSTARTED: PodActivity = PodActivity { singular: "does not start", plural: "do not start" };
pub(crate) const STARTING: PodActivity =
    PodActivity { singular: "is not ready yet", plural: "are not ready yet" };
const UNREADY: PodActivity = PodActivity { singular: "is not ready", plural: "are not ready" };
const CRASHING: PodActivity = PodActivity { singular: "crashes", plural: "crash" };
pub(crate) const FAILED: PodActivity =
    PodActivity { singular: "has failed", plural: "have failed" };
const TERMINATING: PodActivity =
    PodActivity { singular: "is still terminating", plural: "are still terminating" };

/// A pod's problem: its state and the cause.
pub(crate) type PodProblem = (PodActivity, Finding);

/// The pod being diagnosed, with the view of its namespace.
#[derive(Clone, Copy)]
struct PodView<'p, 'a> {
    view: &'p NamespaceView<'a>,
    object: &'p Pod,
}

/// Diagnoses the named pod.
pub(crate) fn diagnose_one(view: &NamespaceView<'_>, name: &str) -> Option<Trouble> {
    view.pod(name).map(|pod| diagnose(view, &pod))
}

/// Diagnoses a pod.
pub(crate) fn diagnose(view: &NamespaceView<'_>, pod: &Pod) -> Trouble {
    let subject = view.object_ref("Pod", pod.name());
    match examine(view, pod) {
        Some((activity, finding)) => {
            finding.into_trouble(&subject, &format!("{subject} {}", activity.singular))
        }
        None if pod.status.phase == "Succeeded" => subject.report_healthy("has completed"),
        None => subject.report_healthy(&format!("is ready on {}", pod.spec.node_name)),
    }
}

/// Returns a pod's problem, if any: its state (such as unscheduled or crashing), and the finding that explains it.
pub(crate) fn examine(view: &NamespaceView<'_>, object: &Pod) -> Option<PodProblem> {
    let pod = PodView { view, object };
    if let Some(deadline) = object.deletion_timestamp() {
        return Some((TERMINATING, pod.explain_termination(deadline)));
    }
    let ready = object.status.conditions.ready();
    let (activity, mut finding) = match object.status.phase.as_str() {
        "Succeeded" => return None,
        "Failed" if container::was_stopped_by_owner(pod) => return None,
        "Failed" => (FAILED, pod.explain_failure()),
        _ if pod.node_name().is_empty() => (
            UNSCHEDULED,
            pvc::find_blocking_claim(view, object).unwrap_or_else(|| scheduling::examine(pod)),
        ),
        _ if ready.is_true() => {
            container::examine(pod).or_else(|| warnings::examine(view, object))?
        }
        _ => pod.examine_unready()?,
    };
    finding.since = finding.since.or(ready.transition_time()).or(object.creation_timestamp());
    if matches!(activity, CRASHING | UNREADY | STARTING | FAILED) {
        // The same words can describe the containers of unrelated workloads.
        finding.cause_key += object.metadata.controller().map_or(object.name(), |owner| owner.name);
    }
    Some((activity, finding))
}

impl<'p> PodView<'p, '_> {
    fn node_name(self) -> &'p str {
        &self.object.spec.node_name
    }

    fn node(self) -> Option<Node> {
        self.view.node(self.node_name())
    }

    /// The command that shows a container's log, or that of its previous run.
    fn advise_reading_log(self, container: &str, is_previous: bool) -> Remedy {
        let (pod, namespace) = (self.object.name(), self.view.name);
        if is_previous {
            remedy!(
                "`kubectl logs {pod} -n {namespace} -c {container} --previous`",
                pod,
                namespace,
                container
            )
        } else {
            remedy!("`kubectl logs {pod} -n {namespace} -c {container}`", pod, namespace, container)
        }
    }

    /// The container statuses, in start order.
    fn statuses(self) -> impl Iterator<Item = &'p ContainerStatus> {
        let status = &self.object.status;
        status.init_container_statuses.iter().chain(&status.container_statuses)
    }

    fn containers(self) -> impl Iterator<Item = &'p Container> {
        self.object.spec.all_containers()
    }

    /// Returns the container spec that belongs to a container status, or an empty one.
    fn spec_of(self, status: &ContainerStatus) -> &'p Container {
        static ABSENT: LazyLock<Container> = LazyLock::new(Container::default);
        self.containers().find(|container| container.name == status.name).unwrap_or(&ABSENT)
    }

    /// The remedy for a problem with the pod's node. It depends on whether the user may see machines.
    fn node_remedy(self) -> Remedy {
        match self.view.cache.context.has_cluster_access {
            true => remedy!(
                "Run `podium why node/{node_name}` for details",
                node_name = shell_safe(self.node_name())
            ),
            false => "Contact a cluster administrator".into(),
        }
    }

    /// Reports a missing or unhealthy node, in which case the pod's status is stale.
    fn check_node(self) -> Option<Finding> {
        let name = self.node_name();
        let Some(node) = self.node() else {
            let next = "Delete the pod, and recreate it without this nodeName";
            return Some(Finding::new(Reason::NodeDown, format!("there is no node {name}"), next));
        };
        let ready = node.status.conditions.ready();
        let (reason, because) = match ready.status.as_str() {
            "True" => return None,
            "Unknown" => (Reason::NodeDown, format!("node {name} is unreachable")),
            _ => (Reason::NodeNotReady, format!("node {name} cannot run pods")),
        };
        Some(Finding::new(reason, because, self.node_remedy()).since(ready.transition_time()))
    }

    /// Explains why a scheduled pod is not ready. Causes on its node and in its volumes come before its containers.
    fn examine_unready(self) -> Option<PodProblem> {
        if let Some(finding) = self.check_node() {
            return Some((UNREADY, finding));
        }
        if let Some((activity, finding)) = warnings::examine(self.view, self.object)
            && finding.reason == Reason::VolumeFull
        {
            return Some((activity, finding));
        }
        if let Some(finding) = self.check_setup() {
            return Some((UNSTARTED, finding));
        }
        if let Some(problem) = container::examine(self) {
            return Some(problem);
        }
        if container::is_working_through_steps(self) {
            return None;
        }
        Some((STARTING, self.describe_start()))
    }

    /// Describes a pod that is starting without a known problem. It is a warning once the start takes too long.
    fn describe_start(self) -> Finding {
        let ready = self.object.status.conditions.ready();
        let since = ready.transition_time().or(self.object.creation_timestamp());
        let progress = if ready.reason == "ReadinessGatesNotReady" {
            Finding::waiting(Reason::Starting, quote(&ready.message))
        } else {
            container::describe_progress(self)
        };
        let probe_limits = self.containers().map(probes::allowed_start_seconds);
        let mut init_statuses = self.object.status.init_container_statuses.iter();
        let is_initializing = init_statuses.any(|status| {
            status.is_running() && self.spec_of(status).restart_policy.as_deref() != Some("Always")
        });
        let usual_seconds =
            if is_initializing { INITIALIZES_WITHIN_SECONDS } else { STARTS_WITHIN_SECONDS };
        let allowed_seconds = usual_seconds.max(probe_limits.max().unwrap_or_default());
        let severity = self.view.cache.severity_after_grace(allowed_seconds, since);
        let action =
            if severity == Severity::Waiting { "Wait" } else { "Find out what it waits for" };
        let next = remedy!(
            "{action}; `kubectl describe pod {pod} -n {namespace}` shows the progress",
            action,
            pod = self.object.name(),
            namespace = self.view.name
        );
        Finding { next, severity, ..progress }
    }

    /// Refers to the log of a container's current run, or of the one before it.
    fn log_of(self, status: &ContainerStatus, is_previous: bool) -> LogSource {
        let container = status.name.clone();
        LogSource { pod: self.object.name().to_owned(), container, is_previous }
    }

    /// Diagnoses volume and sandbox setup failures, which are reported only through Events.
    fn check_setup(self) -> Option<Finding> {
        let Self { view, object: pod } = self;
        if pod.status.conditions.is_true("PodReadyToStartContainers") {
            return None;
        }
        if let Some(finding) =
            pvc::find_blocking_claim(view, pod).or_else(|| pvc::find_attach_failure(view, pod))
        {
            return Some(finding);
        }
        let (reason, event) = ["FailedMount", "FailedCreatePodSandBox"]
            .into_iter()
            .filter_map(|reason| Some((reason, view.latest_event(&pod.json, reason)?)))
            .filter(|(_, event)| view.cache.is_within(REPEATED_WITHIN_SECONDS, event.last))
            .max_by_key(|(_, event)| event.last)?;
        let message = &event.message;
        let finding = self.explain_missing_dependency(message).unwrap_or_else(|| match reason {
            "FailedMount" if self.is_data_disk_missing() => {
                Finding::new(Reason::VolumeFailed, quote(message), self.node_remedy())
            }
            "FailedMount" => Finding::new(
                Reason::VolumeFailed,
                quote(message),
                "Correct the volume in the pod's spec",
            ),
            _ => Finding::new(Reason::StartFailed, quote(message), self.node_remedy()),
        });
        Some(finding.since(event.first))
    }

    fn is_data_disk_missing(self) -> bool {
        self.node().is_some_and(|node| node.status.conditions.get("DataDiskMissing").is_true())
    }

    /// Recognizes a message about a missing ConfigMap, Secret or key, or about a full disk.
    fn explain_missing_dependency(self, message: &str) -> Option<Finding> {
        if podium_types::problem::is_out_of_space(message) {
            let because = format!("the disk of node {} is full", self.node_name());
            return Some(Finding::new(Reason::DiskFull, because, self.node_remedy()));
        }
        let (kind, resource, name) = match MissingConfig::find(message)? {
            MissingConfig::ConfigMap { name } => {
                (ConfigKind::ConfigMap, resources::CONFIG_MAPS, name)
            }
            MissingConfig::Secret { name } => (ConfigKind::Secret, resources::SECRETS, name),
            MissingConfig::VariableKey { kind, name, key, .. }
            | MissingConfig::VolumeKey { kind, name, key } => {
                let kind =
                    if kind == "Secret" { ConfigKind::Secret } else { ConfigKind::ConfigMap };
                return Some(config::explain_missing_key(self.view, kind, name, key));
            }
        };
        // If the object exists by now, the node's next retry will use it.
        if self.view.get(resource, name).is_some() {
            let because = format!("{} {} has just been created", kind.as_str(), shell_safe(name));
            return Some(Finding::waiting(Reason::Starting, because));
        }
        Some(config::explain_missing_object(self.view, kind, name))
    }

    /// Explains a pod in phase `Failed`: an eviction, a rejection by its node, or the exit of a container.
    fn explain_failure(self) -> Finding {
        let status = &self.object.status;
        let message = quote(&status.message);
        let finding = match status.reason.as_str() {
            "Evicted" => self.explain_eviction(),
            "NodePorts" => Finding::new(
                Reason::PortTaken,
                scheduling::describe_port_conflict(self, &format!("on node {}", self.node_name())),
                scheduling::OTHER_PORT,
            ),
            reason if reason.starts_with("OutOf") => Finding::new(
                Reason::NoRoom,
                message,
                "Lower the pod's requests, or remove nodeName so that the scheduler picks a node",
            ),
            reason => match container::find_fatal_exit(self) {
                Some(finding) if reason.is_empty() => finding,
                _ => Finding::new(Reason::PodFailed, message, "Delete and recreate the pod"),
            },
        };
        let exits = self.statuses().filter_map(|container| container.state.terminated.as_ref());
        finding.since(exits.filter_map(|exit| exit.finished_at.get()).max())
    }

    /// Tells an eviction under node pressure from one for the pod's own storage limit.
    fn explain_eviction(self) -> Finding {
        let node = self.node_name();
        let message = quote(&self.object.status.message);
        match PodFailure::find(&self.object.status.message) {
            Some(PodFailure::NodeLow { resource: "memory" }) => Finding::new(
                Reason::NodePressure,
                format!("node {node} was low on memory ({message})"),
                "Set the pod's memory request to what it uses, or add a machine; delete the failed pod",
            ),
            Some(PodFailure::NodeLow { .. }) => Finding::new(
                Reason::DiskFull,
                format!("the disk of node {node} was full ({message})"),
                "Reduce the pod's disk usage, or set its ephemeral-storage request and limit; delete the failed pod",
            ),
            _ => Finding::new(
                Reason::Evicted,
                message,
                "Reduce the pod's disk usage, or raise that limit",
            ),
        }
    }

    /// Diagnoses a terminating pod. `deadline` is the end of its grace period.
    fn explain_termination(self, deadline: Timestamp) -> Finding {
        let node_problem = if self.node_name().is_empty() { None } else { self.check_node() };
        // A StatefulSet or an operator replaces its pod only after the node has confirmed the termination.
        let blocks_successor =
            node_problem.is_some()
                && self.object.metadata.controller().is_some_and(|owner| {
                    owner.kind == "StatefulSet" || ownership::is_custom(&owner)
                });
        if !blocks_successor && self.view.cache.is_within(DELETION_GRACE_SECONDS, Some(deadline)) {
            return Finding::waiting(Reason::Ending, "the containers are shutting down gracefully");
        }
        let finalizers: Vec<&str> = object::finalizers(&self.object.json).collect();
        let finding = if let Some(mut finding) = node_problem {
            if finding.reason == Reason::NodeDown
                && self.node().is_some()
                && self.view.cache.context.has_cluster_access
            {
                finding.next =
                    remedy!("{repair}; {OUT_OF_SERVICE}", repair = finding.next, OUT_OF_SERVICE);
            }
            finding
        } else if finalizers.is_empty() {
            let because = format!("node {} has not confirmed the termination", self.node_name());
            Finding::new(Reason::Ending, because, self.node_remedy())
        } else {
            namespace::explain_finalizers(&finalizers.join(", "))
        };
        finding.with_severity(Severity::Warning).since(Some(deadline))
    }
}

/// Refers to the log of the container that `kubectl logs` shows by default.
pub(crate) fn find_main_log(pod: &Pod) -> Option<LogSource> {
    let container = match pod.metadata.annotation("kubectl.kubernetes.io/default-container") {
        Some(name) => name.to_owned(),
        None => pod.spec.containers.first()?.name.clone(),
    };
    Some(LogSource { pod: pod.name().to_owned(), container, is_previous: false })
}
