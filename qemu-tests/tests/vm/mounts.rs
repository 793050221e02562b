//! Tests of container mounts and process limits, including that pod cleanup never erases a disk mounted in the pod's directory.

use std::fs::File;
use std::process::Command;

use anyhow::ensure;
use podium_init::config::document::{Machine, State};
use podium_local_cluster::{ClusterOptions, debian};
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, Scenario, blank};
use serde_json::Value;

/// `victim` has a volume directory. `root` sees the machine's processes and disks, and its mounts in `/var` propagate to the machine.
const PODS: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: tenant}
---
apiVersion: v1
kind: Pod
metadata: {name: victim, namespace: tenant}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sleep, '1000000']
    volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, emptyDir: {}}]
---
apiVersion: v1
kind: Pod
metadata: {name: root}
spec:
  hostPID: true
  terminationGracePeriodSeconds: 1
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sleep, '1000000']
    securityContext: {privileged: true}
    volumeMounts: [{name: var, mountPath: /node/var, mountPropagation: Bidirectional}]
  volumes: [{name: var, hostPath: {path: /var}}]
";

/// An unprivileged pod with nested volumes, a recursively read-only one, and a sysctl of its network interface.
const NESTED: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: nested}
data: {key: old}
---
apiVersion: v1
kind: Pod
metadata: {name: nested}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: 1000, sysctls: [{name: net/ipv4/conf/eth0/log_martians, value: '1'}]}
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sleep, '1000000']
    volumeMounts:
    - {name: outer, mountPath: /app}
    - {name: inner, mountPath: /app/inner}
    - {name: inner, mountPath: /app/conf/inner}
    - {name: sys, mountPath: /host, readOnly: true, recursiveReadOnly: Enabled}
  volumes:
  - {name: outer, configMap: {name: nested, items: [{key: key, path: conf/key}]}}
  - {name: inner, configMap: {name: nested}}
  - {name: sys, hostPath: {path: /sys}}
";

fn container_has_its_mounts_limits_and_sysctls(rig: &mut Rig) -> anyhow::Result<()> {
    let shell =
        |rig: &Rig, script: &str| rig.kubectl.run(&["exec", "nested", "--", "sh", "-ec", script]);
    rig.apply(NESTED)?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/nested", POD_LIMIT])?;
    let script = "ulimit -Hn; ulimit -u; cat /proc/sys/net/ipv4/conf/eth0/log_martians
                  grep -c '/host/fs/cgroup cgroup2 ro' /proc/mounts";
    let found = shell(rig, script)?;
    ensure!(found == "1048576\nunlimited\n1\n1\n", "{found}");
    let features = "-o=jsonpath={..supplementalGroupsPolicy} {..recursiveReadOnlyMounts}";
    ensure!(rig.kubectl.run(&["get", "nodes", features])? == "true true");
    rig.kubectl.run(&["patch", "configmap", "nested", "-p", r#"{"data":{"key":"new"}}"#])?;
    rig.until("the update in all three mounts", |rig| {
        Ok((shell(rig, "cd /app; cat conf/key inner/key conf/inner/key")? == "newnewnew")
            .then_some(()))
    })?;
    rig.kubectl.run(&["delete", "pod", "nested", "--wait=false"]).map(drop)
}

fn root(rig: &Rig, script: &str) -> anyhow::Result<String> {
    rig.kubectl.run(&["exec", "root", "--", "sh", "-c", script])
}

/// The volume directories of `victim`, as `root` sees them.
const FOLDERS: &str = "/node/var/lib/podium/pods/*/volumes/data";

fn a_disk_is_mounted_in_a_pods_folder(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(PODS)?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/root", POD_LIMIT])?;
    rig.kubectl.run(&["wait", "-n", "tenant", "--for=condition=Ready", "pod/victim", POD_LIMIT])?;
    let mount = format!(
        "cd {FOLDERS} && mkdir disk && mount -t ext4 /dev/vdb disk && echo kept >disk/file && sync && cat disk/file"
    );
    ensure!(root(rig, &mount)? == "kept\n");
    Ok(())
}

/// Counts the agent's log lines about leaving the directory in place.
fn refusals(rig: &mut Rig) -> anyhow::Result<u64> {
    let events = rig.list("/api/v1/namespaces/tenant/events")?;
    let told = events.iter().filter(|it| {
        it["reason"] == "FailedKillPod"
            && it["message"].as_str().is_some_and(|it| it.contains("something is mounted there"))
    });
    Ok(told.map(|it| it["count"].as_u64().unwrap_or(1)).sum())
}

fn is_kept(rig: &Rig) -> anyhow::Result<()> {
    ensure!(root(rig, &format!("cat {FOLDERS}/disk/file"))? == "kept\n");
    Ok(())
}

fn it_outlives_the_pod(rig: &mut Rig) -> anyhow::Result<()> {
    rig.kubectl.run(&["delete", "pod", "victim", "-n", "tenant", "--wait=false"])?;
    rig.until("a refusal", |rig| Ok((refusals(rig)? > 0).then_some(())))?;
    is_kept(rig)
}

fn it_outlives_the_node_program(rig: &mut Rig) -> anyhow::Result<()> {
    let before = refusals(rig)?;
    // The exec fails, because it kills the process that serves it.
    let _ = root(rig, "kill -9 $(grep -lsx node /proc/[0-9]*/comm | cut -d/ -f3 | grep .)");
    rig.until("another refusal", |rig| Ok((refusals(rig)? > before).then_some(())))?;
    is_kept(rig)
}

fn it_outlives_the_namespace(rig: &mut Rig) -> anyhow::Result<()> {
    rig.kubectl.run(&["delete", "namespace", "tenant", "--wait=false"])?;
    rig.until("the namespace to wait for the pod", |rig| {
        let namespace = rig.cluster.api()?.get("/api/v1/namespaces/tenant")?.json()?;
        let conditions = namespace["status"]["conditions"].as_array();
        let remains = |it: &Value| {
            it["type"] == "NamespaceContentRemaining"
                && it["status"] == "True"
                && it["message"].as_str().is_some_and(|it| it.contains("pods"))
        };
        Ok(conditions.is_some_and(|it| it.iter().any(remains)).then_some(()))
    })?;
    ensure!(rig.list("/api/v1/namespaces/tenant/pods")?.len() == 1, "the pod is gone");
    is_kept(rig)
}

fn it_outlives_a_power_cut_amid_the_removal(rig: &mut Rig) -> anyhow::Result<()> {
    rig.cluster.machine(0).cut_power()?;
    rig.cluster.power_on()?;
    rig.wait_ready()?;
    // The pod's directory has no mounts left, so it can be removed.
    rig.until("the end of the namespace", |rig| {
        Ok((rig.cluster.api()?.get("/api/v1/namespaces/tenant")?.status == 404).then_some(()))
    })?;
    rig.until("what the disk holds", |rig| {
        let read = "mkdir -p /disk && mount -t ext4 /dev/vdb /disk && cat /disk/file; umount /disk";
        Ok((root(rig, read)? == "kept\n").then_some(()))
    })
}

#[test]
fn pod_cleanup_preserves_disk_mounted_in_pod_directory() -> anyhow::Result<()> {
    let scenarios: [Scenario; 6] = [
        (
            "a container has its mounts, limits and sysctls",
            container_has_its_mounts_limits_and_sysctls,
        ),
        ("a disk is mounted in a pod's folder", a_disk_is_mounted_in_a_pods_folder),
        ("it outlives the pod", it_outlives_the_pod),
        ("it outlives the node program", it_outlives_the_node_program),
        ("it outlives the namespace", it_outlives_the_namespace),
        ("it outlives a power cut amid the removal", it_outlives_a_power_cut_amid_the_removal),
    ];
    let folder = tempfile::tempdir()?;
    let disk = folder.path().join("disk.raw");
    File::create(&disk)?.set_len(64 << 20)?;
    let mut command = Command::new("mke2fs");
    command
        .args(["-q", "-F", "-t", "ext4"])
        .arg(&disk)
        .env("PATH", "/usr/sbin:/sbin:/usr/bin:/bin");
    debian::run(command)?;
    let options = ClusterOptions {
        extra_disks: vec![disk],
        // With several disks, the config must name the one for STATE.
        edit_config: |config| {
            let state = State { disk: Some("/dev/vda".to_owned()), encryption: None };
            config.machine = Some(Machine { state: Some(state), ..Machine::default() });
        },
        ..blank("vm-mounts")?
    };
    Rig::boot(&options)?.run(&scenarios)
}
