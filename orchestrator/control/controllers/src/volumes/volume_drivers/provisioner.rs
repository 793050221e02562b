//! Dynamic volume provisioner (the counterpart of the CSI external-provisioner): requests storage from a node, then creates the PV.
//!
//! The request is an Allotment object, which like the PV is named `pvc-<PVC UID>`. If the node lacks space, the scheduler selects another
//! node for the PVC. A clone is created on the node of its source without waiting for a pod, and the pod is then scheduled there. If no
//! node can serve a PVC, its selected node is cleared; otherwise it would count against that node's capacity forever.
//!
//! For a replicated volume, these rules place the first replica. The PV is created once all replicas are in sync.

use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::allotment::{
    Allotment, AllotmentPhase, AllotmentServer, AllotmentSpec, LOCAL_DRIVER, NFS_DRIVER,
};
use podium_types::kinds::podium::replicated_volume::{
    CopyOrder, FIRST_COPY, MIN_IN_SYNC, REPLICATED_DRIVER, ReplicatedVolume, ReplicatedVolumeSpec,
};
use podium_types::storage::{PROVISIONED_BY, SELECTED_NODE};
use podium_types::{Machine, Now, ObjectKey, Propagation, Severity, Step};
use serde_json::{Value, json};

use super::data_source::{self, DataSource};
use super::replicated::{self, Policy};
use super::{
    BackingVolume, POLICY_PROTECTION, affected, bytes, capacity, handle_for, is_built_in,
    is_on_disks, nfs_provisioning_node, order, quantity, trash,
};
use crate::cache::{Cache, Change, HOSTNAME};
use crate::controller::Controller;
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::scheduler::filter;
use crate::volumes::storage::{Claim, Class, IndexKey, Volume, claim_key, emit_once};
use crate::volumes::volume_snapshot;

const COMPONENT: &str = "disk-provisioner";
const FAILED: &str = "ProvisioningFailed";

#[derive(Debug, Clone, Copy, Default)]
pub struct Provisioner;

impl Controller for Provisioner {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let named =
            affected(cache, change).into_iter().filter_map(|(_, it)| it.claim().split_once('/'));
        let mut keys: Vec<_> = named.map(|(namespace, name)| claim_key(namespace, name)).collect();
        keys.extend(change.after::<Claim>().map(|_| (*change.key).clone()));
        keys.extend(change.sides_of::<Volume>().filter_map(|it| Some(it.claim_ref.clone()?.0)));
        let resource = &change.key.resource;
        let phase = |claim: Option<&std::sync::Arc<Claim>>| claim.map(|it| it.phase.clone());
        let may_help_others =
            [Class::RESOURCE, volume_snapshot::SNAPSHOTS, volume_snapshot::CONTENTS]
                .contains(resource)
                || replicated::placement_changed(change)
                || capacity::capacity_changed(change)
                || !trash::find_changed_nodes(cache, change).is_empty();
        let may_be_source = *resource == Allotment::RESOURCE
            || replicated::sync_changed(change)
            || phase(change.before()) != phase(change.after());
        if may_help_others || may_be_source {
            let classes = cache.all::<Class>().filter(|(_, it)| driver_of(it).is_some());
            let waiting = classes
                .flat_map(|(key, _)| cache.linked::<Claim>(&IndexKey::Unbound(key.name.clone())));
            let helped = waiting.filter(|claim| may_help_others || claim.source.is_some());
            keys.extend(helped.map(|claim| (*claim.head.key).clone()));
        }
        keys
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, _: Now) -> Plan {
        let Some(wish) = ProvisionRequest::of(cache, key) else { return Plan::nothing() };
        let planned =
            match (BackingVolume::named(cache, &wish.name), refusal(wish.claim, wish.class)) {
                (None, Some(_)) if wish.claim.provisioning.node.is_some() => {
                    Ok(Plan::of(vec![wish.clear_selected_node()]))
                }
                (None, Some(why)) => Err(why),
                (None, None) => wish.order().map(|step| Plan::of(step.into_iter().collect())),
                (Some((object, _)), _) if object.terminating() => Ok(Plan::nothing()),
                (Some((_, storage)), _)
                    if trash::list_waiting_files(cache, storage).next().is_some() =>
                {
                    Ok(Plan::nothing())
                }
                (Some((object, BackingVolume::Single(it))), _) => wish.follow(object, it),
                (Some((object, BackingVolume::Replicated(it))), _) => {
                    wish.follow_copies(object, it)
                }
            };
        planned.unwrap_or_else(|why| {
            emit_once(cache, key, COMPONENT, (Severity::Warning, FAILED, why))
        })
    }

    /// Serializes replica placement: concurrent plans would all choose the same machines.
    fn family(&self, cache: &Cache, key: &ObjectKey) -> ObjectKey {
        let class = cache.get::<Claim>(key).and_then(|claim| claim.class(cache));
        match class.and_then(driver_of) {
            Some(REPLICATED_DRIVER) => replicated::family(),
            Some(_) | None => key.clone(),
        }
    }
}

/// The reason why the class's built-in driver cannot provision a PVC on any node. Always `None` for other drivers.
pub(crate) fn refusal(claim: &Claim, class: &Class) -> Option<String> {
    let driver = driver_of(class)?;
    let is_local = is_on_disks(driver);
    let known: &[&str] = match driver {
        LOCAL_DRIVER => &["disk"],
        REPLICATED_DRIVER => &replicated::PARAMETERS,
        _ => &["server", "share"],
    };
    let mut parameters = class.terms.parameters.keys();
    if let Some(other) = parameters.find(|name| !known.contains(&name.as_str())) {
        return Some(format!("{driver} has no parameter {other:?}, only {known:?}"));
    }
    if let Err(why) = Policy::of(class) {
        return Some(why);
    }
    let is_shared = claim.shape.modes.iter().any(|mode| mode.ends_with("Many"));
    let lacking = [
        (is_local && is_shared, "spec.accessModes for several nodes; use NFS instead"),
        (!is_local && claim.shape.is_block, "spec.volumeMode Block"),
        (!is_local && claim.source.is_some(), "spec.dataSource"),
        (claim.selector.is_some(), "spec.selector"),
        (claim.shape.attributes_class.is_some(), "spec.volumeAttributesClassName"),
    ];
    let what = lacking.into_iter().find_map(|(is_asked, what)| is_asked.then_some(what))?;
    Some(format!("{driver} does not support {what}"))
}

fn driver_of(class: &Class) -> Option<&str> {
    class.provisioner.as_deref().filter(|name| is_built_in(name))
}

/// A PVC awaiting provisioning by a built-in driver.
struct ProvisionRequest<'a> {
    cache: &'a Cache,
    object: &'a Object,
    claim: &'a Claim,
    class: &'a Class,
    driver: &'a str,
    /// The name of both the PV and its Allotment (the storage behind it).
    name: String,
}

impl<'a> ProvisionRequest<'a> {
    fn of(cache: &'a Cache, key: &ObjectKey) -> Option<Self> {
        let (object, claim) = cache.get_with_object::<Claim>(key)?;
        let class = claim.class(cache)?;
        let (driver, name) = (driver_of(class)?, handle_for(claim));
        let asked = &claim.provisioning;
        let is_asked =
            asked.provisioner.as_deref() == Some(driver) && (asked.node.is_some() || !class.waits);
        // No node is ever selected for an unsupported PVC, so report the error without waiting for one.
        let is_unsupported = class.waits && refusal(claim, class).is_some();
        let is_served = claim.volume.is_some()
            || claim.reserved(cache).is_some()
            || cache.named::<Volume>("", &name).is_some();
        ((is_asked || is_unsupported || claim.source.is_some())
            && !is_served
            && !object.terminating())
        .then_some(Self { cache, object, claim, class, driver, name })
    }

    /// Returns the step that requests the storage or its prerequisite, or the reason why provisioning is impossible.
    fn order(&self) -> Result<Option<Step>, String> {
        let (claim, key) = (self.claim, &self.object.key);
        let mut spec = AllotmentSpec {
            bytes: bytes(claim.shape.size),
            block: claim.shape.is_block,
            claim: format!("{}/{}", key.namespace, key.name),
            made_for: self.object.uid().to_owned(),
            ..AllotmentSpec::default()
        };
        if self.driver == NFS_DRIVER {
            let needed = |name| {
                self.parameter(name).ok_or(format!("the StorageClass lacks parameters.{name}"))
            };
            let options = self.class.terms.mount_options.join(",");
            spec.nfs = Some(AllotmentServer {
                server: needed("server")?,
                share: needed("share")?,
                options,
            });
            spec.node_name = nfs_provisioning_node(self.cache)
                .ok_or("cannot provision the NFS volume: no node is Ready")?
                .to_owned();
            return Ok(Some(order::<Allotment>(&self.name, &spec)));
        }
        let mut node = claim.provisioning.node.clone();
        match claim
            .source
            .as_ref()
            .map(|it| data_source::find(self.cache, claim, it))
            .transpose()?
        {
            Some(DataSource::Coming(step)) => return Ok(step),
            Some(DataSource::At(source, there)) => (spec.source, node) = (source, Some(there)),
            None => {}
        }
        if self.driver == REPLICATED_DRIVER {
            return self.order_copies(spec, node.as_deref()).map(Some);
        }
        capacity::disk_of(self.class).clone_into(&mut spec.disk);
        spec.node_name = node.map_or_else(|| self.node_with_most_space(&spec), Ok)?;
        Ok(Some(order::<Allotment>(&self.name, &spec)))
    }

    /// The step that creates a ReplicatedVolume with the size and source of `like`, and its first replica on the node `first`.
    fn order_copies(&self, like: AllotmentSpec, first: Option<&str>) -> Result<Step, String> {
        let AllotmentSpec { bytes, block, source, claim, made_for, .. } = like;
        let Policy { copies: replicas, min_in_sync, .. } = Policy::of(self.class)?;
        let spec = ReplicatedVolumeSpec {
            bytes,
            block,
            replicas,
            copies: replicated::first_copies(
                self.cache,
                (self.claim, self.class),
                first,
                replicas,
            )?,
            last_copy: replicas,
            source,
            claim,
            made_for,
            ..ReplicatedVolumeSpec::default()
        };
        let mut step = order::<ReplicatedVolume>(&self.name, &spec);
        if let Step::Create { object, .. } = &mut step
            && min_in_sync > 1
        {
            object["metadata"]["annotations"] = json!({MIN_IN_SYNC: min_in_sync.to_string()});
        }
        Ok(step)
    }

    /// The step that clears the PVC's selected node.
    fn clear_selected_node(&self) -> Step {
        self.object.patch(None, json!({"metadata": {"annotations": {SELECTED_NODE: null}}}))
    }

    fn parameter(&self, name: &str) -> Option<String> {
        self.class.terms.parameters.get(name).filter(|value| !value.is_empty()).cloned()
    }

    /// Chooses the node with the most free space, for a class with Immediate binding.
    fn node_with_most_space(&self, spec: &AllotmentSpec) -> Result<String, String> {
        let open = |node: &Node| {
            let cordoned = node.spec.as_ref().is_some_and(|it| it.unschedulable == Some(true));
            filter::ready(node) && !cordoned && self.class.allows(node)
        };
        let nodes = self.cache.all::<Node>().filter(|(_, node)| open(node));
        let rooms = nodes.filter_map(|(key, _)| {
            let machine = self.cache.named::<Machine>("", &key.name)?;
            Some((capacity::free_bytes(machine, capacity::disk_of(self.class)).max()?, &key.name))
        });
        let in_trash = |node| trash::measure(self.cache, node, capacity::disk_of(self.class));
        let best =
            rooms.filter(|(room, node)| room.saturating_add(in_trash(*node)) >= spec.bytes).max();
        best.map(|(_, node)| node.clone())
            .ok_or(format!("no machine has {} of free space", self.claim.shape.size))
    }

    /// Acts on the status of the Allotment (the storage request to a node). The error explains why the PVC is still pending.
    fn follow(&self, object: &Object, allotment: &Allotment) -> Result<Plan, String> {
        let Allotment { spec, status, .. } = allotment;
        let (node, selected) = (&spec.node_name, self.claim.provisioning.node.as_ref());
        let is_placed = spec.nfs.is_none() && spec.source.is_empty();
        let recreate = Plan::of(vec![object.delete(Propagation::Background)]);
        if spec.nfs.is_none() && self.cache.node(node).is_none()
            || is_placed && selected.is_some_and(|it| it != node)
        {
            return Ok(recreate);
        }
        let why = format!("on {node}: {}", status.message);
        match status.phase {
            None | Some(AllotmentPhase::Erased) => Ok(Plan::nothing()),
            Some(AllotmentPhase::Ready) => Ok(self.create_pv(BackingVolume::Single(allotment))),
            // Safe to recreate: the volume has never been written to.
            Some(AllotmentPhase::Lost) => Ok(recreate),
            Some(AllotmentPhase::Refused) if is_placed && selected.is_some() => {
                Ok(self.reschedule(recreate, why))
            }
            Some(AllotmentPhase::Refused)
                if is_placed && self.node_with_most_space(spec).is_ok_and(|it| it != *node) =>
            {
                Ok(recreate)
            }
            Some(AllotmentPhase::Refused) => Err(why),
        }
    }

    /// Acts on a ReplicatedVolume's status. Once one replica is in sync, `replicated::ReplicaController` manages the others.
    fn follow_copies(&self, object: &Object, volume: &ReplicatedVolume) -> Result<Plan, String> {
        if let Some(reason) = volume.describe_suspension() {
            return Err(reason);
        }
        let (ReplicatedVolume { spec, status, .. }, holding) =
            (volume, BackingVolume::Replicated(volume));
        let recreate = Plan::of(vec![object.delete(Propagation::Background)]);
        let selected = self.claim.provisioning.node.as_ref().filter(|_| spec.source.is_empty());
        let is_left = |node: &String| self.cache.node(node).is_none();
        let first = spec.members().find(|it| it.id == FIRST_COPY);
        let phase = first.and_then(|it| status.copy(it.id).phase);
        let is_moved = |it: &CopyOrder| selected.is_some_and(|node| *node != it.node_name);
        let is_lost = phase == Some(AllotmentPhase::Lost);
        // Safe to recreate: the volume has never been written to.
        if volume.in_sync().all(|it| is_left(&it.node_name))
            && first.is_none_or(|it| is_left(&it.node_name) || is_moved(it) || is_lost)
        {
            return Ok(recreate);
        }
        let is_whole = volume.in_sync().count() >= spec.replicas as usize;
        match holding.node_error() {
            _ if is_whole => Ok(self.create_pv(holding)),
            Some(why) if selected.is_some() && phase == Some(AllotmentPhase::Refused) => {
                Ok(self.reschedule(recreate, why))
            }
            Some(why) => Err(why),
            None => Ok(Plan::nothing()),
        }
    }

    /// Extends the plan so that the scheduler chooses another node.
    fn reschedule(&self, mut recreate: Plan, why: String) -> Plan {
        let notice = self.object.notice(COMPONENT, Severity::Warning, FAILED, why);
        recreate.push_with_event(self.clear_selected_node(), notice);
        recreate
    }

    fn create_pv(&self, holding: BackingVolume<'_>) -> Plan {
        let step = Step::Create { resource: Volume::RESOURCE, object: self.volume(holding) };
        let message = format!("Successfully provisioned volume {}", self.name);
        let mut plan = Plan::nothing();
        plan.push_with_event(
            step,
            self.object.notice(COMPONENT, Severity::Normal, "ProvisioningSucceeded", message),
        );
        plan
    }

    fn volume(&self, holding: BackingVolume<'_>) -> Value {
        let ((ordered, has), is_block) = (holding.bytes(), self.claim.shape.is_block);
        let (key, terms) = (&self.object.key, &self.class.terms);
        let mut volume = json!({
            "apiVersion": "v1", "kind": Volume::KIND,
            "metadata": {"name": self.name, "annotations": {PROVISIONED_BY: self.driver}, "finalizers": [POLICY_PROTECTION]},
            "spec": {
                "capacity": {"storage": quantity(has.max(ordered)).max(self.claim.shape.size).to_string()},
                "accessModes": self.claim.shape.modes,
                "volumeMode": if is_block { "Block" } else { "Filesystem" },
                "storageClassName": self.class.name,
                "persistentVolumeReclaimPolicy": if terms.retains { "Retain" } else { "Delete" },
                "claimRef": {"apiVersion": "v1", "kind": Claim::KIND, "namespace": key.namespace, "name": key.name, "uid": self.object.uid()},
                "csi": {"driver": self.driver, "volumeHandle": self.name},
            },
        });
        let own = &mut volume["spec"];
        if !terms.mount_options.is_empty() && !is_block {
            own["mountOptions"] = json!(terms.mount_options);
        }
        // No node affinity for a replicated volume: replicas move, so the scheduler reads the ReplicatedVolume.
        let BackingVolume::Single(Allotment { spec, .. }) = holding else { return volume };
        if let Some(AllotmentServer { server, share, .. }) = &spec.nfs {
            own["csi"]["volumeAttributes"] =
                json!({"server": server, "share": share, "subDir": self.name});
        } else {
            let here = json!({"key": HOSTNAME, "operator": "In", "values": [spec.node_name]});
            own["nodeAffinity"] =
                json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}});
        }
        volume
    }
}
