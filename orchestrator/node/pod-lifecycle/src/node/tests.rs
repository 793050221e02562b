use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use podium_types::Now;
use podium_types::k8s::api::core::v1::Pod;
use podium_types::k8s::apimachinery::pkg::api::resource::Quantity;
use podium_types::panic_containment::{self, Panic, RETRY_INTERVAL};
use serde_json::{Value, json};

use super::{CommandResult, Dispatch, NodeCommand, NodePods, RecoveredState};
use crate::resources::Resources;
use crate::{PodCommand, PodEvent, PodRecord, PodRecordV1, Settings};

fn pod(uid: &str, name: &str, spec: Value) -> Arc<Pod> {
    let metadata = json!({"name": name, "namespace": "ns", "uid": uid});
    Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).expect("a pod"))
}

/// A pod spec that requests this many millicores.
fn requesting(cpu_milli: u32) -> Value {
    let requests = json!({"cpu": format!("{cpu_milli}m")});
    json!({"containers": [{"name": "c", "image": "i:1", "resources": {"requests": requests}}]})
}

fn left(uid: &str, name: &str) -> (String, RecoveredState) {
    let (namespace, name) = ("ns".to_owned(), name.to_owned());
    let record = PodRecordV1 { uid: uid.to_owned(), namespace, name, ..PodRecordV1::default() };
    (uid.to_owned(), (PodRecord::V1(record), None))
}

/// A one-core node and its outstanding commands.
struct Node {
    pods: NodePods,
    now: Duration,
    commands: Vec<NodeCommand>,
}

impl Node {
    fn new() -> Self {
        let offers = [("cpu", "1"), ("pods", "10")];
        let offers = offers.map(|(name, amount)| (name.to_owned(), Quantity(amount.to_owned())));
        let allocatable = Resources::from(&BTreeMap::from(offers));
        let pods = NodePods::new(Settings::production(Vec::new()), allocatable);
        Self { pods, now: Duration::from_secs(1), commands: Vec::new() }
    }

    fn decide(&mut self, decide: impl FnOnce(&mut NodePods, Now, &mut Vec<NodeCommand>)) {
        let now = Now { monotonic: self.now, wall: Timestamp::UNIX_EPOCH };
        decide(&mut self.pods, now, &mut self.commands);
    }

    fn list(&mut self, pods: &[&Arc<Pod>], left: &[(String, RecoveredState)]) {
        let pods = pods.iter().map(|pod| Arc::clone(pod)).collect();
        let left = left.iter().cloned().collect();
        self.decide(|node, now, out| node.list(now, pods, left, out));
    }

    fn desire(&mut self, pod: &Arc<Pod>) {
        self.decide(|node, now, out| node.update_pod(now, Arc::clone(pod), out));
    }

    /// Completes an outstanding command of this pod, with an optional result event.
    fn answer(&mut self, uid: &str, done: impl Fn(&PodCommand) -> bool, event: Option<PodEvent>) {
        let mut commands = self.commands.iter();
        let found = commands.position(|known| known.uid == uid && done(&known.command));
        let known = self.commands.remove(found.unwrap_or_else(|| {
            panic!("{uid} has no such command under way: {:#?}", self.commands)
        }));
        let answers = event.into_iter().map(CommandResult::Event);
        for answer in answers.chain([CommandResult::Done(known.command.dispatch())]) {
            self.decide(|node, now, out| node.handle_result(now, uid, answer, out));
        }
    }

    /// The running serial commands of a pod.
    fn builds(&self, uid: &str) -> Vec<&PodCommand> {
        let commands = self.commands.iter().filter(|known| known.uid == uid);
        let commands = commands.map(|known| &known.command);
        commands.filter(|command| command.dispatch() == Dispatch::Serial).collect()
    }

    fn refusal(&self, uid: &str) -> Option<&str> {
        self.commands.iter().find_map(|known| match &known.command {
            PodCommand::ReportStatus(status) if known.uid == uid => status.reason.as_deref(),
            _ => None,
        })
    }

    /// Completes the pending teardown of a pod's sandbox and network.
    fn end_sandbox(&mut self, uid: &str) {
        let stops = |command: &PodCommand| matches!(command, PodCommand::StopSandbox);
        self.answer(uid, stops, Some(PodEvent::SandboxStopped));
        let detaches = |command: &PodCommand| matches!(command, PodCommand::DetachNetwork);
        self.answer(uid, detaches, Some(PodEvent::NetworkDetached));
    }

    /// Completes the teardown of a pod's sandbox, network and volumes.
    fn take_down(&mut self, uid: &str) {
        self.end_sandbox(uid);
        let removes = |command: &PodCommand| matches!(command, PodCommand::RemoveVolumes);
        self.answer(uid, removes, Some(PodEvent::VolumesRemoved));
    }
}

fn prepares(command: &PodCommand) -> bool {
    matches!(command, PodCommand::PrepareVolumes)
}

fn starts(command: &PodCommand) -> bool {
    matches!(command, PodCommand::StartSandbox)
}

fn persists(command: &PodCommand) -> bool {
    matches!(command, PodCommand::Persist(_))
}

fn forgets(command: &PodCommand) -> bool {
    matches!(command, PodCommand::Forget)
}

#[test]
fn pod_removed_during_setup_is_torn_down_afterwards() {
    let mut node = Node::new();
    node.desire(&pod("u", "p", requesting(100)));
    node.decide(|node, now, out| node.remove(now, "ns", "p", out));
    assert!(matches!(node.builds("u")[..], [PodCommand::PrepareVolumes]));
    node.answer("u", prepares, Some(PodEvent::VolumesReady));
    node.take_down("u");
    assert_eq!(node.pods.count(), 1, "its traces are still there");
    node.answer("u", forgets, None);
    assert_eq!(node.pods.count(), 0);
}

#[test]
fn new_pod_replaces_old_pod_with_the_same_name() {
    let mut node = Node::new();
    node.desire(&pod("u", "p", requesting(100)));
    node.answer("u", prepares, Some(PodEvent::VolumesReady));
    node.desire(&pod("v", "p", requesting(100)));
    node.answer("u", starts, Some(PodEvent::SandboxStarted));
    node.take_down("u");
    node.answer("u", forgets, None);
    assert!(node.pods.get("u").is_none() && node.pods.get("v").is_some());
    assert!(matches!(node.builds("v")[..], [PodCommand::PrepareVolumes]));
}

#[test]
fn admission_accounts_for_recovered_pods() {
    let mut node = Node::new();
    let (new, here) = (pod("a", "new", requesting(600)), pod("b", "here", requesting(600)));
    node.list(&[&new, &here], &[left("b", "here")]);
    assert_eq!((node.refusal("a"), node.refusal("b")), (Some("OutOfcpu"), None));
}

#[test]
fn rejected_pod_holds_no_resources() {
    let mut node = Node::new();
    node.desire(&pod("a", "a", requesting(1100)));
    node.desire(&pod("b", "b", requesting(1000)));
    assert_eq!((node.refusal("a"), node.refusal("b")), (Some("OutOfcpu"), None));
}

#[test]
fn orphaned_pod_is_torn_down() {
    let mut node = Node::new();
    assert!(!node.pods.is_complete());
    node.list(&[], &[left("u", "p")]);
    assert!(node.pods.is_complete());
    node.desire(&pod("v", "v", requesting(1000)));
    assert_eq!(node.refusal("v"), None, "what is left takes no room");
    node.take_down("u");
    node.answer("u", forgets, None);
    assert!(node.pods.get("u").is_none());
    let told = |command: &NodeCommand| {
        command.uid == "u"
            && matches!(command.command, PodCommand::ReportStatus(_) | PodCommand::DeleteObject)
    };
    assert!(!node.commands.iter().any(told), "there is nobody to tell: {:#?}", node.commands);
}

#[test]
fn pod_omitted_by_a_stale_first_list_is_added_again_unless_deleted() {
    let mut node = Node::new();
    node.list(&[], &[left("u", "p"), left("v", "q")]);
    let wanted = pod("u", "p", requesting(100));
    node.desire(&wanted);
    node.desire(&pod("v", "q", requesting(100)));
    node.decide(|node, now, out| node.remove(now, "ns", "q", out));
    assert!(node.pods.take_pods_to_readd().is_empty(), "what is left of it is in the way");
    for uid in ["u", "v"] {
        node.take_down(uid);
        node.answer(uid, forgets, None);
    }
    assert_eq!(node.pods.take_pods_to_readd(), [wanted]);
}

#[test]
fn pod_that_is_not_in_a_later_list_is_removed() {
    let mut node = Node::new();
    node.list(&[&pod("u", "p", requesting(100))], &[]);
    node.answer("u", prepares, Some(PodEvent::VolumesReady));
    node.list(&[], &[]);
    node.answer("u", starts, Some(PodEvent::SandboxStarted));
    node.take_down("u");
}

#[test]
fn stopping_node_accepts_no_pods_and_waits_for_record_writes() {
    let mut node = Node::new();
    node.desire(&pod("u", "p", requesting(100)));
    node.decide(|node, now, out| node.stop(now, Duration::from_secs(5), |_| true, out));
    node.desire(&pod("v", "v", requesting(100)));
    assert!(node.pods.get("v").is_none());
    node.answer("u", prepares, Some(PodEvent::VolumesReady));
    node.end_sandbox("u");
    assert_eq!(node.pods.unstopped().count(), 1, "its record is being written");
    node.answer("u", persists, None);
    assert_eq!(node.pods.unstopped().count(), 0);
}

#[test]
fn failed_record_write_is_retried() {
    let mut node = Node::new();
    node.desire(&pod("u", "p", requesting(100)));
    node.decide(|node, now, out| node.stop(now, Duration::from_secs(5), |_| true, out));
    node.answer("u", prepares, Some(PodEvent::VolumesReady));
    node.end_sandbox("u");
    node.answer("u", persists, Some(PodEvent::PersistFailed));
    node.now = node.pods.next_wake().expect("another attempt");
    node.decide(NodePods::tick);
    node.answer("u", persists, None);
    assert_eq!(node.pods.next_wake(), None);
}

#[test]
fn only_referencing_pods_are_notified_of_object_changes() {
    let mut node = Node::new();
    let mut refers = requesting(100);
    refers["volumes"] = json!([{"name": "v", "configMap": {"name": "files"}}]);
    node.desire(&pod("u", "p", refers));
    node.desire(&pod("v", "q", requesting(100)));
    for (namespace, name) in [("ns", "files"), ("ns", "other"), ("other", "files")] {
        node.decide(|node, now, out| {
            node.refresh(now, namespace, |known| known.config_maps.contains(name), out);
        });
    }
    for uid in ["u", "v"] {
        node.answer(uid, prepares, Some(PodEvent::VolumesFailed { message: "missing".to_owned() }));
    }
    assert!(matches!(node.builds("u")[..], [PodCommand::RefreshVolumes]));
    assert!(node.builds("v").is_empty());
}

#[test]
fn resize_stays_pending_with_reason_until_capacity_is_free() {
    let mut node = Node::new();
    let pending = |node: &Node| {
        let status = node.pods.get("a")?.reported.clone()?;
        status.conditions?.into_iter().find(|it| it.type_ == "PodResizePending")?.reason
    };
    node.list(&[&pod("a", "a", requesting(300)), &pod("b", "b", requesting(600))], &[]);
    for (uid, milli, reason, used) in [
        ("a", 1001, Some("Infeasible"), 900),
        ("a", 500, Some("Deferred"), 900),
        ("b", 500, None, 1000),
        ("a", 800, Some("Deferred"), 1000),
    ] {
        node.desire(&pod(uid, uid, requesting(milli)));
        assert_eq!(
            (pending(&node).as_deref(), node.pods.capacity().used.requests.cpu_milli()),
            (reason, used)
        );
    }
    node.decide(|node, now, out| node.remove(now, "ns", "b", out));
    node.answer("b", prepares, Some(PodEvent::VolumesReady));
    node.take_down("b");
    assert_eq!((pending(&node), node.pods.capacity().used.requests.cpu_milli()), (None, 800));
}

fn injected_panic() -> Panic {
    Panic { location: "test".to_owned(), culprit: None }
}

#[test]
fn lifecycle_is_rolled_back_after_a_panic_and_its_event_is_replayed() {
    panic_containment::enable();
    let mut node = Node::new();
    node.desire(&pod("u", "p", requesting(100)));
    node.answer("u", prepares, None);
    node.decide(|node, now, out| {
        node.pods.get_mut("u").expect("the pod").handle_event_with(
            |lifecycle, now, event, out| {
                lifecycle.step(now, event, out);
                panic!("injected")
            },
            now,
            PodEvent::VolumesReady,
            out,
        );
    });
    assert!(node.builds("u").is_empty());
    node.now += RETRY_INTERVAL;
    assert_eq!(node.pods.next_wake(), Some(node.now));
    node.decide(NodePods::tick);
    assert!(matches!(node.builds("u")[..], [PodCommand::StartSandbox]));
}

#[test]
fn pod_whose_admission_panicked_is_retried_when_it_changes() {
    let (mut node, first) = (Node::new(), pod("u", "p", requesting(100)));
    node.decide(|node, now, out| {
        node.begin_suspended(now, (first.clone(), None), &injected_panic(), out);
    });
    node.desire(&first);
    assert!(node.builds("u").is_empty());
    node.desire(&pod("u", "p", requesting(200)));
    assert!(matches!(node.builds("u")[..], [PodCommand::PrepareVolumes]));
}

#[test]
fn evicted_pod_that_panics_fails_only_after_its_teardown() {
    let mut node = Node::new();
    node.desire(&pod("u", "p", requesting(100)));
    let eviction = crate::Rejection { reason: "Evicted".to_owned(), message: String::new() };
    node.decide(|node, now, out| {
        node.handle_result(now, "u", CommandResult::Event(PodEvent::Evicted(eviction)), out);
    });
    node.commands.clear();
    let panicked = CommandResult::Panicked(Box::new(PodCommand::PrepareVolumes), injected_panic());
    node.decide(|node, now, out| node.handle_result(now, "u", panicked, out));
    assert_eq!(node.refusal("u"), None);
    node.take_down("u");
    node.answer("u", persists, None);
    assert_eq!(node.refusal("u"), Some("Evicted"));
}
