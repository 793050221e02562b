//! Checks the images of a stack's services on their nodes, before anything stops.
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

use super::namespace::{Namespace, POLL_INTERVAL, collection_path};
use super::objects::{Object, WORKLOADS};
use super::plan::Plan;
use super::project::warn;
use super::runs::{self, Run, Target};
use super::state::PULL_FAILURES;
use crate::cluster::objects::{self, Pod};
use crate::connect::api::decode;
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
    /// The last run of each workload whose image name now leads to another digest.
    outdated: BTreeMap<String, Run>,
    /// The workloads with an image that could not be compared with its tag.
    pub(super) unchecked: BTreeSet<String>,
}

struct Check<'a> {
    workload: &'a Workload,
    /// What the result is compared with.
    run: Option<Run>,
    pod: Pod,
}

/// A strategic merge patch of one object.
struct Patch<'a> {
    kind: &'static str,
    name: &'a str,
    body: Value,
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

/// Fails if a node cannot get an image. A new service is checked only if it may replace one that the plan removes.
pub(super) fn check_all(
    namespace: &Namespace<'_>,
    stack: &Stack,
    plan: &Plan,
    deadline: Instant,
) -> anyhow::Result<ImageReports> {
    let objects: Vec<Object> = namespace.list_labelled(&["Pod"])?;
    let pods: Vec<Pod> = objects.iter().filter_map(Object::as_pod).cloned().collect();
    let leftovers: Vec<&Object> = objects
        .iter()
        .filter(|pod| pod.metadata.service().is_empty() && pod.name().ends_with(SUFFIX))
        .collect();
    namespace.delete(&leftovers, deadline)?;
    let removes_workloads = plan.obsolete.iter().any(|object| object.is_one_of(&WORKLOADS));
    let mut reports = ImageReports::default();
    let mut checks = Vec::new();
    for (workload, change) in stack.workloads.iter().zip(&plan.workloads) {
        let desired = change.desired.as_workload().context("a service has no workload")?;
        let live = change.live.as_ref().and_then(Object::as_workload);
        let mut targets = live.map(|live| runs::list_targets(live, &pods)).unwrap_or_default();
        if targets.is_empty() && change.live.is_none() && removes_workloads {
            targets.push(Target { run: None, beside: None });
        }
        for (index, Target { run, beside }) in targets.into_iter().enumerate() {
            let pod = build_pod(desired, index, beside);
            match namespace.api.send("POST", &collection_path("Pod", Some(namespace.name)), &pod) {
                Ok(pod) => checks.push(Check { workload, run, pod: decode(&pod)? }),
                Err(error) if ExitReason::of(&error) == ExitReason::Denied => {
                    reports.skip(workload, run.as_ref(), &format!("{error:#}"));
                }
                Err(error) => return Err(error).with_context(|| workload.location.to_string()),
            }
        }
    }
    let result = progress::during("checking the images", || {
        collect(namespace, &checks, &mut reports, deadline)
    });
    for check in &checks {
        let path = namespace.path("Pod", check.pod.name());
        let deletion = namespace.api.send("DELETE", &path, &json!({"gracePeriodSeconds": 0}));
        if let Err(error) = deletion {
            warn(&format!("cannot delete pod/{}: {error:#}", check.pod.name()));
        }
    }
    result.map(|()| reports)
}

/// Returns a pod with the workload's new image and only the settings that pulls and Pod Security need. It runs on the
/// node of the pod `beside`, or else on any that the workload may use.
fn build_pod(workload: &objects::Workload, index: usize, beside: Option<&Pod>) -> Value {
    let spec = &workload.spec.template.spec;
    let container = workload.spec.template.container();
    let number = if index == 0 { String::new() } else { format!(".{index}") };
    let mut pod = json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": format!("{}{number}{SUFFIX}", workload.name()),
            "labels": {names::STACK: workload.metadata.stack()},
            "annotations": {IMAGE_VOLUMES: json!([UNDECLARED_PATH]).to_string()},
        },
        "spec": {
            "restartPolicy": "Never",
            "automountServiceAccountToken": false,
            "imagePullSecrets": spec.image_pull_secrets,
            "volumes": [{"name": "check", "emptyDir": {}}],
            "containers": [{
                "name": "check",
                "image": container.image,
                "imagePullPolicy": container.image_pull_policy,
                "command": [UNDECLARED_PATH],
                "securityContext": {"runAsNonRoot": true, "allowPrivilegeEscalation": false,
                    "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"}},
                "volumeMounts": [{"name": "check", "mountPath": UNDECLARED_PATH}],
            }],
        },
    });
    if let Some(other) = beside {
        pod["spec"]["nodeName"] = json!(other.spec.node_name);
        // With this owner, the pod does not outlive the service, and stays out of the trash.
        pod["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Pod", "name": other.name(),
            "uid": other.metadata.uid, "controller": true}]);
    } else {
        pod["spec"]["nodeSelector"] = spec.node_selector.clone();
        pod["spec"]["affinity"] = json!({"nodeAffinity": spec.affinity.node_affinity});
    }
    pod
}

fn collect(
    namespace: &Namespace<'_>,
    checks: &[Check<'_>],
    reports: &mut ImageReports,
    deadline: Instant,
) -> anyhow::Result<()> {
    let started = Instant::now();
    for check in checks {
        let path = namespace.path("Pod", check.pod.name());
        let location = &check.workload.location;
        loop {
            let pod: Pod = namespace.api.read_as(&path)?;
            match read_state(&pod) {
                CheckState::Done { image_id, volumes } => {
                    break reports.record(check, image_id, volumes);
                }
                CheckState::PullFailed(message) => {
                    bail!("{location}: {}", output::sanitize(message))
                }
                CheckState::Rejected => {
                    break reports.skip(check.workload, check.run.as_ref(), &pod.status.message);
                }
                CheckState::Unreported if started.elapsed() >= FIRST_STATUS_TIMEOUT => {
                    break reports.skip(
                        check.workload,
                        check.run.as_ref(),
                        "no node has started the check",
                    );
                }
                _ if Instant::now() >= deadline => {
                    return Err(ExitReason::Late
                        .because(format!("{location}: the image was not pulled in time")));
                }
                CheckState::Unreported | CheckState::Pulling => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }
    Ok(())
}

fn read_state(pod: &Pod) -> CheckState<'_> {
    let status = pod.container_status();
    let message = &status.state.waiting.message;
    if let Some(Mismatch { needed }) = Mismatch::parse(message) {
        CheckState::Done { image_id: &status.image_id, volumes: needed }
    } else if status.is_waiting_for(&PULL_FAILURES) {
        CheckState::PullFailed(message)
    } else if pod.status.phase == "Failed" {
        CheckState::Rejected
    } else if pod.status.container_statuses.is_empty() {
        CheckState::Unreported
    } else {
        CheckState::Pulling
    }
}

impl ImageReports {
    fn record(&mut self, check: &Check<'_>, image_id: &str, volumes: BTreeSet<String>) {
        let service = check.workload.object.name();
        self.volumes.insert(service.to_owned(), volumes);
        if let Some(run) = &check.run
            && run.is_outdated_by(&check.pod.container().image, image_id)
            && self.outdated.insert(service.to_owned(), run.clone()).is_none()
        {
            progress::note(format!("the image of {service} has changed"));
        }
    }

    /// Records a check that could not be made. Only a workload that has a `run` can be behind its tag.
    fn skip(&mut self, workload: &Workload, run: Option<&Run>, cause: &str) {
        let mut consequence = "";
        if run.is_some() {
            self.unchecked.insert(workload.object.name().to_owned());
            consequence = ", so a moved tag is not deployed";
        }
        let location = &workload.location;
        warn(&format!("{location}: cannot check the image in advance{consequence}: {cause}"));
    }

    /// Returns a text for each workload with a moved tag, which differs from that of any earlier move.
    pub(super) fn identify_moved_tags(&self) -> BTreeMap<String, String> {
        self.outdated.iter().map(|(service, run)| (service.clone(), run.uid.clone())).collect()
    }

    /// Gives a Deployment's current ReplicaSet the digest that it runs, if its tag has moved. A rollback to it would
    /// otherwise get the new image too. The Deployment is then paused, and its update must follow to resume it.
    pub(super) fn pin_running_image(
        &self,
        namespace: &Namespace<'_>,
        service: &str,
    ) -> anyhow::Result<()> {
        let Some(run) = self.outdated.get(service) else { return Ok(()) };
        for Patch { kind, name, body } in plan_pin(service, run) {
            namespace.patch(kind, name, &body)?;
        }
        Ok(())
    }
}

/// Returns the writes that pin a run's image, in their order.
///
/// The pinned ReplicaSet no longer matches the Deployment, whose controller would replace it at once unless it is
/// paused. The pods and the Deployment's template stay, so after an interruption the next check finds the same run.
fn plan_pin<'a>(service: &'a str, run: &'a Run) -> Vec<Patch<'a>> {
    let Some(replica_set) = &run.replica_set else { return Vec::new() };
    let template = json!({"spec": {"containers": [{"name": service, "image": run.image_id}]}});
    vec![
        Patch { kind: "Deployment", name: service, body: json!({"spec": {"paused": true}}) },
        Patch {
            kind: "ReplicaSet",
            name: replica_set,
            body: json!({"spec": {"template": template}}),
        },
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pin_pauses_the_deployment_first_and_is_repeated_after_an_interruption() {
        // After an interruption, the pinned ReplicaSet may have replaced a pod with one that names the digest.
        for image in ["app", "app@1"] {
            let deployment = json!({"metadata": {"name": "web"}, "spec": {"paused": true}});
            let pod = json!({
                "metadata": {"labels": {names::SERVICE: "web"}, "ownerReferences": [{"kind": "ReplicaSet", "name": "web-1"}]},
                "spec": {"containers": [{"image": image}]},
                "status": {"containerStatuses": [{"imageID": "app@1"}]},
            });
            let deployment = decode(&deployment).unwrap();
            let pods = [decode(&pod).unwrap()];
            let run = runs::list_targets(&deployment, &pods).remove(0).run.expect("a run");
            assert!(run.is_outdated_by("app", "app@2"));
            let [pause, pin] = &plan_pin("web", &run)[..] else { panic!("two writes") };
            assert_eq!((pause.kind, pause.name), ("Deployment", "web"));
            assert_eq!(pause.body, json!({"spec": {"paused": true}}));
            assert_eq!((pin.kind, pin.name), ("ReplicaSet", "web-1"));
            assert_eq!(
                pin.body["spec"]["template"]["spec"]["containers"],
                json!([{"name": "web", "image": "app@1"}])
            );
        }
    }

    #[test]
    fn state_follows_the_containers_status() {
        let parse = |pod: Value| decode::<Pod>(&pod).unwrap();
        let pod = |reason: &str, message: &str| {
            let waiting = json!({"reason": reason, "message": message});
            parse(
                json!({"status": {"containerStatuses": [{"imageID": "id", "state": {"waiting": waiting}}]}}),
            )
        };
        let volumes = BTreeSet::from(["/data".to_owned()]);
        let mismatch = Mismatch { needed: volumes.clone() }.to_string();
        assert_eq!(
            read_state(&pod("CreateContainerConfigError", &mismatch)),
            CheckState::Done { image_id: "id", volumes }
        );
        assert_eq!(read_state(&pod("ErrImagePull", "gone")), CheckState::PullFailed("gone"));
        assert_eq!(read_state(&pod("ContainerCreating", "")), CheckState::Pulling);
        assert_eq!(
            read_state(&parse(json!({"status": {"phase": "Failed"}}))),
            CheckState::Rejected
        );
        assert_eq!(read_state(&parse(json!({}))), CheckState::Unreported);
    }
}
