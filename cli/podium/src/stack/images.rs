//! Resolves the images of a stack's services to digests on the nodes, before anything stops.
//!
//! A check is a pod whose container the node pulls but never starts, because its [`IMAGE_VOLUMES`] is wrong. Its status then has the
//! image's digest and `VOLUME`s.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use podium_client::exit::ExitReason;
use podium_compose::{RequestedImage, ResolvedImage, Stack, Workload, names};
use podium_types::image_volumes::{IMAGE_VOLUMES, Mismatch};
use serde_json::{Value, json};

use super::namespace::{Namespace, POLL_INTERVAL, collection_path, if_permitted};
use super::objects::Object;
use super::plan::Plan;
use super::project::warn;
use super::state::PULL_FAILURES;
use crate::cluster::objects::{self, Node, PartialObject, Pod, list_nodes};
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
    pub(super) resolved: BTreeMap<String, ResolvedImage>,
    /// The deployed workloads with an image that could not be compared with its tag.
    pub(super) unchecked: BTreeSet<String>,
    /// Those of them that must follow their tag, because they have `pull_policy: always`.
    not_pulled: BTreeSet<String>,
}

/// One pod, for all services with the same image and placement.
struct Check<'a> {
    spec: Value,
    services: Vec<Service<'a>>,
}

struct Service<'a> {
    workload: &'a Workload,
    live: Option<&'a objects::Workload>,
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

/// Fails if a node cannot get an image.
pub(super) fn check_all(
    namespace: &Namespace<'_>,
    stack: &Stack,
    plan: &Plan,
    deadline: Instant,
) -> anyhow::Result<ImageReports> {
    let pods: Vec<Object> = namespace.list_labelled(&["Pod"])?;
    let leftovers: Vec<&Object> = pods
        .iter()
        .filter(|pod| pod.metadata.service().is_empty() && pod.name().ends_with(SUFFIX))
        .collect();
    namespace.delete(&leftovers, deadline)?;
    let nodes = if_permitted(list_nodes(namespace.api))?;
    let mut checks: Vec<Check<'_>> = Vec::new();
    for (workload, change) in stack.workloads.iter().zip(&plan.workloads) {
        let desired = change.desired.as_workload().context("a service has no workload")?;
        let live = change.live.as_ref().and_then(Object::as_workload);
        let node = live.and_then(|live| choose_node(live, &pods, nodes.as_deref()));
        let spec = build_pod_spec(&workload.image, desired, node);
        let service = Service { workload, live };
        match checks.iter_mut().find(|check| check.spec == spec) {
            Some(check) => check.services.push(service),
            None => checks.push(Check { spec, services: vec![service] }),
        }
    }
    let mut created = Vec::new();
    let result = progress::during("checking the images", || {
        run_checks(namespace, &checks, &mut created, deadline)
    });
    for check in created {
        let path = namespace.path("Pod", &check.name());
        if let Err(error) = namespace.api.send("DELETE", &path, &json!({"gracePeriodSeconds": 0})) {
            warn(&format!("cannot delete pod/{}: {error:#}", check.name()));
        }
    }
    result
}

/// Returns the node that has resolved a workload's tag before, or else one that runs it. Another node might pull a newer
/// image, although the pull policy does not ask for one. `nodes` is `None` if the user may not list them.
fn choose_node<'a>(
    workload: &'a objects::Workload,
    pods: &'a [Object],
    nodes: Option<&[Node]>,
) -> Option<&'a str> {
    let own_pods = pods
        .iter()
        .filter_map(Object::as_pod)
        .filter(|pod| pod.metadata.service() == workload.name());
    let started = own_pods.filter(|pod| {
        !pod.metadata.is_terminating() && !pod.container_status().image_id.is_empty()
    });
    let running_nodes: Vec<&str> = started.map(|pod| pod.spec.node_name.as_str()).collect();
    let is_usable = |name: &&str| match nodes {
        Some(nodes) => nodes.iter().any(|node| node.name() == *name && node.is_ready()),
        None => running_nodes.contains(name),
    };
    workload
        .metadata
        .annotation(names::IMAGE_NODE)
        .into_iter()
        .chain(running_nodes.iter().copied())
        .find(is_usable)
}

/// Returns a pod spec with only the settings that pulls and Pod Security need. It runs on `node`, or else on any that
/// the workload may use.
fn build_pod_spec(
    image: &RequestedImage,
    workload: &objects::Workload,
    node: Option<&str>,
) -> Value {
    let template = &workload.spec.template.spec;
    let mut spec = json!({
        "restartPolicy": "Never",
        "automountServiceAccountToken": false,
        "imagePullSecrets": template.image_pull_secrets,
        "volumes": [{"name": "check", "emptyDir": {}}],
        "containers": [{
            "name": "check",
            "image": image.name,
            "imagePullPolicy": image.pull_policy,
            "command": [UNDECLARED_PATH],
            "securityContext": {"runAsNonRoot": true, "allowPrivilegeEscalation": false,
                "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"}},
            "volumeMounts": [{"name": "check", "mountPath": UNDECLARED_PATH}],
        }],
    });
    if let Some(node) = node {
        spec["nodeName"] = json!(node);
    } else {
        spec["nodeSelector"] = json!(template.node_selector);
        let node_affinity = template.affinity.node_affinity.as_ref().map(|affinity| &affinity.json);
        spec["affinity"] = json!({"nodeAffinity": node_affinity});
    }
    spec
}

/// Adds each check whose pod exists to `created`.
fn run_checks<'a, 's>(
    namespace: &Namespace<'_>,
    checks: &'a [Check<'s>],
    created: &mut Vec<&'a Check<'s>>,
    deadline: Instant,
) -> anyhow::Result<ImageReports> {
    let mut reports = ImageReports::default();
    // With an owner, the pods stay out of the trash.
    let owner: Option<PartialObject> = if_permitted(namespace.api.read_as(&namespace.own_path()))?;
    let owners = owner.map(|owner| json!([{"apiVersion": "v1", "kind": "Namespace", "name": namespace.name, "uid": owner.metadata.uid, "controller": true}]));
    for check in checks {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": check.spec, "metadata": {
            "name": check.name(), "ownerReferences": owners, "labels": {names::STACK: namespace.name},
            "annotations": {IMAGE_VOLUMES: json!([UNDECLARED_PATH]).to_string()},
        }});
        match namespace.api.send("POST", &collection_path("Pod", Some(namespace.name)), &pod) {
            Ok(_) => created.push(check),
            Err(error) if ExitReason::of(&error) == ExitReason::Denied => {
                reports.skip(check, &format!("{error:#}"));
            }
            Err(error) => {
                return Err(error).with_context(|| check.services[0].workload.location.to_string());
            }
        }
    }
    let started = Instant::now();
    for check in created {
        let location = &check.services[0].workload.location;
        progress::set_detail("stack", &check.services[0].workload.image.name);
        loop {
            let pod: Pod = namespace.api.read_as(&namespace.path("Pod", &check.name()))?;
            match read_state(&pod) {
                CheckState::Done { image_id, volumes } => {
                    break reports.record(check, image_id, &pod.spec.node_name, &volumes);
                }
                CheckState::PullFailed(message) => {
                    bail!("{location}: {}", output::sanitize(message))
                }
                CheckState::Rejected => break reports.skip(check, &pod.status.message),
                CheckState::Unreported if started.elapsed() >= FIRST_STATUS_TIMEOUT => {
                    break reports.skip(check, "no node has started the check");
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

impl Check<'_> {
    fn name(&self) -> String {
        format!("{}{SUFFIX}", self.services[0].workload.object.name())
    }
}

fn read_state(pod: &Pod) -> CheckState<'_> {
    let status = pod.container_status();
    let message = status.waiting_message();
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
    /// `image_id` is `repository@digest`.
    fn record(
        &mut self,
        check: &Check<'_>,
        image_id: &str,
        node: &str,
        volumes: &BTreeSet<String>,
    ) {
        for Service { workload, live } in &check.services {
            let name = workload.object.name();
            self.volumes.insert(name.to_owned(), volumes.clone());
            let Some((_, digest)) = image_id.rsplit_once('@') else { continue };
            let deployed = live.and_then(|live| live.image().split_once('@'));
            if deployed.is_some_and(|(tag, deployed_digest)| {
                tag == workload.image.name && deployed_digest != digest
            }) {
                progress::note(format!("the image of {name} has changed"));
            }
            self.resolved.insert(
                name.to_owned(),
                ResolvedImage { digest: digest.to_owned(), node: node.to_owned() },
            );
        }
    }

    /// Fails if a service may run an older image than its pull policy demands.
    pub(super) fn require_pulls(&self) -> anyhow::Result<()> {
        if self.not_pulled.is_empty() {
            return Ok(());
        }
        let services = self.not_pulled.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        Err(ExitReason::Trouble.because(format!(
            "these services have `pull_policy: always`, but their tags could not be resolved: {services}. Remove the \
             cause in the warning above and deploy again, or give `image` a digest"
        )))
    }

    fn record_unchecked(&mut self, workload: &str, image: &RequestedImage) {
        self.unchecked.insert(workload.to_owned());
        if image.pull_policy == "Always" && !image.name.contains('@') {
            self.not_pulled.insert(workload.to_owned());
        }
    }

    /// Records a check that could not be made. Only a deployed workload can be behind its tag.
    fn skip(&mut self, check: &Check<'_>, cause: &str) {
        for Service { workload, live } in &check.services {
            let mut consequence = "";
            if live.is_some() {
                self.record_unchecked(workload.object.name(), &workload.image);
                consequence = ", so a moved tag is not deployed";
            }
            warn(&format!(
                "{}: cannot check the image in advance{consequence}: {cause}",
                workload.location
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::api::decode;

    #[test]
    fn tag_is_resolved_on_the_same_node_while_that_is_ready() {
        let workload =
            decode(&json!({"metadata": {"name": "web", "annotations": {names::IMAGE_NODE: "n1"}}}))
                .unwrap();
        let pod = json!({"kind": "Pod", "metadata": {"labels": {names::SERVICE: "web"}}, "spec": {"nodeName": "n2"},
            "status": {"containerStatuses": [{"imageID": "app@1"}]}});
        let pods = [pod.try_into().unwrap()];
        let nodes = ["n1", "n2"].map(|name| decode(&json!({"metadata": {"name": name}, "status": {"conditions": [{"type": "Ready", "status": "True"}]}})).unwrap());
        assert_eq!(choose_node(&workload, &pods, Some(&nodes)), Some("n1"));
        assert_eq!(choose_node(&workload, &pods, Some(&nodes[1..])), Some("n2"));
        assert_eq!(choose_node(&workload, &pods, None), Some("n2"));
        assert_eq!(choose_node(&workload, &[], Some(&nodes[1..])), None);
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

    #[test]
    fn skipped_check_fails_only_if_a_tag_must_always_be_pulled() {
        for (name, pull_policy, expected) in [
            ("app:1", "Always", Err(ExitReason::Trouble)),
            ("app:1@sha256:00", "Always", Ok(())),
            ("app:1", "IfNotPresent", Ok(())),
        ] {
            let mut reports = ImageReports::default();
            reports.record_unchecked("web", &RequestedImage { name: name.to_owned(), pull_policy });
            let result = reports.require_pulls().map_err(|error| ExitReason::of(&error));
            assert_eq!(result, expected, "{name} {pull_policy}");
        }
    }
}
