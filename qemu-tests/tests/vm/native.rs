//! The native provider itself: isolation from the host, faults, and cleanup.
//!
//! The isolation checks only read mount flags and capabilities. An attempted write would change the host if the check failed.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::fault::Fault;
use podium_local_cluster::layout::Layout;
use podium_local_cluster::links::{self, LinkEnd, LinkFault};
use podium_local_cluster::{ClusterOptions, Provider};
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, WAIT_TIMEOUT, blank, image, podium, refused};
use podium_qemu_tests::tools::Tool;
use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::CapabilitySet;
use serde_json::Value;

const PODS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: server}
spec:
  nodeName: n1
  hostUsers: false
  containers:
  - name: httpd
    image: busybox
    command: [sh, -c, 'head -c 30000000 /dev/zero > /tmp/large; exec httpd -f -h /tmp']
    readinessProbe: {tcpSocket: {port: 80}, periodSeconds: 1}
    resources: {limits: {cpu: 500m, memory: 128Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  nodeName: n2
  terminationGracePeriodSeconds: 1
  securityContext: {sysctls: [{name: kernel.shm_rmid_forced, value: '1'}]}
  containers:
  - {name: shell, image: busybox, command: [sleep, '1000000'], securityContext: {privileged: true}}
";

const VOLUMES: &str = "
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: data}
spec:
  selector: {matchLabels: {app: data}}
  template:
    metadata: {labels: {app: data}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: shell
        image: busybox
        command: [sleep, '1000000']
        volumeMounts: [{name: files, mountPath: /data}]
        volumeDevices: [{name: block, devicePath: /dev/data}]
  volumeClaimTemplates:
  - metadata: {name: files}
    spec: {storageClassName: local, accessModes: [ReadWriteOnce], resources: {requests: {storage: 300Mi}}}
  - metadata: {name: block}
    spec: {storageClassName: local, volumeMode: Block, accessModes: [ReadWriteOnce], resources: {requests: {storage: 16Mi}}}
";

#[test]
fn machines_are_isolated_and_support_faults() -> anyhow::Result<()> {
    let options = ClusterOptions {
        provider: Provider::Native,
        timings_factor: Some(3),
        ..blank("native-provider")?
    };
    let mut rig = Rig::boot(&options.with_workers(1))?;
    rig.apply(PODS)?;
    rig.wait_for_pods("default", &["--all"])?;
    rig.run(&[
        ("machine cannot write host-wide state", machine_is_confined),
        ("privileged pod cannot write host-wide state", privileged_pod_is_confined),
        ("pod traffic bypasses the switch unless a link has a fault", traffic_uses_the_bridge),
        ("paused machine becomes NotReady and recovers", pause_and_resume),
        ("reboot starts a new boot with its own log", reboot),
    ])
}

fn machine_is_confined(rig: &mut Rig) -> anyhow::Result<()> {
    let init = rig.cluster.machine(0).process_id().context("n1 is off")?;
    for kind in ["mnt", "pid", "net", "uts", "ipc", "cgroup"] {
        let of = |pid| fs::read_link(format!("/proc/{pid}/ns/{kind}"));
        ensure!(of(init)? != of(std::process::id())?, "the {kind} namespace is shared");
    }
    let root = PathBuf::from(format!("/proc/{init}/root"));
    for path in ["init", "sys/block", "sys/fs", "proc/sys/kernel", "proc/sys/vm"] {
        ensure!(
            statvfs(root.join(path))?.f_flag.contains(StatVfsMountFlags::RDONLY),
            "/{path} is writable"
        );
    }
    for path in
        ["usr/bin", "dev/kmsg", "dev/console", "dev/mapper", "sys/fs/pstore", "sys/module/loop"]
    {
        ensure!(!root.join(path).exists(), "/{path} exists");
    }
    let held = CapabilitySet::from_bits_retain(u64::from_str_radix(&status(init, "CapBnd:")?, 16)?);
    ensure!(
        !held.intersects(
            CapabilitySet::SYS_TIME | CapabilitySet::SYS_MODULE | CapabilitySet::SYS_BOOT
        ),
        "{held:?}"
    );
    let skewed = rig.cluster.inject(&Fault::Skew(0, 0)).map(|()| String::new());
    refused(skewed, "does not support clock faults").map(drop)
}

fn privileged_pod_is_confined(rig: &mut Rig) -> anyhow::Result<()> {
    let mounts = rig.exec(&["cat", "/proc/mounts"])?;
    for mount in [" /sys sysfs ro,", " /proc/sys/kernel proc ro,", " /proc/sys/vm proc ro,"] {
        ensure!(mounts.contains(mount), "no {mount:?} in\n{mounts}");
    }
    ensure!(
        mounts.contains(" /proc/sysrq-trigger proc ro,")
            == Path::new("/proc/sysrq-trigger").exists()
    );
    ensure!(rig.exec(&["cat", "/proc/sys/kernel/shm_rmid_forced"])? == "1\n");
    Ok(())
}

fn traffic_uses_the_bridge(rig: &mut Rig) -> anyhow::Result<()> {
    let server = rig.field("default", "pod/server", ".status.podIP")?;
    let switched_frames = |rig: &mut Rig| {
        let frames = || rig.cluster.switch().counters().delivered.load(Ordering::Relaxed);
        let before = frames();
        let size =
            rig.strict_shell("default", "client", &format!("wget -qO- {server}/large | wc -c"))?;
        ensure!(size == "30000000", "downloaded {size} bytes");
        Ok(frames() - before)
    };
    ensure!(switched_frames(rig)? < 2_000);
    let path =
        links::Path { from: LinkEnd::Machine(0), to: Some(LinkEnd::Machine(1)), one_way: true };
    rig.cluster.change_links(&LinkFault::Loss(path, 1))?;
    ensure!(switched_frames(rig)? > 20_000);
    rig.cluster.change_links(&LinkFault::Heal(None))?;
    ensure!(switched_frames(rig)? < 2_000);
    Ok(())
}

fn pause_and_resume(rig: &mut Rig) -> anyhow::Result<()> {
    rig.cluster.inject(&Fault::Pause(1))?;
    rig.wait_for_ready(&[0])?;
    rig.cluster.inject(&Fault::Resume(1))?;
    rig.wait_for_ready(&[0, 1])
}

fn reboot(rig: &mut Rig) -> anyhow::Result<()> {
    let boot_id = |rig: &Rig| rig.field("default", "node/n2", ".status.nodeInfo.bootID");
    let system_uuid = |rig: &Rig| rig.field("default", "node/n2", ".status.nodeInfo.systemUUID");
    let (before, uuid) = (boot_id(rig)?, system_uuid(rig)?);
    // To init, SIGINT is Ctrl-Alt-Del.
    signal(rig.cluster.machine(1).process_id().context("n2 is off")?, Signal::INT)?;
    rig.until("a new boot ID", |rig| Ok((boot_id(rig)? != before).then_some(())))?;
    ensure!(!uuid.is_empty() && system_uuid(rig)? == uuid, "systemUUID was {uuid:?}");
    let log = rig.until("the last boot's log", |rig| {
        rig.podium(&["logs", "n2", "--boot", "-1"]).map(Some)
    })?;
    ensure!(
        log.contains("init: rebooting: Ctrl-Alt-Del") && !log.contains("Linux version"),
        "{log}"
    );
    Ok(())
}

/// A cluster of `podium up`, which is deleted on drop.
struct CliCluster(Layout);

impl CliCluster {
    fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        podium(&[arguments, &["--name", self.0.name(), "--dir", ".podium"]].concat())
    }

    fn up(&self, options: &[&str]) -> anyhow::Result<String> {
        let image = format!("--image={}", image()?.display());
        self.run(&[&["up", "--offline", "--nodes=1", &image], options].concat())
    }

    fn init(&self) -> anyhow::Result<u32> {
        let status: Value = serde_json::from_str(&self.run(&["status", "-o", "json"])?)?;
        Ok(serde_json::from_value(status["rig"]["machines"][0]["process"].clone())?)
    }

    /// Runs `podium down` after `crash`, and checks that the cluster's resources on the host are gone.
    fn down_after(&self, crash: impl FnOnce(u32) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let init = self.init()?;
        let cgroups = fs::read_to_string(format!("/proc/{init}/cgroup"))?;
        let cgroup =
            cgroups.split('/').find(|it| it.starts_with("podium-native-")).context("no cgroup")?;
        let mounts =
            ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map(|it| Path::new(it).join(cgroup));
        let cgroup = mounts.into_iter().find(|it| it.exists()).context("cgroup not found")?;
        let socket = fs::read_link(self.0.cluster().join("control"))?;
        let disk = File::open(self.0.machine(0).join("disk.raw"))?;
        ensure!(disk.try_lock().is_err(), "the loop device does not lock the disk");
        crash(init)?;
        self.run(&["down"])?;
        // Every process is in the cgroup, and every mount and volume keeps the disk's loop device attached.
        ensure!(!cgroup.exists(), "{} is left", cgroup.display());
        disk.try_lock().context("the disk is still attached")?;
        ensure!(!socket.with_file_name("").exists(), "{} is left", socket.display());
        Ok(())
    }
}

impl Drop for CliCluster {
    fn drop(&mut self) {
        let _ = self.run(&["down", "--force", "--delete"]);
    }
}

#[test]
fn down_leaves_nothing_even_after_a_crash() -> anyhow::Result<()> {
    let cluster = CliCluster(blank("native-down")?.layout);
    let kubectl = Tool::kubectl(&cluster.0.cache(), 37, &cluster.0.kubeconfig())?;
    let shell = |script| kubectl.run(&["exec", "data-0", "--", "sh", "-ec", script]);
    cluster.up(&["--provider=native", "--disk=4G"])?;
    kubectl.feed(&["apply", "-f", "-"], VOLUMES)?;
    kubectl.run(&["rollout", "status", "statefulset/data", POD_LIMIT])?;
    shell("echo file > /data/file; echo block > /dev/data")?;
    cluster.down_after(|init| {
        // As during a volume snapshot.
        for volume in fs::read_dir(format!("/proc/{init}/root/var/lib/podium/volumes/open"))? {
            let volume = File::open(volume?.path().join("file"))?;
            podium_init::ext4::freeze(&volume)?;
        }
        cluster.run(&["fault", "pause", "n1"])?;
        signal(status(init, "PPid:")?.parse()?, Signal::KILL)?;
        retry(|| refused(cluster.run(&["fault", "list"]), "podium up")).map(drop)
    })?;

    refused(cluster.up(&["--provider=qemu"]), "belong to native machines")?;
    refused(cluster.up(&["--uefi"]), "does not support UEFI")?;
    cluster.up(&["--disk=8G"])?;
    ensure!(retry(|| shell("cat /data/file; head -c 6 /dev/data"))? == "file\nblock\n");
    let state = statvfs(format!("/proc/{}/root/var", cluster.init()?))?;
    ensure!(state.f_blocks * state.f_frsize > 7 << 30, "STATE has not grown");
    cluster.down_after(|_| Ok(()))
}

fn status(pid: u32, field: &str) -> anyhow::Result<String> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let value = status.lines().find_map(|line| line.strip_prefix(field));
    Ok(value.with_context(|| format!("no {field} in {status}"))?.trim().to_owned())
}

fn signal(pid: u32, signal: Signal) -> anyhow::Result<()> {
    let pid = Pid::from_raw(pid.cast_signed())
        .filter(|it| !it.is_init())
        .context("invalid process ID")?;
    Ok(kill_process(pid, signal)?)
}

fn retry<T>(mut attempt: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let started = Instant::now();
    loop {
        match attempt() {
            Err(_) if started.elapsed() < WAIT_TIMEOUT => {
                std::thread::sleep(Duration::from_millis(200));
            }
            result => return result,
        }
    }
}
