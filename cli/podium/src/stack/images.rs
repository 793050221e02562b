//! Checks the images of a stack's running services on their nodes, before anything stops.
//!
//! A check is a pod whose container the node pulls but never starts, because its [`IMAGE_VOLUMES`] is wrong. Its status then has the
//! image's digest and `VOLUME`s.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use podium_client::exit::ExitReason;
use podium_compose::{Stack, Workload, names};
use podium_types::image_volumes::{IMAGE_VOLUMES, Mismatch};
use serde_json::{Value, json};

use super::namespace::{
    Namespace, POLL_INTERVAL, collection_path, describe, is_terminating, label, name_of,
};
use super::project::warn;
use super::state::{PULL_FAILURES, container};
use crate::cluster::objects::text;
use crate::{output, progress};

const SUFFIX: &str = "-image-check";
/// A path that no image declares.
const UNDECLARED_PATH: &str = "/podium-image-check";
/// A node that has not reported on a pod after this time is down.
const FIRST_STATUS_TIMEOUT: Duration = Duration::from_secs(30);

/// What nodes have reported about images, by the name of the workload.
#[derive(Default)]
pub(super) struct ImageReports {
    pub(super) volumes: BTreeMap<String, BTreeSet<String>>,
    /// Identifies the change of each image whose name now leads to another digest than the service runs.
    pub(super) moved_tags: BTreeMap<String, String>,
}

struct Check<'a> {
    workload: &'a Workload,
    /// The pod that runs the service now, or has last run it.
    current: &'a Value,
    pod: Value,
}

#[derive(Debug, PartialEq, Eq)]
enum CheckState<'a> {
    /// The node has not seen the pod.
    Unreported,
    Pulling,
    PullFailed(&'a str),
    /// The node has rejected the pod, as for lack of room.
    Rejected,
    Done {
        image_id: &'a str,
        volumes: BTreeSet<String>,
    },
}

/// Fails if a node cannot get an image. A new service is not checked, because it has no pod that could stop.
pub(super) fn check_all(
    namespace: &Namespace<'_>,
    stack: &Stack,
    deadline: Instant,
) -> anyhow::Result<ImageReports> {
    let pods = namespace.list_labelled(&["Pod"])?;
    let leftovers: Vec<&Value> = pods
        .iter()
        .filter(|pod| label(pod, names::SERVICE).is_empty() && name_of(pod).ends_with(SUFFIX))
        .collect();
    namespace.delete(&leftovers, deadline)?;
    let mut checks = Vec::new();
    for workload in &stack.workloads {
        let Some(current) = find_current_pod(&pods, workload.object.name()) else { continue };
        let pod = build_pod(&workload.object.to_json(), current);
        match namespace.api.send("POST", &collection_path("Pod", Some(namespace.name)), &pod) {
            Ok(mut pod) => {
                pod["kind"] = json!("Pod");
                checks.push(Check { workload, current, pod });
            }
            Err(error) if ExitReason::of(&error) == ExitReason::Denied => {
                warn_of_skip(workload, &format!("{error:#}"));
            }
            Err(error) => return Err(error).with_context(|| workload.location.to_string()),
        }
    }
    let reports = progress::during("checking the images", || collect(namespace, &checks, deadline));
    for check in &checks {
        let path = namespace.path("Pod", name_of(&check.pod));
        let deletion = namespace.api.send("DELETE", &path, &json!({"gracePeriodSeconds": 0}));
        if let Err(error) = deletion {
            warn(&format!("cannot delete {}: {error:#}", describe(&check.pod)));
        }
    }
    reports
}

fn warn_of_skip(workload: &Workload, cause: &str) {
    warn(&format!(
        "{}: cannot check the image in advance, so a moved tag is not deployed: {cause}",
        workload.location
    ));
}

fn find_current_pod<'a>(pods: &'a [Value], service: &str) -> Option<&'a Value> {
    let own =
        pods.iter().filter(|pod| label(pod, names::SERVICE) == service && !is_terminating(pod));
    own.filter(|pod| !text(container(pod), "/imageID").is_empty()).max_by_key(|pod| {
        (pod["status"]["phase"] == "Running", text(pod, "/metadata/creationTimestamp"))
    })
}

/// Returns a pod with the workload's new image and only the settings that pulls and Pod Security need.
fn build_pod(workload: &Value, current: &Value) -> Value {
    let spec = &workload["spec"]["template"]["spec"];
    let container = &spec["containers"][0];
    // With this owner, the pod does not outlive the service, and stays out of the trash.
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": name_of(current), "uid": current["metadata"]["uid"], "controller": true});
    json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": format!("{}{SUFFIX}", name_of(workload)),
            "labels": {names::STACK: label(workload, names::STACK)},
            "annotations": {IMAGE_VOLUMES: json!([UNDECLARED_PATH]).to_string()},
            "ownerReferences": [owner],
        },
        "spec": {
            "nodeName": current["spec"]["nodeName"],
            "restartPolicy": "Never",
            "automountServiceAccountToken": false,
            "imagePullSecrets": spec["imagePullSecrets"],
            "volumes": [{"name": "check", "emptyDir": {}}],
            "containers": [{
                "name": "check",
                "image": container["image"],
                "imagePullPolicy": container["imagePullPolicy"],
                "command": [UNDECLARED_PATH],
                "securityContext": {"runAsNonRoot": true, "allowPrivilegeEscalation": false,
                    "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"}},
                "volumeMounts": [{"name": "check", "mountPath": UNDECLARED_PATH}],
            }],
        },
    })
}

fn collect(
    namespace: &Namespace<'_>,
    checks: &[Check<'_>],
    deadline: Instant,
) -> anyhow::Result<ImageReports> {
    let started = Instant::now();
    let mut reports = ImageReports::default();
    for check in checks {
        let path = namespace.path("Pod", name_of(&check.pod));
        let location = &check.workload.location;
        loop {
            let pod = namespace.api.read(&path)?;
            match read_state(&pod) {
                CheckState::Done { image_id, volumes } => {
                    break reports.record(check, image_id, volumes);
                }
                CheckState::PullFailed(message) => {
                    bail!("{location}: {}", output::sanitize(message))
                }
                CheckState::Rejected => {
                    break warn_of_skip(check.workload, text(&pod, "/status/message"));
                }
                CheckState::Unreported if started.elapsed() >= FIRST_STATUS_TIMEOUT => {
                    break warn_of_skip(check.workload, "its node does not respond");
                }
                _ if Instant::now() >= deadline => {
                    return Err(ExitReason::Late
                        .because(format!("{location}: the image was not pulled in time")));
                }
                CheckState::Unreported | CheckState::Pulling => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }
    Ok(reports)
}

fn read_state(pod: &Value) -> CheckState<'_> {
    let status = container(pod);
    let message = text(status, "/state/waiting/message");
    if let Some(Mismatch { needed }) = Mismatch::parse(message) {
        CheckState::Done { image_id: text(status, "/imageID"), volumes: needed }
    } else if PULL_FAILURES.contains(&text(status, "/state/waiting/reason")) {
        CheckState::PullFailed(message)
    } else if pod["status"]["phase"] == "Failed" {
        CheckState::Rejected
    } else if status.is_null() {
        CheckState::Unreported
    } else {
        CheckState::Pulling
    }
}

impl ImageReports {
    fn record(&mut self, check: &Check<'_>, image_id: &str, volumes: BTreeSet<String>) {
        const IMAGE: &str = "/spec/containers/0/image";
        let service = check.workload.object.name();
        self.volumes.insert(service.to_owned(), volumes);
        let current_id = text(container(check.current), "/imageID");
        if text(check.current, IMAGE) == text(&check.pod, IMAGE) && current_id != image_id {
            progress::note(format!("the image of {service} has changed"));
            self.moved_tags.insert(service.to_owned(), format!("{current_id} {image_id}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_follows_the_containers_status() {
        let pod = |reason: &str, message: &str| {
            let waiting = json!({"reason": reason, "message": message});
            json!({"status": {"containerStatuses": [{"imageID": "id", "state": {"waiting": waiting}}]}})
        };
        let volumes = BTreeSet::from(["/data".to_owned()]);
        let mismatch = Mismatch { needed: volumes.clone() }.to_string();
        assert_eq!(
            read_state(&pod("CreateContainerConfigError", &mismatch)),
            CheckState::Done { image_id: "id", volumes }
        );
        assert_eq!(read_state(&pod("ErrImagePull", "gone")), CheckState::PullFailed("gone"));
        assert_eq!(read_state(&pod("ContainerCreating", "")), CheckState::Pulling);
        assert_eq!(read_state(&json!({"status": {"phase": "Failed"}})), CheckState::Rejected);
        assert_eq!(read_state(&json!({})), CheckState::Unreported);
    }
}
