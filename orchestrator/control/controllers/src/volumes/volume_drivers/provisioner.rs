//! Dynamic volume provisioner (the counterpart of the CSI external-provisioner): requests storage from a node, then
//! creates the PV.
//!
//! The request is an Allotment object, which like the PV is named `pvc-<PVC UID>`. If the node lacks space, the
//! scheduler selects another node for the PVC. A clone that has no pod after a few seconds is created on the node of its
//! source. If no node can serve a PVC, its selected node is cleared; otherwise it would
//! count against that node's capacity forever.
//!
//! For a replicated volume, these rules place the first replica. The PV is created once all replicas are in sync.

use std::sync::Arc;
use std::time::Duration;

use podium_types::k8s::api::core::v1::Node;
use podium_types::kinds::podium::allotment::{
    Allotment, AllotmentPhase, AllotmentServer, AllotmentSpec, NFS_DRIVER,
};
use podium_types::kinds::podium::replicated_volume::{
    CopyOrder, FIRST_COPY, MIN_IN_SYNC, REPLICATED_DRIVER, ReplicatedVolume, ReplicatedVolumeSpec,
};
use podium_types::storage::{PROVISIONED_BY, SELECTED_NODE};
use podium_types::version_gate::Version;
use podium_types::volume_driver::{self, BuiltInDriver};
use podium_types::{Machine, Now, ObjectKey, Propagation, Quantity, Severity, Step};
use serde_json::{Value, json};

use super::data_source::{self, DataSource, DataSourceError};
use super::replicated::{self, ParameterError, Policy, TooFewMachines};
use super::{
    BackingVolume, POLICY_PROTECTION, affected, bytes, capacity, handle_for, is_built_in,
    nfs_provisioning_node, quantity, request_backing, trash,
};
use crate::cache::{Cache, Change, HOSTNAME};
use crate::controller::Controller;
use crate::object::{Object, Typed};
use crate::plan::Plan;
use crate::pod::{Pod, elapsed};
use crate::scheduler::filter;
use crate::volumes::storage::{Claim, Class, IndexKey, Volume, claim_key, emit_once, users};
use crate::volumes::volume_snapshot;

const COMPONENT: &str = "disk-provisioner";
const FAILED: &str = "ProvisioningFailed";
/// How long a clone waits for a pod, which is usually created right after it.
const POD_GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, Default)]
pub struct Provisioner;

/// The reason why a built-in driver cannot provision a PVC on any node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unsupported<'a> {
    #[error("{driver} has no parameter {name:?}, only {supported:?}")]
    UnknownParameter { driver: &'a str, name: &'a str, supported: &'static [&'static str] },
    #[error(transparent)]
    InvalidParameter(ParameterError<'a>),
    #[error("{driver} does not support {feature}")]
    Feature { driver: &'a str, feature: &'static str },
}

/// The reason why a PVC is still pending, for its ProvisioningFailed Event.
#[derive(Debug, thiserror::Error)]
enum ProvisionError<'a> {
    #[error(transparent)]
    Unsupported(Unsupported<'a>),
    #[error(transparent)]
    InvalidParameter(ParameterError<'a>),
    #[error("the StorageClass lacks parameters.{0}")]
    MissingParameter(&'static str),
    #[error("cannot provision the NFS volume: no node is Ready")]
    NoReadyNode,
    #[error(transparent)]
    DataSource(DataSourceError<'a>),
    #[error(transparent)]
    Placement(TooFewMachines),
    #[error(
        "spec.accessModes for several nodes need Podium {} on every machine; upgrade {machine}",
        Version::SHARED_VOLUMES
    )]
    CannotShare { machine: &'a str },
    #[error("no machine has {0} of free space")]
    NoSpace(Quantity),
    #[error("on {node}: {message}")]
    Refused { node: &'a str, message: &'a str },
    /// The explanation of a ReplicatedVolume's suspension.
    #[error("{0}")]
    Suspended(String),
    /// The error that the node of a replica reports, with the node's name.
    #[error("{0}")]
    ReplicaFailed(String),
}

impl Controller for Provisioner {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    /// Enqueues the PVCs of the changed storage. Also enqueues all pending PVCs of the built-in drivers if the change
    /// may give them a class or space, or only the clones if it may make their data source ready.
    fn keys_for(&self, cache: &Cache, change: &Change) -> Vec<ObjectKey> {
        let claims = affected(cache, change)
            .into_iter()
            .filter_map(|(_, storage)| storage.claim().split_once('/'));
        let mut keys: Vec<_> = claims.map(|(namespace, name)| claim_key(namespace, name)).collect();
        if change.after::<Claim>().is_some() {
            keys.push((*change.key).clone());
        }
        keys.extend(
            change.versions_of::<Volume>().filter_map(|volume| Some(volume.claim_ref.clone()?.0)),
        );
        // A clone no longer waits for a pod that is gone.
        if let Some(pod) =
            change.before::<Pod>().filter(|pod| !pod.bound() && change.after.is_none())
        {
            keys.extend(
                pod.spec.claims.iter().map(|claim| claim_key(&pod.key.namespace, &claim.name)),
            );
        }
        let resource = &change.key.resource;
        let phase = |claim: Option<&Arc<Claim>>| claim.map(|claim| claim.phase.clone());
        let may_unblock_any =
            [Class::RESOURCE, volume_snapshot::SNAPSHOTS, volume_snapshot::CONTENTS]
                .contains(resource)
                || replicated::placement_changed(change)
                || capacity::capacity_changed(change)
                || lacks_sharing(change.before()) != lacks_sharing(change.after())
                || !trash::find_changed_nodes(cache, change).is_empty();
        let may_be_source = *resource == Allotment::RESOURCE
            || replicated::sync_changed(change)
            || phase(change.before()) != phase(change.after())
            || change.after::<Claim>().is_some_and(|claim| claim.identity.terminating);
        if may_unblock_any || may_be_source {
            let classes = cache.all::<Class>().filter(|(_, class)| driver_of(class).is_some());
            let waiting = classes.flat_map(|(key, _)| {
                cache.by_storage_key::<Claim>(&IndexKey::Unbound(key.name.clone()))
            });
            let unblocked = waiting.filter(|claim| may_unblock_any || claim.source.is_some());
            keys.extend(unblocked.map(|claim| (*claim.identity.key).clone()));
        }
        keys
    }

    fn plan(&self, cache: &Cache, key: &ObjectKey, now: Now) -> Plan {
        let Some(request) = ProvisionRequest::find(cache, key) else { return Plan::nothing() };
        if let Some(wait) = request.wait_for_pod(now) {
            return wait;
        }
        request.plan().unwrap_or_else(|error| {
            emit_once(cache, key, COMPONENT, (Severity::Warning, FAILED, error.to_string()))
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

/// Checks that the class's built-in driver supports the class's parameters and the PVC's spec. Always succeeds for
/// other drivers.
pub(crate) fn check_supported<'a>(claim: &Claim, class: &'a Class) -> Result<(), Unsupported<'a>> {
    let Some(description) = driver_of(class).and_then(volume_driver::named) else { return Ok(()) };
    let BuiltInDriver { name: driver, parameters: supported, can_share, .. } = *description;
    let is_on_disks = description.is_on_disks();
    let is_block = claim.properties.is_block;
    let mut parameters = class.settings.parameters.keys();
    if let Some(name) = parameters.find(|name| !supported.contains(&name.as_str())) {
        return Err(Unsupported::UnknownParameter { driver, name, supported });
    }
    Policy::parse(class).map_err(Unsupported::InvalidParameter)?;
    let is_shared = asks_for_sharing(claim);
    let unsupported_features = [
        (is_shared && !can_share, "spec.accessModes for several nodes; use the class replicated"),
        (is_block && !is_on_disks, "spec.volumeMode Block"),
        (is_block && is_shared, "spec.volumeMode Block with spec.accessModes for several nodes"),
        (claim.source.is_some() && !is_on_disks, "spec.dataSource"),
        (claim.selector.is_some(), "spec.selector"),
        (claim.properties.attributes_class.is_some(), "spec.volumeAttributesClassName"),
    ];
    match unsupported_features.into_iter().find(|(is_requested, _)| *is_requested) {
        Some((_, feature)) => Err(Unsupported::Feature { driver, feature }),
        None => Ok(()),
    }
}

fn asks_for_sharing(claim: &Claim) -> bool {
    claim.properties.modes.iter().any(|mode| mode.ends_with("Many"))
}

fn find_machine_without_sharing(cache: &Cache) -> Option<&str> {
    let (key, _) = cache.all::<Machine>().find(|(_, machine)| lacks_sharing(Some(machine)))?;
    Some(&key.name)
}

fn lacks_sharing(machine: Option<&Arc<Machine>>) -> bool {
    let status = machine.and_then(|machine| machine.status.as_ref());
    !status.and_then(|status| status.version.as_deref()).is_none_or(Version::has_shared_volumes)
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
    /// Returns `None` unless the PVC at `key` is waiting for a built-in driver.
    fn find(cache: &'a Cache, key: &ObjectKey) -> Option<Self> {
        let (object, claim) = cache.get_with_object::<Claim>(key)?;
        let class = claim.class(cache)?;
        let driver = driver_of(class)?;
        let name = handle_for(claim);
        let provisioning = &claim.provisioning;
        let is_requested = provisioning.provisioner.as_deref() == Some(driver)
            && (provisioning.node.is_some() || !class.waits_for_consumer);
        // No node is ever selected for an unsupported PVC, so report the error without waiting for one.
        let is_unsupported = class.waits_for_consumer && check_supported(claim, class).is_err();
        let is_due = is_requested || is_unsupported || claim.source.is_some();
        let has_volume = claim.volume.is_some()
            || claim.reserved(cache).is_some()
            || cache.named::<Volume>("", &name).is_some();
        if !is_due || has_volume || object.terminating() {
            return None;
        }
        Some(Self { cache, object, claim, class, driver, name })
    }

    /// Returns a plan that does nothing if a clone should wait for the scheduler to choose its node. Its errors are
    /// reported at once, and a source that is being deleted does not wait.
    fn wait_for_pod(&self, now: Now) -> Option<Plan> {
        let Self { cache, claim, class, .. } = *self;
        let reference = claim.source.as_ref()?;
        let source = data_source::find_source_claim(claim).and_then(|key| cache.object(&key));
        let may_wait = class.waits_for_consumer
            && claim.provisioning.node.is_none()
            && BackingVolume::named(cache, &self.name).is_none()
            && !source.is_some_and(Object::terminating)
            && check_supported(claim, class).is_ok()
            && matches!(
                data_source::find(cache, claim, reference, None),
                Ok(DataSource::Ready { .. })
            );
        let remaining = POD_GRACE.saturating_sub(elapsed(self.object.metadata.created, now));
        let has_pod = users(cache, claim).any(Pod::active);
        let mut plan = Plan::nothing();
        plan.wake_after = Some(remaining).filter(|remaining| !remaining.is_zero());
        (may_wait && (has_pod || !remaining.is_zero())).then_some(plan)
    }

    /// Requests the storage if that has not happened yet, and otherwise acts on its status.
    fn plan(&self) -> Result<Plan, ProvisionError<'a>> {
        let Some((object, storage)) = BackingVolume::named(self.cache, &self.name) else {
            return match check_supported(self.claim, self.class) {
                Ok(()) => Ok(Plan::from_steps(self.request_storage()?.into_iter().collect())),
                Err(_) if self.claim.provisioning.node.is_some() => {
                    Ok(Plan::from_steps(vec![self.clear_selected_node()]))
                }
                Err(error) => Err(ProvisionError::Unsupported(error)),
            };
        };
        if object.terminating() || trash::list_waiting_files(self.cache, storage).next().is_some() {
            return Ok(Plan::nothing());
        }
        match storage {
            BackingVolume::Single(allotment) => self.sync_allotment(object, allotment),
            BackingVolume::Replicated(volume) => self.sync_replicated_volume(object, volume),
        }
    }

    /// Returns the step that requests the storage or its prerequisite, or `None` while the data source is being
    /// prepared.
    fn request_storage(&self) -> Result<Option<Step>, ProvisionError<'a>> {
        let claim = self.claim;
        let key = &self.object.key;
        let mut spec = AllotmentSpec {
            bytes: bytes(claim.properties.size),
            block: claim.properties.is_block,
            claim: format!("{}/{}", key.namespace, key.name),
            made_for: self.object.uid().to_owned(),
            ..AllotmentSpec::default()
        };
        if self.driver == NFS_DRIVER {
            spec.nfs = Some(AllotmentServer {
                server: self.require_parameter("server")?,
                share: self.require_parameter("share")?,
                options: self.class.settings.mount_options.join(","),
            });
            spec.node_name =
                nfs_provisioning_node(self.cache).ok_or(ProvisionError::NoReadyNode)?.to_owned();
            return Ok(Some(request_backing::<Allotment>(&self.name, &spec)));
        }
        let mut node = claim.provisioning.node.clone();
        if let Some(reference) = &claim.source {
            match data_source::find(self.cache, claim, reference, node.as_deref())
                .map_err(ProvisionError::DataSource)?
            {
                DataSource::Pending(step) => return Ok(step),
                DataSource::Ready { allotment, node: source_node } => {
                    spec.source = allotment;
                    node = Some(source_node);
                }
            }
        }
        if self.driver == REPLICATED_DRIVER {
            return self.request_replicated_volume(spec, node.as_deref()).map(Some);
        }
        capacity::disk_of(self.class).clone_into(&mut spec.disk);
        spec.node_name = match node {
            Some(node) => node,
            None => self.choose_node(&spec)?,
        };
        Ok(Some(request_backing::<Allotment>(&self.name, &spec)))
    }

    /// The step that creates a ReplicatedVolume with the size and source of `template`, and its first replica on
    /// `first_node`.
    fn request_replicated_volume(
        &self,
        template: AllotmentSpec,
        first_node: Option<&str>,
    ) -> Result<Step, ProvisionError<'a>> {
        let AllotmentSpec { bytes, block, source, claim, made_for, .. } = template;
        if asks_for_sharing(self.claim)
            && let Some(machine) = find_machine_without_sharing(self.cache)
        {
            return Err(ProvisionError::CannotShare { machine });
        }
        let Policy { copies: replicas, min_in_sync, .. } =
            Policy::parse(self.class).map_err(ProvisionError::InvalidParameter)?;
        let copies =
            replicated::place_new_volume(self.cache, self.claim, self.class, first_node, replicas)
                .map_err(ProvisionError::Placement)?;
        let spec = ReplicatedVolumeSpec {
            bytes,
            block,
            replicas,
            copies,
            last_copy: replicas,
            source,
            claim,
            made_for,
            ..ReplicatedVolumeSpec::default()
        };
        let mut step = request_backing::<ReplicatedVolume>(&self.name, &spec);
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

    fn require_parameter(&self, name: &'static str) -> Result<String, ProvisionError<'a>> {
        let value = self.class.settings.parameters.get(name).filter(|value| !value.is_empty());
        value.cloned().ok_or(ProvisionError::MissingParameter(name))
    }

    /// Chooses the node with the most free space, for a class with Immediate binding.
    fn choose_node(&self, spec: &AllotmentSpec) -> Result<String, ProvisionError<'a>> {
        let disk = capacity::disk_of(self.class);
        let is_eligible = |node: &Node| {
            let cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
            filter::ready(node) && !cordoned && self.class.allows(node)
        };
        let nodes = self.cache.all::<Node>().filter(|(_, node)| is_eligible(node));
        let free_space = nodes.filter_map(|(key, _)| {
            let machine = self.cache.named::<Machine>("", &key.name)?;
            Some((capacity::free_bytes(machine, disk).max()?, &key.name))
        });
        let fitting = free_space.filter(|(free, node)| {
            free.saturating_add(trash::measure(self.cache, node, disk)) >= spec.bytes
        });
        let (_, node) = fitting.max().ok_or(ProvisionError::NoSpace(self.claim.properties.size))?;
        Ok(node.clone())
    }

    /// Acts on the status of the Allotment (the storage request to a node): creates the PV once it is ready, and
    /// deletes it for a new attempt if it is lost or belongs on another node.
    fn sync_allotment(
        &self,
        object: &Object,
        allotment: &'a Allotment,
    ) -> Result<Plan, ProvisionError<'a>> {
        let Allotment { spec, status, .. } = allotment;
        let node = &spec.node_name;
        let selected = self.claim.provisioning.node.as_ref();
        // An NFS volume is on no node, and a clone stays on the node that has its source or a copy of it.
        let is_movable = spec.is_on_node() && spec.source.is_empty();
        let recreate = Plan::from_steps(vec![object.delete(Propagation::Background)]);
        let is_node_gone = spec.is_on_node() && self.cache.node(node).is_none();
        if is_node_gone || (is_movable && selected.is_some_and(|selected| selected != node)) {
            return Ok(recreate);
        }
        let refusal = ProvisionError::Refused { node, message: &status.message };
        match status.phase {
            None | Some(AllotmentPhase::Erased) => Ok(Plan::nothing()),
            Some(AllotmentPhase::Ready) => Ok(self.create_pv(BackingVolume::Single(allotment))),
            // Safe to recreate: the volume has never been written to.
            Some(AllotmentPhase::Lost) => Ok(recreate),
            Some(AllotmentPhase::Refused) if is_movable && selected.is_some() => {
                Ok(self.reschedule(recreate, refusal.to_string()))
            }
            Some(AllotmentPhase::Refused)
                if is_movable && self.choose_node(spec).is_ok_and(|best| best != *node) =>
            {
                Ok(recreate)
            }
            Some(AllotmentPhase::Refused) => Err(refusal),
        }
    }

    /// Acts on a new ReplicatedVolume's status: creates the PV once all replicas are in sync, and deletes it for a new
    /// attempt if its first replica is lost or misplaced. Once one replica is in sync, `replicated::ReplicaController`
    /// manages the others.
    fn sync_replicated_volume(
        &self,
        object: &Object,
        volume: &ReplicatedVolume,
    ) -> Result<Plan, ProvisionError<'a>> {
        if let Some(explanation) = volume.describe_suspension() {
            return Err(ProvisionError::Suspended(explanation));
        }
        let ReplicatedVolume { spec, status, .. } = volume;
        let recreate = Plan::from_steps(vec![object.delete(Propagation::Background)]);
        // A clone starts on the node that has its source or a copy of it.
        let selected =
            if spec.source.is_empty() { self.claim.provisioning.node.as_ref() } else { None };
        let first_replica = spec.members().find(|copy| copy.id == FIRST_COPY);
        let first_phase = first_replica.and_then(|copy| status.copy(copy.id).phase);
        let is_node_gone = |copy: &CopyOrder| self.cache.node(&copy.node_name).is_none();
        let is_misplaced = |copy: &CopyOrder| selected.is_some_and(|node| *node != copy.node_name);
        let is_lost = first_phase == Some(AllotmentPhase::Lost);
        // Safe to recreate: the volume has never been written to.
        if volume.in_sync().all(is_node_gone)
            && first_replica.is_none_or(|copy| is_node_gone(copy) || is_misplaced(copy) || is_lost)
        {
            return Ok(recreate);
        }
        let storage = BackingVolume::Replicated(volume);
        if volume.in_sync().count() >= spec.replicas as usize {
            return Ok(self.create_pv(storage));
        }
        match storage.node_error() {
            Some(message) if selected.is_some() && first_phase == Some(AllotmentPhase::Refused) => {
                Ok(self.reschedule(recreate, message))
            }
            Some(message) => Err(ProvisionError::ReplicaFailed(message)),
            None => Ok(Plan::nothing()),
        }
    }

    /// Extends the plan so that the scheduler chooses another node.
    fn reschedule(&self, mut recreate: Plan, message: String) -> Plan {
        let event = self.object.build_event(COMPONENT, Severity::Warning, FAILED, message);
        recreate.push_with_event(self.clear_selected_node(), event);
        recreate
    }

    fn create_pv(&self, storage: BackingVolume<'_>) -> Plan {
        let step = Step::Create { resource: Volume::RESOURCE, object: self.build_pv(storage) };
        let message = format!("Successfully provisioned volume {}", self.name);
        let mut plan = Plan::nothing();
        plan.push_with_event(
            step,
            self.object.build_event(COMPONENT, Severity::Normal, "ProvisioningSucceeded", message),
        );
        plan
    }

    /// Builds the PersistentVolume for the provisioned storage, bound to the PVC.
    fn build_pv(&self, storage: BackingVolume<'_>) -> Value {
        let (requested_bytes, actual_bytes) = storage.bytes();
        let is_block = self.claim.properties.is_block;
        let key = &self.object.key;
        let settings = &self.class.settings;
        let mut volume = json!({
            "apiVersion": "v1", "kind": Volume::KIND,
            "metadata": {"name": self.name, "annotations": {PROVISIONED_BY: self.driver}, "finalizers": [POLICY_PROTECTION]},
            "spec": {
                "capacity": {"storage": quantity(actual_bytes.max(requested_bytes)).max(self.claim.properties.size).to_string()},
                "accessModes": self.claim.properties.modes,
                "volumeMode": if is_block { "Block" } else { "Filesystem" },
                "storageClassName": self.class.name,
                "persistentVolumeReclaimPolicy": if settings.retains { "Retain" } else { "Delete" },
                "claimRef": {"apiVersion": "v1", "kind": Claim::KIND, "namespace": key.namespace, "name": key.name, "uid": self.object.uid()},
                "csi": {"driver": self.driver, "volumeHandle": self.name},
            },
        });
        let pv_spec = &mut volume["spec"];
        if !settings.mount_options.is_empty() && !is_block {
            pv_spec["mountOptions"] = json!(settings.mount_options);
        }
        // No node affinity for a replicated volume: replicas move, so the scheduler reads the ReplicatedVolume.
        let BackingVolume::Single(Allotment { spec, .. }) = storage else { return volume };
        if let Some(AllotmentServer { server, share, .. }) = &spec.nfs {
            pv_spec["csi"]["volumeAttributes"] =
                json!({"server": server, "share": share, "subDir": self.name});
        } else {
            let on_node = json!({"key": HOSTNAME, "operator": "In", "values": [spec.node_name]});
            pv_spec["nodeAffinity"] =
                json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}});
        }
        volume
    }
}
