//! What all who deal with claims and volumes have to agree on: the names of Kubernetes' annotations and finalizers, and what
//! follows from the objects.
//!
//! ```text
//!   pod ──names──► claim ◄──bound──► volume ──listed in──► Node.status.volumesAttached   "may open it"
//!                    │                  ▲                  Node.status.volumesInUse      "has it open, or is about to"
//!                    └─ class ─► provisioner
//! ```
//!
//! Who binds and attaches is `podium_controllers::storage`; `docs/volumes.md` tells the whole story.

use std::fmt::Write as _;

use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::object::{self, at, list_at, str_at};
use crate::quantity::{self, Quantity};

/// On a class, `true`: claims that name none get it.
pub const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";
/// The same under its older name.
pub const DEFAULT_CLASS_BETA: &str = "storageclass.beta.kubernetes.io/is-default-class";
/// On a claim or a volume: its class, as manifests said it before there was a field.
pub const CLASS_BETA: &str = "volume.beta.kubernetes.io/storage-class";
/// On a claim: the provisioner that is asked to make its volume.
pub const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// The same under its older name, which provisioners still look for.
pub const PROVISIONER_BETA: &str = "volume.beta.kubernetes.io/storage-provisioner";
/// On a claim: the node that the scheduler wants its volume for. A provisioner that cannot serve there takes it away.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// On a volume: the provisioner that has made it, and deletes it.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// On a claim: it has had its volume. It never gets another.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// On a claim or a volume: the cluster has chosen its counterpart, and no user.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";

/// The finalizer that keeps a claim while a pod uses it.
pub const CLAIM_PROTECTION: &str = "kubernetes.io/pvc-protection";
/// The finalizer that keeps a volume while a claim has it.
pub const VOLUME_PROTECTION: &str = "kubernetes.io/pv-protection";
/// The finalizer that keeps a VolumeAttributesClass while a claim or a volume names it.
pub const ATTRIBUTES_PROTECTION: &str = "kubernetes.io/vac-protection";

/// The provisioner of a class whose volumes are all made by hand.
pub const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";
/// The taint by which an administrator says that a node is switched off, and has nothing open.
pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// The access modes, and how tables shorten them.
pub const ACCESS_MODES: [(&str, &str); 4] = [
    ("ReadWriteOnce", "RWO"),
    ("ReadOnlyMany", "ROX"),
    ("ReadWriteMany", "RWX"),
    ("ReadWriteOncePod", "RWOP"),
];

/// The claim behind one of the volumes of a pod, if it has one.
#[must_use]
pub fn claim_name(pod: &str, volume: &Value) -> Option<String> {
    if volume["ephemeral"].is_object() {
        return Some(ephemeral_claim_name(pod, str_at(volume, &["name"])?));
    }
    str_at(volume, &["persistentVolumeClaim", "claimName"]).map(str::to_owned)
}

/// The claim that is made for a pod's volume of the source `ephemeral`.
#[must_use]
pub fn ephemeral_claim_name(pod: &str, volume: &str) -> String {
    format!("{pod}-{volume}")
}

/// All claims of a pod, in the order of its volumes.
#[must_use]
pub fn claims_of(pod: &Value) -> Vec<String> {
    let volumes = list_at(pod, &["spec", "volumes"]).iter();
    volumes.filter_map(|volume| claim_name(object::name(pod), volume)).collect()
}

/// Whether a claim was made for this pod. An ephemeral volume must not use another that happens to have its name.
#[must_use]
pub fn is_owned_by(claim: &Value, pod_uid: &str) -> bool {
    object::controller_of(claim).is_some_and(|owner| owner.uid == pod_uid)
}

/// The class of a claim or a volume; empty for none.
#[must_use]
pub fn class_of(object: &Value) -> &str {
    let named = || str_at(object, &["spec", "storageClassName"]);
    object::annotation(object, CLASS_BETA).or_else(named).unwrap_or_default()
}

/// Whether a claim says anything of a class, if only that it wants none. One that does not gets the default.
#[must_use]
pub fn names_class(claim: &Value) -> bool {
    claim["spec"]["storageClassName"].is_string() || object::annotation(claim, CLASS_BETA).is_some()
}

/// Whether a class is marked as the default. Of several, the newest is.
#[must_use]
pub fn is_default(class: &Value) -> bool {
    [DEFAULT_CLASS, DEFAULT_CLASS_BETA]
        .iter()
        .any(|it| object::annotation(class, it) == Some("true"))
}

/// How much a claim asks for.
#[must_use]
pub fn requested(claim: &Value) -> Quantity {
    quantity::of(at(claim, &["spec", "resources", "requests", "storage"])).unwrap_or(Quantity::ZERO)
}

/// How large a volume is.
#[must_use]
pub fn capacity(volume: &Value) -> Quantity {
    quantity::of(at(volume, &["spec", "capacity", "storage"])).unwrap_or(Quantity::ZERO)
}

/// Whether a claim or a volume is a device, and no file system.
#[must_use]
pub fn is_block(object: &Value) -> bool {
    str_at(object, &["spec", "volumeMode"]) == Some("Block")
}

/// Whether a volume has an access mode for several nodes.
#[must_use]
pub fn is_shared(volume: &Value) -> bool {
    let modes = list_at(volume, &["spec", "accessModes"]);
    modes.iter().any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
}

/// Whether a volume and a claim name each other. One side alone is a wish, which anybody can write.
#[must_use]
pub fn is_bound_to(volume: &Value, claim: &Value) -> bool {
    str_at(volume, &["spec", "claimRef", "uid"]) == Some(object::uid(claim))
        && str_at(claim, &["spec", "volumeName"]) == Some(object::name(volume))
}

/// What a volume is called in the status of a node. Folders and disks of the machine itself have no such name: nobody else can open them.
#[must_use]
pub fn unique_name(volume: &Value) -> Option<String> {
    let (spec, name) = (&volume["spec"], object::name(volume));
    match (str_at(spec, &["csi", "driver"]), str_at(spec, &["csi", "volumeHandle"])) {
        (Some(driver), Some(handle)) => Some(format!("kubernetes.io/csi/{driver}^{handle}")),
        _ => spec["nfs"].is_object().then(|| format!("kubernetes.io/nfs/{name}")),
    }
}

/// The name of the VolumeAttachment of a volume and a node.
#[must_use]
pub fn attachment_name(driver: &str, handle: &str, node: &str) -> String {
    let digest = Sha256::digest(format!("{handle}{driver}{node}"));
    digest.iter().fold("csi-".to_owned(), |mut name, byte| {
        let _ = write!(name, "{byte:02x}");
        name
    })
}

/// Whether the volumes of a driver are attached before they are opened. They are, unless its CSIDriver says otherwise.
#[must_use]
pub fn needs_attachment(driver: Option<&Value>) -> bool {
    driver.is_none_or(|driver| driver["spec"]["attachRequired"] != false)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{attachment_name, claims_of, class_of, is_bound_to, unique_name};

    #[test]
    fn an_attachment_is_named_by_the_hash_of_handle_driver_and_node() {
        // The hash of "abc" in FIPS 180-2.
        let name = "csi-ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(attachment_name("b", "a", "c"), name);
    }

    #[test]
    fn a_pod_has_the_claims_that_it_names_and_those_that_are_made_for_it() {
        let pod = json!({"metadata": {"name": "db"}, "spec": {"volumes": [
            {"name": "a", "persistentVolumeClaim": {"claimName": "data"}},
            {"name": "b", "emptyDir": {}},
            {"name": "scratch", "ephemeral": {}},
        ]}});
        assert_eq!(claims_of(&pod), ["data", "db-scratch"]);
    }

    #[test]
    fn a_binding_takes_both_sides() {
        let claim = |uid| json!({"metadata": {"uid": uid}, "spec": {"volumeName": "v"}});
        let volume =
            json!({"metadata": {"name": "v"}, "spec": {"claimRef": {"uid": "1"}, "nfs": {}}});
        assert!(is_bound_to(&volume, &claim("1")) && !is_bound_to(&volume, &claim("2")));
        assert_eq!(unique_name(&volume).as_deref(), Some("kubernetes.io/nfs/v"));
        assert_eq!((unique_name(&claim("1")), class_of(&volume)), (None, ""));
    }
}
