//! Builds the report that `podium plan` prints, by comparing the cluster state at the end of the simulation with the
//! state at its start.

use std::collections::{BTreeMap, BTreeSet};

use podium_controllers::pod::Pod;
use podium_controllers::volumes::storage::availability::{awaited_provisioner, unattached_claim};
use podium_controllers::{Cache, Object};
use podium_diagnostics::Reason;
use podium_diagnostics::plan::{PlanReport, PlanRequest, PlanScope, PodChange, WorkloadChange};
use podium_store::View;
use podium_types::k8s::api::core::v1 as core;
use podium_types::kind::resources::{CUSTOM_RESOURCE_DEFINITIONS, HORIZONTAL_POD_AUTOSCALERS};
use podium_types::{GroupResource, ObjectKey, kinds, object};

use crate::apply::rejection_reason;
use crate::findings::{
    Endpoints, Findings, IsUp, OBJECT_DELETED, describe, is_serving, read_endpoints,
};
use crate::simulation::Simulation;

/// The most objects that one message names.
const MAX_NAMES: usize = 5;

/// The pods that one workload loses and gains.
#[derive(Default)]
struct PodDiff<'a> {
    removed: Vec<&'a Pod>,
    added: Vec<&'a Pod>,
}

/// Compares the result of a finished simulation with its snapshot, and adds what it has found on the way.
pub(crate) fn build(mut simulation: Simulation<'_>, request: &PlanRequest) -> PlanReport {
    let mut findings = std::mem::take(&mut simulation.findings);
    let after = simulation.driver.cache();
    let mut report = PlanReport {
        revision: simulation.snapshot.cache.revision(),
        quorum: simulation.lowest_quorum.unwrap_or_else(|| simulation.quorum()),
        reboots: simulation.nodes.reboots.clone(),
        ..PlanReport::default()
    };
    for (key, message) in &simulation.rejected_creates {
        findings.block(
            rejection_reason(message),
            workload_of(after, key),
            format!("cannot create a pod: {message}"),
        );
    }
    for (workload, diff) in diff_pods(&simulation) {
        for pod in &diff.added {
            explain_pending(&mut findings, after, &workload, pod);
        }
        // Without quorum no pod is replaced, and that has its own blocker.
        // If more pods were removed than added, the first of the surplus stands for them all.
        if let Some(unreplaced) = diff.removed.get(diff.added.len())
            && report.quorum.holds
            && !is_removal_intended(request, unreplaced)
        {
            explain_missing_replacement(&mut findings, after, &workload, unreplaced);
        }
        let before = &simulation.snapshot.cache;
        if diff.added.iter().any(|pod| pod.ready() && has_only_unready_siblings(before, pod)) {
            let message = "gets more pods of a template whose existing pods are not ready; `podium why` \
                shows the cause";
            findings.warn("NotReady", workload.clone(), message.to_owned());
        }
        if matches!(request, PlanRequest::Drain { .. }) {
            warn_of_empty_dirs(&mut findings, &simulation.snapshot.view, &workload, &diff.removed);
        }
        report.pods.extend(pair_pods(&workload, &diff));
        report.workloads.push(compare_readiness(&simulation, workload, &diff));
    }
    explain_interrupted_services(&mut findings, &simulation);
    add_findings(&mut report, findings, &simulation);
    report
}

/// Whether the request removes a pod on purpose: it deletes objects, or changes the manifest of a workload.
fn is_removal_intended(request: &PlanRequest, pod: &Pod) -> bool {
    match request {
        PlanRequest::Delete { .. } => true,
        PlanRequest::Apply { .. } | PlanRequest::Import { .. } => {
            pod.metadata.controller().is_some()
        }
        _ => false,
    }
}

/// Counts a workload's Ready pods before and after the action.
fn compare_readiness(
    simulation: &Simulation<'_>,
    workload: String,
    diff: &PodDiff<'_>,
) -> WorkloadChange {
    let namespace =
        diff.removed.first().or(diff.added.first()).map_or("", |pod| &pod.key.namespace);
    let was_up = |node: &str| simulation.snapshot.reachable.contains(node);
    let is_up = |node: &str| simulation.nodes.is_up(node);
    let before = count_ready_pods(&simulation.snapshot.cache, namespace, &workload, &was_up);
    let after = count_ready_pods(simulation.driver.cache(), namespace, &workload, &is_up);
    WorkloadChange {
        workload,
        ready_before: before.values().sum(),
        ready_after: after.values().sum(),
        nodes: after,
    }
}

/// Reports the Services that had endpoints and lost them, as a blocker if they have none in the end.
fn explain_interrupted_services(findings: &mut Findings, simulation: &Simulation<'_>) {
    let was_up = |node: &str| simulation.snapshot.reachable.contains(node);
    let is_up = |node: &str| simulation.nodes.is_up(node);
    for key in std::mem::take(&mut findings.interrupted_services) {
        if !simulation.scope.includes(&key.namespace)
            || read_endpoints(&simulation.snapshot.cache, &key, &was_up) != Endpoints::Ready
        {
            continue;
        }
        let object = describe("Service", &key);
        match read_endpoints(simulation.driver.cache(), &key, &is_up) {
            Endpoints::Empty => {
                findings.block("NoEndpoints", object, "loses all endpoints".to_owned());
            }
            Endpoints::Ready => {
                let message = "has no endpoints until a pod is Ready again";
                findings.warn("NoEndpoints", object, message.to_owned());
            }
            Endpoints::Unmanaged => {}
        }
    }
}

/// Moves the findings into the report. A diagnosis is a blocker only for an object that has no other.
fn add_findings(report: &mut PlanReport, mut findings: Findings, simulation: &Simulation<'_>) {
    findings
        .diagnosed
        .retain(|finding| findings.blockers.iter().all(|blocker| blocker.object != finding.object));
    findings.blockers.extend(findings.diagnosed);
    findings.blockers.extend(findings.blocking_losses);
    findings.other_losses.retain(|loss| {
        let is_blocked = findings.blockers.iter().any(|blocker| blocker.object == loss.object);
        loss.reason != OBJECT_DELETED || !is_blocked
    });
    report.removed = findings.other_losses.into_iter().collect();
    report.blockers = findings.blockers.into_iter().collect();
    report.claim_nodes = findings.claim_nodes;
    report.warnings = findings.warnings.into_iter().collect();
    for (pod, image) in findings.pulled_images {
        if simulation.scope.includes(&pod.namespace) {
            findings.unknowns.insert(format!(
                "The image {image} is not on every node that needs it; its download is assumed to work."
            ));
        }
    }
    let notes = findings.operator_notes.into_iter();
    let visible_notes = notes.filter(|(namespace, _)| simulation.scope.includes(namespace));
    findings.unknowns.extend(visible_notes.map(|(_, note)| note));
    report.unknowns = list_general_unknowns(simulation.driver.cache(), simulation.scope);
    report.unknowns.extend(findings.unknowns);
}

/// Turns the blockers that also arise without the change into warnings, except those of the changed objects themselves.
pub(crate) fn demote_unrelated_blockers(
    report: &mut PlanReport,
    baseline: &PlanReport,
    changed_objects: &BTreeSet<String>,
) {
    for mut blocker in std::mem::take(&mut report.blockers) {
        let is_in_baseline = baseline
            .blockers
            .iter()
            .any(|other| other.object == blocker.object && other.reason == blocker.reason);
        let is_unrelated = is_in_baseline && !changed_objects.contains(&blocker.object);
        if is_unrelated && blocker.reason != Reason::Incomplete.as_str() {
            blocker.message =
                format!("{}, also without this change", blocker.message.trim_end_matches('.'));
            report.warnings.push(blocker);
        } else {
            report.blockers.push(blocker);
        }
    }
}

/// Whether the ReplicaSet of a new pod has pods on nodes in the real cluster, none of which is ready.
fn has_only_unready_siblings(real: &Cache, pod: &Pod) -> bool {
    let Some(owner) = pod.metadata.controller() else { return false };
    if real.by_uid(&owner.uid).is_none_or(|owner| owner.type_names().1 != "ReplicaSet") {
        return false;
    }
    let siblings =
        real.pod_counts_of(&pod.key.namespace, &owner.uid).flat_map(|(_, tally)| tally.pods());
    let mut siblings = siblings.filter(|sibling| sibling.active() && sibling.bound()).peekable();
    siblings.peek().is_some() && siblings.all(|sibling| !sibling.ready())
}

fn warn_of_empty_dirs(findings: &mut Findings, before: &View, workload: &str, evicted: &[&Pod]) {
    let record = evicted.first().and_then(|pod| before.get(&pod.key.storage_key()));
    let pod = record.and_then(|record| object::from_stored::<core::Pod>(&record.value).ok());
    let volumes = pod.and_then(|pod| pod.spec?.volumes).unwrap_or_default();
    let empty_dirs = volumes.iter().filter(|volume| volume.empty_dir.is_some());
    let names: Vec<&str> = empty_dirs.map(|volume| volume.name.as_str()).collect();
    if !names.is_empty() {
        let message = format!(
            "loses the data in its emptyDir volumes ({}); a drain with kubectl needs --delete-emptydir-data",
            names.join(", ")
        );
        findings.warn("EmptyDirDeleted", workload.to_owned(), message);
    }
}

/// Groups the pods that differ between the snapshot and the result by workload. A pod on a lost machine counts as
/// removed.
fn diff_pods<'a>(simulation: &'a Simulation<'_>) -> BTreeMap<String, PodDiff<'a>> {
    let before = &simulation.snapshot.cache;
    let after = simulation.driver.cache();
    let mut diffs = BTreeMap::<_, PodDiff<'a>>::new();
    for key in &simulation.changed_pods {
        let old = before.get::<Pod>(key).filter(|pod| pod.active());
        let new = after
            .get::<Pod>(key)
            .filter(|pod| pod.active() && (!pod.bound() || simulation.nodes.is_up(&pod.node)));
        if old
            .zip(new)
            .is_some_and(|(old, new)| old.metadata.uid == new.metadata.uid && old.node == new.node)
        {
            continue;
        }
        if let Some(pod) = old {
            diffs.entry(workload_of(before, key)).or_default().removed.push(pod);
        }
        if let Some(pod) = new {
            diffs.entry(workload_of(after, key)).or_default().added.push(pod);
        }
    }
    diffs.values_mut().for_each(PodDiff::align);
    diffs
}

impl PodDiff<'_> {
    /// Gives each pod whose successor has its name the same position as that. A workload may have several StatefulSets.
    fn align(&mut self) {
        let [removed, added] = [&self.removed, &self.added]
            .map(|pods| BTreeSet::from_iter(pods.iter().map(|pod| pod.key.clone())));
        self.removed.sort_by_key(|pod| !added.contains(&pod.key));
        self.added.sort_by_key(|pod| !removed.contains(&pod.key));
    }
}

/// Pairs removed and added pods by their positions.
fn pair_pods(workload: &str, PodDiff { removed, added }: &PodDiff<'_>) -> Vec<PodChange> {
    let node = |pod: &&Pod| pod.bound().then(|| pod.node.to_string());
    let change = |index: usize| PodChange {
        workload: workload.to_owned(),
        pod: removed.get(index).map(|pod| pod.key.name.clone()),
        from: removed.get(index).and_then(node),
        to: added.get(index).and_then(node),
        pending: added.get(index).is_some_and(|pod| !pod.ready()),
    };
    (0..removed.len().max(added.len())).map(change).collect()
}

/// Describes the workload of an object: a pod's topmost controller or its Job, or the Deployment of a ReplicaSet.
pub(crate) fn workload_of(cache: &Cache, key: &ObjectKey) -> String {
    if let Some(workload) = cache.get::<Pod>(key).and_then(|pod| cache.workload_of(pod)) {
        return describe(workload.type_names().1, &workload.key);
    }
    let Some(mut object) = cache.object(key) else { return key.to_string() };
    for kind in ["Pod", "ReplicaSet"] {
        if object.type_names().1 == kind {
            object = object
                .metadata
                .controller()
                .and_then(|owner| cache.by_uid(&owner.uid))
                .unwrap_or(object);
        }
    }
    describe(object.type_names().1, &object.key)
}

/// Counts a workload's Ready pods on each running node.
fn count_ready_pods(
    cache: &Cache,
    namespace: &str,
    workload: &str,
    is_up: IsUp<'_>,
) -> BTreeMap<String, usize> {
    let mut nodes = BTreeMap::<_, usize>::new();
    // The cache keeps the pods of a namespace in groups.
    for (group, members) in cache.pod_counts(namespace) {
        let belongs = |pod: &Pod| workload_of(cache, &pod.key) == workload;
        // The pods of a group with a controller all have the same workload, so the first one decides.
        let is_managed = group.controller().is_some();
        if is_managed && !members.pods().next().is_some_and(|pod| belongs(pod)) {
            continue;
        }
        for pod in
            members.pods().filter(|pod| is_serving(pod, is_up) && (is_managed || belongs(pod)))
        {
            *nodes.entry(pod.node.to_string()).or_default() += 1;
        }
    }
    nodes
}

/// Records why a new pod is not ready: as a blocker if the cause is known, and as an unknown if it waits for something
/// outside the simulation.
fn explain_pending(findings: &mut Findings, cache: &Cache, workload: &str, pod: &Pod) {
    if pod.ready() {
        return;
    }
    if let Some((reason, message)) = findings.stalled_pods.remove(&*pod.key) {
        return findings.block(
            reason.as_str(),
            workload.to_owned(),
            format!("has pods that cannot start: {message}"),
        );
    }
    let awaited = if let Some(claim) = unattached_claim(cache, pod) {
        let message = format!(
            "has a pod that cannot start on {}: PVC {claim} is attached to another node",
            pod.node
        );
        return findings.block("VolumeInUse", workload.to_owned(), message);
    } else if let Some(provisioner) = awaited_provisioner(cache, pod) {
        format!("the external provisioner {provisioner}")
    } else if pod.spec.gated {
        "the removal of its scheduling gates".to_owned()
    } else if let Some(refusal) = &pod.scheduling_failure {
        return findings.block(
            "Unschedulable",
            workload.to_owned(),
            format!("has pods that stay Pending: {}", refusal.message),
        );
    } else {
        format!("an external scheduler or extender (schedulerName: {})", pod.spec.scheduler)
    };
    findings.unknowns.insert(format!("{workload} waits for {awaited}."));
}

/// Records why a removed pod has no successor, unless it cannot move or its workload has a blocker already.
fn explain_missing_replacement(findings: &mut Findings, cache: &Cache, workload: &str, pod: &Pod) {
    let is_built_in = |owner: &Object| kinds::stored(&owner.key.resource).is_some();
    let message = match pod.metadata.controller() {
        None => "has no controller, so it is not recreated".to_owned(),
        Some(_)
            if !pod.is_movable()
                || findings.blockers.iter().any(|blocker| blocker.object == workload) =>
        {
            return;
        }
        Some(owner) if !cache.by_uid(&owner.uid).is_some_and(is_built_in) => {
            findings
                .unknowns
                .insert(format!("{workload} depends on its operator to replace its pods."));
            return;
        }
        Some(_) if cache.by_uid(&pod.metadata.uid).is_some() => {
            format!(
                "does not replace pod {} until node {} returns or is deleted",
                pod.key.name, pod.node
            )
        }
        Some(_) => format!("does not replace pod {}", pod.key.name),
    };
    findings.block("NotReplaced", workload.to_owned(), message);
}

/// Lists the components of this cluster that act outside the simulation.
fn list_general_unknowns(cache: &Cache, scope: &PlanScope) -> Vec<String> {
    let webhooks = |resource| GroupResource::new("admissionregistration.k8s.io", resource);
    let mut unknowns =
        vec!["New pods are assumed to start, become Ready and keep running.".to_owned()];
    if *scope != PlanScope::Cluster {
        unknowns.push("Webhooks, operators and HorizontalPodAutoscalers are not run.".to_owned());
        unknowns.push("Effects on other namespaces are not shown.".to_owned());
        return unknowns;
    }
    for (resource, statement) in [
        (webhooks("mutatingwebhookconfigurations"), "Mutating webhooks are not called"),
        (webhooks("validatingwebhookconfigurations"), "Validating webhooks are not called"),
        (HORIZONTAL_POD_AUTOSCALERS, "HorizontalPodAutoscalers are not run"),
        (CUSTOM_RESOURCE_DEFINITIONS, "The operators of these custom resources are not run"),
    ] {
        let mut names: Vec<&str> =
            cache.list(&resource).map(|object| object.key.name.as_str()).collect();
        if resource == CUSTOM_RESOURCE_DEFINITIONS {
            names.retain(|name| !name.ends_with(".k8s.io") && has_instances(cache, name));
        }
        if names.is_empty() {
            continue;
        }
        let (listed, omitted) = names.split_at(names.len().min(MAX_NAMES));
        let more =
            if omitted.is_empty() { String::new() } else { format!(" and {} more", omitted.len()) };
        unknowns.push(format!("{statement}: {}{more}.", listed.join(", ")));
    }
    unknowns
}

/// Whether the CRD with this name, `plural.group`, has any custom resource.
fn has_instances(cache: &Cache, crd_name: &str) -> bool {
    let Some((plural, group)) = crd_name.split_once('.') else { return false };
    cache.list(&GroupResource::named(group, plural)).next().is_some()
}
