//! The trash, which keeps deleted objects and volumes for `podium undelete`: its setting, and the rules for what it
//! keeps.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::kind::resources;
use crate::object::{self, list_at, str_at};
use crate::volume_driver;
use crate::{GroupResource, ObjectKey, time};

/// GET lists the entries, and DELETE purges all. Below it, `/ID` has the objects of one entry. `/contents/ID,ID` has
/// those of several, also while their deletion is in progress, and DELETE takes several IDs too. For administrators
/// only.
pub const PATH: &str = "/podium/v1/trash";
/// The annotation of `kube-system` that says how long deleted objects are kept. Without it, the trash is off.
/// On a claim or a StorageClass, the value `off` lets a deletion erase the volume at once.
pub const RETENTION: &str = "podium.dev/trash-retention";
/// The value of [`RETENTION`] in a new cluster.
pub const DEFAULT_RETENTION: &str = "24h";
/// The label of `kube-system` whose value `off` makes a claim wait, instead of erasing volumes in the trash for their
/// space. On a claim, it does the same for that claim alone.
pub const EVICTION: &str = "podium.dev/trash-eviction";
/// The label of an Allotment or ReplicatedVolume whose claim is in the trash. Its value is that claim's UID.
pub const VOLUME_LABEL: &str = "podium.dev/trash";
/// The annotation that accompanies [`VOLUME_LABEL`] with the time of the deletion.
pub const VOLUME_DELETED_AT: &str = "podium.dev/deleted-at";
/// The annotation that accompanies [`VOLUME_LABEL`] if the claim was a [temporary clone](find_clone_source). Its value is
/// the UID of the source. While that exists, the volume gives way to any claim, and before all others.
pub const CLONE_OF: &str = "podium.dev/clone-of";
/// A clone that has existed for longer is not temporary.
const CLONE_LIFETIME: SignedDuration = SignedDuration::from_hours(12);
/// The annotation of a restored object. Its value starts with the UID of the original.
pub const RESTORED_FROM: &str = "podium.dev/restored-from";
/// The annotation of a restored Service with the load balancer addresses that it had. It gets them again if they are
/// free.
pub const PREVIOUS_ADDRESSES: &str = "podium.dev/previous-addresses";
/// The query parameter that makes a create keep the object's status, generation and managed fields, and lets it take a
/// [reserved](crate::reservation) name. It needs the permission to update the status, if the resource has one.
pub const RESTORE_PARAMETER: &str = "podiumRestore";
/// The query parameter of an update or delete that names the entry which receives the old version. The request fails if
/// that version or its volume cannot be kept. For administrators only.
pub const ENTRY_PARAMETER: &str = "podiumTrashEntry";

/// Credentials, whose deletion revokes them, and records that the cluster maintains.
const NEVER_RESTORED: [GroupResource; 20] = [
    resources::MACHINE_OPERATIONS,
    resources::MACHINE_CONFIG_PATCHES,
    resources::ALLOTMENTS,
    resources::ANNOUNCEMENTS,
    resources::CERTIFICATE_SIGNING_REQUESTS,
    resources::CLUSTER_UPGRADES,
    resources::CSI_NODES,
    resources::CSI_STORAGE_CAPACITIES,
    resources::EVENTS,
    resources::IP_ADDRESSES,
    resources::JOIN_TOKENS,
    resources::LEASES,
    resources::MACHINES,
    resources::NODES,
    resources::PEOPLE,
    resources::POD_CERTIFICATE_REQUESTS,
    resources::POD_ROSTERS,
    resources::REPLICATED_VOLUMES,
    resources::RESOURCE_SLICES,
    resources::VOLUME_ATTACHMENTS,
];
/// Resources whose objects are recreated by their controller, if they have one.
const RECREATED: [GroupResource; 6] = [
    resources::CONTROLLER_REVISIONS,
    resources::ENDPOINT_SLICES,
    resources::JOBS,
    resources::PODS,
    resources::REPLICA_SETS,
    resources::RESOURCE_CLAIMS,
];

/// Parses a value of [`RETENTION`]. `off` is zero.
#[must_use]
pub fn parse_retention(text: &str) -> Option<Duration> {
    if text.eq_ignore_ascii_case("off") { Some(Duration::ZERO) } else { time::parse_period(text) }
}

/// Whether a claim or a StorageClass has opted out of the trash.
#[must_use]
pub fn has_opted_out(object: &Value) -> bool {
    object::annotation(object, RETENTION).is_some_and(|value| value.eq_ignore_ascii_case("off"))
}

/// Returns the claim of which a controller has lately made this one, directly or through a snapshot, if that still
/// exists. Backup tools make such clones.
#[must_use]
pub fn find_clone_source(
    claim: &Value,
    now: Timestamp,
    read: impl Fn(&ObjectKey) -> Option<Value>,
) -> Option<Value> {
    let created = object::creation_timestamp(claim)?;
    // The claims of a StatefulSet's template hold the application's own data.
    let owner =
        object::controller_of(claim).filter(|owner| !["StatefulSet", "Pod"].contains(&owner.kind));
    if owner.is_none()
        || !(SignedDuration::ZERO..=CLONE_LIFETIME).contains(&now.duration_since(created))
    {
        return None;
    }
    let read_named = |resource, name: &Value| {
        read(&ObjectKey::new(resource, object::namespace(claim), name.as_str()?))
    };
    let reference = &claim["spec"]["dataSource"];
    let name = match reference["kind"].as_str()? {
        "PersistentVolumeClaim" => reference["name"].clone(),
        "VolumeSnapshot" => {
            let snapshots = GroupResource::new("snapshot.storage.k8s.io", "volumesnapshots");
            read_named(snapshots, &reference["name"])?["spec"]["source"]["persistentVolumeClaimName"].clone()
        }
        _ => return None,
    };
    let is_original = |source: &Value| {
        object::deletion_timestamp(source).is_none()
            && object::creation_timestamp(source) <= Some(created)
    };
    read_named(resources::PERSISTENT_VOLUME_CLAIMS, &name).filter(is_original)
}

/// Whether the trash keeps an object, and whether a partial restore or an import creates it.
#[must_use]
pub fn is_restorable(resource: &GroupResource, object: &Value) -> bool {
    let is_recreated = object::controller_of(object).is_some_and(|owner| {
        let belongs_to_pod = (owner.api_version, owner.kind) == ("v1", "Pod")
            && !is_lasting_claim(resource, object, owner.name);
        RECREATED.contains(resource) || belongs_to_pod
    });
    let is_generated = (*resource == resources::CONFIG_MAPS
        && object::name(object) == "kube-root-ca.crt")
        || (*resource == resources::ENDPOINTS
            && object::label(object, "endpoints.kubernetes.io/managed-by").is_some());
    !(NEVER_RESTORED.contains(resource)
        || is_recreated
        || is_generated
        || has_finished(resource, object))
}

/// Whether an object records what its owner or namespace has done: a revision of a workload, or a finished Job that
/// would otherwise be created and run again. It is kept and restored only with them.
#[must_use]
pub fn is_history(resource: &GroupResource, object: &Value) -> bool {
    let controller = object::controller_of(object);
    if *resource == resources::JOBS {
        return has_finished(resource, object)
            && controller.is_none_or(|owner| owner.kind != "CronJob");
    }
    [resources::REPLICA_SETS, resources::CONTROLLER_REVISIONS].contains(resource)
        && controller.is_some()
}

/// Whether an object that a pod controls is a claim, and not that of a generic ephemeral volume. Those are named
/// `POD-VOLUME`. A StatefulSet hands its claims, named `TEMPLATE-POD`, to a pod when it scales down.
fn is_lasting_claim(resource: &GroupResource, object: &Value, pod: &str) -> bool {
    let name = object::name(object);
    *resource == resources::PERSISTENT_VOLUME_CLAIMS
        && (!name.starts_with(&format!("{pod}-")) || name.ends_with(&format!("-{pod}")))
}

/// Whether an object is a finished Job or pod, which would run a second time if it were created without its status.
#[must_use]
pub fn has_finished(resource: &GroupResource, object: &Value) -> bool {
    if *resource == resources::PODS {
        return matches!(str_at(object, &["status", "phase"]), Some("Succeeded" | "Failed"));
    }
    let is_final = |condition: &Value| {
        matches!(condition["type"].as_str(), Some("Complete" | "Failed"))
            && condition["status"] == "True"
    };
    *resource == resources::JOBS && list_at(object, &["status", "conditions"]).iter().any(is_final)
}

/// Returns the key of the Allotment or ReplicatedVolume that has a PersistentVolume's data on the machines' disks.
#[must_use]
pub fn find_storage(volume: &Value) -> Option<ObjectKey> {
    let driver = volume_driver::of_volume(volume).filter(|driver| driver.is_on_disks())?;
    let handle = str_at(volume, &["spec", "csi", "volumeHandle"])?;
    Some(ObjectKey::new(driver.storage_resource(), "", handle))
}

/// Returns the storage on the machines' disks that the reclaim policy of a PersistentVolume erases, and that the trash
/// therefore keeps.
#[must_use]
pub fn find_erased_storage(volume: &Value) -> Option<ObjectKey> {
    let is_erased = volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
        && object::annotation(volume, crate::storage::PROVISIONED_BY).is_some();
    find_storage(volume).filter(|storage| is_erased && storage.name == object::name(volume))
}

#[must_use]
pub fn is_retained(volume: &Value) -> bool {
    volume["spec"]["persistentVolumeReclaimPolicy"] == "Retain"
}
