//! Simulated nodes and CSI attachers, on which every operation succeeds: pods start and stop, volumes are created, and
//! machines reboot.

use std::collections::BTreeSet;

use podium_api::Status;
use podium_controllers::pod::{Phase, Pod};
use podium_controllers::volumes::storage::availability::unattached_claim;
use podium_controllers::{Cache, TypedView};
use podium_types::kind::resources::NODES;
use podium_types::kinds::podium::allotment::AllotmentPhase;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_types::{Machine, ObjectKey, OsPhase, OsSlot, Step};
use serde_json::json;

use crate::findings::{Findings, Outage};
use crate::fork::Fork;

/// The version of the imaginary OS images that a planned upgrade installs.
pub(crate) const PLANNED_VERSION: &str = "999.0.0";

pub(crate) struct SimulatedNodes {
    /// The names of the running nodes.
    pub(crate) up: BTreeSet<String>,
    /// The machines that have rebooted, in order.
    pub(crate) reboots: Vec<String>,
    /// The machines that were down, and are again as ready as in the real cluster.
    pub(crate) restarted: Vec<String>,
    /// The objects that a node may have to act on.
    queue: BTreeSet<ObjectKey>,
}

impl SimulatedNodes {
    pub(crate) fn new(cache: &Cache, up: BTreeSet<String>) -> Self {
        let terminating = cache.all::<Pod>().filter(|(_, pod)| pod.terminating());
        Self {
            up,
            reboots: Vec::new(),
            restarted: Vec::new(),
            queue: terminating.map(|(key, _)| (**key).clone()).collect(),
        }
    }

    pub(crate) fn is_up(&self, node: &str) -> bool {
        self.up.contains(node)
    }

    /// Brings machines back, which then finish terminating pods, and start those that were Ready.
    pub(crate) fn restart(&mut self, before: &Cache, cache: &Cache, machines: &[String]) {
        self.restarted = machines.to_vec();
        let was_ready = |key: &ObjectKey| before.get::<Pod>(key).is_some_and(|pod| pod.ready());
        self.up.extend(machines.iter().cloned());
        let pods = machines.iter().flat_map(|machine| cache.pods_on(machine));
        self.queue.extend(
            pods.filter(|pod| pod.terminating() || was_ready(&pod.key))
                .map(|pod| (*pod.key).clone()),
        );
    }

    /// Queues changed objects. A pod that a real node already has keeps its real status until it is deleted.
    pub(crate) fn observe(&mut self, before: &Cache, now: &Cache, keys: Vec<ObjectKey>) {
        for key in keys {
            let versions = before.get::<Pod>(&key).zip(now.get::<Pod>(&key));
            let is_real_pod = versions.is_some_and(|(old, new)| {
                old.bound() && old.metadata.uid == new.metadata.uid && !new.terminating()
            });
            if !is_real_pod {
                self.queue.insert(key);
            }
        }
    }

    /// Acts for the simulated nodes on each queued object: starts and stops pods, upgrades machines, and provisions and
    /// attaches volumes. Records the outage of the machines that reboot as a result.
    pub(crate) fn work(
        &mut self,
        fork: &Fork,
        cache: &Cache,
        findings: &mut Findings,
    ) -> Result<(), Status> {
        let earlier_reboots = self.reboots.len();
        for key in std::mem::take(&mut self.queue) {
            let Some(object) = cache.object(&key) else { continue };
            match &object.view {
                TypedView::Pod(pod) if self.is_up(&pod.node) => {
                    self.run_pod(fork, cache, pod, findings)?;
                }
                TypedView::Machine(machine) if self.is_up(&key.name) => {
                    self.upgrade(fork, &key, machine)?;
                }
                TypedView::ReplicatedVolume(volume) => self.sync_replicas(fork, &key, volume)?,
                TypedView::Allotment(allotment)
                    if self.is_up(&allotment.spec.node_name)
                        && allotment.status.phase.is_none() =>
                {
                    fork.edit(&key, &|stored| {
                        stored["status"] = json!({"phase": "Ready", "bytes": allotment.spec.bytes});
                    })?;
                }
                TypedView::Attachment(_) if object.terminating() => {
                    let patch = json!({"metadata": {"finalizers": null}});
                    fork.call(Step::Patch { key, subresource: None, patch })?;
                }
                TypedView::Attachment(_) => {
                    fork.edit(&key, &|stored| stored["status"]["attached"] = json!(true))?;
                }
                _ => {}
            }
        }
        let rebooting = &self.reboots[earlier_reboots..];
        if !rebooting.is_empty() {
            findings.record_outage(
                cache,
                rebooting,
                &|node| self.is_up(node) && !rebooting.iter().any(|name| name == node),
                Outage::Reboot,
            );
        }
        Ok(())
    }

    /// Stops a terminating pod, and starts one that is pending or was interrupted by a reboot.
    fn run_pod(
        &mut self,
        fork: &Fork,
        cache: &Cache,
        pod: &Pod,
        findings: &mut Findings,
    ) -> Result<(), Status> {
        if pod.terminating() {
            let successor = crate::operators::build_successor(fork, cache, pod);
            stop_pod(fork, pod)?;
            if let Some(successor) = successor {
                crate::operators::recreate(fork, cache, pod, successor, findings);
            }
            return Ok(());
        }
        if unattached_claim(cache, pod).is_some() {
            // Try again once the volume is attached.
            self.queue.insert((*pod.key).clone());
            return Ok(());
        }
        let was_interrupted =
            pod.active() && !pod.ready() && self.restarted.iter().any(|name| **name == *pod.node);
        if pod.phase != Phase::Pending && !was_interrupted {
            return Ok(());
        }
        if let Some(obstacle) = crate::startup::find_obstacle(fork, &pod.key, findings) {
            findings.stalled_pods.insert((*pod.key).clone(), obstacle);
            return Ok(());
        }
        let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": fork.pipeline.now().time()});
        fork.edit(&pod.key, &|stored| {
            stored["status"]["phase"] = json!("Running");
            stored["status"]["conditions"] = json!([ready]);
        })
    }

    /// Brings the replicas on running nodes in sync, if the volume is new or has an in-sync replica on a running node.
    fn sync_replicas(
        &self,
        fork: &Fork,
        key: &ObjectKey,
        volume: &ReplicatedVolume,
    ) -> Result<(), Status> {
        if !volume.status.in_sync.is_empty()
            && !volume.in_sync().any(|replica| self.is_up(&replica.node_name))
        {
            return Ok(());
        }
        let mut status = volume.status.clone();
        for replica in volume.spec.copies.iter().filter(|replica| self.is_up(&replica.node_name)) {
            if volume.spec.is_member(replica.id) {
                let state = status.copy_mut(replica.id);
                state.phase = Some(AllotmentPhase::Ready);
                state.bytes = volume.spec.bytes;
                state.was_in_sync = true;
                status.in_sync.insert(replica.id);
                status.bytes = volume.spec.bytes;
            } else {
                status.copy_mut(replica.id).phase = Some(AllotmentPhase::Erased);
                status.in_sync.remove(&replica.id);
            }
        }
        fork.edit(key, &|stored| stored["status"] = json!(status))
    }

    /// Stages or boots the planned image, as the upgrade controller requests.
    fn upgrade(&mut self, fork: &Fork, key: &ObjectKey, machine: &Machine) -> Result<(), Status> {
        let Some(order) = machine.spec.os.as_ref().filter(|order| order.version == PLANNED_VERSION)
        else {
            return Ok(());
        };
        let mut status =
            machine.status.as_ref().and_then(|status| status.os.clone()).unwrap_or_default();
        if status.running.digest == order.image.digest {
            return Ok(());
        }
        let slot = OsSlot {
            version: order.version.clone(),
            digest: order.image.digest.clone(),
            blessed: order.boot,
        };
        status.generation = order.generation;
        if order.boot {
            status.phase = OsPhase::Running;
            status.running = slot;
            self.reboots.push(key.name.clone());
        } else {
            status.phase = OsPhase::Staged;
            status.other = Some(slot);
        }
        fork.edit(key, &|stored| stored["status"]["os"] = json!(status))
    }
}

/// Releases a terminating pod's volumes and quota, and confirms its deletion.
fn stop_pod(fork: &Fork, pod: &Pod) -> Result<(), Status> {
    if !pod.spec.claims.is_empty() {
        // The attach/detach controller keeps the volumes that the node's other pods need.
        let node = ObjectKey::new(NODES, "", &*pod.node);
        fork.edit(&node, &|stored| stored["status"]["volumesInUse"] = json!([]))?;
    }
    if !pod.finished() {
        // The API server releases the pod's quota with this write.
        let patch = json!({"status": {"phase": "Failed"}});
        fork.call(Step::Patch { key: (*pod.key).clone(), subresource: Some("status"), patch })?;
    }
    if !pod.is_shut_down() && !fork.get(&pod.key).is_null() {
        fork.call(pod.remove())?;
    }
    Ok(())
}
