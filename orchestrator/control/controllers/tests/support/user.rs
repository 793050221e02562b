//! kubectl-style test helpers for the `default` namespace.

use podium_controllers::pod::Pod;
use podium_types::kind::resources;
use podium_types::{GroupResource, ObjectKey, Propagation, object};
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::objects::{self, pod_key};

impl Cluster {
    /// Creates an object with additional spec fields, without running the controllers.
    pub fn make_with(&mut self, mut object: Value, mut spec: Value) -> ObjectKey {
        object::ensure_map(&mut object["spec"]).append(object::ensure_map(&mut spec));
        let key = objects::key_of(&object);
        self.put(object);
        key
    }

    pub fn respec(&mut self, key: &ObjectKey, spec: Value) {
        self.patch(key, None, json!({"spec": spec}));
    }

    pub fn set_image(&mut self, key: &ObjectKey, image: &str) {
        self.respec(key, json!({"template": {"spec": objects::pod_spec(image, 100)}}));
    }

    pub fn delete(&mut self, key: &ObjectKey, propagation: Propagation) {
        let step = self.api.cache().object(key).expect("an object").delete(propagation);
        self.call(step).expect("deleted");
    }

    pub fn delete_pod(&mut self, name: &str) {
        self.delete(&pod_key("default", name), Propagation::Background);
    }

    pub fn set_ready(&mut self, pod: &str, ready: bool) {
        let status = json!({"status": objects::readiness(ready, self.now())});
        self.patch(&pod_key("default", pod), Some("status"), status);
    }

    /// Finishes a pod with this exit code.
    pub fn exit(&mut self, pod: &str, code: i32) {
        let end = json!({"terminated": {"exitCode": code, "finishedAt": self.now().time()}});
        let phase = if code == 0 { "Succeeded" } else { "Failed" };
        let status = json!({"phase": phase, "containerStatuses": [{"name": "main", "state": end}]});
        self.patch(&pod_key("default", pod), Some("status"), json!({"status": status}));
    }

    pub fn status(&self, key: &ObjectKey) -> Value {
        self.api.get(key).expect("an object")["status"].take()
    }

    pub fn pod(&self, name: &str) -> Value {
        self.api.get(&pod_key("default", name)).expect("a pod")
    }

    pub fn names(&self, resource: &GroupResource) -> Vec<String> {
        self.api.list(resource).into_iter().map(|(key, _)| key.name).collect()
    }

    /// The names of pods that are neither finished nor deleted.
    pub fn active(&self) -> Vec<String> {
        let active = self.api.cache().all::<Pod>().filter(|(_, pod)| pod.active());
        active.map(|(key, _)| key.name.clone()).collect()
    }

    /// The string at a JSON pointer in each active pod.
    pub fn of_active(&self, pointer: &str) -> Vec<String> {
        let text = |pod: Value| pod.pointer(pointer)?.as_str().map(str::to_owned);
        self.active().iter().map(|name| text(self.pod(name)).unwrap_or_default()).collect()
    }

    pub fn images(&self) -> Vec<String> {
        self.of_active("/spec/containers/0/image")
    }

    /// The sorted node names of the active pods; empty for an unbound pod.
    pub fn hosts(&self) -> Vec<String> {
        let mut nodes = self.of_active("/spec/nodeName");
        nodes.sort();
        nodes
    }

    /// The messages of events with this reason.
    pub fn event_messages(&self, reason: &str) -> Vec<Value> {
        let events = self.api.list(&resources::EVENTS).into_iter().map(|(_, event)| event);
        events
            .filter(|event| event["reason"] == reason)
            .map(|mut it| it["message"].take())
            .collect()
    }

    /// Runs actions in a pseudo-random order and calls the closure after each.
    pub fn scramble(&mut self, mut check: impl FnMut(&Self)) {
        for turn in 0..1500_usize {
            self.turn(turn.wrapping_mul(2_654_435_761) >> 16);
            check(self);
        }
        self.settle();
    }
}
