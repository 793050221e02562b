//! What a pod waits for, in the order of its life: a node, volumes, images, containers, probes; and its end.

mod container;
mod image;
mod scheduling;

use jiff::Timestamp;
use podium_types::kind::resources;
use podium_types::object::{self, list_at};
use podium_types::time::time_of;
use serde_json::Value;

use crate::namespace::{self, ENDS_WITHIN_SECONDS, NamespaceView, REPEATED_WITHIN_SECONDS};
use crate::summary::{changed, condition, text};
use crate::trouble::{Finding, Severity, Trouble, between, quote, word};
use crate::{Reason, pvc};

pub(crate) use scheduling::NodeLabelsAndTaints;

/// A pod that takes longer to start, without a word of why, is worth a look: large images come in less.
const STARTS_WITHIN_SECONDS: i64 = 300;

/// What to do about a volume that another node has.
pub(crate) const RELEASE: &str = "End the pods that have it there; if that machine is switched off for sure, have it tainted with node.kubernetes.io/out-of-service=nodeshutdown:NoExecute";

/// What a pod does, said of one and of several.
pub(crate) type PodActivity = [&'static str; 2];

const UNPLACED: PodActivity = ["has no node", "have no node"];
const UNSTARTED: PodActivity = ["does not start", "do not start"];
pub(crate) const STARTING: PodActivity = ["is not ready yet", "are not ready yet"];
const UNREADY: PodActivity = ["is not ready", "are not ready"];
const CRASHING: PodActivity = ["crashes", "crash"];
pub(crate) const FAILED: PodActivity = ["has failed", "have failed"];
const ENDING: PodActivity = ["is not gone yet", "are not gone yet"];

/// What is wrong with a pod.
pub(crate) type PodProblem = (PodActivity, Finding);

/// A pod, and where it is.
#[derive(Clone, Copy)]
struct Pod<'p, 'a> {
    place: &'p NamespaceView<'a>,
    object: &'p Value,
}

/// How the pod of this name is.
pub(crate) fn one(place: &NamespaceView<'_>, name: &str) -> Option<Trouble> {
    place.get(resources::PODS, name).map(|pod| told(place, &pod))
}

/// How a pod is.
pub(crate) fn told(place: &NamespaceView<'_>, pod: &Value) -> Trouble {
    let about = place.about("Pod", object::name(pod));
    match examine(place, pod) {
        Some(([does, _], finding)) => finding.told(&about, &format!("{about} {does}")),
        None if pod["status"]["phase"] == "Succeeded" => about.fine("has done its work"),
        None => about.fine(&format!("is ready on {}", text(pod, &["spec", "nodeName"]))),
    }
}

/// What is wrong with a pod, if anything is.
pub(crate) fn examine(place: &NamespaceView<'_>, object: &Value) -> Option<PodProblem> {
    let pod = Pod { place, object };
    if let Some(deadline) = object::deletion_timestamp(object) {
        return Some((ENDING, pod.ending(deadline)));
    }
    let ready = condition(object, "Ready");
    let (doing, mut finding) = match text(object, &["status", "phase"]) {
        "Succeeded" => return None,
        "Failed" => (FAILED, pod.failure()),
        _ if pod.node_name().is_empty() => {
            (UNPLACED, pvc::awaited(place, object).unwrap_or_else(|| scheduling::examine(pod)))
        }
        _ if ready["status"] == "True" => container::examine(pod)?,
        _ => pod.unready(),
    };
    finding.since = finding.since.or(changed(ready)).or(object::creation_timestamp(object));
    Some((doing, finding))
}

impl<'p> Pod<'p, '_> {
    fn node_name(self) -> &'p str {
        text(self.object, &["spec", "nodeName"])
    }

    fn node(self) -> Option<Value> {
        self.place.node(self.node_name())
    }

    /// As kubectl takes it: `web-1 -n shop`.
    fn argument(self) -> String {
        format!("{} -n {}", object::name(self.object), self.place.name)
    }

    /// The statuses of its containers, in the order in which they start.
    fn statuses(self) -> impl Iterator<Item = &'p Value> {
        let lists = ["initContainerStatuses", "containerStatuses"].into_iter();
        lists.flat_map(move |list| list_at(self.object, &["status", list]))
    }

    fn containers(self) -> impl Iterator<Item = &'p Value> {
        containers(self.object)
    }

    /// Of a container's status: its spec.
    fn spec_of(self, status: &Value) -> &'p Value {
        self.containers().find(|it| it["name"] == status["name"]).unwrap_or(&Value::Null)
    }

    /// What to do about its node, as far as the asker can.
    fn see_node(self) -> String {
        match self.place.inquiry.look.sees_all {
            true => format!("`podium why node/{}` says more", word(self.node_name())),
            false => "Tell an administrator of the cluster".to_owned(),
        }
    }

    /// That its node is not well: then nothing that it has said of the pod is news.
    fn lost(self) -> Option<Finding> {
        let name = self.node_name();
        let Some(node) = self.node() else {
            let next = "Delete the pod, and make it without this nodeName";
            return Some(Finding::new(Reason::NodeDown, format!("there is no node {name}"), next));
        };
        let ready = condition(&node, "Ready");
        let (reason, because) = match text(ready, &["status"]) {
            "True" => return None,
            "Unknown" => (Reason::NodeDown, format!("node {name} is silent")),
            _ => (Reason::NodeNotReady, format!("node {name} cannot run pods")),
        };
        Some(Finding::new(reason, because, self.see_node()).since(changed(ready)))
    }

    fn unready(self) -> PodProblem {
        let (lost, ready) = (self.lost(), condition(self.object, "Ready"));
        let found = lost.map(|it| (UNREADY, it));
        let found = found.or_else(|| self.unprepared().map(|it| (UNSTARTED, it)));
        found.or_else(|| container::examine(self)).unwrap_or_else(|| {
            let since = changed(ready).or(object::creation_timestamp(self.object));
            let because = match ready["reason"] == "ReadinessGatesNotReady" {
                true => quote(text(ready, &["message"])),
                false => container::awaited(self),
            };
            let next =
                format!("Wait; `kubectl describe pod {}` shows how far it is", self.argument());
            let severity = self.place.inquiry.patient(STARTS_WITHIN_SECONDS, since);
            (STARTING, Finding::new(Reason::Starting, because, next).with(severity))
        })
    }

    /// Volumes and the sandbox tell only by events why they are not there.
    fn unprepared(self) -> Option<Finding> {
        if condition(self.object, "PodReadyToStartContainers")["status"] == "True" {
            return None;
        }
        let withheld = || pvc::withheld(self.place, self.object);
        if let Some(finding) = pvc::awaited(self.place, self.object).or_else(withheld) {
            return Some(finding);
        }
        let said = |reason| Some((reason, self.place.said(self.object, reason, |_| true)?));
        let all = ["FailedMount", "FailedCreatePodSandBox"].into_iter().filter_map(said);
        let all = all
            .filter(|(_, said)| self.place.inquiry.is_within(REPEATED_WITHIN_SECONDS, said.last));
        let (reason, said) = all.max_by_key(|(_, said)| said.last)?;
        let message = &said.message;
        let finding = self.lacking(message).unwrap_or_else(|| match reason {
            "FailedMount" => Finding::new(
                Reason::VolumeFailed,
                quote(message),
                "Correct the volume in the pod's spec",
            ),
            _ => Finding::new(Reason::StartFailed, quote(message), self.see_node()),
        });
        Some(finding.since(said.first))
    }

    /// What is not there, if that is what a message says: a ConfigMap, a Secret, a key, room on the disk.
    fn lacking(self, message: &str) -> Option<Finding> {
        if message.contains("o space left on device") {
            let because = format!("the disk of node {} is full", self.node_name());
            return Some(Finding::new(Reason::DiskFull, because, self.see_node()));
        }
        let namespace = self.place.name;
        let kinds =
            [("ConfigMap", "configmap", "configmap"), ("Secret", "secret", "secret generic")];
        kinds.into_iter().find_map(|(kind, lower, made)| {
            if let Some(name) = between(message, &format!("{lower} \""), "\" not found") {
                // What is there by now is about to be used: the node tries again by itself.
                let resource = if kind == "Secret" { resources::SECRETS } else { resources::CONFIG_MAPS };
                let name = word(name);
                if self.place.get(resource, &name).is_some() {
                    return Some(Finding::waiting(Reason::Starting, format!("{kind} {name} has just come")));
                }
                let next = format!(
                    "Make it (`kubectl create {made} {name} -n {namespace} …`), or correct its name in the pod's spec"
                );
                return Some(Finding::new(Reason::ConfigMissing, format!("there is no {kind} {name}"), next));
            }
            let (name, key) = missing_key(message, kind)?;
            let next = format!(
                "Add the key (`kubectl edit {lower} {name} -n {namespace}`), or correct it in the pod's spec"
            );
            Some(Finding::new(Reason::ConfigMissing, format!("{kind} {name} has no key {key}"), next))
        })
    }

    fn failure(self) -> Finding {
        let (reason, message) =
            (text(self.object, &["status", "reason"]), text(self.object, &["status", "message"]));
        let (node, said) = (self.node_name(), quote(message));
        let finding = match reason {
            "Evicted" if message.contains("The node was low on resource") => Finding::new(
                Reason::DiskFull,
                format!("the disk of node {node} was full ({said})"),
                "Have the pod write less, or give it a request and a limit of ephemeral-storage; delete the failed pod",
            ),
            "Evicted" => {
                Finding::new(Reason::Evicted, said, "Have the pod write less, or raise that limit")
            }
            "NodePorts" => Finding::new(
                Reason::PortTaken,
                scheduling::port_taken(self, &format!("on node {node}")),
                scheduling::OTHER_PORT,
            ),
            _ if reason.starts_with("OutOf") => Finding::new(
                Reason::NoRoom,
                said,
                "Lower the pod's requests, or leave its nodeName to the scheduler",
            ),
            _ => container::failure(self).filter(|_| reason.is_empty()).unwrap_or_else(|| {
                Finding::new(Reason::PodFailed, said, "Delete the pod, and make it anew")
            }),
        };
        let ends = self.statuses().map(|it| time_of(&it["state"]["terminated"]["finishedAt"]));
        finding.since(ends.max().flatten())
    }

    /// `deadline` is when its time to end is over.
    fn ending(self, deadline: Timestamp) -> Finding {
        if self.place.inquiry.is_within(ENDS_WITHIN_SECONDS, Some(deadline)) {
            return Finding::waiting(Reason::Ending, "containers are given time to end");
        }
        let held: Vec<&str> = object::finalizers(self.object).collect();
        let lost = if self.node_name().is_empty() { None } else { self.lost() };
        let finding = lost.unwrap_or_else(|| match held.is_empty() {
            false => namespace::finalizers(&held.join(", ")),
            true => {
                let because = format!("node {} has not said that all has ended", self.node_name());
                Finding::new(Reason::Ending, because, self.see_node())
            }
        });
        finding.with(Severity::Warning).since(Some(deadline))
    }
}

/// The containers in the spec of a pod.
pub(crate) fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    ["initContainers", "containers"].into_iter().flat_map(move |list| list_at(pod, &["spec", list]))
}

/// The object and its key, as variables and volumes say that one is not there.
fn missing_key(message: &str, kind: &str) -> Option<(String, String)> {
    if let Some((_, rest)) = message.split_once(&format!("non-existent {kind} key: ")) {
        let (name, key) = rest.split_once('/')?;
        return Some((word(name), word(key)));
    }
    let (_, rest) = message.split_once("couldn't find key ")?;
    let (key, object) = rest.split_once(&format!(" in {kind} "))?;
    Some((word(object.rsplit('/').next()?), word(key)))
}
