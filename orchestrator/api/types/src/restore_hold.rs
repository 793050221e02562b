//! The restore hold: a safety lock on a cluster that was restored from a backup. It keeps the cluster from using
//! external storage and load balancer addresses, because the original cluster may still be running and using them.
//!
//! The cluster is on hold while the namespace `kube-system` has the label [`LABEL`]. The restore marks the affected
//! objects from the backup with [`hold`], and admission marks new ones. Controllers and nodes check the label on each
//! object. `podium backup take-over` releases the hold. `docs/storage/backups.md` lists the effects.

use serde_json::{Value, json};

use crate::kind::resources;
use crate::object::{self, at, list_at, str_at};
use crate::volume_driver;
use crate::{GroupResource, storage};

/// The label that marks an object as on hold after a restore; also the name of a held pod's scheduling gate. The
/// label's value is the deletion policy that the object had before the hold, if it had one.
pub const LABEL: &str = "podium.dev/restore-hold";

/// The text that explains the restore hold and how to release it, for use in messages about a held object.
pub const EXPLANATION: &str =
    "is on hold after a restore; stop the original cluster, then run `podium backup take-over`";

const SNAPSHOT_CONTENTS: GroupResource =
    GroupResource::new("snapshot.storage.k8s.io", "volumesnapshotcontents");

/// The resources whose objects can be held, in the order of their release. All are served as `v1`.
pub static RESOURCES: [GroupResource; 5] = [
    resources::ALLOTMENTS,
    resources::PERSISTENT_VOLUMES,
    SNAPSHOT_CONTENTS,
    resources::PODS,
    resources::ADDRESS_POOLS,
];

/// Whether the object is on hold after a restore, that is, has the restore hold label.
#[must_use]
pub fn is_held(object: &Value) -> bool {
    object::label(object, LABEL).is_some()
}

/// Whether the object refers to storage or addresses outside the cluster, or will create objects that do.
#[must_use]
pub fn is_external(resource: &GroupResource, object: &Value) -> bool {
    let is_external_driver =
        |driver: Option<&str>| driver.is_some_and(|driver| !volume_driver::is_on_disks(driver));
    let spec = &object["spec"];
    match (&*resource.group, &*resource.resource) {
        ("podium.dev", "addresspools") => true,
        ("podium.dev", "allotments") => !volume_driver::of_allotment(object).is_on_disks(),
        ("", "persistentvolumes") => {
            let built_in = volume_driver::of_volume(object).map(|driver| driver.name);
            is_external_driver(built_in.or(str_at(spec, &["csi", "driver"])))
        }
        ("", "persistentvolumeclaims") => {
            is_external_driver(object::annotation(object, storage::PROVISIONER))
        }
        ("", "pods") => writes_inline_volume(spec),
        ("batch", "cronjobs") => {
            writes_inline_volume(at(spec, &["jobTemplate", "spec", "template", "spec"]))
        }
        _ if *resource == SNAPSHOT_CONTENTS => is_external_driver(spec["driver"].as_str()),
        _ => writes_inline_volume(at(spec, &["template", "spec"])),
    }
}

/// Puts the object on hold if it is external and one of [`RESOURCES`]. Idempotent.
pub fn hold(resource: &GroupResource, object: &mut Value) {
    if !RESOURCES.contains(resource) || !is_external(resource, object) {
        return;
    }
    if *resource == resources::PODS {
        if matches!(str_at(object, &["status", "phase"]), Some("Succeeded" | "Failed")) {
            return;
        }
        set_gate(object, true);
    }
    let policy = policy_field(resource)
        .map(|field| std::mem::replace(&mut object["spec"][field], json!("Retain")));
    if !is_held(object) {
        let policy = policy.as_ref().and_then(Value::as_str).unwrap_or_default();
        object::set_label(object, LABEL, Some(policy));
    }
}

/// Undoes [`hold`]. If a volume's PVC was deleted during the hold, its reclaim policy stays `Retain`, so that releasing
/// the hold erases no data.
pub fn release(resource: &GroupResource, object: &mut Value) {
    let Some(policy) = object::label(object, LABEL).map(str::to_owned) else { return };
    object::set_label(object, LABEL, None);
    if *resource == resources::PODS {
        set_gate(object, false);
    }
    let is_abandoned = str_at(object, &["status", "phase"]) == Some("Released")
        || object::deletion_timestamp(object).is_some();
    if !policy.is_empty()
        && !is_abandoned
        && let Some(field) = policy_field(resource)
    {
        object["spec"][field] = json!(policy);
    }
}

fn policy_field(resource: &GroupResource) -> Option<&'static str> {
    if *resource == resources::PERSISTENT_VOLUMES {
        return Some("persistentVolumeReclaimPolicy");
    }
    (*resource == SNAPSHOT_CONTENTS).then_some("deletionPolicy")
}

fn writes_inline_volume(pod_spec: &Value) -> bool {
    let mut sources =
        list_at(pod_spec, &["volumes"]).iter().flat_map(|volume| [&volume["nfs"], &volume["csi"]]);
    sources.any(|source| source.is_object() && source["readOnly"] != true)
}

fn set_gate(pod: &mut Value, is_set: bool) {
    let mut gates = list_at(pod, &["spec", "schedulingGates"]).to_vec();
    gates.retain(|gate| gate["name"] != LABEL);
    if is_set {
        gates.push(json!({"name": LABEL}));
    }
    let spec = object::child_mut(object::ensure_map(pod), "spec");
    match gates.is_empty() {
        true => spec.remove("schedulingGates"),
        false => spec.insert("schedulingGates".to_owned(), gates.into()),
    };
}
