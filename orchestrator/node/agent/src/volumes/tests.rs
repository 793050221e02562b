//! Tests of pod-local volumes on the host file system.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use podium_types::k8s::api::certificates::v1::ClusterTrustBundle;
use podium_types::k8s::api::core::v1::{ConfigMap, Pod, Secret};
use podium_types::kinds::certificates::pem;
use serde_json::{Value, json};

use super::{PublishedVolume, PublishedVolumes, VolumeDirs, VolumeError, Volumes};
use crate::credentials::tokens::Tokens;
use crate::downward_api::FieldInputs;
use crate::filesystem::mounts::{self, testing::in_mount_namespace};
use crate::interface::{
    BoxFuture, ObjectReader, PodRef, PodToken, PodTokenRequest, ServiceAddress, TokenError,
    TokenSource,
};

#[derive(Default)]
struct Objects {
    map: Mutex<Option<Value>>,
}

impl ObjectReader for Objects {
    fn config_map(&self, _namespace: &str, name: &str) -> Option<Arc<ConfigMap>> {
        let data = self.map.lock().expect("a lock").clone().filter(|_| name == "conf")?;
        Some(Arc::new(serde_json::from_value(json!({"data": data})).expect("a ConfigMap")))
    }

    fn secret(&self, _namespace: &str, name: &str) -> Option<Arc<Secret>> {
        let data = json!({"data": {"token": "c2VjcmV0"}});
        (name == "key").then(|| Arc::new(serde_json::from_value(data).expect("a Secret")))
    }

    fn trust_bundles(&self, prefix: &str) -> Vec<ClusterTrustBundle> {
        let all = [
            ("a.b:c:new", "live", [3, 2]),
            ("a.b:c:newer", "live", [2, 1]),
            ("a.b:c:old", "past", [4, 1]),
            ("a.b:cd:new", "live", [5, 6]),
        ];
        let bundle = |(name, state, anchors): (&str, &str, [u8; 2])| {
            let text = format!("of {name}\n{}", pem::write(anchors.map(|anchor| vec![anchor])));
            let metadata = json!({"name": name, "labels": {"state": state}});
            serde_json::from_value(json!({"metadata": metadata, "spec": {"trustBundle": text}}))
                .expect("a bundle")
        };
        all.into_iter().filter(|(name, ..)| name.starts_with(prefix)).map(bundle).collect()
    }

    fn services(&self, _namespace: &str) -> Vec<ServiceAddress> {
        Vec::new()
    }
}

/// A token source for pods that request no tokens.
struct NoTokens;

impl TokenSource for NoTokens {
    fn fetch<'a>(
        &'a self,
        _: &'a PodRef,
        _: &'a PodTokenRequest,
    ) -> BoxFuture<'a, Result<PodToken, TokenError>> {
        Box::pin(std::future::ready(Err(TokenError("there are none".to_owned()))))
    }
}

/// The volumes of one pod on a node with one ConfigMap.
struct Node {
    dir: tempfile::TempDir,
    folders: VolumeDirs,
    objects: Arc<Objects>,
    volumes: Volumes,
}

impl Node {
    fn with(map: Value) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let of = |name: &str| dir.path().join(name);
        let folders = VolumeDirs { pod: of("pod"), disk: of("pod/volumes"), memory: of("memory") };
        let objects = Arc::new(Objects { map: Mutex::new(Some(map)) });
        let reader: Arc<dyn ObjectReader> = objects.clone();
        let tokens = Arc::new(Tokens::new(Arc::new(NoTokens)));
        let volumes = Volumes::new(
            &reader,
            &tokens,
            &crate::credentials::certificates::tests::none(),
            crate::DataDisks::default(),
        );
        Self { dir, folders, objects, volumes }
    }

    fn set_up(&self, pod: &Pod) -> Result<PublishedVolumes, String> {
        self.volumes
            .set_up(pod, &self.folders, &FieldInputs::default())
            .map_err(|error| error.to_string())
    }

    /// The path of the pod's volume `v`.
    fn path(&self, pod: &Pod) -> PathBuf {
        self.set_up(pod).expect("volumes").remove("v").expect("the volume").path
    }

    fn take_down(&self) -> Result<(), VolumeError> {
        self.volumes.tear_down(&self.folders)
    }

    fn refresh(&self, pod: &Pod) {
        self.volumes.refresh(pod, &self.folders, &FieldInputs::default()).expect("a refresh");
    }
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).expect("a folder").permissions().mode() & 0o7777
}

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).expect("a folder");
    entries.map(|entry| entry.expect("an entry").file_name().into_string().expect("text")).collect()
}

fn pod(volumes: Value) -> Pod {
    serde_json::from_value(json!({
        "metadata": {"name": "p", "namespace": "ns", "uid": "u", "labels": {"app": "x"}},
        "spec": {"containers": [], "volumes": volumes}
    }))
    .expect("a pod")
}

#[test]
fn config_map_update_is_atomic_and_removes_old_keys() {
    let node = Node::with(json!({"a": "1", "b": "1"}));
    let pod = pod(json!([{"name": "v", "configMap": {"name": "conf"}}]));
    let volume = &node.path(&pod);
    let first = fs::read_link(volume.join("..data")).expect("a link");
    assert_eq!(fs::read_to_string(volume.join("a")).expect("a file"), "1");

    node.refresh(&pod);
    assert_eq!(
        fs::read_link(volume.join("..data")).expect("a link"),
        first,
        "replaced although nothing changed"
    );

    *node.objects.map.lock().expect("a lock") = Some(json!({"a": "2", "c": "2"}));
    node.refresh(&pod);
    assert_eq!(fs::read_to_string(volume.join("a")).expect("a file"), "2");
    assert_eq!(fs::read_to_string(volume.join("c")).expect("a file"), "2");
    assert!(fs::symlink_metadata(volume.join("b")).is_err(), "a name that is gone is still there");
    assert!(!volume.join(first).exists(), "the old files are still there");
}

#[test]
fn volume_items_set_file_paths_and_modes() {
    let node = Node::with(json!({"a": "1"}));
    let source =
        json!({"name": "conf", "items": [{"key": "a", "path": "deep/er/name", "mode": 256}]});
    let file = node.path(&pod(json!([{"name": "v", "configMap": source}]))).join("deep/er/name");
    assert_eq!(fs::read_to_string(&file).expect("a file"), "1");
    assert_eq!(fs::metadata(&file).expect("a file").permissions().mode() & 0o777, 0o400);
}

#[test]
fn secret_and_projected_volumes_are_stored_in_memory() {
    let node = Node::with(json!({"a": "1"}));
    let projected = json!({"sources": [
        {"secret": {"name": "key"}},
        {"configMap": {"name": "conf"}},
        {"downwardAPI": {"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}}
    ]});
    let pod = pod(
        json!([{"name": "s", "secret": {"secretName": "key"}}, {"name": "p", "projected": projected}]),
    );
    let volumes = node.set_up(&pod).expect("volumes");
    let in_memory =
        |it: &PublishedVolume| it.read_only && it.path.starts_with(&node.folders.memory);
    assert!(volumes.values().all(in_memory));
    let read = |volume: &str, name: &str| {
        let volume = volumes.get(volume).expect("the volume");
        fs::read_to_string(volume.path.join(name)).expect("a file")
    };
    assert_eq!(read("s", "token"), "secret");
    assert_eq!(
        (read("p", "token"), read("p", "a"), read("p", "labels")),
        ("secret".into(), "1".into(), "app=\"x\"".into())
    );
    node.take_down().expect("removal");
    assert!(!node.folders.memory.exists() && !node.folders.disk.exists());
}

#[test]
fn trust_bundles_are_merged_and_deduplicated() {
    let node = Node::with(json!({}));
    let with = |mut source: Value| {
        source["path"] = json!("roots.pem");
        pod(json!([{"name": "v", "projected": {"sources": [{"clusterTrustBundle": source}]}}]))
    };
    let live = json!({"matchLabels": {"state": "live"}});
    for (source, anchors) in [
        (json!({"name": "a.b:c:new"}), vec![2, 3]),
        (json!({"signerName": "a.b/c", "labelSelector": live}), vec![1, 2, 3]),
        (json!({"signerName": "a.b/c", "labelSelector": {}}), vec![1, 2, 3, 4]),
        (json!({"signerName": "a.b/c", "optional": true}), vec![]),
        (json!({"name": "none", "optional": true}), vec![]),
    ] {
        let file = node.path(&with(source.clone())).join("roots.pem");
        let wanted = pem::write(anchors.into_iter().map(|anchor| vec![anchor]));
        assert_eq!(fs::read_to_string(file).expect("a file"), wanted, "{source}");
    }
    for (source, why) in [
        (json!({"name": "a.b:c:ne"}), "clustertrustbundle \"a.b:c:ne\" not found"),
        (json!({"signerName": "a.b/c"}), "of the signer \"a.b/c\" matches labelSelector"),
    ] {
        let refusal = node.set_up(&with(source)).expect_err("a refusal");
        assert!(refusal.ends_with(why), "{refusal}");
    }
}

#[tokio::test]
async fn existing_certificate_is_kept_until_a_new_one_is_issued() {
    let node = Node::with(json!({"key": "old key", "chain": "old chain"}));
    let with = |source: Value| pod(json!([{"name": "v", "projected": {"sources": [source]}}]));
    let source = json!({"signerName": "a.b/c", "keyType": "ED25519", "keyPath": "key", "certificateChainPath": "chain"});
    let certified = with(json!({"podCertificate": source}));
    let refusal = node.set_up(&certified).expect_err("it has none");
    assert!(refusal.contains("no certificate from the signer \"a.b/c\""), "{refusal}");
    // Simulate the files left by an earlier process.
    node.path(&with(json!({"configMap": {"name": "conf"}})));
    let volume = node.path(&certified);
    let read = |name| fs::read_to_string(volume.join(name)).expect("a file");
    assert_eq!(["key", "chain"].map(read), ["old key", "old chain"]);
}

#[test]
fn volume_errors_identify_missing_or_unsupported_sources() {
    let node = Node::with(json!({}));
    let refused = |volume: Value| node.set_up(&pod(json!([volume]))).expect_err("a refusal");
    assert_eq!(
        refused(json!({"name": "v", "configMap": {"name": "none"}})),
        "MountVolume.SetUp failed for volume \"v\" : configmap \"none\" not found"
    );
    assert_eq!(
        refused(
            json!({"name": "v", "configMap": {"name": "conf", "items": [{"key": "k", "path": "p"}]}})
        ),
        "MountVolume.SetUp failed for volume \"v\" : references non-existent ConfigMap key: conf/k"
    );
    assert_eq!(
        refused(json!({"name": "v", "fc": {"lun": 1}})),
        "MountVolume.SetUp failed for volume \"v\" : volumes of type fc are not supported"
    );
    assert!(
        refused(json!({"name": "v", "hostPath": {"path": "/proc/self/none", "type": "File"}}))
            .contains("does not exist")
    );
    let optional = json!({"name": "v", "configMap": {"name": "none", "optional": true}});
    node.set_up(&pod(json!([optional]))).expect("optional");
}

#[test]
fn empty_dir_is_world_writable_and_setup_is_idempotent() {
    let node = Node::with(json!({}));
    let pod = pod(json!([{"name": "v", "emptyDir": {}}]));
    let volume = &node.path(&pod);
    assert_eq!(mode(volume), 0o777);
    fs::write(volume.join("kept"), "x").expect("a file");
    fs::set_permissions(volume, fs::Permissions::from_mode(0o700)).expect("a container's wish");
    node.set_up(&pod).expect("volumes again");
    assert!(volume.join("kept").exists());
    assert_eq!(mode(volume), 0o700, "what a container has made of its folder is undone");
}

#[test]
fn tmpfs_is_recorded_before_mount_and_torn_down_from_record() {
    in_mount_namespace(|| {
        let node = Node::with(json!({}));
        let mut pod =
            pod(json!([{"name": "v", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}}]));
        let spec = pod.spec.as_mut().expect("a spec");
        spec.security_context = serde_json::from_value(json!({"fsGroup": 7})).expect("a context");
        let mounted = || mounts::below(&node.folders.memory).expect("the table").len();

        // A directory at the record's temporary path simulates a full disk.
        let obstacle = node.folders.pod.join("volumes.new");
        fs::create_dir_all(&obstacle).expect("a folder");
        node.set_up(&pod).expect_err("no record, no mount");
        assert_eq!(mounted(), 0);
        fs::remove_dir(obstacle).expect("room");

        let volume = &node.path(&pod);
        assert_eq!((mode(volume), mounted()), (0o3777, 1));
        assert_eq!(fs::metadata(volume).expect("a folder").gid(), 7);
        fs::write(volume.join("kept"), "x").expect("a file");
        fs::write(volume.join("large"), vec![0; 2 << 20]).expect_err("more than the limit");
        node.set_up(&pod).expect("volumes again");
        assert!(volume.join("kept").exists() && mounted() == 1);

        // Tear down without the Pod object, as after a restart.
        node.take_down().expect("removal");
        assert_eq!((mounted(), node.folders.memory.exists()), (0, false));
        assert_eq!(names(&node.folders.pod), Vec::<String>::new());
    });
}

#[test]
fn tmpfs_size_is_capped_by_pod_memory_limit() {
    in_mount_namespace(|| {
        let node = Node::with(json!({}));
        let mut pod = pod(json!([
            {"name": "v", "emptyDir": {"medium": "Memory"}},
            {"name": "small", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}}
        ]));
        let limited = json!([{"name": "c", "resources": {"limits": {"memory": "2Mi"}}}]);
        pod.spec.as_mut().expect("a spec").containers =
            serde_json::from_value(limited).expect("a container");
        let volumes = node.set_up(&pod).expect("volumes");
        let size = |name: &str| {
            let stat = rustix::fs::statvfs(&volumes[name].path).expect("a file system");
            stat.f_blocks * stat.f_frsize
        };
        assert_eq!((size("v"), size("small")), (2 << 20, 1 << 20));
        node.take_down().expect("removal");
    });
}

#[test]
fn foreign_mount_survives_volume_teardown() {
    in_mount_namespace(|| {
        let node = Node::with(json!({"a": "1"}));
        let pod = pod(json!([
            {"name": "v", "emptyDir": {}}, {"name": "w", "emptyDir": {}}, {"name": "c", "configMap": {"name": "conf"}}
        ]));
        let disk = node.dir.path().join("disk");
        fs::create_dir(&disk).expect("a folder");
        fs::write(disk.join("kept"), "x").expect("a file");
        let point = node.path(&pod).join("disk");
        fs::create_dir(&point).expect("a folder");
        rustix::mount::mount_bind(&disk, &point).expect("a bind mount");
        let refusal = node.take_down().expect_err("a mount that nobody knows").to_string();
        assert!(refusal.contains(&format!("{} is left", point.display())), "{refusal}");
        assert!(disk.join("kept").exists() && point.join("kept").exists());
        assert_eq!(names(&node.folders.disk), ["v"], "the other volumes were to go");

        rustix::mount::unmount(&point, rustix::mount::UnmountFlags::empty()).expect("unmounted");
        node.take_down().expect("removal");
        assert!(disk.join("kept").exists() && !node.folders.disk.exists());
    });
}

#[test]
fn volume_with_unknown_driver_is_kept_and_reported() {
    let node = Node::with(json!({}));
    let volume = node.path(&pod(json!([{"name": "v", "emptyDir": {}}])));
    let mut records = super::record::VolumeRecords::open(&node.folders.pod);
    records.add([("w", "replicated")].into_iter()).expect("a record");
    let refusal = node.take_down().expect_err("nobody can take it down").to_string();
    assert_eq!(refusal, "volumes of type replicated are not supported");
    assert!(!volume.exists() && node.folders.disk.exists());
}

#[test]
fn update_keeps_the_mount_points_of_nested_mounts() {
    let node = Node::with(json!({"a": "1"}));
    let items = json!([{"key": "a", "path": "conf.d/a"}]);
    let pod = pod(json!([{"name": "v", "configMap": {"name": "conf", "items": items}}]));
    let volume = node.path(&pod);
    let points = ["tls", "conf.d/deep/tls", "file"].map(|path| volume.join(path));
    points[..2].iter().try_for_each(fs::create_dir_all).expect("directories");
    fs::write(&points[2], "").expect("a file");
    let inodes = || points.each_ref().map(|path| fs::metadata(path).expect("a mount point").ino());
    let before = inodes();
    *node.objects.map.lock().expect("a lock") = Some(json!({"a": "2"}));
    node.refresh(&pod);
    assert_eq!(fs::read_to_string(volume.join("conf.d/a")).expect("a file"), "2");
    assert_eq!(inodes(), before);
}

fn project_key(key: &str, times: usize) -> Vec<Value> {
    (0..times).map(|number| json!({"key": key, "path": format!("f{number}")})).collect()
}

#[test]
fn repeated_keys_sources_and_volumes_are_refused_at_the_limit() {
    let node = Node::with(json!({"a": "x".repeat(900_000), "b": ""}));
    let source = |key, times| json!({"name": "conf", "items": project_key(key, times)});
    node.path(&pod(json!([{"name": "v", "configMap": source("a", 4)}])));
    for volumes in [
        json!([{"name": "v", "configMap": source("a", 5)}]),
        json!([{"name": "v", "configMap": source("b", 5000)}]),
        json!([{"name": "p", "projected": {"sources": vec![json!({"configMap": source("b", 1)}); 400]}}]),
        (0..20)
            .map(|number| json!({"name": format!("v{number}"), "configMap": source("a", 1)}))
            .collect(),
    ] {
        let error = node.set_up(&pod(volumes)).unwrap_err();
        assert!(error.contains("limit pod-volume-bytes (16 MiB in total, 4 MiB each)"), "{error}");
    }
}

#[test]
fn secret_volumes_together_must_fit_the_memory_limit() {
    let set_up = |names: &[&str]| {
        let volume = |name| json!({"name": name, "secret": {"secretName": "key", "items": project_key("token", 20)}});
        let mut pod = pod(names.iter().map(volume).collect());
        let container = json!({"name": "c", "resources": {"limits": {"memory": "128Ki"}}});
        pod.spec.as_mut().unwrap().containers.push(serde_json::from_value(container).unwrap());
        Node::with(json!({})).set_up(&pod)
    };
    assert!(set_up(&["a"]).is_ok());
    assert!(set_up(&["a", "b"]).unwrap_err().ends_with("exceed its memory limit of 131072 bytes"));
}
