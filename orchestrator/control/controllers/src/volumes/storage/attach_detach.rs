//! Attach/detach controller: decides which node may open which volume.
//!
//! ```text
//!   a pod on the node uses the PVC ─► VolumeAttachment, if the driver needs one ─► attached ─► listed in status.volumesAttached
//!   no such pod, and not reported in use ─► not listed ─► VolumeAttachment deleted ─► detached
//! ```
//!
//! A node holds a volume from the first step to the last, and only one node holds a single-writer volume. The node
//! reports a volume in use before checking that it is listed, in the same Node object. In a race, therefore, either the
//! node sees that the volume is no longer listed, or the controller's removal fails with a conflict.
//!
//! There is no force-detach timeout, because an unreachable node may still be writing. An administrator must delete the
//! Node or add the taint `node.kubernetes.io/out-of-service`. Replicated volumes are the exception, since a new primary
//! fences the old one: they detach from a lost node, or one with a hung disk, as soon as their pods are removed.

use std::collections::{BTreeMap, BTreeSet};

use podium_types::k8s::api::core::v1::Node;
use podium_types::problem::AttachFailure;
use podium_types::{Now, ObjectKey, Propagation, Severity, Step};
use serde_json::json;

use super::{
    Attachment, Claim, Driver, IndexKey, Volume, claims_of, emit_once, is_out_of_service, listed,
    users,
};
use crate::cache::{Cache, Change};
use crate::controller::Controller;
use crate::object::{Object, Typed, TypedView};
use crate::plan::Plan;
use crate::planted_bugs::{self, Bug};
use crate::pod::Pod;
use crate::volumes::volume_drivers::replicated;

const COMPONENT: &str = "attachdetach-controller";

/// The attach/detach controller. Keyed by node, so that one write lists all newly attached volumes.
#[derive(Debug, Clone, Copy, Default)]
pub struct AttachDetachController;

impl Controller for AttachDetachController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let mut nodes = BTreeSet::new();
        if !is_irrelevant(change) {
            change.versions().for_each(|side| collect_affected_nodes(cache, side, &mut nodes));
        }
        nodes.into_iter().map(|node| ObjectKey::new(Node::RESOURCE, "", node)).collect()
    }

    fn keys_for_assessment(&self, node: &str) -> Vec<ObjectKey> {
        vec![ObjectKey::new(Node::RESOURCE, "", node)]
    }

    /// Attaches the volumes that the node's pods need, detaches the unused ones, and updates `status.volumesAttached`.
    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let node = cache.node(&key.name).map(|node| &**node);
        let listed_before: BTreeSet<&str> = node.into_iter().flat_map(listed).collect();
        let mut attachments = NodeAttachments {
            cache,
            name: &key.name,
            node,
            listed: listed_before.clone(),
            plan: Plan::nothing(),
        };
        let desired_volumes = attachments.list_desired();
        attachments.detach_unused(&desired_volumes);
        for (name, desired) in &desired_volumes {
            attachments.attach(name, desired);
        }
        if attachments.listed != listed_before
            && let Some(object) = cache.object(key)
        {
            attachments.plan.push(set_volumes_attached(object, &attachments.listed));
        }
        attachments.plan
    }

    /// Serializes the reconciles of all nodes, so that each attachment decision sees all earlier ones.
    fn family(&self, _: &Cache, _: &ObjectKey) -> ObjectKey {
        ObjectKey::new(Attachment::RESOURCE, "", "")
    }
}

/// Whether a Pod or Node change is irrelevant to attachment, as most are.
fn is_irrelevant(change: &Change) -> bool {
    if let Some((before, after)) = change.before::<Node>().zip(change.after::<Node>()) {
        return listed(before).eq(listed(after))
            && in_use(before).eq(in_use(after))
            && is_out_of_service(Some(before)) == is_out_of_service(Some(after))
            && before.metadata.labels == after.metadata.labels;
    }
    let state = |pod: &Pod| (pod.bound(), pod.finished(), pod.terminating(), pod.is_shut_down());
    let pods = change.before::<Pod>().zip(change.after::<Pod>());
    pods.is_some_and(|(before, after)| state(before) == state(after))
}

/// Collects the nodes that an object affects, including those that may be waiting for its volumes.
fn collect_affected_nodes<'a>(cache: &'a Cache, object: &'a Object, nodes: &mut BTreeSet<&'a str>) {
    let volumes_named =
        |name: &str| cache.by_storage_key::<Volume>(&IndexKey::UniqueName(name.to_owned()));
    let is_exclusive = |name: &&str| !is_shared(cache, name);
    let mut volumes: Vec<&Volume> = Vec::new();
    match &object.view {
        TypedView::Pod(pod) if pod.bound() && !pod.spec.claims.is_empty() => {
            nodes.insert(&pod.node);
        }
        TypedView::Claim(claim) => {
            let pods = cache.by_storage_key::<Pod>(&IndexKey::Uses((*claim.identity.key).clone()));
            nodes.extend(pods.filter(|pod| pod.bound()).map(|pod| &*pod.node));
        }
        TypedView::Volume(volume) => {
            volumes.extend(volume.unique_name.iter().flat_map(|name| volumes_named(name)));
        }
        TypedView::Attachment(attachment) => {
            nodes.insert(&attachment.node);
            let name =
                attachment.managed_volume(cache).and_then(|volume| volume.unique_name.as_deref());
            volumes.extend(name.into_iter().filter(is_exclusive).flat_map(volumes_named));
        }
        TypedView::Node(node) => {
            nodes.insert(&object.key.name);
            volumes.extend(listed(node).filter(is_exclusive).flat_map(volumes_named));
        }
        TypedView::ReplicatedVolume(volume) => nodes.extend(replicated::list_hung_nodes(volume)),
        TypedView::Driver(_) => {
            nodes.extend(cache.nodes().all().map(|(_, node_info)| &*node_info.name));
        }
        _ => {}
    }
    if let TypedView::Volume(volume) = &object.view {
        nodes.extend(volume.unique_name.iter().flat_map(|name| holders(cache, name)));
        volumes.push(volume);
    }
    let claims = volumes.into_iter().filter_map(|volume| volume.claim(cache));
    nodes.extend(claims.flat_map(|claim| users(cache, claim)).map(|pod| &*pod.node));
}

fn in_use(node: &Node) -> impl Iterator<Item = &str> {
    node.status.iter().flat_map(|status| status.volumes_in_use.iter().flatten()).map(String::as_str)
}

/// The nodes that hold the volume with this unique name.
fn holders<'a>(cache: &'a Cache, name: &str) -> BTreeSet<&'a str> {
    let listing_nodes = cache.by_storage_key::<Node>(&IndexKey::ListsAttached(name.to_owned()));
    let volumes = cache.by_storage_key::<Volume>(&IndexKey::UniqueName(name.to_owned()));
    let attachments = volumes.flat_map(|volume| {
        cache.by_storage_key::<Attachment>(&IndexKey::Attaches(volume.identity.key.name.clone()))
    });
    let listing_nodes = listing_nodes.filter_map(|node| node.metadata.name.as_deref());
    listing_nodes.chain(attachments.map(|attachment| attachment.node.as_str())).collect()
}

/// A volume that pods on a node use.
struct DesiredAttachment<'a> {
    volume: &'a Volume,
    is_shared: bool,
    /// The non-terminating pods. A terminating pod keeps a volume attached but does not trigger an attach.
    pods: Vec<&'a Pod>,
}

/// One node's attachment state during a reconcile.
struct NodeAttachments<'a> {
    cache: &'a Cache,
    name: &'a str,
    node: Option<&'a Node>,
    listed: BTreeSet<&'a str>,
    plan: Plan,
}

impl<'a> NodeAttachments<'a> {
    /// The volumes that the node needs, by unique name.
    fn list_desired(&self) -> BTreeMap<&'a str, DesiredAttachment<'a>> {
        let cache = self.cache;
        let mut desired_volumes = BTreeMap::new();
        let Some(node) = self.node.filter(|node| !is_out_of_service(Some(node))) else {
            return desired_volumes;
        };
        for pod in cache.pods_on(self.name).filter(|pod| !pod.finished() && !pod.is_shut_down()) {
            for volume in claims_of(cache, pod).filter_map(|claim| claim.bound(cache)) {
                let Some(name) = volume.unique_name.as_deref() else { continue };
                if volume.is_accessible_from(node) || self.listed.contains(name) {
                    let desired =
                        desired_volumes.entry(name).or_insert_with(|| DesiredAttachment {
                            volume,
                            is_shared: is_shared(cache, name),
                            pods: Vec::new(),
                        });
                    if pod.active() {
                        desired.pods.push(pod);
                    }
                }
            }
        }
        desired_volumes
    }

    /// Whether the node may have the volume open.
    fn uses(&self, name: &str) -> bool {
        let is_reported =
            self.node.is_some_and(|node| in_use(node).any(|reported| reported == name));
        let is_fenced = || {
            let mut volumes =
                self.cache.by_storage_key::<Volume>(&IndexKey::UniqueName(name.to_owned()));
            volumes.any(replicated::is_replicated)
                && (replicated::is_failover_due(self.cache, self.name)
                    || replicated::has_hung_disk(self.cache, self.name))
        };
        is_reported
            && !is_out_of_service(self.node)
            && !is_fenced()
            && !planted_bugs::active(Bug::DetachWhileInUse)
    }

    /// Removes the volumes that are neither desired nor in use from the list. Their VolumeAttachments are deleted in a
    /// later reconcile, once they are no longer listed.
    fn detach_unused(&mut self, desired_volumes: &BTreeMap<&str, DesiredAttachment<'_>>) {
        let cache = self.cache;
        let is_kept = |name: &str| desired_volumes.contains_key(name) || self.uses(name);
        let attachments =
            cache.by_storage_key::<Attachment>(&IndexKey::AttachesTo(self.name.to_owned()));
        let unused = attachments.filter(|attachment| {
            let name =
                attachment.managed_volume(cache).and_then(|volume| volume.unique_name.as_deref());
            !attachment.identity.terminating
                && name.is_some_and(|name| !is_kept(name) && !self.listed.contains(name))
        });
        let unused = unused.filter_map(|attachment| cache.object(&attachment.identity.key));
        let steps: Vec<Step> =
            unused.map(|object| object.delete(Propagation::Background)).collect();
        let kept = self.listed.iter().copied().filter(|name| is_kept(name)).collect();
        self.listed = kept;
        self.plan.steps.extend(steps);
    }

    /// Takes the next step to attach a volume: creates its VolumeAttachment, or lists it once it is attached or needs
    /// no attachment. Failures are reported to its pods.
    fn attach(&mut self, name: &'a str, desired: &DesiredAttachment<'a>) {
        let cache = self.cache;
        let volume = desired.volume;
        let volume_name = &volume.identity.key.name;
        if desired.pods.is_empty() {
            return;
        }
        let is_elsewhere = || holders(cache, name).iter().any(|holder| *holder != self.name);
        if !desired.is_shared && !self.listed.contains(name) && is_elsewhere() {
            let cause = "Volume is already exclusively attached to one node and can't be attached to another";
            return self.report_failure(
                desired,
                &AttachFailure::InUse { volume: volume_name, detail: cause }.to_string(),
            );
        }
        // Built-in drivers have no attacher, so skip attachment even if their CSIDriver is deleted.
        let needs_attachment = |driver: &&String| {
            !crate::volumes::volume_drivers::is_built_in(driver)
                && cache
                    .named::<Driver>("", driver)
                    .is_none_or(|csi_driver| csi_driver.requires_attach)
        };
        let driver = volume.csi.as_ref().map(|(driver, _)| driver).filter(needs_attachment);
        let Some((driver, attachment_name)) = driver.zip(volume.attachment_name(self.name)) else {
            self.delete_needless_attachment(name, volume);
            self.listed.insert(name);
            return;
        };
        match cache.named::<Attachment>("", &attachment_name) {
            None => self.plan.steps.push(Step::Create {
                resource: Attachment::RESOURCE,
                object: json!({
                    "apiVersion": "storage.k8s.io/v1", "kind": Attachment::KIND, "metadata": {"name": attachment_name},
                    "spec": {"attacher": driver, "nodeName": self.name, "source": {"persistentVolumeName": volume_name}},
                }),
            }),
            Some(attachment) if attachment.identity.terminating => {}
            Some(attachment) if attachment.is_attached => self.listed.extend([name]),
            Some(attachment) => {
                if let Some(error) = &attachment.error {
                    self.report_failure(desired, &format!("AttachVolume.Attach failed for volume {volume_name:?} : {error}"));
                }
            }
        }
    }

    /// Deletes the VolumeAttachment from before a volume's CSIDriver ruled out attaching. If the node may have mounted
    /// the volume through it, it stays until the volume is unused, as in Kubernetes.
    fn delete_needless_attachment(&mut self, name: &str, volume: &Volume) {
        let Some(attachment_name) = volume.attachment_name(self.name) else { return };
        let Some(attachment) = self.cache.named::<Attachment>("", &attachment_name) else { return };
        let may_be_mounted = attachment.is_attached && self.listed.contains(name);
        if !may_be_mounted && !attachment.identity.terminating {
            let object = self.cache.object(&attachment.identity.key);
            self.plan.steps.extend(object.map(|object| object.delete(Propagation::Background)));
        }
    }

    fn report_failure(&mut self, desired: &DesiredAttachment<'_>, message: &str) {
        for pod in &desired.pods {
            let event = (Severity::Warning, "FailedAttachVolume", message.to_owned());
            self.plan.reports.extend(emit_once(self.cache, &pod.key, COMPONENT, event).reports);
        }
    }
}

/// Whether all PVCs of this volume allow multi-node access.
fn is_shared(cache: &Cache, name: &str) -> bool {
    let mut volumes = cache.by_storage_key::<Volume>(&IndexKey::UniqueName(name.to_owned()));
    volumes.all(|volume| volume.claim(cache).is_none_or(|claim: &Claim| volume.is_shared_by(claim)))
}

/// The step that sets `volumesAttached`, conditional on the Node's resourceVersion.
fn set_volumes_attached(node: &Object, names: &BTreeSet<&str>) -> Step {
    let entries: Vec<_> =
        names.iter().map(|name| json!({"name": name, "devicePath": ""})).collect();
    let attached = Some(entries).filter(|entries| !entries.is_empty());
    node.patch(Some("status"), json!({"status": {"volumesAttached": attached}}))
}
