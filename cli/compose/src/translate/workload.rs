//! Chooses a service's workload from `restart` and `deploy`, and sets its replicas and update strategy.

use std::time::Duration;

use podium_types::k8s::api::apps::v1::{
    DaemonSet, DaemonSetSpec, DaemonSetUpdateStrategy, Deployment, DeploymentSpec,
    DeploymentStrategy, RollingUpdateDaemonSet, RollingUpdateDeployment,
};
use podium_types::k8s::api::batch::v1::{Job, JobSpec};
use podium_types::k8s::api::core::v1::{LifecycleHandler, SleepAction};
use podium_types::k8s::apimachinery::pkg::util::intstr::IntOrString;
use podium_types::stack_annotations::FINISH_ON_SUCCESS;
use serde_json::json;

use super::dependencies::{Condition, Graph};
use super::pod::PodBuilder;
use super::section::Section;
use super::{Context, Object, Workload, names, placement};
use crate::document::{Node, Value};

/// Swarm's default for `update_config.monitor`.
const MONITOR_SECONDS: i32 = 5;
/// How long an update may make no progress, including the image pull, before it is rolled back. The health check's
/// `start_period` is added.
const ROLLBACK_SECONDS: i32 = 120;
/// Kubernetes' default for `progressDeadlineSeconds`.
const DEFAULT_DEADLINE_SECONDS: i32 = 600;
/// How long a pod serves after it has left its Services. Swarm waits as long.
const STOP_DELAY_SECONDS: i64 = 2;
/// Each old revision keeps its Secrets and ConfigMaps from being pruned.
const OLD_REVISIONS: i32 = 2;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Restart {
    Unspecified,
    Never,
    /// With the maximum number of attempts.
    OnFailure(Option<i32>),
    Always,
}

enum Kind {
    Deployment,
    DaemonSet,
    Job,
}

struct Update {
    parallelism: IntOrString,
    starts_first: bool,
    delay_seconds: Option<i32>,
    monitor_seconds: i32,
    rolls_back: bool,
}

/// Builds the Deployment, DaemonSet or Job that runs a service. `dependency_revisions` has the revisions of the
/// services whose changes restart this one.
pub(super) fn build(
    context: &Context<'_>,
    service: &Section<'_>,
    graph: &Graph<'_>,
    dependency_revisions: &[&String],
    pod: &mut PodBuilder<'_>,
) -> Workload {
    let absent = Node::new(Value::Null, &service.node.location);
    let deploy = Section::new("deploy", service.take("deploy").unwrap_or(&absent), service.report);
    // The service's Services depend on it.
    deploy.choice("endpoint_mode", "vip or dnsrr", &["vip", "dnsrr"]);
    placement::configure(context, service, &deploy, pod);
    let replicas = deploy.count("replicas").or(service.count("scale"));
    let mut update = read_update(&Section::new(
        "update_config",
        deploy.take("update_config").unwrap_or(&absent),
        service.report,
    ));
    let mode = deploy.choice(
        "mode",
        "replicated, global or replicated-job",
        &["replicated", "global", "replicated-job"],
    );
    let must_complete =
        mode == Some("replicated-job") || graph.is_awaited(pod.service, Condition::Completed);
    let restart = read_restart(service, &deploy, must_complete);
    let is_server = is_server(service, &deploy, graph, pod.service);
    // 0.4.0 ran these as Jobs.
    let stays_job = matches!(restart, Restart::OnFailure(_))
        && !is_server
        && context.existing().is_none_or(|existing| {
            existing.is_from_first_release && existing.jobs.contains(&pod.name())
        });
    let kind = if mode == Some("global") {
        Kind::DaemonSet
    } else if must_complete || restart == Restart::Never || stays_job {
        Kind::Job
    } else {
        Kind::Deployment
    };
    allow_finishing(service, &kind, restart, pod);
    if update.starts_first && pod.writes_machine_path {
        deploy.warn(
            "update_config",
            "the old pod stops first, because both would write to a path of the machine",
        );
        update.starts_first = false;
    }
    if matches!(kind, Kind::Deployment)
        && (update.starts_first || replicas.is_some_and(|count| count > 1))
    {
        delay_stop(pod);
    }
    if matches!(kind, Kind::DaemonSet) {
        check_global(&deploy, restart == Restart::Never || must_complete, pod);
    }
    // Pods on one machine can share a claim. A replacement must wait for its predecessor, also after an eviction.
    let writes_data =
        pod.writes_claim || (pod.writes_machine_path && !matches!(kind, Kind::DaemonSet));
    let has_single_writer = writes_data && replicas.unwrap_or(1) <= 1 && !update.starts_first;
    if has_single_writer {
        placement::allow_one_pod_per_node(context, pod);
    }
    let job_spec = matches!(kind, Kind::Job).then(|| build_job_spec(restart, replicas, pod));
    // The revision changes whenever the pods must be replaced.
    let content = json!([pod.template_without_unmounted_volumes(), job_spec, dependency_revisions]);
    let revision = names::hash(content.to_string().as_bytes());
    pod.annotate(names::REVISION, revision.clone());
    if update.rolls_back && !matches!(kind, Kind::Deployment) {
        deploy.refuse(
            "update_config",
            "only a replicated service is rolled back; use `failure_action: pause`",
        );
    }
    let metadata = context.service_metadata(&pod.name(), pod.service);
    let mut object: Object = match kind {
        Kind::Job => Job {
            metadata,
            spec: job_spec.map(|spec| JobSpec { template: pod.template(), ..spec }),
            status: None,
        }
        .into(),
        Kind::DaemonSet => {
            DaemonSet { metadata, spec: build_daemon_set_spec(context, &update, pod), status: None }
                .into()
        }
        Kind::Deployment => {
            let deployment = Deployment {
                metadata,
                spec: build_deployment_spec(context, &update, has_single_writer, pod),
                status: None,
            };
            complete_deployment(deployment, service, replicas, &update)
        }
    };
    for (key, value) in std::mem::take(&mut pod.workload_annotations) {
        object.annotate(key, value);
    }
    Workload {
        object,
        image: pod.requested_image.clone(),
        is_server,
        location: service.node.location.clone(),
        revision,
        dependencies: graph.dependencies(pod.service),
        must_complete,
        unhealthy_after: pod.unhealthy_after,
        monitor: Duration::from_secs(update.monitor_seconds.unsigned_abs().into()),
    }
}

/// Lets a pod stay finished after it has exited with 0, unless the service is always restarted.
fn allow_finishing(service: &Section<'_>, kind: &Kind, restart: Restart, pod: &mut PodBuilder<'_>) {
    match (kind, restart) {
        (Kind::Deployment, Restart::Unspecified | Restart::OnFailure(_)) => {
            pod.container.restart_policy = Some("OnFailure".to_owned());
            pod.annotate(FINISH_ON_SUCCESS, "true");
        }
        (Kind::DaemonSet, Restart::OnFailure(_)) => {
            service.warn(
                "restart",
                "a global service is restarted after every exit, not only after a failure",
            );
        }
        _ => {}
    }
}

/// Whether the file treats the service `name` as one that keeps running.
fn is_server(service: &Section<'_>, deploy: &Section<'_>, graph: &Graph<'_>, name: &str) -> bool {
    ["ports", "expose", "healthcheck"].iter().any(|key| service.node.get(key).is_some())
        || deploy.node.get("update_config").is_some()
        || graph.is_awaited(name, Condition::Healthy)
}

/// Lets a stopping pod serve until all machines have moved new connections to the others, unless it has a hook of its own.
fn delay_stop(pod: &mut PodBuilder<'_>) {
    let lifecycle = pod.container.lifecycle.get_or_insert_default();
    if lifecycle.pre_stop.is_none() {
        let sleep = Some(SleepAction { seconds: STOP_DELAY_SECONDS });
        lifecycle.pre_stop = Some(LifecycleHandler { sleep, ..LifecycleHandler::default() });
        *pod.spec.termination_grace_period_seconds.get_or_insert_default() += STOP_DELAY_SECONDS;
    }
}

/// Reports what a service with `mode: global`, which becomes a DaemonSet, cannot do.
fn check_global(deploy: &Section<'_>, runs_once: bool, pod: &PodBuilder<'_>) {
    if runs_once {
        deploy.refuse(
            "mode",
            "a global service is always restarted, so it cannot run once; use `replicated-job`",
        );
    }
    if pod.spec.volumes.iter().flatten().any(|volume| volume.persistent_volume_claim.is_some()) {
        deploy.refuse(
            "mode",
            "a volume is on one machine, so a global service cannot have one; mount project files with `:ro`, or a path of each machine \
             with `x-podium: {host_path: true}`",
        );
    }
}

/// Reads the restart policy. `deploy.restart_policy` takes precedence over `restart`. `must_complete` means that the
/// service is a task whose end the deployment waits for.
fn read_restart(service: &Section<'_>, deploy: &Section<'_>, must_complete: bool) -> Restart {
    let service_restart =
        service.parse("restart", "no, always, on-failure or unless-stopped", |text| match text {
            "no" | "false" => Some(Restart::Never),
            "always" | "unless-stopped" => Some(Restart::Always),
            "on-failure" => Some(Restart::OnFailure(None)),
            _ => Some(Restart::OnFailure(Some(
                text.strip_prefix("on-failure:")?.parse::<u16>().ok()?.into(),
            ))),
        });
    let Some(policy) = deploy.section("restart_policy") else {
        return service_restart.unwrap_or(Restart::Unspecified);
    };
    let attempts = policy.count("max_attempts");
    match policy.choice("condition", "none, on-failure or any", &["none", "on-failure", "any"]) {
        Some("none") => Restart::Never,
        Some("on-failure") if must_complete => Restart::OnFailure(attempts),
        Some("on-failure") => {
            // A Job counts evictions as failures, so routine drains would stop a healthy service for good.
            if attempts.is_some() {
                policy.warn(
                    "max_attempts",
                    "has no effect: the service is restarted after every failure",
                );
            }
            Restart::OnFailure(None)
        }
        Some(_) | None => {
            if attempts.is_some() {
                policy.warn("max_attempts", "has no effect: the service is always restarted");
            }
            Restart::Always
        }
    }
}

/// Reads `deploy.update_config`, in which a parallelism of 0 means all pods at once.
fn read_update(update: &Section<'_>) -> Update {
    let action = update.choice(
        "failure_action",
        "pause, rollback or continue",
        &["pause", "rollback", "continue"],
    );
    if action == Some("continue") {
        update.warn("failure_action", "an update pauses until its new pods are healthy");
    }
    Update {
        parallelism: match update.count("parallelism").unwrap_or(1) {
            0 => IntOrString::String("100%".to_owned()),
            count => IntOrString::Int(count),
        },
        starts_first: update.choice(
            "order",
            "stop-first or start-first",
            &["stop-first", "start-first"],
        ) == Some("start-first"),
        delay_seconds: update.seconds("delay").filter(|seconds| *seconds > 0),
        monitor_seconds: update.seconds("monitor").unwrap_or(MONITOR_SECONDS),
        rolls_back: action == Some("rollback"),
    }
}

impl Update {
    /// Returns `maxSurge` and `maxUnavailable`.
    fn limits(&self) -> (Option<IntOrString>, Option<IntOrString>) {
        let some = Some(self.parallelism.clone());
        let none = Some(IntOrString::Int(0));
        if self.starts_first { (some, none) } else { (none, some) }
    }
}

fn build_job_spec(restart: Restart, replicas: Option<i32>, pod: &mut PodBuilder<'_>) -> JobSpec {
    let (policy, attempts) = match restart {
        Restart::Unspecified | Restart::Never => ("Never", 0),
        Restart::OnFailure(Some(attempts @ 1..)) => ("OnFailure", attempts),
        Restart::OnFailure(_) | Restart::Always => ("OnFailure", i32::MAX),
    };
    pod.spec.restart_policy = Some(policy.to_owned());
    JobSpec {
        backoff_limit: Some(attempts),
        completions: replicas,
        parallelism: replicas,
        ..JobSpec::default()
    }
}

fn build_daemon_set_spec(
    context: &Context<'_>,
    update: &Update,
    pod: &PodBuilder<'_>,
) -> DaemonSetSpec {
    let (max_surge, max_unavailable) = update.limits();
    let rolling_update = Some(RollingUpdateDaemonSet { max_surge, max_unavailable });
    DaemonSetSpec {
        selector: pod.selector(context),
        template: pod.template(),
        min_ready_seconds: update.delay_seconds,
        revision_history_limit: Some(OLD_REVISIONS),
        update_strategy: Some(DaemonSetUpdateStrategy {
            rolling_update,
            type_: Some("RollingUpdate".to_owned()),
        }),
    }
}

/// Builds a Deployment's spec. With `has_single_writer`, the old pod stops before the new one starts, because both
/// would write the same volume.
fn build_deployment_spec(
    context: &Context<'_>,
    update: &Update,
    has_single_writer: bool,
    pod: &PodBuilder<'_>,
) -> DeploymentSpec {
    let (max_surge, max_unavailable) = update.limits();
    let strategy = if has_single_writer {
        DeploymentStrategy { type_: Some("Recreate".to_owned()), rolling_update: None }
    } else {
        DeploymentStrategy {
            type_: Some("RollingUpdate".to_owned()),
            rolling_update: Some(RollingUpdateDeployment { max_surge, max_unavailable }),
        }
    };
    DeploymentSpec {
        selector: pod.selector(context),
        template: pod.template(),
        strategy: Some(strategy),
        min_ready_seconds: update.delay_seconds,
        revision_history_limit: Some(OLD_REVISIONS),
        ..DeploymentSpec::default()
    }
}

/// Sets a Deployment's replicas, progress deadline and rollback annotations. Without `replicas`, the field is left to
/// its default.
fn complete_deployment(
    mut deployment: Deployment,
    service: &Section<'_>,
    replicas: Option<i32>,
    update: &Update,
) -> Object {
    let start_period = service
        .node
        .get("healthcheck")
        .and_then(|check| crate::scalars::parse_duration(&check.text_at("start_period")?));
    let start_seconds = start_period.unwrap_or_default().as_secs().try_into().unwrap_or(i32::MAX);
    let deadline = if update.rolls_back { ROLLBACK_SECONDS } else { DEFAULT_DEADLINE_SECONDS };
    let spec = &mut deployment.spec;
    spec.replicas = replicas;
    spec.progress_deadline_seconds = Some(
        deadline.saturating_add(start_seconds).saturating_add(update.delay_seconds.unwrap_or(0)),
    );
    if update.rolls_back {
        let annotations = [
            (names::ROLL_BACK, "true".to_owned()),
            (names::ROLL_BACK_MONITOR, format!("{}s", update.monitor_seconds)),
        ];
        deployment.metadata.annotations =
            Some(annotations.map(|(key, value)| (key.to_owned(), value)).into());
    }
    deployment.into()
}
