//! PVC volume tests with a fake built-in driver that records its calls.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use podium_agent::{
    Agent, Change, DriverError, NodeVolume, PublishRequest, VolumeDriver, VolumeLocation,
};
use podium_types::kind::resources;
use podium_types::restore_hold;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::fixture::{FakeState, Machine};
use super::mounts::{in_mount_namespace, mounts_below};
use super::pods::killable;
use super::storage::Storage;

const DRIVER: &str = "disks";

/// A driver that creates directories and records each call as its name and the volume handle.
#[derive(Default)]
struct Disks {
    storage: Storage,
    calls: Mutex<Vec<String>>,
    /// The calls that are set to hang. A call blocks for as long as it is in this set.
    hanging: (Mutex<BTreeSet<String>>, Condvar),
}

impl Disks {
    fn record_call(&self, what: &str, place: &VolumeLocation) -> Result<(), DriverError> {
        let is_in_use = self.storage.in_use().contains(&place.handle);
        let call = format!("{what} {}{}", place.handle, if is_in_use { "" } else { " unlisted" });
        self.calls.lock().expect("a lock").push(call.clone());
        let (hanging, changed) = &self.hanging;
        drop(changed.wait_while(hanging.lock().expect("a lock"), |it| it.contains(&call)));
        Ok(())
    }

    fn hang(&self, calls: &[&str]) {
        *self.hanging.0.lock().expect("a lock") = calls.iter().map(|it| (*it).to_owned()).collect();
        self.hanging.1.notify_all();
    }

    fn calls(&self) -> Vec<String> {
        self.calls.lock().expect("a lock").clone()
    }
}

impl VolumeDriver for Disks {
    fn stage(&self, volume: &NodeVolume) -> Result<(), DriverError> {
        self.record_call("stage", &volume.location)
    }

    fn publish(&self, volume: &NodeVolume, to: &PublishRequest) -> Result<(), DriverError> {
        fs::create_dir_all(&to.target).expect("a folder");
        self.record_call("publish", &volume.location)
    }

    fn expand(&self, volume: &NodeVolume, _: &Path) -> Result<(), DriverError> {
        self.record_call(&format!("grow to {}", volume.capacity_bytes >> 30), &volume.location)
    }

    fn unpublish(&self, place: &VolumeLocation, _: &Path) -> Result<(), DriverError> {
        self.record_call("unpublish", place)
    }

    fn unstage(&self, place: &VolumeLocation) -> Result<(), DriverError> {
        self.record_call("unstage", place)
    }
}

/// A node with the attached volumes `x` and `y`, which have this spec and PVCs of the same names.
fn node(mut spec: Value) -> (Machine, Arc<Disks>) {
    let machine = Machine::new();
    let disks = Arc::new(Disks { storage: machine.storage.clone(), ..Disks::default() });
    machine.known(|known| known.drivers.insert(DRIVER.to_owned(), disks.clone()));
    for name in ["x", "y"] {
        spec["csi"] = json!({"driver": DRIVER, "volumeHandle": name, "fsType": "ext4"});
        machine.storage.bind(name, spec.clone());
    }
    machine.storage.set_attached(DRIVER, &["x", "y"]);
    (machine, disks)
}

/// Starts a killable agent that receives storage changes.
pub(crate) fn start(machine: &Machine) -> (Runtime, Agent) {
    let (runtime, agent) = killable(machine, None);
    runtime.block_on(async { machine.storage.subscribe(&agent) });
    (runtime, agent)
}

/// A pod spec whose container `c` mounts a PVC as volume `v`.
pub(crate) fn claiming(claim: &str) -> Value {
    let mounts = json!([{"name": "v", "mountPath": "/data"}]);
    json!({"containers": [{"name": "c", "image": "redis:1", "volumeMounts": mounts}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]})
}

pub(crate) async fn run(machine: &Machine, agent: &Agent, uid: &str, spec: Value) {
    agent.take(Change::Pod(machine.create(uid, spec))).await;
    machine.wait_running(uid, "c", 0).await;
}

pub(crate) async fn delete(machine: &Machine, agent: &Agent, uid: &str) {
    agent.take(Change::Pod(machine.delete(uid))).await;
    machine.wait("the deletion", |known| known.deleted.contains(uid)).await;
}

/// Whether the waiting message of the pod's container contains the text.
pub(crate) fn waiting_message_contains(known: &FakeState, uid: &str, text: &str) -> bool {
    let waiting = known.container(uid, "c").and_then(|it| it.state?.waiting?.message);
    waiting.is_some_and(|message| message.contains(text))
}

fn is_empty(folder: &Path) -> bool {
    fs::read_dir(folder).expect("a folder").next().is_none()
}

#[test]
fn volume_is_staged_once_and_only_while_in_use_and_attached() {
    let (machine, disks) = node(json!({}));
    machine.storage.set_attached(DRIVER, &[]);
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        let mut spec = claiming("x");
        spec["securityContext"] = json!({"fsGroup": 77});
        agent.take(Change::Pod(machine.create("a", spec))).await;
        machine.wait("the listing", |_| machine.storage.in_use() == ["x"]).await;
        let why = "is not attached to this node";
        machine.wait("the reason", |known| waiting_message_contains(known, "a", why)).await;
        let is_told = |it: &String| it.starts_with("FailedAttachVolume") && it.contains(why);
        assert!(machine.known(|known| known.events.iter().any(is_told)));
        assert_eq!(disks.calls(), [""; 0]);
        machine.storage.set_attached(DRIVER, &["x"]);
        machine.wait_running("a", "c", 0).await;
        let mut spec = claiming("x");
        spec["volumes"][0]["persistentVolumeClaim"]["readOnly"] = json!(true);
        run(&machine, &agent, "b", spec).await;
        let mount = |uid| machine.shims.config(&machine.shim_dir(uid), "c.0").mounts.remove(0);
        assert!(!mount("a").read_only && mount("b").read_only);
        assert!(mount("a").source.ends_with("kubelet/pods/a/volumes/kubernetes.io~csi/x/mount"));
        assert_eq!(fs::metadata(mount("a").source).expect("a folder").gid(), 77);
        for uid in ["a", "b"] {
            delete(&machine, &agent, uid).await;
        }
        machine.wait("the end", |_| is_empty(&machine.path("claims"))).await;
    });
    let calls = ["stage x", "publish x", "publish x", "unpublish x", "unpublish x", "unstage x"];
    assert_eq!(disks.calls(), calls);
    assert!(machine.storage.in_use().is_empty() && is_empty(&machine.path("kubelet/pods")));
    runtime.shutdown_background();
}

#[test]
fn only_volumes_without_a_record_are_removed_from_volumes_in_use() {
    let (machine, disks) = node(json!({}));
    machine.storage.set_in_use(DRIVER, &["y"]);
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        machine.wait("the release at startup", |_| machine.storage.in_use().is_empty()).await;
        run(&machine, &agent, "a", claiming("x")).await;
        machine.storage.set_in_use(DRIVER, &["y", "x", "z"]);
        machine.wait("the release after a change", |_| machine.storage.in_use() == ["x"]).await;
    });
    assert_eq!(disks.calls(), ["stage x", "publish x"]);
    runtime.shutdown_background();
}

#[test]
fn volume_is_not_staged_while_its_stale_entry_is_being_removed() {
    let (machine, disks) = node(json!({}));
    machine.storage.set_in_use(DRIVER, &["x"]);
    machine.storage.set_down(true);
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        machine.wait("a failed removal", |_| machine.storage.count_failures() > 0).await;
        agent.take(Change::Pod(machine.create("a", claiming("x")))).await;
        let why = "still releasing";
        machine.wait("the reason", |known| waiting_message_contains(known, "a", why)).await;
        machine.storage.set_down(false);
        machine.wait_running("a", "c", 0).await;
    });
    assert_eq!(disks.calls(), ["stage x", "publish x"]);
    assert_eq!(machine.storage.in_use(), ["x"]);
    runtime.shutdown_background();
}

#[test]
fn volumes_in_use_are_kept_if_a_record_is_unreadable() {
    let (machine, _) = node(json!({}));
    machine.storage.set_in_use(DRIVER, &["y"]);
    fs::create_dir_all(machine.path("claims")).expect("a folder");
    fs::write(machine.path("claims/damaged"), "torn").expect("a file");
    let (runtime, agent) = start(&machine);
    runtime.block_on(run(&machine, &agent, "a", claiming("x")));
    assert_eq!(machine.storage.in_use(), ["y", "x"]);
    runtime.shutdown_background();
}

#[test]
fn pod_waits_for_a_missing_pvc_and_for_a_read_write_once_pod_volume_in_use() {
    let (machine, _) = node(json!({"accessModes": ["ReadWriteOncePod"]}));
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        agent.take(Change::Pod(machine.create("a", claiming("late")))).await;
        machine
            .wait("the reason", |it| waiting_message_contains(it, "a", "claim \"late\" not found"))
            .await;
        machine
            .storage
            .bind("late", machine.storage.get(resources::PERSISTENT_VOLUMES, "x")["spec"].take());
        machine.wait_running("a", "c", 0).await;
        agent.take(Change::Pod(machine.create("b", claiming("late")))).await;
        machine
            .wait("the reason", |it| waiting_message_contains(it, "b", "ReadWriteOncePod"))
            .await;
        delete(&machine, &agent, "a").await;
        machine.wait_running("b", "c", 0).await;
    });
    runtime.shutdown_background();
}

#[test]
fn hung_driver_does_not_block_other_pods_deletion_or_shutdown() {
    let (machine, disks) = node(json!({}));
    disks.hang(&["stage x"]);
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        for uid in ["a", "b"] {
            agent.take(Change::Pod(machine.create(uid, claiming("x")))).await;
        }
        machine.wait("the call", |_| disks.calls() == ["stage x"]).await;
        run(&machine, &agent, "other", claiming("y")).await;
        for uid in ["other", "a"] {
            delete(&machine, &agent, uid).await;
        }
        let stopped = tokio::time::timeout(Duration::from_secs(5), agent.shutdown(Duration::ZERO));
        assert_eq!(stopped.await, Ok(0));
        machine.wait("the other's end", |_| machine.storage.in_use() == ["x"]).await;
    });
    // This waits for all threads of the runtime.
    drop(runtime);
    disks.hang(&[]);
}

#[test]
fn mounts_are_reused_after_restart_and_redone_after_reboot() {
    let (machine, disks) = node(json!({}));
    let (first, agent) = start(&machine);
    first.block_on(run(&machine, &agent, "a", claiming("x")));
    first.shutdown_background();

    machine.storage.set_down(true);
    let (second, _agent) = start(&machine);
    machine.shims.kill(&machine.shim_dir("a"));
    second.block_on(machine.wait_running("a", "c", 1));
    assert_eq!(disks.calls(), ["stage x", "publish x"]);
    second.shutdown_background();

    machine.storage.set_down(false);
    machine.shims.kill(&machine.shim_dir("a"));
    for folder in ["run", "open-claims"] {
        fs::remove_dir_all(machine.path(folder)).expect("the boot's end");
    }
    let (third, _agent) = start(&machine);
    third.block_on(machine.wait_running("a", "c", 2));
    assert_eq!(disks.calls(), ["stage x", "publish x", "stage x", "publish x"]);
    third.shutdown_background();
}

#[test]
fn interrupted_driver_call_is_undone_from_the_record() {
    for (call, undone) in [
        ("stage x", &["unstage x"][..]),
        ("publish x", &["unpublish x", "unstage x"]),
        ("unpublish x", &["unpublish x", "unstage x"]),
        ("unstage x", &["unstage x"]),
    ] {
        let (machine, disks) = node(json!({}));
        disks.hang(&[call]);
        let (first, agent) = start(&machine);
        first.block_on(async {
            agent.take(Change::Pod(machine.create("a", claiming("x")))).await;
            if call.starts_with("un") {
                machine.wait_running("a", "c", 0).await;
                agent.take(Change::Pod(machine.delete("a"))).await;
            }
            machine.wait(call, |_| disks.calls().iter().any(|it| it == call)).await;
        });
        first.shutdown_timeout(Duration::from_secs(30));
        disks.hang(&[]);
        let before = disks.calls().len();
        machine.known(|known| known.pods.clear());
        let (second, _agent) = start(&machine);
        second.block_on(machine.wait("the end", |_| is_empty(&machine.path("claims"))));
        assert_eq!(disks.calls()[before..], *undone, "{call}");
        assert!(machine.storage.in_use().is_empty(), "{call}");
        second.shutdown_background();
    }
}

#[test]
fn block_volume_appears_as_device_and_expands_online() {
    let (machine, disks) = node(json!({"volumeMode": "Block"}));
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        agent.take(Change::Pod(machine.create("wrong", claiming("y")))).await;
        machine
            .wait("the refusal", |it| waiting_message_contains(it, "wrong", "has volumeMode Block"))
            .await;
        let mut spec = claiming("x");
        let devices = json!([{"name": "v", "devicePath": "/dev/data"}]);
        spec["containers"] = json!([{"name": "c", "image": "redis:1", "volumeDevices": devices}]);
        run(&machine, &agent, "a", spec).await;
        let device = machine.shims.config(&machine.shim_dir("a"), "c.0").devices.remove(0);
        assert!(device.source.ends_with("volumeDevices/publish/x/a"), "{device:?}");
        assert_eq!(device.destination, "/dev/data");
        let grow = |volume: &mut Value| volume["spec"]["capacity"]["storage"] = json!("3Gi");
        machine.storage.change(resources::PERSISTENT_VOLUMES, "x", grow);
        let claim = || machine.storage.get(resources::PERSISTENT_VOLUME_CLAIMS, "x");
        machine.wait("the size", |_| claim()["status"]["capacity"]["storage"] == "3Gi").await;
    });
    assert_eq!(disks.calls().last().map(String::as_str), Some("grow to 3 x"));
    runtime.shutdown_background();
}

#[test]
fn pod_starts_only_after_a_pending_expansion_even_across_a_restart() {
    let (machine, disks) = node(json!({}));
    machine.storage.change(resources::PERSISTENT_VOLUMES, "x", |volume| {
        volume["spec"]["capacity"]["storage"] = json!("3Gi");
    });
    disks.hang(&["grow to 3 x"]);
    let count_expansions = || disks.calls().iter().filter(|call| *call == "grow to 3 x").count();
    let (first, agent) = start(&machine);
    first.block_on(async {
        agent.take(Change::Pod(machine.create("a", claiming("x")))).await;
        machine.wait("the call", |_| count_expansions() == 1).await;
    });
    first.shutdown_timeout(Duration::from_secs(30));
    let (second, _agent) = start(&machine);
    second.block_on(async {
        machine.wait("the second call", |_| count_expansions() == 2).await;
        let is_started = machine.known(|known| known.container("a", "c")?.started);
        assert_ne!(is_started, Some(true));
        assert_eq!(disks.calls().iter().filter(|call| *call == "publish x").count(), 2);
        disks.hang(&[]);
        machine.wait_running("a", "c", 0).await;
    });
    let claim = machine.storage.get(resources::PERSISTENT_VOLUME_CLAIMS, "x");
    assert_eq!(claim["status"]["capacity"]["storage"], "3Gi");
    second.shutdown_background();
}

#[test]
fn host_path_pv_is_mounted_measured_and_keeps_its_files() {
    in_mount_namespace(|| {
        let machine = Machine::new();
        let source = json!({"path": machine.path("disk"), "type": "DirectoryOrCreate"});
        machine.storage.bind("x", json!({"hostPath": source}));
        let (runtime, agent) = start(&machine);
        runtime.block_on(run(&machine, &agent, "a", claiming("x")));
        let mount = machine.shims.config(&machine.shim_dir("a"), "c.0").mounts.remove(0);
        fs::write(Path::new(&mount.source).join("kept"), "x").expect("a file");
        runtime.block_on(async {
            let is_measured = |_: &FakeState| {
                agent.pod_inventory().volumes.iter().any(|it| it.usage.bytes.total > 0)
            };
            machine.wait("its usage", is_measured).await;
            delete(&machine, &agent, "a").await;
        });
        assert!(machine.path("disk/kept").exists());
        assert_eq!(mounts_below(&machine.path("")), 0);
        runtime.shutdown_background();
    });
}

#[test]
fn fencing_a_volume_permanently_terminates_only_the_pods_that_use_it() {
    let (machine, disks) = node(json!({}));
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        run(&machine, &agent, "a", claiming("x")).await;
        run(&machine, &agent, "b", claiming("y")).await;
        agent.fence(DRIVER, "x", "another node has taken it").expect("fenced");
        machine.wait("the end of a", |known| known.phase("a") == "Failed").await;
        machine.wait("that x is given back", |_| machine.storage.in_use() == ["y"]).await;
        let reason = machine.known(|known| known.status("a")?.reason.clone());
        assert_eq!(reason.as_deref(), Some("VolumeFenced"));
        assert!(machine.known(|known| known.phase("b") == "Running"));
    });
    assert_eq!(disks.calls()[4..], ["unpublish x", "unstage x"]);
}

#[test]
fn fencing_fails_only_for_the_volume_whose_record_is_unreadable() {
    let (machine, _) = node(json!({}));
    let (first, agent) = start(&machine);
    first.block_on(run(&machine, &agent, "a", claiming("x")));
    let mut records = fs::read_dir(machine.path("claims")).expect("a folder");
    let record_of_x = records.next().expect("a record").expect("its entry").path();
    first.block_on(run(&machine, &agent, "b", claiming("y")));
    first.shutdown_background();
    fs::write(record_of_x, "torn").expect("damage");

    let second = Runtime::new().expect("a runtime");
    second.block_on(async {
        let agent = machine.start_partitioned_agent().await;
        let why = "another node has taken it";
        let error = agent.fence(DRIVER, "x", why).expect_err("the pods of x are unknown");
        assert!(error.message.starts_with("cannot read the record of volume x: "), "{error}");
        agent.fence(DRIVER, "y", why).expect("fenced");
        agent.fence(DRIVER, "z", why).expect("no pod uses it");
    });
    second.shutdown_background();
}

#[test]
fn unpublishing_keeps_files_in_the_target_directory() {
    let (machine, disks) = node(json!({}));
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        run(&machine, &agent, "a", claiming("x")).await;
        let file = machine.path("kubelet/pods/a/volumes/kubernetes.io~csi/x/mount/data");
        fs::write(&file, "only copy").expect("a file");
        agent.take(Change::Pod(machine.delete("a"))).await;
        let attempts = || disks.calls().iter().filter(|it| *it == "unpublish x").count();
        machine.wait("a retry", |_| attempts() > 1).await;
        assert_eq!(fs::read_to_string(&file).expect("kept"), "only copy");
        let reported = |it: &String| it.contains("written to the node and not to the volume");
        machine.wait("an Event", |known| known.events.iter().any(reported)).await;
        fs::remove_file(&file).expect("removed");
        machine.wait("the deletion", |known| known.deleted.contains("a")).await;
    });
    runtime.shutdown_background();
}

#[test]
fn volume_under_a_restore_hold_is_not_staged() {
    let (machine, disks) = node(json!({}));
    let volumes = resources::PERSISTENT_VOLUMES;
    machine.storage.change(volumes.clone(), "x", |it| restore_hold::hold(&volumes, it));
    let (runtime, agent) = start(&machine);
    runtime.block_on(async {
        agent.take(Change::Pod(machine.create("a", claiming("x")))).await;
        machine
            .wait("the reason", |it| waiting_message_contains(it, "a", "podium backup take-over"))
            .await;
        assert_eq!(disks.calls(), [""; 0]);
        machine.storage.change(volumes.clone(), "x", |it| restore_hold::release(&volumes, it));
        machine.wait_running("a", "c", 0).await;
    });
    runtime.shutdown_background();
}
