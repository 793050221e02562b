//! The pods that use a claim, and the node on which the temporary pod of a copy must run.

use anyhow::ensure;
use jiff::{SignedDuration, Timestamp};
use podium_client::exit::ExitReason;
use podium_restore::workload;
use podium_types::kind::resources;
use podium_types::object::{self, list_at};
use podium_types::time::parse_time;
use podium_types::{ObjectKey, trash};
use serde_json::{Value, json};

use crate::cluster::helper_pod::LABEL;
use crate::connect::Api;
use crate::connect::api::escaped;
use crate::progress;

/// A container that has failed before counts as crashing until it has run for this long.
const STABLE_AFTER: SignedDuration = SignedDuration::from_secs(10);

/// The unfinished pods that use a claim.
pub(crate) struct Users {
    claim: ObjectKey,
    pods: Vec<Value>,
}

impl Users {
    pub(crate) fn read(api: &Api, claim: &ObjectKey) -> anyhow::Result<Self> {
        let mut pods =
            api.items(&format!("/api/v1/namespaces/{}/pods", escaped(&claim.namespace)))?;
        pods.retain(|pod| {
            workload::uses(pod, claim) && !trash::has_finished(&resources::PODS, pod)
        });
        Ok(Self { claim: claim.clone(), pods })
    }

    /// Returns the name of a pod with a container that mounts the claim and is not crashing.
    pub(super) fn find_running(&self, now: Timestamp) -> Option<&str> {
        let mut applications = self.pods.iter().filter(|pod| object::label(pod, LABEL).is_none());
        applications.find(|pod| is_running_on(pod, &self.claim.name, now)).map(object::name)
    }

    /// Returns the name of a pod that runs now, or that was not among the `earlier` users and so is about to run.
    pub(super) fn find_started(&self, earlier: &Self, now: Timestamp) -> Option<&str> {
        let is_new = |pod: &&Value| {
            object::label(pod, LABEL).is_none()
                && earlier.pods.iter().all(|old| object::uid(old) != object::uid(pod))
        };
        self.find_running(now).or_else(|| self.pods.iter().find(is_new).map(object::name))
    }

    pub(super) fn check_access_mode(&self, claim: &Value) -> anyhow::Result<()> {
        let is_exclusive =
            list_at(claim, &["spec", "accessModes"]).contains(&json!("ReadWriteOncePod"));
        let holder = self.find_scheduled().map(object::name);
        ensure!(
            !is_exclusive || holder.is_none(),
            "the claim is ReadWriteOncePod, and the pod {} has it; stop its workload first",
            holder.unwrap_or_default()
        );
        Ok(())
    }

    fn find_scheduled(&self) -> Option<&Value> {
        self.pods.iter().find(|pod| pod["spec"]["nodeName"].is_string())
    }

    /// Sends `pod` to the node that has the claim mounted. If the claim has no volume yet, the pod decides where that is
    /// created, so it goes where the claim's workload can run.
    pub(crate) fn place(&self, api: &Api, claim: &Value, pod: &mut Value) -> anyhow::Result<()> {
        let spec = &mut pod["spec"];
        if let Some(user) = self.find_scheduled() {
            let on_node = json!({"key": "metadata.name", "operator": "In", "values": [user["spec"]["nodeName"]]});
            let required = json!({"nodeSelectorTerms": [{"matchFields": [on_node]}]});
            spec["affinity"] = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}});
            spec["tolerations"] = json!([{"operator": "Exists"}]);
        } else if let Some(template) = self.find_template(api)? {
            spec["nodeSelector"] = template["spec"]["nodeSelector"].clone();
            spec["tolerations"] = template["spec"]["tolerations"].clone();
            spec["affinity"] =
                json!({"nodeAffinity": template["spec"]["affinity"]["nodeAffinity"]});
        }
        // The node of an existing volume may be cordoned.
        if claim["spec"]["volumeName"].is_string() {
            let mut tolerations = list_at(spec, &["tolerations"]).to_vec();
            tolerations
                .push(json!({"key": "node.kubernetes.io/unschedulable", "operator": "Exists"}));
            spec["tolerations"] = tolerations.into();
        }
        Ok(())
    }

    /// Warns if the application runs as a user who will not own the files.
    pub(super) fn warn_of_other_owner(&self, api: &Api, file_owner: u32) -> anyhow::Result<()> {
        let Some(Value::Object(mut template)) = self.find_template(api)? else { return Ok(()) };
        let spec = template.remove("spec").unwrap_or_default();
        if let Some(user) = find_user(&spec).filter(|user| ![0, file_owner.into()].contains(user)) {
            progress::note(format!(
                "podium: warning: the files keep the owner {file_owner}, but the application runs as {user}; --owner {user} gives them to it"
            ));
        }
        Ok(())
    }

    fn find_template(&self, api: &Api) -> anyhow::Result<Option<Value>> {
        if let Some(pod) = self.pods.first() {
            return Ok(Some(pod.clone()));
        }
        for resource in ["statefulsets", "deployments"] {
            let path =
                format!("/apis/apps/v1/namespaces/{}/{resource}", escaped(&self.claim.namespace));
            let workloads = match api.items(&path) {
                Err(error) if ExitReason::of(&error) == ExitReason::Denied => continue,
                result => result?,
            };
            if let Some(user) = workloads.iter().find(|it| workload::uses(it, &self.claim)) {
                return Ok(Some(workload::find_template(user).clone()));
            }
        }
        Ok(None)
    }
}

/// Returns the user that a pod's spec sets.
fn find_user(spec: &Value) -> Option<u64> {
    let users =
        [&spec["containers"][0], spec].map(|it| it["securityContext"]["runAsUser"].as_u64());
    users.into_iter().flatten().next()
}

fn is_running_on(pod: &Value, claim: &str, now: Timestamp) -> bool {
    let is_of_claim = |mount: &Value| {
        let mut volumes = list_at(pod, &["spec", "volumes"]).iter();
        volumes.any(|it| {
            it["name"] == mount["name"] && it["persistentVolumeClaim"]["claimName"] == claim
        })
    };
    let list = |section, fields: [&'static str; 2]| {
        fields.into_iter().flat_map(move |field| list_at(pod, &[section, field]))
    };
    let mut mounting = list("spec", ["initContainers", "containers"])
        .filter(|container| list_at(container, &["volumeMounts"]).iter().any(is_of_claim));
    mounting.any(|container| {
        let mut statuses = list("status", ["initContainerStatuses", "containerStatuses"]);
        statuses.any(|status| status["name"] == container["name"] && is_stable(status, now))
    })
}

fn is_stable(status: &Value, now: Timestamp) -> bool {
    let running = &status["state"]["running"];
    let started = running["startedAt"].as_str().and_then(parse_time);
    let is_new = started.is_some_and(|started| now.duration_since(started) < STABLE_AFTER);
    running.is_object() && !(is_new && status["lastState"]["terminated"].is_object())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stable_container_that_mounts_the_claim_counts_as_running() {
        let now = "2027-01-01T00:01:00Z".parse().unwrap();
        let since =
            |time: &str| json!({"running": {"startedAt": format!("2027-01-01T00:{time}Z")}});
        let crashed = json!({"terminated": {"exitCode": 1}});
        for (state, last, expected) in [
            (since("00:59"), json!({}), true),
            (since("00:00"), crashed.clone(), true),
            (since("00:59"), crashed.clone(), false),
            (json!({"waiting": {"reason": "CrashLoopBackOff"}}), crashed, false),
        ] {
            let pod = json!({
                "spec": {
                    "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}],
                    "containers": [{"name": "db", "volumeMounts": [{"name": "v"}]}, {"name": "metrics"}],
                },
                "status": {"containerStatuses": [
                    {"name": "db", "state": state, "lastState": last}, {"name": "metrics", "state": since("00:00")},
                ]},
            });
            assert_eq!(is_running_on(&pod, "data", now), expected, "{pod}");
        }
    }
}
