//! From a volume in a pod's spec to what a driver is told of it. Pure: objects are handed in.
//!
//! Paths are kubelet's: drivers are given its folders by their manifests, and some take the paths apart.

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

/// Below kubelet's folder: what is not a pod's.
const PLUGIN: &str = "plugins/kubernetes.io/csi";

/// A pod, as far as its volumes have to know it.
#[derive(Clone, Default)]
pub(super) struct PodContext {
    pub(super) pod: PodRef,
    pub(super) account: String,
    /// `fsGroup`.
    pub(super) group: Option<u32>,
    /// `fsGroupChangePolicy: OnRootMismatch`.
    pub(super) trusts_root: bool,
    /// Entries of its `spec.volumes`.
    pub(super) volumes: Vec<Value>,
}

impl PodContext {
    /// With all its volumes that are not its own.
    pub(super) fn of(pod: &Pod) -> Self {
        let Some(spec) = &pod.spec else { return Self::default() };
        let context = spec.security_context.as_ref();
        let volumes = spec.volumes.iter().flatten().filter(|volume| super::serves(volume));
        let policy = context.and_then(|it| it.fs_group_change_policy.as_deref());
        Self {
            pod: PodRef::of(pod),
            account: spec.service_account_name.clone().unwrap_or_default(),
            group: context.and_then(|it| u32::try_from(it.fs_group?).ok()),
            trusts_root: policy == Some("OnRootMismatch"),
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

/// The entries of a map of texts.
pub(super) fn texts(map: &Value) -> BTreeMap<String, String> {
    let entries = map.as_object().into_iter().flatten();
    entries.filter_map(|(key, text)| Some((key.clone(), text.as_str()?.to_owned()))).collect()
}

/// What stands behind a volume of a pod.
pub(super) struct Source {
    pub(super) id: VolumeId,
    /// Its PersistentVolume. For one that the pod names directly, what that would say.
    pub(super) volume: Value,
    pub(super) claim: Option<Value>,
}

/// Finds it, or says why there is none.
pub(super) fn find(pod: &PodRef, volume: &Value, get: Lookup<'_>) -> Result<Source, String> {
    let Some(name) = storage::claim_name(&pod.name, volume) else {
        return Source::of(direct(pod, volume), None);
    };
    let key = ObjectKey::new(resources::PERSISTENT_VOLUME_CLAIMS, &pod.namespace, &name);
    let claim = get(&key).ok_or_else(|| format!("persistentvolumeclaim \"{name}\" not found"))?;
    if volume["ephemeral"].is_object() && !storage::is_owned_by(&claim, &pod.uid) {
        return Err(format!("persistentvolumeclaim \"{name}\" was not made for this pod"));
    }
    let bound = pvcs::volume_of(&claim, get);
    let bound = bound.ok_or_else(|| format!("persistentvolumeclaim \"{name}\" is not bound"))?;
    Source::of(bound, Some(claim))
}

/// A volume that a pod names directly, as a PersistentVolume. It is that pod's alone.
fn direct(pod: &PodRef, volume: &Value) -> Value {
    let name = name_of(volume);
    let handle = format!("csi-{}", digest(&format!("{}{name}", pod.uid)));
    let mut spec = volume.clone();
    if let Some(source) = spec.get_mut("csi").filter(|source| source.is_object()) {
        source["volumeHandle"] = json!(handle);
        if let Some(secret) = source.get_mut(pvcs::PUBLISH_SECRET).filter(|it| it.is_object()) {
            secret["namespace"] = json!(pod.namespace);
        }
    }
    json!({"metadata": {"name": name, "uid": handle}, "spec": spec})
}

impl Source {
    fn of(volume: Value, claim: Option<Value>) -> Result<Self, String> {
        let (spec, uid) = (&volume["spec"], object::uid(&volume));
        let csi = |field| str_at(spec, &["csi", field]);
        let (driver, handle) = match csi("driver").zip(csi("volumeHandle")) {
            Some(named) => named,
            None if spec["nfs"].is_object() => (NFS_DRIVER, uid),
            None if spec["local"].is_object() || spec["hostPath"].is_object() => {
                (host_path::DRIVER, uid)
            }
            None => return Err("only volumes of csi, nfs, local and hostPath are supported".into()),
        };
        let id = VolumeId { driver: driver.to_owned(), handle: handle.to_owned() };
        Ok(Self { id, volume, claim })
    }

    /// Whether it names its driver itself.
    pub(super) fn is_csi(&self) -> bool {
        self.volume["spec"]["csi"].is_object()
    }

    /// Whether it is a CSI driver's volume that lives and ends with its pod.
    pub(super) fn is_inline(&self) -> bool {
        self.is_csi() && self.claim.is_none()
    }

    /// Its record while nothing has been done.
    pub(super) fn record(&self, root: &Path) -> Record {
        let VolumeId { driver, handle } = &self.id;
        // The API lets no slash into a driver's name.
        let staging = root.join(PLUGIN).join(driver).join(digest(handle)).join("globalmount");
        Record {
            id: self.id.clone(),
            name: object::name(&self.volume).to_owned(),
            listed_as: self.claim.as_ref().and_then(|_| storage::unique_name(&self.volume)),
            staging: (!self.is_inline()).then_some(staging),
            block: storage::is_block(&self.volume),
            ..Record::default()
        }
    }

    /// What a pod is to have of it.
    pub(super) fn user(&self, asker: &PodContext, root: &Path) -> PodMount {
        let (name, uid) = (object::name(&self.volume), &asker.pod.uid);
        // A pod's volume may have the name of a PersistentVolume, but no capital.
        let folder = if self.claim.is_some() { name.to_owned() } else { format!("Inline-{name}") };
        let target: PathBuf = match storage::is_block(&self.volume) {
            true => [PLUGIN, "volumeDevices/publish", &folder, uid].iter().collect(),
            false => ["pods", uid, "volumes/kubernetes.io~csi", &folder, "mount"].iter().collect(),
        };
        PodMount {
            target: root.join(target),
            read_only: self.is_read_only() || asker.volumes.iter().all(is_read_only),
            names: asker.volumes.iter().map(|volume| name_of(volume).to_owned()).collect(),
        }
    }

    /// As its driver is told of it, but for its attachment and Secrets.
    pub(super) fn describe(&self, record: &Record, asker: &PodContext) -> NodeVolume {
        let spec = &self.volume["spec"];
        let (nfs, text) = (&spec["nfs"], |it: &Value| it.as_str().map(str::to_owned));
        let attributes = match (self.is_csi(), nfs.is_object()) {
            (true, _) => texts(at(spec, &["csi", "volumeAttributes"])),
            (_, true) => texts(&json!({"server": nfs["server"], "share": nfs["path"]})),
            _ if spec["local"].is_object() => texts(&spec["local"]),
            _ => {
                let (path, kind) = (&spec["hostPath"]["path"], text(&spec["hostPath"]["type"]));
                texts(&json!({"path": path, "type": kind.unwrap_or_default()}))
            }
        };
        let file_system = ["csi", "local"].iter().find_map(|it| text(&spec[it]["fsType"]));
        NodeVolume {
            place: record.place(),
            block: record.block,
            file_system: file_system.unwrap_or_default(),
            mount_options: list_at(spec, &["mountOptions"]).iter().filter_map(text).collect(),
            access: self.access(),
            read_only: self.is_read_only(),
            capacity_bytes: self.capacity_bytes(),
            attributes,
            group: asker.group,
            ..NodeVolume::default()
        }
    }

    /// Whether no pod may write: its source says so, or its claim is only for reading, and is given to many nodes for that.
    fn is_read_only(&self) -> bool {
        is_read_only(&self.volume["spec"]) || self.is_for_readers()
    }

    fn is_for_readers(&self) -> bool {
        let modes = self.claim.as_ref().map(|claim| &claim["spec"]["accessModes"]);
        modes == Some(&json!(["ReadOnlyMany"]))
    }

    fn capacity_bytes(&self) -> u64 {
        u64::try_from(storage::capacity(&self.volume).value()).unwrap_or(0)
    }

    pub(super) fn access(&self) -> AccessMode {
        match self.volume["spec"]["accessModes"][0].as_str() {
            // Many nodes have it then. Told that it is one's, a driver would mount it for writing on each.
            _ if self.is_for_readers() => AccessMode::ManyRead,
            Some("ReadWriteOncePod") => AccessMode::OnePod,
            Some("ReadOnlyMany") => AccessMode::ManyRead,
            Some("ReadWriteMany") => AccessMode::ManyWrite,
            Some(_) | None => AccessMode::OneNode,
        }
    }

    /// Whether a Node is among those that its `nodeAffinity` names. Terms that compare numbers are left to the scheduler.
    pub(super) fn is_within_reach(&self, node: &Value) -> bool {
        let terms =
            list_at(&self.volume, &["spec", "nodeAffinity", "required", "nodeSelectorTerms"]);
        let names = |field: &Value| {
            let is_named = list_at(field, &["values"]).iter().any(|it| it == object::name(node));
            is_named == (field["operator"] == "In")
        };
        let fits = |term: &Value| {
            LabelSelector::from_object(term).ok().is_none_or(|labels| labels.matches(node))
                && list_at(term, &["matchFields"]).iter().all(names)
        };
        terms.is_empty() || terms.iter().any(fits)
    }

    /// Whether its driver serves it, by the driver's CSIDriver. Only those drivers are let into a pod's spec that ask for it: what
    /// they are told there is said by whoever may make a pod.
    pub(super) fn check_served(&self, rules: &Value) -> Result<(), String> {
        let mode = if self.is_inline() { "Ephemeral" } else { "Persistent" };
        let served = match list_at(rules, &["spec", "volumeLifecycleModes"]) {
            _ if !self.is_csi() => true,
            [] => !self.is_inline(),
            modes => modes.iter().any(|it| it == mode),
        };
        let driver = &self.id.driver;
        let why =
            || format!("the CSIDriver {driver} has not \"{mode}\" in its volumeLifecycleModes");
        served.then_some(()).ok_or_else(why)
    }

    /// Whether its files are given to the `fsGroup` of a pod that may write, by the driver's CSIDriver.
    pub(super) fn takes_group(&self, rules: &Value) -> bool {
        let spec = &self.volume["spec"];
        let has_type = str_at(spec, &["csi", "fsType"]).is_some_and(|it| !it.is_empty());
        match str_at(rules, &["spec", "fsGroupPolicy"]) {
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

    /// With the claim `db-data`, which the pod of this uid controls, and its volume.
    fn found(volume: &Value, owner: &str, spec: Value) -> Result<Source, String> {
        let owners = json!([{"uid": owner, "controller": true}]);
        let claim = json!({"metadata": {"uid": "c", "ownerReferences": owners}, "spec": {"volumeName": "pv"}});
        let bound = json!({"metadata": {"name": "pv", "uid": "p"}, "spec": spec});
        find(&pod(), volume, &|key| match key.name.as_str() {
            "db-data" => Some(claim.clone()),
            "pv" => Some(bound.clone()),
            _ => None,
        })
    }

    fn claimed(mut spec: Value) -> Source {
        spec["claimRef"] = json!({"uid": "c"});
        found(&json!({"name": "data", "ephemeral": {}}), "u", spec).expect("a volume")
    }

    #[test]
    fn a_pod_gets_no_volume_that_is_anothers() {
        let refused = |volume: Value, owner, holder| {
            found(&volume, owner, json!({"claimRef": {"uid": holder}, "nfs": {}})).err()
        };
        let named = |name| json!({"name": "v", "persistentVolumeClaim": {"claimName": name}});
        assert_eq!(refused(named("db-data"), "other", "c"), None);
        for (why, refusal) in [
            ("not found", refused(named("none"), "u", "c")),
            ("is not bound", refused(named("db-data"), "u", "other")),
            (
                "not made for this pod",
                refused(json!({"name": "data", "ephemeral": {}}), "other", "c"),
            ),
        ] {
            assert!(refusal.as_ref().is_some_and(|it| it.ends_with(why)), "{refusal:?}");
        }
    }

    #[test]
    fn a_volume_in_a_pods_spec_has_its_secret_from_there_and_needs_a_driver_that_wants_it() {
        let secret = json!({"name": "key", "namespace": "kube-system"});
        let volume = json!({"name": "v", "csi": {"driver": "d", "nodePublishSecretRef": secret}});
        let source = found(&volume, "", Value::Null).expect("a volume");
        let key = pvcs::secret_of(&source.volume, pvcs::PUBLISH_SECRET).expect("a Secret");
        assert_eq!(key.namespace, "ns");
        let record = source.record(Path::new("/k"));
        assert_eq!((record.staging, record.listed_as), (None, None));
        assert!(source.check_served(&Value::Null).is_err());
        let rules = json!({"spec": {"volumeLifecycleModes": ["Ephemeral"]}});
        assert_eq!(source.check_served(&rules), Ok(()));
        let persistent = claimed(json!({"csi": {"driver": "d", "volumeHandle": "h"}}));
        assert!(persistent.check_served(&rules).is_err());
    }

    #[test]
    fn a_volume_is_within_reach_of_the_nodes_that_one_of_its_terms_names() {
        let is = |key, value| json!([{"key": key, "operator": "In", "values": [value]}]);
        let terms = json!([{"matchExpressions": is("rack", "a")}, {"matchFields": is("metadata.name", "n2")}]);
        let source = claimed(
            json!({"local": {}, "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}),
        );
        let reaches = |name, rack| {
            source.is_within_reach(&json!({"metadata": {"name": name, "labels": {"rack": rack}}}))
        };
        assert!(reaches("n1", "a") && reaches("n2", "b") && !reaches("n1", "b"));
    }

    #[test]
    fn files_are_given_to_a_group_where_the_driver_or_the_volume_says_so() {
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
            let rules = json!({"spec": {"fsGroupPolicy": policy}});
            assert_eq!(claimed(spec.clone()).takes_group(&rules), given, "{spec} {policy}");
        }
    }
}
