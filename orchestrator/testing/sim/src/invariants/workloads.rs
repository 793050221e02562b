//! Invariants of StatefulSets, DaemonSets, Jobs, CronJobs, anti-affinity and preemption.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::object::{controller_of, finalizers, label, list_at, uid};
use serde_json::Value;

use super::{Change, controller, is_deleting, is_over, number, text};
use crate::agent::host::Host;

type Objects = BTreeMap<ObjectKey, Value>;

#[derive(Default)]
pub(crate) struct Workloads {
    /// Every pod that a StatefulSet has ever created, by UID.
    members: BTreeMap<String, ObjectKey>,
    /// The succeeded indexes of each Job, or its succeeded pods if it is not Indexed, by Job UID.
    successes: BTreeMap<String, BTreeSet<String>>,
    /// The UID of the Job that ran pods, by CronJob UID and Job name.
    runs: BTreeMap<(String, String), Option<String>>,
}

impl Workloads {
    pub(super) fn judge(&mut self, change: &Change<'_>, objects: &Objects) -> Result<(), String> {
        let Some(object) = change.after.or(change.before) else { return Ok(()) };
        if change.key.resource == resources::PODS {
            scheduled(change, object, objects)?;
        }
        let Some(owner) = controller_of(object) else { return Ok(()) };
        match (&*change.key.resource.resource, owner.kind, change.before) {
            ("pods", "StatefulSet", None) => {
                self.members.insert(uid(object).to_owned(), change.key.clone());
            }
            ("pods", "DaemonSet", None) => daemon(change.key, object, objects)?,
            ("pods", "Job", before) => {
                let job = objects.get(&ObjectKey::new(
                    resources::JOBS,
                    &change.key.namespace,
                    owner.name,
                ));
                match (job.filter(|job| uid(job) == owner.uid && !is_deleting(job)), before) {
                    (Some(job), None) => self.begun(job)?,
                    (Some(job), Some(before)) => self.worked(job, before, change.after)?,
                    (None, _) => {}
                }
            }
            ("jobs", "CronJob", None) => {
                self.runs.entry((owner.uid.to_owned(), change.key.name.clone())).or_default();
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks that a StatefulSet pod's name stays taken while it has processes.
    pub(crate) fn judge_hosts(
        &self,
        hosts: &BTreeMap<u16, Host>,
        objects: &Objects,
    ) -> Result<(), String> {
        for (pod, _) in hosts.values().flat_map(Host::running_instances) {
            let Some(key) = self.members.get(&pod) else { continue };
            if objects.get(key).is_none_or(|named| uid(named) != pod) {
                return Err(format!("{key} still runs, and its name is free for another"));
            }
        }
        Ok(())
    }

    /// Whether a CronJob has ever created a Job for this minute since the epoch.
    pub(crate) fn has_served(&self, cron: &Value, minute: i64) -> bool {
        let job = format!("{}-{minute}", text(cron, "/metadata/name"));
        self.runs.contains_key(&(uid(cron).to_owned(), job))
    }

    /// Records that a Job has created a pod.
    fn begun(&mut self, job: &Value) -> Result<(), String> {
        let (Some(cron), name) = (controller(job), text(job, "/metadata/name")) else {
            return Ok(());
        };
        let run = self.runs.entry((cron.to_owned(), name.to_owned())).or_default();
        if run.get_or_insert_with(|| uid(job).to_owned()) != uid(job) {
            return Err(format!("the minute of {name} has a second run"));
        }
        Ok(())
    }

    /// Checks an update or deletion of a Job's pod.
    fn worked(&mut self, job: &Value, before: &Value, after: Option<&Value>) -> Result<(), String> {
        let counts =
            |pod: &Value| pod["status"]["phase"] == "Succeeded" && finalizers(pod).next().is_some();
        let name = text(before, "/metadata/name");
        let is_listed = |list| {
            list_at(job, &["status", "uncountedTerminatedPods", list])
                .iter()
                .any(|it| it == uid(before))
        };
        match (counts(before), after.is_some_and(counts)) {
            (true, false) if !is_listed("succeeded") && !is_listed("failed") => {
                Err(format!("pod {name} has succeeded and is let go uncounted"))
            }
            // One that is deleted has been replaced already.
            (false, true) if !is_deleting(before) => {
                let work = label(before, "batch.kubernetes.io/job-completion-index")
                    .unwrap_or(uid(before));
                let done = self.successes.entry(uid(job).to_owned()).or_default();
                let is_new = done.insert(work.to_owned());
                let is_wanted = i64::try_from(done.len()).ok() <= number(job, "/spec/completions");
                (is_new && is_wanted)
                    .then_some(())
                    .ok_or_else(|| format!("pod {name} completes its Job too often"))
            }
            _ => Ok(()),
        }
    }
}

/// Finds another active pod of the same controller with equal values at these JSON pointers.
fn twin<'a>(pod: &Value, places: &[&str], objects: &'a Objects) -> Option<&'a ObjectKey> {
    let pods = objects.iter().filter(|(key, _)| key.resource == resources::PODS);
    let mut kin = pods.filter(|(_, it)| controller(it) == controller(pod) && uid(it) != uid(pod));
    let is_alike =
        |other: &Value| places.iter().all(|place| other.pointer(place) == pod.pointer(place));
    kin.find(|(_, it)| !is_deleting(it) && !is_over(it) && is_alike(it)).map(|(key, _)| key)
}

fn daemon(key: &ObjectKey, pod: &Value, objects: &Objects) -> Result<(), String> {
    let twin = twin(pod, &["/spec/affinity", "/metadata/labels"], objects);
    twin.map_or(Ok(()), |twin| Err(format!("{key} is a second daemon for the node of {twin}")))
}

/// Checks anti-affinity and preemption. Test pods have anti-affinity only to pods like themselves, use one priority class, and are evicted
/// only by the scheduler.
fn scheduled(change: &Change<'_>, pod: &Value, objects: &Objects) -> Result<(), String> {
    let is_bound_now =
        change.before.is_some_and(|it| it["spec"]["nodeName"] != pod["spec"]["nodeName"]);
    if is_bound_now
        && pod.pointer("/spec/affinity/podAntiAffinity").is_some()
        && let Some(twin) = twin(pod, &["/spec/nodeName", "/metadata/labels/app"], objects)
    {
        return Err(format!("{} shuns {twin} and is put beside it", change.key));
    }
    let mut conditions = list_at(pod, &["status", "conditions"]).iter();
    if pod["spec"]["priorityClassName"] == "urgent"
        && conditions
            .any(|it| it["type"] == "DisruptionTarget" && it["reason"] != "TerminationByKubelet")
    {
        return Err(format!("{} is preempted, and no pod is more important", change.key));
    }
    Ok(())
}
