//! Resolves a volume in a pod spec to the driver, parameters and paths needed to mount it. Does no I/O: the caller
//! supplies the API objects.
//!
//! Paths match the kubelet's, because driver manifests mount its directories and some drivers parse the paths.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use podium_types::k8s::api::core::v1::Pod;
use podium_types::kind::resources;
use podium_types::kinds::podium::allotment::NFS_DRIVER;
use podium_types::node_scope::pvcs::{self, Lookup};
use podium_types::object::{self, at, list_at, str_at};
use podium_types::selector::LabelSelector;
use podium_types::{ObjectKey, storage};
use serde_json::{Value, json};

use super::driver::{AccessMode, NodeVolume};
use super::host_path;
use super::record::{PodMount, Record, VolumeId, digest};
use crate::interface::PodRef;

/// The directory for CSI files that belong to no pod, relative to the kubelet root.
const PLUGIN: &str = "plugins/kubernetes.io/csi";

/// The reason why a pod volume has no usable source.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SourceError {
    #[error("persistentvolumeclaim \"{0}\" not found")]
    ClaimNotFound(String),
    #[error("persistentvolumeclaim \"{0}\" was not created for this pod")]
    ClaimNotOwned(String),
    #[error("persistentvolumeclaim \"{0}\" is not bound")]
    ClaimNotBound(String),
    #[error("only volumes of csi, nfs, local and hostPath are supported")]
    UnsupportedType,
    #[error("the CSIDriver {driver} does not list \"{mode}\" in its volumeLifecycleModes")]
    UnsupportedLifecycleMode { driver: String, mode: &'static str },
}

/// The pod fields that volume setup needs.
#[derive(Clone, Default)]
pub(super) struct PodContext {
    pub(super) pod: PodRef,
    pub(super) account: String,
    /// The pod's `fsGroup`.
    pub(super) group: Option<u32>,
    /// Whether the pod has `fsGroupChangePolicy: OnRootMismatch`.
    pub(super) on_root_mismatch: bool,
    /// Entries of the pod's `spec.volumes`.
    pub(super) volumes: Vec<Value>,
}

impl PodContext {
    /// Builds the context with all of the pod's volumes that the volume manager handles.
    pub(super) fn new(pod: &Pod) -> Self {
        let Some(spec) = &pod.spec else { return Self::default() };
        let context = spec.security_context.as_ref();
        let volumes = spec.volumes.iter().flatten().filter(|volume| super::serves(volume));
        let policy = context.and_then(|context| context.fs_group_change_policy.as_deref());
        Self {
            pod: PodRef::from_pod(pod),
            account: spec.service_account_name.clone().unwrap_or_default(),
            group: context.and_then(|context| u32::try_from(context.fs_group?).ok()),
            on_root_mismatch: policy == Some("OnRootMismatch"),
            volumes: volumes.filter_map(|volume| object::to_value(volume).ok()).collect(),
        }
    }
}

/// The name of a volume in a pod's spec.
pub(super) fn name_of(volume: &Value) -> &str {
    volume["name"].as_str().unwrap_or_default()
}

/// Whether a pod's volume, or the spec of a PersistentVolume, forbids writing.
pub(super) fn is_read_only(volume: &Value) -> bool {
    ["persistentVolumeClaim", "csi", "nfs"].iter().any(|source| volume[source]["readOnly"] == true)
}

/// Converts a JSON object to a string map.
pub(super) fn string_map(map: &Value) -> BTreeMap<String, String> {
    let entries = map.as_object().into_iter().flatten();
    entries.filter_map(|(key, text)| Some((key.clone(), text.as_str()?.to_owned()))).collect()
}

/// The resolved source of a pod volume.
pub(super) struct Source {
    pub(super) id: VolumeId,
    /// The PersistentVolume. For an inline volume, one is synthesized.
    pub(super) volume: Value,
    pub(super) claim: Option<Value>,
}

/// Resolves a pod volume to its source.
pub(super) fn find(pod: &PodRef, volume: &Value, get: Lookup<'_>) -> Result<Source, SourceError> {
    let Some(name) = storage::claim_name(&pod.name, volume) else {
        return Source::new(inline_volume(pod, volume), None);
    };
    let key = ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, &pod.namespace, &name);
    let Some(claim) = get(&key) else { return Err(SourceError::ClaimNotFound(name)) };
    if volume["ephemeral"].is_object() && !storage::is_owned_by(&claim, &pod.uid) {
        return Err(SourceError::ClaimNotOwned(name));
    }
    let bound = pvcs::volume_of(&claim, get).ok_or(SourceError::ClaimNotBound(name))?;
    Source::new(bound, Some(claim))
}

/// Converts an inline volume to a PersistentVolume that is private to the pod.
fn inline_volume(pod: &PodRef, volume: &Value) -> Value {
    let name = name_of(volume);
    let handle = format!("csi-{}", digest(&format!("{}{name}", pod.uid)));
    let mut spec = volume.clone();
    if let Some(source) = spec.get_mut("csi").filter(|source| source.is_object()) {
        source["volumeHandle"] = json!(handle);
        if let Some(secret) =
            source.get_mut(pvcs::PUBLISH_SECRET).filter(|secret| secret.is_object())
        {
            secret["namespace"] = json!(pod.namespace);
        }
    }
    json!({"metadata": {"name": name, "uid": handle}, "spec": spec})
}

impl Source {
    fn new(volume: Value, claim: Option<Value>) -> Result<Self, SourceError> {
        let (spec, uid) = (&volume["spec"], object::uid(&volume));
        let csi = |field| str_at(spec, &["csi", field]);
        let (driver, handle) = match csi("driver").zip(csi("volumeHandle")) {
            Some(named) => named,
            None if spec["nfs"].is_object() => (NFS_DRIVER, uid),
            None if spec["local"].is_object() || spec["hostPath"].is_object() => {
                (host_path::DRIVER, uid)
            }
            None => return Err(SourceError::UnsupportedType),
        };
        let id = VolumeId { driver: driver.to_owned(), handle: handle.to_owned() };
        Ok(Self { id, volume, claim })
    }

    /// Whether the volume has a `csi` source.
    pub(super) fn is_csi(&self) -> bool {
        self.volume["spec"]["csi"].is_object()
    }

    /// Whether this is a CSI ephemeral inline volume.
    pub(super) fn is_inline(&self) -> bool {
        self.is_csi() && self.claim.is_none()
    }

    /// Builds the volume's on-disk record, before any operation has been performed.
    pub(super) fn record(&self, root: &Path) -> Record {
        let VolumeId { driver, handle } = &self.id;
        // API validation rejects slashes in driver names.
        let staging = match storage::is_block(&self.volume) {
            true => {
                root.join(PLUGIN).join("volumeDevices/staging").join(object::name(&self.volume))
            }
            false => root.join(PLUGIN).join(driver).join(digest(handle)).join("globalmount"),
        };
        Record {
            id: self.id.clone(),
            name: object::name(&self.volume).to_owned(),
            listed_as: if self.claim.is_some() { storage::unique_name(&self.volume) } else { None },
            staging: (!self.is_inline()).then_some(staging),
            block: storage::is_block(&self.volume),
            ..Record::default()
        }
    }

    /// Builds a pod's mount of the volume.
    pub(super) fn to_pod_mount(&self, requester: &PodContext, root: &Path) -> PodMount {
        let (name, uid) = (object::name(&self.volume), &requester.pod.uid);
        let target: PathBuf = if storage::is_block(&self.volume) {
            [PLUGIN, "volumeDevices/publish", name, uid].iter().collect()
        } else if self.is_csi() {
            ["pods", uid, "volumes/kubernetes.io~csi", name, "mount"].iter().collect()
        } else if self.id.driver == NFS_DRIVER {
            ["pods", uid, "volumes/kubernetes.io~nfs", name].iter().collect()
        } else {
            ["pods", uid, "volumes/kubernetes.io~local-volume", name].iter().collect()
        };
        PodMount {
            target: root.join(target),
            read_only: self.is_read_only() || requester.volumes.iter().all(is_read_only),
            names: requester.volumes.iter().map(|volume| name_of(volume).to_owned()).collect(),
        }
    }

    /// Describes the volume for its driver, without attachment metadata and Secrets.
    pub(super) fn describe(&self, record: &Record, requester: &PodContext) -> NodeVolume {
        let spec = &self.volume["spec"];
        let nfs = &spec["nfs"];
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let attributes = if self.is_csi() {
            string_map(at(spec, &["csi", "volumeAttributes"]))
        } else if nfs.is_object() {
            string_map(&json!({"server": nfs["server"], "share": nfs["path"]}))
        } else if spec["local"].is_object() {
            string_map(&spec["local"])
        } else {
            let kind = text(&spec["hostPath"]["type"]).unwrap_or_default();
            string_map(&json!({"path": spec["hostPath"]["path"], "type": kind}))
        };
        let file_system = ["csi", "local"].iter().find_map(|source| text(&spec[source]["fsType"]));
        NodeVolume {
            location: record.location(),
            block: record.block,
            file_system: file_system.unwrap_or_default(),
            mount_options: list_at(spec, &["mountOptions"]).iter().filter_map(text).collect(),
            access: self.access(),
            is_shared: self.is_read_only_many()
                || list_at(spec, &["accessModes"]).iter().any(|mode| mode == "ReadWriteMany"),
            read_only: self.is_read_only(),
            capacity_bytes: self.capacity_bytes(),
            attributes,
            group: requester.group,
            ..NodeVolume::default()
        }
    }

    /// Whether no pod may write: the source is read-only, or the PVC is `ReadOnlyMany` and may be attached to many
    /// nodes.
    fn is_read_only(&self) -> bool {
        is_read_only(&self.volume["spec"]) || self.is_read_only_many()
    }

    fn is_read_only_many(&self) -> bool {
        let modes = self.claim.as_ref().map(|claim| &claim["spec"]["accessModes"]);
        modes == Some(&json!(["ReadOnlyMany"]))
    }

    fn capacity_bytes(&self) -> u64 {
        u64::try_from(storage::capacity(&self.volume).value()).unwrap_or(0)
    }

    pub(super) fn access(&self) -> AccessMode {
        match self.volume["spec"]["accessModes"][0].as_str() {
            // The volume may be on many nodes. Given a single-node mode, the driver would mount it writable on each.
            _ if self.is_read_only_many() => AccessMode::ManyRead,
            Some("ReadWriteOncePod") => AccessMode::OnePod,
            Some("ReadOnlyMany") => AccessMode::ManyRead,
            Some("ReadWriteMany") => AccessMode::ManyWrite,
            Some(_) | None => AccessMode::OneNode,
        }
    }

    /// Whether a Node matches the volume's `nodeAffinity`. Numeric comparisons are left to the scheduler.
    pub(super) fn matches_node_affinity(&self, node: &Value) -> bool {
        let terms =
            list_at(&self.volume, &["spec", "nodeAffinity", "required", "nodeSelectorTerms"]);
        let matches_field = |field: &Value| {
            let is_named =
                list_at(field, &["values"]).iter().any(|name| name == object::name(node));
            is_named == (field["operator"] == "In")
        };
        let matches_term = |term: &Value| {
            LabelSelector::from_object(term).ok().is_none_or(|labels| labels.matches(node))
                && list_at(term, &["matchFields"]).iter().all(matches_field)
        };
        terms.is_empty() || terms.iter().any(matches_term)
    }

    /// Checks the CSIDriver's `volumeLifecycleModes`. Drivers must opt in to inline volumes, because any user who can
    /// create a pod controls their attributes.
    pub(super) fn check_lifecycle_mode(&self, csi_driver: &Value) -> Result<(), SourceError> {
        let mode = if self.is_inline() { "Ephemeral" } else { "Persistent" };
        let is_supported = match list_at(csi_driver, &["spec", "volumeLifecycleModes"]) {
            _ if !self.is_csi() => true,
            [] => !self.is_inline(),
            modes => modes.iter().any(|listed| listed == mode),
        };
        if is_supported {
            return Ok(());
        }
        Err(SourceError::UnsupportedLifecycleMode { driver: self.id.driver.clone(), mode })
    }

    /// Whether `fsGroup` applies to a writable mount, according to the CSIDriver.
    pub(super) fn supports_fs_group(&self, csi_driver: &Value) -> bool {
        let spec = &self.volume["spec"];
        let has_type = str_at(spec, &["csi", "fsType"]).is_some_and(|fs_type| !fs_type.is_empty());
        match str_at(csi_driver, &["spec", "fsGroupPolicy"]) {
            _ if storage::is_block(&self.volume) => false,
            _ if !self.is_csi() => spec["local"].is_object(),
            Some("File") => true,
            Some("None") => false,
            Some(_) | None => has_type && !storage::is_shared(&self.volume),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod() -> PodRef {
        PodRef { namespace: "ns".to_owned(), name: "db".to_owned(), uid: "u".to_owned() }
    }

    /// Resolves a pod volume in a cluster that has the PVC `db-data` and its PV. The PVC's controller is the pod with
    /// UID `owner`.
    fn found(volume: &Value, owner: &str, spec: Value) -> Result<Source, String> {
        let owners = json!([{"uid": owner, "controller": true}]);
        let claim = json!({"metadata": {"uid": "c", "ownerReferences": owners}, "spec": {"volumeName": "pv"}});
        let bound = json!({"metadata": {"name": "pv", "uid": "p"}, "spec": spec});
        find(&pod(), volume, &|key| match key.name.as_str() {
            "db-data" => Some(claim.clone()),
            "pv" => Some(bound.clone()),
            _ => None,
        })
        .map_err(|error| error.to_string())
    }

    fn claimed(mut spec: Value) -> Source {
        spec["claimRef"] = json!({"uid": "c"});
        found(&json!({"name": "data", "ephemeral": {}}), "u", spec).expect("a volume")
    }

    #[test]
    fn pod_cannot_use_a_volume_with_another_owner() {
        let refused = |volume: Value, owner, holder| {
            found(&volume, owner, json!({"claimRef": {"uid": holder}, "nfs": {}})).err()
        };
        let named = |name| json!({"name": "v", "persistentVolumeClaim": {"claimName": name}});
        assert_eq!(refused(named("db-data"), "other", "c"), None);
        for (why, refusal) in [
            ("not found", refused(named("none"), "u", "c")),
            ("is not bound", refused(named("db-data"), "u", "other")),
            (
                "not created for this pod",
                refused(json!({"name": "data", "ephemeral": {}}), "other", "c"),
            ),
        ] {
            assert!(refusal.as_ref().is_some_and(|it| it.ends_with(why)), "{refusal:?}");
        }
    }

    #[test]
    fn inline_csi_volume_needs_driver_opt_in_and_reads_secret_from_pod_namespace() {
        let secret = json!({"name": "key", "namespace": "kube-system"});
        let volume = json!({"name": "v", "csi": {"driver": "d", "nodePublishSecretRef": secret}});
        let source = found(&volume, "", Value::Null).expect("a volume");
        let key = pvcs::secret_of(&source.volume, pvcs::PUBLISH_SECRET).expect("a Secret");
        assert_eq!(key.namespace, "ns");
        let record = source.record(Path::new("/k"));
        assert_eq!((record.staging, record.listed_as), (None, None));
        assert!(source.check_lifecycle_mode(&Value::Null).is_err());
        let csi_driver = json!({"spec": {"volumeLifecycleModes": ["Ephemeral"]}});
        assert_eq!(source.check_lifecycle_mode(&csi_driver), Ok(()));
        let persistent = claimed(json!({"csi": {"driver": "d", "volumeHandle": "h"}}));
        assert!(persistent.check_lifecycle_mode(&csi_driver).is_err());
    }

    #[test]
    fn node_affinity_matches_if_any_term_matches() {
        let is = |key, value| json!([{"key": key, "operator": "In", "values": [value]}]);
        let terms = json!([{"matchExpressions": is("rack", "a")}, {"matchFields": is("metadata.name", "n2")}]);
        let source = claimed(
            json!({"local": {}, "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}),
        );
        let reaches = |name, rack| {
            source.matches_node_affinity(
                &json!({"metadata": {"name": name, "labels": {"rack": rack}}}),
            )
        };
        assert!(reaches("n1", "a") && reaches("n2", "b") && !reaches("n1", "b"));
    }

    #[test]
    fn fs_group_depends_on_driver_policy_and_volume() {
        let csi = |file_system, mode| json!({"accessModes": [mode], "csi": {"driver": "d", "volumeHandle": "h", "fsType": file_system}});
        for (spec, policy, given) in [
            (csi("ext4", "ReadWriteOnce"), "ReadWriteOnceWithFSType", true),
            (csi("", "ReadWriteOnce"), "ReadWriteOnceWithFSType", false),
            (csi("ext4", "ReadWriteMany"), "ReadWriteOnceWithFSType", false),
            (csi("", "ReadWriteMany"), "File", true),
            (csi("ext4", "ReadWriteOnce"), "None", false),
            (json!({"nfs": {}}), "File", false),
            (json!({"hostPath": {}}), "", false),
            (json!({"local": {}}), "", true),
            (json!({"local": {}, "volumeMode": "Block"}), "", false),
        ] {
            let csi_driver = json!({"spec": {"fsGroupPolicy": policy}});
            assert_eq!(
                claimed(spec.clone()).supports_fs_group(&csi_driver),
                given,
                "{spec} {policy}"
            );
        }
    }
}
