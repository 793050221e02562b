//! Diagnosis of workloads: pod problems grouped by cause, and the reasons for missing pods.

use std::collections::BTreeMap;

use podium_remedy::remedy;
use podium_types::kind::resources;
use podium_types::kinds::batch::cron_job::Schedule;
use podium_types::{GroupResource, object};
use serde_json::Value;

use crate::namespace::{NamespaceView, list_owned};
use crate::next_pod::{self, PodSource};
use crate::objects::{Pod, Workload, find_template};
use crate::pod::{self, PodActivity};
use crate::summary::ObjectSummary;
use crate::trouble::{self, Finding, ObjectRef, Severity, Trouble, quote};
use crate::{Reason, config, custom_owner, manifest, rejected_pods, revisions};

/// How long a failed pod is still reported after it has been replaced. The Pod object may remain for days.
const FAILED_REPORTED_SECONDS: i64 = 600;

pub(crate) const KINDS: [(&str, GroupResource); 7] = [
    ("CronJob", resources::CRON_JOBS),
    ("DaemonSet", resources::DAEMON_SETS),
    ("Deployment", resources::DEPLOYMENTS),
    ("Job", resources::JOBS),
    ("ReplicaSet", resources::REPLICA_SETS),
    ("ReplicationController", resources::REPLICATION_CONTROLLERS),
    ("StatefulSet", resources::STATEFUL_SETS),
];

/// Pods whose problems have the same reason. The activity and finding are those of the most severe, oldest problem.
pub(crate) struct PodGroup {
    pub(crate) activity: PodActivity,
    pub(crate) finding: Finding,
    count: usize,
}

/// Diagnoses all workloads and pods in a namespace. A pod's problem is reported on its workload, if it has one.
pub(crate) fn diagnose_all(view: &NamespaceView<'_>) -> Vec<Trouble> {
    let mut troubles = Vec::new();
    for (kind, resource) in &KINDS {
        for summary in view.cache.summaries(resource, Some(view.name)) {
            let owner_kind = summary.owner().map(|(kind, _)| kind);
            let is_reported_on_owner = matches!(
                (*kind, owner_kind),
                ("ReplicaSet", Some("Deployment")) | ("Job", Some("CronJob"))
            );
            if is_reported_on_owner {
                continue;
            }
            let Some(workload) = view.parse_within_budget(&summary) else { return troubles };
            let diagnoses = examine(view, kind, &workload);
            if !view.is_over_budget() {
                troubles.extend(diagnoses.into_iter().filter(Trouble::is_problem));
            }
        }
    }
    troubles.extend(diagnose_pods_without_workload(view));
    troubles
}

/// Diagnoses the pods that have no controller, or one whose kind is not in [`KINDS`].
fn diagnose_pods_without_workload(view: &NamespaceView<'_>) -> Vec<Trouble> {
    let mut troubles = Vec::new();
    for ((owner_kind, owner_name), pods) in view.pods() {
        if owner_kind.is_empty() {
            let unhealthy = pods.iter().filter(|pod| !pod.is_healthy());
            let diagnoses = unhealthy
                .map_while(|pod| view.parse_within_budget(pod))
                .map(|pod| pod::diagnose(view, &pod));
            troubles.extend(diagnoses.take_while(|_| !view.is_over_budget()));
        } else if !KINDS.iter().any(|(kind, _)| kind == owner_kind) {
            let diagnoses = diagnose_unknown_owner(view, owner_kind, owner_name);
            if !view.is_over_budget() {
                troubles.extend(diagnoses);
            }
        }
    }
    troubles
}

/// Diagnoses one workload. `kind` is in lower case. The result is empty if the workload does not exist.
pub(crate) fn diagnose_one(view: &NamespaceView<'_>, kind: &str, name: &str) -> Vec<Trouble> {
    if let Some((kind, resource)) =
        KINDS.into_iter().find(|(listed, _)| listed.eq_ignore_ascii_case(kind))
    {
        let Some(workload) = view.get(resource, name) else { return Vec::new() };
        return examine(view, kind, &workload.into());
    }
    let owner = view.pods().keys().find(|(owner_kind, owner_name)| {
        !kind.is_empty() && owner_kind.eq_ignore_ascii_case(kind) && owner_name == name
    });
    let of_pods = owner.map(|(kind, name)| diagnose_unknown_owner(view, kind, name));
    custom_owner::complete(view, kind, name, of_pods.unwrap_or_default())
}

/// Groups pod problems by reason, most severe first. Old failures and graceful shutdowns are omitted.
pub(crate) fn group_pod_problems<'g>(
    view: &NamespaceView<'_>,
    pods: impl Iterator<Item = &'g ObjectSummary<'g>>,
) -> Vec<PodGroup> {
    let mut groups = BTreeMap::<Reason, PodGroup>::new();
    for summary in pods.filter(|pod| !pod.is_healthy()) {
        let Some(pod) = view.parse_within_budget::<Pod>(summary) else { break };
        let Some((activity, finding)) = pod::examine(view, &pod) else { continue };
        let is_past_failure = activity == pod::FAILED
            && (pod.status.reason == "Terminated"
                || !view.cache.is_within(FAILED_REPORTED_SECONDS, finding.since));
        let is_shutting_down = finding.rank() == (Severity::Waiting, Reason::Ending);
        if is_past_failure || is_shutting_down {
            continue;
        }
        let group = groups.entry(finding.reason).or_insert_with(|| PodGroup {
            activity,
            finding: finding.clone(),
            count: 0,
        });
        group.count += 1;
        if (finding.severity, finding.since) < (group.finding.severity, group.finding.since) {
            group.activity = activity;
            group.finding = finding;
        }
    }
    let mut groups: Vec<PodGroup> = groups.into_values().collect();
    groups.sort_by_key(|group| group.finding.rank());
    groups
}

/// Diagnoses a workload. The result is never empty, and the most severe diagnosis comes first.
pub(crate) fn examine(view: &NamespaceView<'_>, kind: &str, workload: &Workload) -> Vec<Trouble> {
    let subject = view.object_ref(kind, workload.name());
    let mut troubles = match kind {
        "CronJob" => diagnose_cron_job(view, &subject, workload),
        "Job" => diagnose_job(view, &subject, workload),
        _ => diagnose_long_running(view, &subject, workload),
    };
    // A Deployment's pods are created by its current ReplicaSet.
    let replica_set = find_current_set(view, &subject);
    let (source_kind, source) =
        replica_set.as_ref().map_or((kind, workload), |replica_set| ("ReplicaSet", replica_set));
    let mut pods = list_owned(view.pods(), source_kind, source.name()).iter();
    let running_pod =
        pods.find(|pod| pod.is_active()).and_then(|pod| view.parse_within_budget(pod));
    let source = PodSource { kind: source_kind, object: source, running_pod: running_pod.as_ref() };
    troubles.extend(check_next_pod(view, &subject, source, &troubles));
    if let Some(mistake) = manifest::find_mistake(view, workload) {
        troubles
            .push(mistake.into_trouble(&subject, &format!("{subject} may not work as intended")));
    }
    let mut ranked = drop_waiting_if_broken(troubles);
    if let Some(unexplained) = ranked.iter_mut().find(|trouble| needs_evidence(trouble)) {
        unexplained.changes = revisions::list_changes(view, &subject, workload);
    }
    ranked.extend(list_hints(view, &subject, workload, running_pod.as_ref()));
    ranked
}

/// Lists what looks wrong in a workload, but may be intended.
fn list_hints(
    view: &NamespaceView<'_>,
    subject: &ObjectRef,
    workload: &Workload,
    running_pod: Option<&Value>,
) -> Vec<Trouble> {
    let summary = format!("{subject} may not work as intended");
    let to_hint =
        |finding: Option<Finding>, suffix| Some(finding?.into_hint(subject, &summary, suffix));
    let data_outside =
        running_pod.and_then(|pod| pod::warnings::find_data_outside(&pod.clone().into()));
    let running_pod = running_pod.and_then(|pod| object::from_value(pod).ok());
    let spec = crate::objects::decode_template_spec(&workload.json);
    let hints = [
        to_hint(manifest::find_trailing_newline(view, workload), "secret"),
        to_hint(manifest::find_wrong_address(view, workload), "address"),
        to_hint(
            spec.and_then(|spec| crate::host_names::find_foreign_service(view, &spec)),
            "hostname",
        ),
        to_hint(data_outside.filter(|finding| finding.severity == Severity::Waiting), "data"),
        to_hint(crate::references::find_unmounted_token(view, workload), "token"),
        to_hint(find_manual_update(workload), "ondelete"),
        find_rollback(view, subject, workload),
        to_hint(
            running_pod.and_then(|pod| config::find_outdated(view, subject, &pod)),
            "configoutdated",
        ),
    ];
    hints.into_iter().flatten().collect()
}

/// Finds pods of a StatefulSet or DaemonSet that keep an old template until they are deleted.
fn find_manual_update(workload: &Workload) -> Option<Finding> {
    let status = &workload.status;
    let total = status.replicas.max(status.current_number_scheduled);
    let updated = status.updated_replicas.max(status.updated_number_scheduled);
    if workload.spec.update_strategy.r#type != "OnDelete" || updated >= total {
        return None;
    }
    let because = format!(
        "its updateStrategy is OnDelete, and only {updated} of {total} pods have the current template"
    );
    Some(Finding::new(Reason::Paused, because, "Delete the other pods, one at a time"))
}

/// Returns a hint if the workload was rolled back automatically: its pods are healthy, but do not run what was applied.
fn find_rollback(
    view: &NamespaceView<'_>,
    subject: &ObjectRef,
    workload: &Workload,
) -> Option<Trouble> {
    // Only workloads with this annotation are rolled back.
    workload.metadata.annotation(podium_types::feature_annotations::ROLL_BACK)?;
    let event = view.latest_event(&workload.json, "RolledBack")?;
    let finding = Finding::new(
        Reason::WarningEvents,
        quote(&event.message),
        "Unless you have done so, fix the release and apply it again",
    );
    Some(finding.since(event.last).into_hint(
        subject,
        &format!("{subject} was rolled back"),
        "rolledback",
    ))
}

/// Whether a diagnosis names only a symptom.
fn needs_evidence(trouble: &Trouble) -> bool {
    trouble.log.is_some()
        || matches!(trouble.reason, Reason::StartFailed | Reason::RolloutStuck | Reason::PortClosed)
}

/// Returns the ReplicaSet from which a Deployment creates its next pod.
fn find_current_set(view: &NamespaceView<'_>, subject: &ObjectRef) -> Option<Workload> {
    let sets = list_owned(view.replica_sets(), &subject.kind, &subject.name)
        .iter()
        .filter(|set| set.spec.replicas > 0);
    let sets = sets.map_while(|set| view.parse_within_budget::<Value>(set));
    sets.max_by_key(revisions::read_set_revision).map(Workload::from)
}

/// Reports what would stop a new pod, unless the existing pods already show it.
fn check_next_pod(
    view: &NamespaceView<'_>,
    subject: &ObjectRef,
    source: PodSource<'_>,
    reported: &[Trouble],
) -> Option<Trouble> {
    let PodSource { kind, object, .. } = source;
    let needs_pods = match kind {
        "CronJob" => !object.spec.suspend,
        "DaemonSet" => object.status.desired_number_scheduled > 0,
        // A Job is not meant to outlast its pods, and a Deployment is checked through its ReplicaSet.
        "Job" | "Deployment" => false,
        _ => object.spec.replicas > 0,
    };
    if !needs_pods || object.deletion_timestamp().is_some() {
        return None;
    }
    let obstacle = next_pod::find_obstacle(view, subject, source)?;
    let is_reported = reported.iter().any(|trouble| trouble.reason == obstacle.reason);
    (!is_reported)
        .then(|| obstacle.into_trouble(subject, &format!("{subject} cannot start a new pod")))
}

fn drop_waiting_if_broken(mut troubles: Vec<Trouble>) -> Vec<Trouble> {
    if troubles.iter().any(|trouble| trouble.severity < Severity::Waiting) {
        troubles.retain(|trouble| trouble.severity < Severity::Waiting);
    }
    trouble::rank_and_name(troubles)
}

/// Diagnoses a pod owner whose kind is not a known workload, using only its pods.
fn diagnose_unknown_owner(view: &NamespaceView<'_>, kind: &str, name: &str) -> Vec<Trouble> {
    let subject = view.object_ref(kind, name);
    let troubles = diagnose_pods(view, &subject, list_owned(view.pods(), kind, name).iter());
    if troubles.is_empty() {
        vec![subject.report_healthy("has no problems with its pods")]
    } else {
        drop_waiting_if_broken(troubles)
    }
}

/// Reports each group of pod problems on the pods' owner, `subject`.
fn diagnose_pods<'g>(
    view: &NamespaceView<'_>,
    subject: &ObjectRef,
    pods: impl Iterator<Item = &'g ObjectSummary<'g>>,
) -> Vec<Trouble> {
    let mut troubles = Vec::new();
    for PodGroup { activity, finding, count } in group_pod_problems(view, pods) {
        let summary = match count {
            1 => format!("1 pod of {subject} {}", activity.singular),
            _ => format!("{count} pods of {subject} {}", activity.plural),
        };
        troubles.push(Trouble { affected: count, ..finding.into_trouble(subject, &summary) });
    }
    troubles
}

/// Reports why `owner` cannot create its `missing` pods, if the API server rejects them.
fn check_pod_creation(
    view: &NamespaceView<'_>,
    subject: &ObjectRef,
    owner: &Workload,
    missing: usize,
) -> Option<Trouble> {
    let finding = rejected_pods::check(view, owner)?;
    Some(Trouble {
        affected: missing,
        ..finding.into_trouble(subject, &format!("{subject} cannot create its pods"))
    })
}

fn to_count(replicas: u64) -> usize {
    usize::try_from(replicas).unwrap_or(usize::MAX)
}

fn count_active(pods: &[ObjectSummary<'_>]) -> usize {
    pods.iter().filter(|pod| pod.is_active()).count()
}

/// Diagnoses a workload whose pods run indefinitely.
fn diagnose_long_running(
    view: &NamespaceView<'_>,
    subject: &ObjectRef,
    workload: &Workload,
) -> Vec<Trouble> {
    let desired = to_count(match subject.kind.as_str() {
        "DaemonSet" => workload.status.desired_number_scheduled,
        _ => workload.spec.replicas,
    });
    let mut pods = Vec::new();
    let mut creation_failure = None;
    if subject.kind == "Deployment" {
        for set in list_owned(view.replica_sets(), "Deployment", &subject.name) {
            let set_pods = list_owned(view.pods(), "ReplicaSet", set.name());
            let missing = set.spec.replicas.saturating_sub(count_active(set_pods));
            if missing > 0
                && creation_failure.is_none()
                && let Some(set) = view.parse_within_budget(set)
            {
                creation_failure = check_pod_creation(view, subject, &set, missing);
            }
            pods.extend(set_pods);
        }
    } else {
        let owned_pods = list_owned(view.pods(), &subject.kind, &subject.name);
        let missing = desired.saturating_sub(count_active(owned_pods));
        if missing > 0 {
            creation_failure = check_pod_creation(view, subject, workload, missing);
        }
        pods.extend(owned_pods);
    }
    let ready = pods.iter().filter(|pod| pod.is_ready()).count();
    let mut troubles = diagnose_pods(view, subject, pods.into_iter());
    troubles.extend(creation_failure);
    if troubles.iter().all(|trouble| trouble.severity >= Severity::Waiting) {
        troubles.extend(check_rollout(subject, workload, desired));
    }
    let is_down = ready == 0 && desired > 0;
    for trouble in &mut troubles {
        if is_down && trouble.severity == Severity::Warning {
            trouble.severity = Severity::Critical;
        }
    }
    if troubles.is_empty() {
        troubles.push(describe_readiness(subject, ready, desired));
    }
    troubles
}

/// Describes a workload that has no known problem.
fn describe_readiness(subject: &ObjectRef, ready: usize, desired: usize) -> Trouble {
    let state = format!("has {ready} of {desired} pods ready");
    if ready >= desired {
        return subject.report_healthy(&state);
    }
    let finding = Finding::waiting(Reason::Starting, "the others are about to be created");
    Trouble {
        affected: desired - ready,
        ..finding.into_trouble(subject, &format!("{subject} {state}"))
    }
}

/// Reports a Deployment's rollout that is paused or has exceeded its progress deadline.
fn check_rollout(subject: &ObjectRef, workload: &Workload, desired: usize) -> Option<Trouble> {
    let progress = workload.status.conditions.get("Progressing");
    let ObjectRef { name, namespace, .. } = subject;
    let finding = if workload.spec.paused && to_count(workload.status.updated_replicas) < desired {
        Finding::new(
            Reason::Paused,
            "it is paused",
            remedy!(
                "Resume the rollout: `kubectl rollout resume deployment/{name} -n {namespace}`",
                name,
                namespace
            ),
        )
        .with_severity(Severity::Waiting)
    } else if progress.reason == "ProgressDeadlineExceeded" {
        let next = remedy!(
            "Raise progressDeadlineSeconds, or roll back: `kubectl rollout undo deployment/{name} -n {namespace}`",
            name,
            namespace
        );
        Finding::new(
            Reason::RolloutStuck,
            "new pods have not become ready within its deadline",
            next,
        )
    } else {
        return None;
    };
    Some(
        finding
            .since(progress.transition_time())
            .into_trouble(subject, &format!("The rollout of {subject} is not progressing")),
    )
}

/// Diagnoses a Job. The result is reported on the Job or on its CronJob.
fn diagnose_job(view: &NamespaceView<'_>, subject: &ObjectRef, job: &Workload) -> Vec<Trouble> {
    let pods = list_owned(view.pods(), "Job", job.name());
    let conditions = &job.status.conditions;
    if conditions.is_true("Complete") || conditions.is_true("SuccessCriteriaMet") {
        return vec![subject.report_healthy("has completed")];
    }
    if let Some(failed) = conditions.find_true("Failed").or(conditions.find_true("FailureTarget")) {
        let finding =
            explain_job_failure(view, pods, quote(&failed.message)).since(failed.transition_time());
        return vec![finding.into_trouble(subject, &format!("{subject} has failed"))];
    }
    if job.spec.suspend {
        return vec![report_suspended(subject)];
    }
    let mut troubles = diagnose_pods(view, subject, pods.iter());
    let mut desired = job.spec.parallelism;
    if let Some(completions) = job.spec.completions {
        // Near completion, a Job needs fewer pods than its parallelism allows.
        desired = desired.min(completions.saturating_sub(job.status.succeeded));
    }
    let missing = to_count(desired).saturating_sub(count_active(pods));
    if missing > 0 {
        troubles.extend(check_pod_creation(view, subject, job, missing));
    }
    if troubles.is_empty() { vec![subject.report_healthy("is running")] } else { troubles }
}

/// Explains a failed Job by its newest unhealthy pod, if that has failed. `message` is from the Job's condition.
fn explain_job_failure(
    view: &NamespaceView<'_>,
    pods: &[ObjectSummary<'_>],
    message: String,
) -> Finding {
    let newest = pods.iter().filter(|pod| !pod.is_healthy()).max_by_key(|pod| pod.created());
    let problem = newest.and_then(|pod| pod::examine(view, &view.parse_within_budget(pod)?));
    let Some((pod::FAILED, cause)) = problem else {
        let next = "Fix the cause or raise the limit, then delete and recreate the Job";
        return Finding::new(Reason::JobFailed, message, next);
    };
    let reason = if cause.reason == Reason::PodFailed { Reason::JobFailed } else { cause.reason };
    Finding { reason, cause: format!("{} ({message})", cause.cause), ..cause }
}

/// Diagnoses a CronJob by its newest Job and, while that runs, by the last one that has ended.
fn diagnose_cron_job(
    view: &NamespaceView<'_>,
    subject: &ObjectRef,
    cron_job: &Workload,
) -> Vec<Trouble> {
    if cron_job.spec.suspend {
        return vec![report_suspended(subject)];
    }
    if let Some(finding) = rejected_pods::check(view, cron_job)
        && finding.since > cron_job.status.last_schedule_time.get()
    {
        return vec![finding.into_trouble(subject, &format!("{subject} cannot create its Job"))];
    }
    let jobs = list_owned(view.jobs(), "CronJob", &subject.name);
    let Some(newest) = jobs.iter().max_by_key(|job| job.created()) else {
        return vec![subject.report_healthy("is waiting for its next scheduled run")];
    };
    let Some(newest_job) = view.parse_within_budget(newest) else { return Vec::new() };
    let mut troubles = diagnose_job(view, subject, &newest_job);
    if has_job_ended(newest) {
        return troubles;
    }
    if cron_job.spec.concurrency_policy == "Forbid" {
        troubles.extend(check_skipped_runs(view, subject, cron_job, &newest_job, &troubles));
    }
    let last_ended = jobs.iter().filter(|job| has_job_ended(job)).max_by_key(|job| job.created());
    if let Some(previous) = last_ended
        && previous.has_true_condition("Failed")
        && let Some(previous) = view.parse_within_budget(previous)
    {
        troubles.extend(diagnose_job(view, subject, &previous));
    }
    troubles
}

fn has_job_ended(job: &ObjectSummary<'_>) -> bool {
    job.has_true_condition("Complete") || job.has_true_condition("Failed")
}

/// Reports a Job that keeps its CronJob from starting the next one.
fn check_skipped_runs(
    view: &NamespaceView<'_>,
    subject: &ObjectRef,
    cron_job: &Workload,
    job: &Workload,
    job_troubles: &[Trouble],
) -> Option<Trouble> {
    let schedule = Schedule::parse(&cron_job.spec.schedule, cron_job.spec.time_zone.as_deref());
    let next_run = schedule.ok()?.next(job.creation_timestamp()?)?;
    let is_stuck = job_troubles.iter().any(|trouble| trouble.severity < Severity::Waiting);
    if !is_stuck && next_run >= view.cache.context.now {
        return None;
    }
    let name = job.name();
    let is_outdated = find_template(&job.json)["spec"] != find_template(&cron_job.json)["spec"];
    let detail = if is_outdated { ", and still has the previous template" } else { "" };
    let because = format!("its concurrencyPolicy is Forbid, and Job {name} has not ended{detail}");
    let next = remedy!(
        "If that Job cannot succeed, delete it: `kubectl delete job {name} -n {namespace}`; activeDeadlineSeconds \
         ends such Jobs",
        name,
        namespace = view.name
    );
    let severity = if is_stuck { Severity::Warning } else { Severity::Waiting };
    let finding = Finding::new(Reason::RunsSkipped, because, next).with_severity(severity);
    let pod = list_owned(view.pods(), "Job", name).iter().find(|pod| pod.is_ready());
    let log = pod.and_then(|pod| pod::find_main_log(&view.parse_within_budget(pod)?));
    Some(finding.with_log(log).into_trouble(subject, &format!("{subject} skips its runs")))
}

fn report_suspended(subject: &ObjectRef) -> Trouble {
    let finding =
        Finding::new(Reason::Paused, "it is suspended", "Set spec.suspend to false to resume it");
    finding
        .with_severity(Severity::Waiting)
        .into_trouble(subject, &format!("{subject} is not running"))
}
