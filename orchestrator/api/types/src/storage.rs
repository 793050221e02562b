//! Shared helpers for PersistentVolumeClaims (PVCs) and PersistentVolumes (PVs): Kubernetes' annotation and finalizer
//! names, and properties derived from the objects.
//!
//! ```text
//!   pod ──uses──► PVC ◄──bound──► PV ──listed in──► Node.status.volumesAttached   the node may open the volume
//!                  │              ▲                 Node.status.volumesInUse      the node has opened it or is about to
//!                  └─ class ─► provisioner
//! ```
//!
//! Binding and attachment are in `podium_controllers::volumes::storage`. See also `docs/storage/volumes.md`.

use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::object::{self, at, list_at, str_at};
use crate::quantity::{self, Quantity};

/// StorageClass annotation, set to `true` on the default class.
pub const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";
/// The beta name of the default class annotation.
pub const DEFAULT_CLASS_BETA: &str = "storageclass.beta.kubernetes.io/is-default-class";
/// The legacy annotation form of storageClassName on a PVC or a PV.
pub const CLASS_BETA: &str = "volume.beta.kubernetes.io/storage-class";
/// PVC annotation with the provisioner that should create its volume.
pub const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// The beta name of the provisioner annotation, which provisioners still read.
pub const PROVISIONER_BETA: &str = "volume.beta.kubernetes.io/storage-provisioner";
/// PVC annotation with the node that the scheduler selected. A provisioner that cannot serve that node removes it.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// PV annotation with the provisioner that created the volume and will delete it.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// PVC annotation that records a completed binding. The PVC is never bound to another volume.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// PVC or PV annotation that marks a binding chosen by the controller rather than by a user.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";

/// The finalizer that protects a PVC while a pod uses it.
pub const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
/// The finalizer that protects a PV while it is bound.
pub const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";
/// The finalizer that protects a VolumeAttributesClass while a PVC or a PV references it.
pub const ATTRIBUTES_PROTECTION: &str = "kubernetes.io/vac-protection";

/// The provisioner name of a class whose volumes are all statically provisioned.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
/// The taint with which an administrator declares that a node is powered off and has no volumes open.
pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// The access modes and their table abbreviations.
pub const ACCESS_MODES: [(&str, &str); 4] = [
    ("ReadWriteOnce", "RWO"),
    ("ReadOnlyMany", "ROX"),
    ("ReadWriteMany", "RWX"),
    ("ReadWriteOncePod", "RWOP"),
];

/// The name of the PVC behind a pod's volume, if there is one.
#[must_use]
pub fn claim_name(pod: &str, volume: &Value) -> Option<String> {
    if volume["ephemeral"].is_object() {
        return Some(ephemeral_claim_name(pod, str_at(volume, &["name"])?));
    }
    str_at(volume, &["persistentVolumeClaim", "claimName"]).map(str::to_owned)
}

/// The name of the PVC created for a pod's `ephemeral` volume.
#[must_use]
pub fn ephemeral_claim_name(pod: &str, volume: &str) -> String {
    format!("{pod}-{volume}")
}

/// The names of a pod's PVCs, in the order of its volumes.
#[must_use]
pub fn claims_of(pod: &Value) -> Vec<String> {
    let volumes = list_at(pod, &["spec", "volumes"]).iter();
    volumes.filter_map(|volume| claim_name(object::name(pod), volume)).collect()
}

/// Whether a PVC was created for this pod. An ephemeral volume must not use an unrelated PVC with the same name.
#[must_use]
pub fn is_owned_by(claim: &Value, pod_uid: &str) -> bool {
    object::controller_of(claim).is_some_and(|owner| owner.uid == pod_uid)
}

/// The StorageClass of a PVC or a PV; empty for none.
#[must_use]
pub fn class_of(object: &Value) -> &str {
    let named = || str_at(object, &["spec", "storageClassName"]);
    object::annotation(object, CLASS_BETA).or_else(named).unwrap_or_default()
}

/// Whether a PVC specifies a class, even an empty one. Otherwise it gets the default class.
#[must_use]
pub fn specifies_class(claim: &Value) -> bool {
    claim["spec"]["storageClassName"].is_string() || object::annotation(claim, CLASS_BETA).is_some()
}

/// Whether a class is marked as the default. If several are, the newest applies.
#[must_use]
pub fn is_default(class: &Value) -> bool {
    [DEFAULT_CLASS, DEFAULT_CLASS_BETA]
        .iter()
        .any(|key| object::annotation(class, key) == Some("true"))
}

/// A PVC's requested storage.
#[must_use]
pub fn requested(claim: &Value) -> Quantity {
    quantity::from_value(at(claim, &["spec", "resources", "requests", "storage"]))
        .unwrap_or(Quantity::ZERO)
}

/// A PV's capacity.
#[must_use]
pub fn capacity(volume: &Value) -> Quantity {
    quantity::from_value(at(volume, &["spec", "capacity", "storage"])).unwrap_or(Quantity::ZERO)
}

/// Whether a PVC or a PV is a raw block volume.
#[must_use]
pub fn is_block(object: &Value) -> bool {
    str_at(object, &["spec", "volumeMode"]) == Some("Block")
}

/// Whether a volume has an access mode that lets several nodes use it at once.
#[must_use]
pub fn is_shared(volume: &Value) -> bool {
    let modes = list_at(volume, &["spec", "accessModes"]);
    modes.iter().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
}

/// Whether a PV and a PVC reference each other. A one-sided reference is only a request, which any user can write.
#[must_use]
pub fn is_bound_to(volume: &Value, claim: &Value) -> bool {
    str_at(volume, &["spec", "claimRef", "uid"]) == Some(object::uid(claim))
        && str_at(claim, &["spec", "volumeName"]) == Some(object::name(volume))
}

/// A volume's unique name in a Node's status. Node-local directories and disks have none, because no other node can
/// open them.
#[must_use]
pub fn unique_name(volume: &Value) -> Option<String> {
    let spec = &volume["spec"];
    let name = object::name(volume);
    match (str_at(spec, &["csi", "driver"]), str_at(spec, &["csi", "volumeHandle"])) {
        (Some(driver), Some(handle)) => Some(format!("kubernetes.io/csi/{driver}^{handle}")),
        _ => spec["nfs"].is_object().then(|| format!("kubernetes.io/nfs/{name}")),
    }
}

/// The name of the VolumeAttachment of a volume and a node.
#[must_use]
pub fn attachment_name(driver: &str, handle: &str, node: &str) -> String {
    let digest = Sha256::digest(format!("{handle}{driver}{node}"));
    format!("csi-{}", hex::encode(digest))
}

/// Whether a driver's volumes must be attached before use. True unless its CSIDriver disables it.
#[must_use]
pub fn needs_attachment(driver: Option<&Value>) -> bool {
    driver.is_none_or(|driver| driver["spec"]["attachRequired"] != false)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{attachment_name, claims_of, class_of, is_bound_to, unique_name};

    #[test]
    fn attachment_name_is_hash_of_handle_driver_and_node() {
        // The hash of "abc" in FIPS 180-2.
        let name = "csi-ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(attachment_name("b", "a", "c"), name);
    }

    #[test]
    fn pod_claims_include_referenced_and_ephemeral_pvcs() {
        let pod = json!({"metadata": {"name": "db"}, "spec": {"volumes": [
            {"name": "a", "persistentVolumeClaim": {"claimName": "data"}},
            {"name": "b", "emptyDir": {}},
            {"name": "scratch", "ephemeral": {}},
        ]}});
        assert_eq!(claims_of(&pod), ["data", "db-scratch"]);
    }

    #[test]
    fn binding_requires_references_in_both_directions() {
        let claim = |uid| json!({"metadata": {"uid": uid}, "spec": {"volumeName": "v"}});
        let volume =
            json!({"metadata": {"name": "v"}, "spec": {"claimRef": {"uid": "1"}, "nfs": {}}});
        assert!(is_bound_to(&volume, &claim("1")) && !is_bound_to(&volume, &claim("2")));
        assert_eq!(unique_name(&volume).as_deref(), Some("kubernetes.io/nfs/v"));
        assert_eq!((unique_name(&claim("1")), class_of(&volume)), (None, ""));
    }
}
