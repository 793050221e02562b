//! Moves the pods off a node before it reboots or powers off.
//!
//! Besides PodDisruptionBudgets, one rule applies: a workload gives up its next pod only once the previous one has been replaced.

use std::collections::{BTreeMap, BTreeSet};

use podium_client::conditions::is_ready;
use podium_types::kinds::podium::machine::CORDONED_IN_BOOT;
use podium_types::object;
use serde_json::{Value, json};

use crate::cluster::objects::{NODES, list, text};
use crate::connect::{Api, api};

pub(super) const PODS: &str =
    "/api/v1/pods?fieldSelector=status.phase!%3DSucceeded,status.phase!%3DFailed";

/// Cordons a node until its next boot. A node that is already cordoned stays so.
pub(super) fn cordon(api: &Api, name: &str) -> anyhow::Result<()> {
    let path = format!("{NODES}/{name}");
    let node = api.read(&path)?;
    if node["spec"]["unschedulable"] != true {
        let annotations = json!({CORDONED_IN_BOOT: text(&node, "/status/nodeInfo/bootID")});
        api.send(
            "PATCH",
            &path,
            &json!({"metadata": {"annotations": annotations}, "spec": {"unschedulable": true}}),
        )?;
    }
    Ok(())
}

/// Undoes [`cordon`].
pub(super) fn uncordon(api: &Api, name: &str) -> anyhow::Result<()> {
    let path = format!("{NODES}/{name}");
    if object::annotation(&api.read(&path)?, CORDONED_IN_BOOT).is_some() {
        api.send("PATCH", &path, &json!({"metadata": {"annotations": {CORDONED_IN_BOOT: null}}, "spec": {"unschedulable": null}}))?;
    }
    Ok(())
}

/// Whether a controller would recreate the pod on another node.
pub(super) fn is_movable(pod: &Value) -> bool {
    object::controller_of(pod).is_some_and(|owner| owner.kind != "DaemonSet")
}

pub(super) fn pod_path(pod: &Value) -> String {
    format!("/api/v1/namespaces/{}/pods/{}", object::namespace(pod), object::name(pod))
}

pub(super) struct Drain<'a> {
    node: &'a str,
    /// The number of serving pods at the start, by the UID of each controller with a pod on the node.
    serving: BTreeMap<String, usize>,
}

impl<'a> Drain<'a> {
    pub(super) fn new(node: &'a str, pods: &[Value]) -> Self {
        let owners = pods
            .iter()
            .filter(|pod| pod["spec"]["nodeName"] == node)
            .filter_map(object::controller_of)
            .filter(|owner| owner.kind != "Job");
        Self {
            node,
            serving: owners
                .map(|owner| {
                    (
                        owner.uid.to_owned(),
                        list_owned(pods, owner.uid).filter(|pod| is_serving(pod)).count(),
                    )
                })
                .collect(),
        }
    }

    /// Evicts the pods that can go now. Returns what the drain still waits for.
    pub(super) fn advance(&self, api: &Api) -> anyhow::Result<Option<String>> {
        let pods = api.items(PODS)?;
        let remaining = pods
            .iter()
            .find(|pod| self.must_leave(pod))
            .map(|pod| format!("{} is still on {}", describe(pod), self.node));
        let mut obstacle = self.find_unready(&pods, can_start).or(remaining);
        for pod in self.select_evictions(&pods) {
            let eviction = json!({
                "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": object::name(pod)},
                "deleteOptions": {"preconditions": {"uid": object::uid(pod)}},
            });
            let response = api.request(
                "POST",
                &format!("{}/eviction", pod_path(pod)),
                "application/json",
                eviction.to_string().as_bytes(),
            )?;
            match response.status {
                404 | 409 => {}
                429 => {
                    obstacle = Some(format!(
                        "a PodDisruptionBudget does not allow evicting {}",
                        describe(pod)
                    ));
                }
                _ => drop(api::text(&response)?),
            }
        }
        Ok(obstacle)
    }

    /// Names a pod, among those that `counts` accepts, of a workload that has fewer serving pods than at the start.
    pub(super) fn find_unready(
        &self,
        pods: &[Value],
        counts: fn(&Value) -> bool,
    ) -> Option<String> {
        let pod = self
            .serving
            .keys()
            .find_map(|owner| self.list_missing(pods, owner).find(|pod| counts(pod)))?;
        Some(format!("{} is not ready", describe(pod)))
    }

    fn select_evictions<'p>(&self, pods: &'p [Value]) -> Vec<&'p Value> {
        let mut owners = BTreeSet::new();
        let candidates = pods
            .iter()
            .filter(|pod| self.must_leave(pod) && object::deletion_timestamp(pod).is_none());
        let may_go = |pod: &&'p Value| {
            let owner = object::controller_of(pod).map_or("", |owner| owner.uid);
            !is_ready(pod)
                || (!self.list_missing(pods, owner).any(can_start) && owners.insert(owner))
        };
        candidates.filter(may_go).collect()
    }

    fn must_leave(&self, pod: &Value) -> bool {
        pod["spec"]["nodeName"] == self.node && is_movable(pod)
    }

    fn list_missing<'p>(
        &self,
        pods: &'p [Value],
        owner: &'p str,
    ) -> impl Iterator<Item = &'p Value> + use<'p> {
        let serving = list_owned(pods, owner).filter(|pod| is_serving(pod)).count();
        let is_short = self.serving.get(owner).is_some_and(|before| serving < *before);
        list_owned(pods, owner).filter(move |pod| is_short && !is_serving(pod))
    }
}

fn list_owned<'p>(pods: &'p [Value], uid: &'p str) -> impl Iterator<Item = &'p Value> {
    pods.iter().filter(move |pod| object::controller_of(pod).is_some_and(|owner| owner.uid == uid))
}

fn is_serving(pod: &Value) -> bool {
    is_ready(pod) && object::deletion_timestamp(pod).is_none()
}

/// A pod that fits no other node starts only after the reboot.
fn can_start(pod: &Value) -> bool {
    !list(pod, "/status/conditions").iter().any(|condition| condition["reason"] == "Unschedulable")
}

fn describe(pod: &Value) -> String {
    format!("pod {}/{}", object::namespace(pod), object::name(pod))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str, node: &str, condition: &Value) -> Value {
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web", "uid": "web", "controller": true});
        json!({"metadata": {"name": name, "ownerReferences": [owner]}, "spec": {"nodeName": node}, "status": {"conditions": [condition]}})
    }

    #[test]
    fn workload_gives_up_one_pod_at_a_time() {
        let ready = json!({"type": "Ready", "status": "True"});
        let mut pods = [pod("a", "n1", &ready), pod("b", "n1", &ready)];
        let drain = Drain::new("n1", &pods);
        assert_eq!(drain.select_evictions(&pods), [&pods[0]]);
        pods[0] = pod("c", "n2", &json!({"type": "Ready", "status": "False"}));
        assert!(drain.select_evictions(&pods).is_empty());
        for replacement in
            [pod("c", "n2", &ready), pod("c", "", &json!({"reason": "Unschedulable"}))]
        {
            pods[0] = replacement;
            assert_eq!(drain.select_evictions(&pods), [&pods[1]]);
        }
    }
}
