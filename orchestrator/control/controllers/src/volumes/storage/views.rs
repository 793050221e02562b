//! Cached views of the storage kinds (PVC, PV, StorageClass, VolumeAttachment and the CSI objects), and the rules for
//! matching them.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use podium_types::k8s::api::core::v1::{
    Node, NodeSelectorRequirement, NodeSelectorTerm, TopologySelectorTerm,
};
use podium_types::k8s::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment,
};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::LabelSelector;
use podium_types::kind::resources;
use podium_types::object::{self, at, list_at, str_at};
use podium_types::storage::{self, ACCESS_MODES};
use podium_types::time::parse_time;
use podium_types::{GroupResource, Now, ObjectKey, Quantity, Step, quantity};
use podium_views::{Decode, FieldError, PersistentVolume, decode, decode_lossy, deserialize};
use serde::Deserialize;
use serde_json::{Value, json};

use super::IndexKey;
use crate::cache::Cache;
use crate::object::{Typed, TypedView};
use crate::pod::{ClaimUse, remaining_delay};
use crate::scheduler::node_affinity;
use crate::selector::{Labels, selects};

/// PVC annotation with the last selected node and the time. It remains after a provisioner clears the selection.
const TRIED: &str = "podium.dev/last-selected-node";
/// Minimum interval between node selections for one PVC, which prevents a hot loop with a provisioner that rejects
/// every node.
const PAUSE: Duration = Duration::from_secs(3);

/// The identity and revision of a view's object.
#[derive(Debug)]
pub(crate) struct ObjectIdentity {
    pub(crate) key: Arc<ObjectKey>,
    pub(crate) uid: String,
    revision: u64,
    pub(crate) terminating: bool,
    /// Set for a PVC or PV with a field that does not fit. It stays cached, so that its data does not count as abandoned
    /// and it can be deleted, but it is not bound or reclaimed.
    pub(crate) field_error: Option<Box<FieldError>>,
}

/// A PersistentVolumeClaim.
#[derive(Debug)]
pub struct Claim {
    pub(crate) identity: ObjectIdentity,
    pub(crate) properties: VolumeProperties,
    /// Whether a storage class is specified, even an empty one.
    pub(crate) has_class_name: bool,
    pub(crate) selector: Option<LabelSelector>,
    /// `dataSourceRef`, or else `dataSource`.
    pub(crate) source: Option<Value>,
    /// `status.conditions`.
    pub(crate) conditions: Vec<Value>,
    /// `spec.volumeName`.
    pub(crate) volume: Option<String>,
    /// The UID of the PVC's controller.
    owner: Option<String>,
    pub(crate) provisioning: Provisioning,
    /// Whether binding has ever completed.
    pub(crate) completed: bool,
    pub(crate) phase: String,
    /// The current and pending VolumeAttributesClasses.
    pub(crate) attributes_classes: Vec<String>,
    /// `status.capacity`.
    pub(crate) capacity: Quantity,
}

/// The dynamic provisioning state of a PVC.
#[derive(Debug)]
pub(crate) struct Provisioning {
    /// The requested provisioner.
    pub(crate) provisioner: Option<String>,
    /// The selected node.
    pub(crate) node: Option<String>,
    /// The last selected node and the time of its selection, from the annotation [`TRIED`].
    pub(crate) tried: Option<(String, Timestamp)>,
}

/// The properties that a PVC requests and a PV provides.
#[derive(Debug)]
pub(crate) struct VolumeProperties {
    /// The StorageClass name; empty for none.
    pub(crate) class: String,
    pub(crate) size: Quantity,
    pub(crate) modes: Vec<&'static str>,
    pub(crate) is_block: bool,
    /// The VolumeAttributesClass.
    pub(crate) attributes_class: Option<String>,
}

/// A PersistentVolume.
#[derive(Debug)]
pub struct Volume {
    pub(crate) identity: ObjectIdentity,
    pub(crate) properties: VolumeProperties,
    labels: Labels,
    /// `claimRef`: the PVC's key, and its UID once bound.
    pub(crate) claim_ref: Option<(ObjectKey, Option<String>)>,
    /// Whether the controller, rather than a user, set `claimRef`.
    pub(crate) bound_by_controller: bool,
    pub(crate) was_provisioned: bool,
    /// Whether the PV is on hold after a backup restore, which keeps all nodes from using it.
    pub(crate) is_on_hold: bool,
    /// Whether the reclaim policy is `Delete`.
    pub(crate) has_delete_policy: bool,
    /// The CSI driver name and volume handle.
    pub(crate) csi: Option<(String, String)>,
    pub(crate) mount_options: Vec<String>,
    /// The volume's name in a Node's `volumesAttached`; see [`storage::unique_name`].
    pub(crate) unique_name: Option<String>,
    /// The node affinity terms; empty for all nodes.
    pub(crate) node_affinity: Vec<NodeSelectorTerm>,
    pub(crate) phase: String,
}

/// A StorageClass.
#[derive(Debug)]
pub struct Class {
    pub(crate) name: String,
    /// The provisioner's name; `None` for static provisioning.
    pub(crate) provisioner: Option<String>,
    /// Whether the binding mode is `WaitForFirstConsumer`.
    pub(crate) waits_for_consumer: bool,
    /// The creation time, if this is a default class.
    pub(crate) default_since: Option<Timestamp>,
    /// `allowedTopologies`; empty for all nodes.
    pub(crate) allowed_topologies: Vec<NodeSelectorTerm>,
    pub(crate) settings: ClassParameters,
}

/// The provisioning settings of a StorageClass.
#[derive(Debug)]
pub(crate) struct ClassParameters {
    pub(crate) parameters: std::collections::BTreeMap<String, String>,
    pub(crate) mount_options: Vec<String>,
    /// Whether the reclaim policy is `Retain`.
    pub(crate) retains: bool,
}

/// A VolumeAttachment.
#[derive(Debug)]
pub struct Attachment {
    pub(crate) identity: ObjectIdentity,
    pub(crate) volume: String,
    pub(crate) node: String,
    pub(crate) is_attached: bool,
    /// The driver's attach error.
    pub(crate) error: Option<String>,
}

/// A CSIDriver.
#[derive(Debug)]
pub struct Driver {
    pub(crate) requires_attach: bool,
    /// Whether the driver publishes CSIStorageCapacity objects.
    pub(crate) publishes_capacity: bool,
    /// `preventPodSchedulingIfMissing`: whether pods are kept off nodes that lack the driver.
    pub(crate) required_on_node: bool,
}

/// A CSINode: its drivers, each with an optional volume limit.
#[derive(Debug)]
pub struct NodeDrivers(pub(crate) Vec<(String, Option<usize>)>);

/// A CSIStorageCapacity.
#[derive(Debug)]
pub struct Capacity {
    pub(crate) class: String,
    /// The selector of the nodes that can use this capacity; `None` selects no node.
    pub(crate) nodes: Option<LabelSelector>,
    pub(crate) free: Option<Quantity>,
    /// `maximumVolumeSize`.
    pub(crate) largest: Option<Quantity>,
}

macro_rules! views {
    ($($view:ident = $kind:literal in $resource:ident;)*) => {
        $(impl Typed for $view {
            const RESOURCE: GroupResource = resources::$resource;
            const KIND: &'static str = $kind;
            fn from_view(view: &TypedView) -> Option<&Arc<Self>> {
                if let TypedView::$view(object) = view { Some(object) } else { None }
            }
        })*

        /// Decodes a storage object (PVC, PV, StorageClass, VolumeAttachment or CSI object); `None` for other kinds.
        pub(crate) fn read(key: &Arc<ObjectKey>, revision: u64, json: &[u8]) -> Option<Result<TypedView, serde_json::Error>> {
            $(if key.resource == $view::RESOURCE {
                return Some(serde_json::from_slice(json).and_then(|object: Value| {
                    Ok(TypedView::$view(Arc::new($view::read(ObjectIdentity::read(key, revision, &object), &object)?)))
                }));
            })*
            None
        }
    };
}

views! {
    Claim = "PersistentVolumeClaim" in PERSISTENT_VOLUME_CLAIMS;
    Volume = "PersistentVolume" in PERSISTENT_VOLUMES;
    Class = "StorageClass" in STORAGE_CLASSES;
    Attachment = "VolumeAttachment" in VOLUME_ATTACHMENTS;
    Driver = "CSIDriver" in CSI_DRIVERS;
    NodeDrivers = "CSINode" in CSI_NODES;
    Capacity = "CSIStorageCapacity" in CSI_STORAGE_CAPACITIES;
}

type DecodeResult<T> = Result<T, serde_json::Error>;

/// Returns the field of a PVC or PV that does not fit its view.
pub(crate) fn find_field_error(view: &TypedView) -> Option<&FieldError> {
    match view {
        TypedView::Claim(claim) => claim.identity.field_error.as_deref(),
        TypedView::Volume(volume) => volume.identity.field_error.as_deref(),
        _ => None,
    }
}

impl ObjectIdentity {
    fn read(key: &Arc<ObjectKey>, revision: u64, object: &Value) -> Self {
        let terminating = object::deletion_timestamp(object).is_some();
        let uid = object::uid(object).to_owned();
        Self { key: Arc::clone(key), uid, revision, terminating, field_error: None }
    }

    /// Decodes a PVC or PV as far as it fits, and records the field that does not.
    fn decode<View: Decode + Default>(&mut self, object: &Value) -> View {
        decode(object).unwrap_or_else(|error| {
            self.field_error = Some(Box::new(error));
            decode_lossy(object)
        })
    }

    /// The step that patches the object, conditional on its resourceVersion.
    pub(crate) fn patch(&self, subresource: Option<&'static str>, mut patch: Value) -> Step {
        patch["metadata"]["uid"] = json!(self.uid);
        patch["metadata"]["resourceVersion"] = json!(self.revision.to_string());
        Step::Patch { key: (*self.key).clone(), subresource, patch }
    }
}

impl VolumeProperties {
    fn read(object: &Value, size: Quantity) -> Self {
        let modes = list_at(object, &["spec", "accessModes"]);
        let known = ACCESS_MODES.into_iter().map(|(mode, _)| mode);
        Self {
            class: storage::class_of(object).to_owned(),
            size,
            modes: known.filter(|mode| modes.iter().any(|listed| listed == mode)).collect(),
            is_block: storage::is_block(object),
            attributes_class: text(object, &["spec", "volumeAttributesClassName"]),
        }
    }
}

impl Claim {
    fn read(mut head: ObjectIdentity, object: &Value) -> DecodeResult<Self> {
        let podium_views::Claim { metadata, spec, status, .. } = head.decode(object);
        let annotation = |key| metadata.annotation(key).map(str::to_owned);
        let tried = metadata.annotation(TRIED).and_then(|value| value.split_once(' '));
        let shape = VolumeProperties::read(object, storage::requested(object));
        let attributes_classes = [
            shape.attributes_class.clone(),
            text(object, &["status", "currentVolumeAttributesClassName"]),
            text(object, &["status", "modifyVolumeStatus", "targetVolumeAttributesClassName"]),
        ];
        Ok(Self {
            identity: head,
            properties: shape,
            has_class_name: storage::specifies_class(object),
            selector: spec.selector,
            source: ["dataSourceRef", "dataSource"]
                .iter()
                .find_map(|field| at(object, &["spec"]).get(field))
                .cloned(),
            conditions: list_at(object, &["status", "conditions"]).to_vec(),
            volume: non_empty(spec.volume_name),
            owner: metadata.controller().map(|owner| owner.uid.to_owned()),
            provisioning: Provisioning {
                provisioner: annotation(storage::PROVISIONER),
                node: annotation(storage::SELECTED_NODE).filter(|node| !node.is_empty()),
                tried: tried.and_then(|(node, when)| Some((node.to_owned(), parse_time(when)?))),
            },
            completed: annotation(storage::BIND_COMPLETED).is_some(),
            phase: status.phase,
            attributes_classes: attributes_classes.into_iter().flatten().collect(),
            capacity: quantity::from_value(&status.capacity.storage).unwrap_or_default(),
        })
    }

    /// Whether this PVC satisfies a pod's reference. An ephemeral volume requires ownership, not just a matching name.
    pub(crate) fn satisfies(&self, wanted: &ClaimUse) -> bool {
        wanted.ephemeral.as_ref().is_none_or(|made| self.owner.as_deref() == Some(&*made.pod_uid))
    }

    /// The step that requests provisioning for a node.
    pub(crate) fn select(&self, node: &str, now: Now) -> Step {
        let annotations =
            json!({storage::SELECTED_NODE: node, TRIED: format!("{node} {}", now.time())});
        self.identity.patch(None, json!({"metadata": {"annotations": annotations}}))
    }

    /// The time until a node may be selected again.
    pub(crate) fn selection_backoff(&self, now: Now) -> Option<Duration> {
        remaining_delay(PAUSE, self.provisioning.tried.as_ref()?.1, now)
    }

    pub(crate) fn is_for_one_pod(&self) -> bool {
        self.properties.modes == ["ReadWriteOncePod"]
    }

    pub(crate) fn class<'a>(&self, cache: &'a Cache) -> Option<&'a Class> {
        cache.named::<Class>("", &self.properties.class).map(|class| &**class)
    }

    /// The bound PV, if the two reference each other.
    pub(crate) fn bound<'a>(&self, cache: &'a Cache) -> Option<&'a Volume> {
        let volume: &Volume = cache.named::<Volume>("", self.volume.as_ref()?)?;
        volume.is_bound_to(self).then_some(volume)
    }

    /// A suitable PV reserved for this unbound PVC, preferring one that references it by UID.
    pub(crate) fn reserved<'a>(&self, cache: &'a Cache) -> Option<&'a Volume> {
        let reserved =
            cache.by_storage_key::<Volume>(&IndexKey::ReservedFor((*self.identity.key).clone()));
        let reserved =
            reserved.filter(|volume| volume.is_bound_to(self) || volume.is_prebound_to(self));
        reserved
            .filter(|volume| volume.mismatch(self).is_none())
            .min_by_key(|volume| !volume.is_bound_to(self))
    }

    /// The suitable available PVs, smallest first.
    pub(crate) fn list_available_volumes<'a>(&self, cache: &'a Cache) -> Vec<&'a Volume> {
        let is_selected = |volume: &&Volume| {
            self.selector.as_ref().is_none_or(|selector| selects(selector, Some(&volume.labels)))
        };
        let free = cache.by_storage_key::<Volume>(&IndexKey::Free(self.properties.class.clone()));
        let mut offers: Vec<_> =
            free.filter(|volume| volume.mismatch(self).is_none()).filter(is_selected).collect();
        offers.sort_by_key(|volume| (volume.properties.size, volume.properties.modes.len()));
        offers
    }
}

impl Volume {
    fn read(mut head: ObjectIdentity, object: &Value) -> DecodeResult<Self> {
        let PersistentVolume { metadata, spec, status, .. } = head.decode(object);
        let reference = spec.claim_ref.filter(|reference| !reference.name.is_empty());
        let csi =
            Some(spec.csi).filter(|csi| !csi.driver.is_empty() && !csi.volume_handle.is_empty());
        let terms = spec.node_affinity.required.node_selector_terms.iter();
        Ok(Self {
            properties: VolumeProperties::read(object, storage::capacity(object)),
            claim_ref: reference.map(|claim| (claim.to_claim_key(), non_empty(Some(claim.uid)))),
            is_on_hold: podium_types::restore_hold::is_held(object),
            bound_by_controller: metadata.annotation(storage::BOUND_BY_CONTROLLER).is_some(),
            was_provisioned: metadata.annotation(storage::PROVISIONED_BY).is_some(),
            has_delete_policy: spec.persistent_volume_reclaim_policy == "Delete"
                && head.field_error.is_none(),
            csi: csi.map(|csi| (csi.driver, csi.volume_handle)),
            mount_options: spec.mount_options,
            unique_name: storage::unique_name(object),
            // An empty term matches no node.
            node_affinity: terms.map(|term| deserialize(&term.json).unwrap_or_default()).collect(),
            phase: status.phase,
            labels: metadata.labels.into_iter().collect(),
            identity: head,
        })
    }

    /// Whether `claimRef` references this PVC by UID.
    pub(crate) fn is_bound_to(&self, claim: &Claim) -> bool {
        matches!(&self.claim_ref, Some((key, Some(uid))) if *uid == claim.identity.uid && *key == *claim.identity.key)
    }

    /// Whether `claimRef` references this PVC by name only.
    pub(crate) fn is_prebound_to(&self, claim: &Claim) -> bool {
        matches!(&self.claim_ref, Some((key, None)) if *key == *claim.identity.key)
    }

    /// The PVC that `claimRef` references by UID, if it exists.
    pub(crate) fn claim<'a>(&self, cache: &'a Cache) -> Option<&'a Claim> {
        let claim: &Claim = cache.get::<Claim>(&self.claim_ref.as_ref()?.0)?;
        self.is_bound_to(claim).then_some(claim)
    }

    /// The reason why the PV cannot satisfy a PVC. The class is not checked for a pre-bound PV.
    pub(crate) fn mismatch(&self, claim: &Claim) -> Option<&'static str> {
        let offered = &self.properties;
        let requested = &claim.properties;
        if self.identity.field_error.is_some() || claim.identity.field_error.is_some() {
            Some("it or the claim cannot be decoded")
        } else if self.identity.terminating && !self.is_bound_to(claim) {
            Some("it is being deleted")
        } else if offered.size < requested.size {
            Some("it is too small")
        } else if self.claim_ref.is_none() && offered.class != requested.class {
            Some("its storageClassName does not match")
        } else if offered.is_block != requested.is_block {
            Some("its volumeMode does not match")
        } else if !requested.modes.iter().all(|mode| offered.modes.contains(mode)) {
            Some("it lacks one of the accessModes")
        } else if offered.attributes_class != requested.attributes_class {
            Some("its volumeAttributesClassName does not match")
        } else {
            None
        }
    }

    /// Whether several nodes may attach the PV for a PVC (ReadWriteMany or ReadOnlyMany).
    pub(crate) fn is_shared_by(&self, claim: &Claim) -> bool {
        self.properties.modes.contains(&"ReadWriteMany")
            || claim.properties.modes == ["ReadOnlyMany"]
    }

    pub(crate) fn is_accessible_from(&self, node: &Node) -> bool {
        !self.is_on_hold
            && self.identity.field_error.is_none()
            && is_among(&self.node_affinity, node)
    }

    /// The name of a CSI volume's VolumeAttachment for a node.
    pub(crate) fn attachment_name(&self, node: &str) -> Option<String> {
        self.csi.as_ref().map(|(driver, handle)| storage::attachment_name(driver, handle, node))
    }

    /// The step that binds the PV to a PVC.
    pub(crate) fn bind_to(&self, claim: &Claim) -> Step {
        let ObjectKey { namespace, name, .. } = &*claim.identity.key;
        let mut patch = json!({"spec": {"claimRef": {
            "apiVersion": "v1", "kind": Claim::KIND, "namespace": namespace, "name": name, "uid": claim.identity.uid,
        }}});
        if self.claim_ref.is_none() {
            patch["metadata"] = json!({"annotations": {storage::BOUND_BY_CONTROLLER: "yes"}});
        }
        self.identity.patch(None, patch)
    }
}

impl Class {
    fn read(_: ObjectIdentity, object: &Value) -> DecodeResult<Self> {
        let class = StorageClass::deserialize(object)?;
        let is_dynamic =
            !class.provisioner.is_empty() && class.provisioner != storage::NO_PROVISIONER;
        Ok(Self {
            name: object::name(object).to_owned(),
            provisioner: is_dynamic.then_some(class.provisioner),
            settings: ClassParameters {
                parameters: class.parameters.unwrap_or_default(),
                mount_options: class.mount_options.unwrap_or_default(),
                retains: class.reclaim_policy.as_deref() == Some("Retain"),
            },
            waits_for_consumer: class.volume_binding_mode.as_deref()
                == Some("WaitForFirstConsumer"),
            default_since: if storage::is_default(object) {
                object::creation_timestamp(object)
            } else {
                None
            },
            allowed_topologies: class
                .allowed_topologies
                .into_iter()
                .flatten()
                .map(to_node_selector_term)
                .collect(),
        })
    }

    pub(crate) fn allows(&self, node: &Node) -> bool {
        is_among(&self.allowed_topologies, node)
    }
}

impl Attachment {
    fn read(head: ObjectIdentity, object: &Value) -> DecodeResult<Self> {
        let VolumeAttachment { spec, status, .. } = VolumeAttachment::deserialize(object)?;
        let status = status.unwrap_or_default();
        Ok(Self {
            identity: head,
            volume: spec.source.persistent_volume_name.unwrap_or_default(),
            node: spec.node_name,
            is_attached: status.attached,
            error: status.attach_error.and_then(|error| non_empty(error.message)),
        })
    }

    /// The attachment's PV, if the attachment has the name that the attach/detach controller generates. Other
    /// attachments are left to their creators.
    pub(crate) fn managed_volume<'a>(&self, cache: &'a Cache) -> Option<&'a Volume> {
        let volume: &Volume = cache.named::<Volume>("", &self.volume)?;
        (volume.attachment_name(&self.node)? == self.identity.key.name).then_some(volume)
    }
}

impl Driver {
    fn read(_: ObjectIdentity, object: &Value) -> DecodeResult<Self> {
        let spec = CSIDriver::deserialize(object)?.spec;
        Ok(Self {
            requires_attach: storage::needs_attachment(Some(object)),
            publishes_capacity: spec.storage_capacity == Some(true),
            required_on_node: spec.prevent_pod_scheduling_if_missing == Some(true),
        })
    }
}

impl NodeDrivers {
    fn read(_: ObjectIdentity, object: &Value) -> DecodeResult<Self> {
        let mut drivers = Vec::new();
        for driver in CSINode::deserialize(object)?.spec.drivers {
            let count = driver.allocatable.and_then(|allocatable| allocatable.count);
            let volumes_max =
                count.map(usize::try_from).transpose().map_err(serde::de::Error::custom)?;
            drivers.push((driver.name, volumes_max));
        }
        Ok(Self(drivers))
    }
}

impl Capacity {
    fn read(_: ObjectIdentity, object: &Value) -> DecodeResult<Self> {
        let capacity = CSIStorageCapacity::deserialize(object)?;
        Ok(Self {
            class: capacity.storage_class_name,
            nodes: capacity.node_topology,
            free: capacity.capacity.and_then(|size| Quantity::parse(&size.0).ok()),
            largest: capacity.maximum_volume_size.and_then(|size| Quantity::parse(&size.0).ok()),
        })
    }

    pub(crate) fn is_for(&self, node: &Node) -> bool {
        self.nodes.as_ref().is_some_and(|nodes| selects(nodes, node.metadata.labels.as_ref()))
    }
}

fn to_node_selector_term(topology: TopologySelectorTerm) -> NodeSelectorTerm {
    let requirements = topology.match_label_expressions.into_iter().flatten().map(|expression| {
        NodeSelectorRequirement {
            key: expression.key,
            operator: "In".to_owned(),
            values: Some(expression.values),
        }
    });
    NodeSelectorTerm { match_expressions: Some(requirements.collect()), match_fields: None }
}

/// Whether a node matches one of the terms. An empty list matches all nodes.
fn is_among(terms: &[NodeSelectorTerm], node: &Node) -> bool {
    terms.is_empty() || terms.iter().any(|term| node_affinity::matches(term, node))
}

fn non_empty(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

/// The string at `path`, if present and non-empty.
fn text(object: &Value, path: &[&str]) -> Option<String> {
    str_at(object, path).filter(|text| !text.is_empty()).map(str::to_owned)
}
