//! Tests of pod cleanup with mounts in pod directories, each in a private mount namespace. Requires root.

use std::fs;
use std::path::{Path, PathBuf};

use podium_agent::Change;
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_change, unmount,
};
use serde_json::{Value, json};

use super::fixture::Machine;
use super::pods::killable;

/// Runs `work` on a thread with a private mount namespace, which its child threads inherit.
pub(crate) fn in_mount_namespace(work: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        let inside = scope.spawn(|| {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).expect("root is needed");
            let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
            mount_change("/", private).expect("private mounts");
            work();
        });
        inside.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });
}

/// Creates a host directory with one file, outside any pod.
fn disk(machine: &Machine) -> PathBuf {
    let disk = machine.path("disk");
    fs::create_dir(&disk).expect("a folder");
    fs::write(disk.join("kept"), "x").expect("a file");
    disk
}

/// Creates two mounts under a pod directory that the agent does not own: the disk, and a tmpfs with one file.
fn mount_in(volume: &Path, disk: &Path) -> [PathBuf; 2] {
    let points = ["disk", "tmpfs"].map(|name| volume.join(name));
    let [bound, tmpfs] = &points;
    for point in &points {
        fs::create_dir(point).expect("a folder");
    }
    mount_bind(disk, bound).expect("a bind mount");
    mount("test", tmpfs, "tmpfs", MountFlags::empty(), None).expect("a tmpfs");
    fs::write(tmpfs.join("kept"), "x").expect("a file");
    points
}

pub(crate) fn mounts_below(folder: &Path) -> usize {
    let table = fs::read_to_string("/proc/thread-self/mountinfo").expect("the table");
    let below =
        |line: &&str| line.split(' ').nth(4).is_some_and(|at| Path::new(at).starts_with(folder));
    table.lines().filter(below).count()
}

#[test]
fn foreign_mounts_survive_pod_removal_and_agent_restart() {
    in_mount_namespace(|| {
        let machine = Machine::new();
        let disk = disk(&machine);
        let (first, agent) = killable(&machine, Some("u"));
        let points = mount_in(&machine.path("state/u/volumes/data"), &disk);
        let kept = || points.iter().all(|point| point.join("kept").exists());
        let refusals = |known: &super::fixture::FakeState| {
            let names = |event: &&String| {
                event.starts_with("FailedKillPod") && event.contains("something is mounted there")
            };
            known.events.iter().filter(names).count()
        };
        first.block_on(async {
            agent.take(Change::Pod(machine.delete("u"))).await;
            machine.wait("the refusal", |known| refusals(known) > 0).await;
        });
        assert!(kept());
        first.shutdown_background();

        let before = machine.known(|known| refusals(known));
        let (second, _agent) = killable(&machine, None);
        second.block_on(machine.wait("another refusal", |known| refusals(known) > before));
        assert!(kept() && !machine.known(|known| known.deleted.contains("u")));

        for point in &points {
            unmount(point, UnmountFlags::empty()).expect("unmounted");
        }
        second.block_on(machine.wait("the deletion", |known| known.deleted.contains("u")));
        assert!(disk.join("kept").exists() && !machine.path("state/u/volumes").exists());
        second.shutdown_background();
    });
}

#[test]
fn deleted_pod_is_cleaned_up_once_foreign_mounts_are_gone() {
    in_mount_namespace(|| {
        let machine = Machine::new();
        let disk = disk(&machine);
        killable(&machine, Some("u")).0.shutdown_background();
        let volume = machine.path("state/u/volumes/data");
        let points = mount_in(&volume, &disk);
        let own = volume.join("own");
        fs::write(&own, "x").expect("a file");
        machine.known(|known| known.pods.clear());
        let (second, _agent) = killable(&machine, None);
        second.block_on(machine.wait("the removal of what is the pod's", |_| !own.exists()));
        for point in &points {
            assert!(point.join("kept").exists());
            unmount(point, UnmountFlags::empty()).expect("unmounted");
        }
        let gone = || !machine.path("state/u").exists() && !machine.shim_dir("u").exists();
        second.block_on(machine.wait("the end", |_| gone()));
        assert!(disk.join("kept").exists());
        second.shutdown_background();
    });
}

#[test]
fn recorded_mounts_are_torn_down_after_agent_restart() {
    in_mount_namespace(|| {
        let machine = Machine::new();
        let spec = json!({
            "containers": [{"name": "redis", "image": "redis:1", "volumeMounts": [{"name": "v", "mountPath": "/v"}]}],
            "volumes": [{"name": "v", "emptyDir": {"medium": "Memory"}}]
        });
        run_pod(&machine, spec);
        assert_eq!(mounts_below(&machine.shim_dir("u")), 1);
        machine.known(|known| known.pods.clear());
        let (second, _agent) = killable(&machine, None);
        let gone = || !machine.path("state/u").exists() && !machine.shim_dir("u").exists();
        second.block_on(machine.wait("the end", |_| gone()));
        assert_eq!(mounts_below(&machine.path("")), 0);
        second.shutdown_background();
    });
}

#[test]
fn host_directory_mounted_by_killed_shim_survives_pod_removal() {
    in_mount_namespace(|| {
        let machine = Machine::new();
        let disk = disk(&machine);
        let mount = json!({"name": "v", "mountPath": "/v", "mountPropagation": "Bidirectional"});
        let spec = json!({
            "containers": [{"name": "redis", "image": "redis:1", "volumeMounts": [mount]}],
            "volumes": [{"name": "v", "hostPath": {"path": &disk}}]
        });
        run_pod(&machine, spec);
        // A shim in the node's mount namespace binds volumes here before it makes a container.
        let staged = machine.shim_dir("u").join("containers/redis.0/mounts/0");
        fs::create_dir_all(&staged).expect("a folder");
        mount_bind(&disk, &staged).expect("a bind mount");
        machine.shims.kill(&machine.shim_dir("u"));
        let (second, agent) = killable(&machine, None);
        second.block_on(async {
            agent.take(Change::Pod(machine.delete("u"))).await;
            machine.wait("the deletion", |known| known.deleted.contains("u")).await;
        });
        assert!(disk.join("kept").exists() && !machine.shim_dir("u").exists());
        assert_eq!(mounts_below(&machine.path("")), 0);
        second.shutdown_background();
    });
}

/// Starts pod `u`, waits for its container to run, and kills the agent.
fn run_pod(machine: &Machine, spec: Value) {
    let (runtime, agent) = killable(machine, None);
    runtime.block_on(async {
        agent.take(Change::Pod(machine.create("u", spec))).await;
        machine.wait_running("u", "redis", 0).await;
    });
    runtime.shutdown_background();
}
