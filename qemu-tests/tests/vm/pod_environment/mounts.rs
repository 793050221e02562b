//! The volumes, mounts and limits of a pod, and the open ports and writable paths of its node.

use anyhow::ensure;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, Scenario, project, snapshot_options};

use super::{host, pods_come_to_run, shell};

const MOUNTS: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {color: blue, 'file.conf': 'a = 1'}
---
apiVersion: v1
kind: Secret
metadata: {name: password}
stringData: {password: hush}
---
apiVersion: v1
kind: Pod
metadata: {name: mounts, labels: {app: mounts}, annotations: {note: seen}}
spec:
  terminationGracePeriodSeconds: 1
  initContainers:
  - name: before
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sh, -c, 'echo from before >/disk/word; echo from before >/memory/word']
    volumeMounts: [{name: disk, mountPath: /disk}, {name: memory, mountPath: /memory}]
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sleep, '1000000']
    securityContext: {readOnlyRootFilesystem: true}
    resources: {limits: {memory: 64Mi}}
    volumeMounts:
    - {name: disk, mountPath: /disk}
    - {name: disk, mountPath: /part, subPath: deep/part}
    - {name: memory, mountPath: /memory}
    - {name: settings, mountPath: /settings}
    - {name: settings, mountPath: /etc/one.conf, subPath: file.conf}
    - {name: password, mountPath: /password, readOnly: true}
    - {name: all, mountPath: /all}
    - {name: about, mountPath: /about}
    - {name: host, mountPath: /host}
    - {name: release, mountPath: /release, readOnly: true}
  - name: beside
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sleep, '1000000']
    volumeMounts: [{name: disk, mountPath: /disk}]
  volumes:
  - {name: disk, emptyDir: {}}
  - {name: memory, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
  - {name: settings, configMap: {name: settings}}
  - {name: password, secret: {secretName: password, defaultMode: 0400}}
  - name: all
    projected:
      sources:
      - configMap: {name: settings, items: [{key: color, path: settings/color}]}
      - secret: {name: password}
      - downwardAPI: {items: [{path: name, fieldRef: {fieldPath: metadata.name}}]}
  - name: about
    downwardAPI:
      items:
      - {path: labels, fieldRef: {fieldPath: metadata.labels}}
      - {path: limit, resourceFieldRef: {containerName: shell, resource: limits.memory}}
  - {name: host, hostPath: {path: /var/tmp/shared, type: DirectoryOrCreate}}
  - {name: release, hostPath: {path: /etc/podium-release, type: File}}
";

/// Runs a script in the [`MOUNTS`] pod and checks its output.
fn see(rig: &Rig, script: &str, expected: &str) -> anyhow::Result<()> {
    let seen = shell(rig, "mounts", "shell", script)?;
    ensure!(seen == expected, "{script}: {seen:?}, not {expected:?}");
    Ok(())
}

/// Checks that a command in the [`MOUNTS`] pod fails with this message.
fn refused(rig: &Rig, command: &str, words: &str) -> anyhow::Result<()> {
    let seen = shell(rig, "mounts", "shell", &format!("({command}) 2>&1 && echo done || true"))?;
    ensure!(seen.contains(words) && !seen.ends_with("done\n"), "{command}: {seen:?}");
    Ok(())
}

fn every_volume_holds_what_it_should(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(MOUNTS)?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/mounts", POD_LIMIT])?;
    see(rig, "cat /disk/word /memory/word", "from before\nfrom before\n")?;
    see(rig, "cat /settings/color /settings/file.conf", "bluea = 1")?;
    see(rig, "cat /password/password; stat -L -c %a /password/password", "hush400\n")?;
    see(rig, "cat /all/settings/color /all/password /all/name", "bluehushmounts")?;
    see(rig, "cat /about/labels; echo; cat /about/limit", "app=\"mounts\"\n67108864")?;
    see(rig, "cat /etc/one.conf", "a = 1")?;
    see(rig, "head -n 1 /etc/hosts", "# Kubernetes-managed hosts file.\n")?;
    see(rig, "grep -c ^version= /release", "1\n")?;
    see(rig, "echo part >/part/file; cat /disk/deep/part/file", "part\n")?;
    see(rig, "echo kept >/host/file; cat /host/file", "kept\n")?;
    ensure!(host(rig, "cat /state/tmp/shared/file")? == "kept\n");
    ensure!(shell(rig, "mounts", "beside", "cat /disk/word")? == "from before\n");
    Ok(())
}

fn each_mount_is_of_its_kind(rig: &mut Rig) -> anyhow::Result<()> {
    let mounts = shell(rig, "mounts", "shell", "cat /proc/mounts")?;
    for (place, kind, option) in [
        ("/", "overlay", "ro"),
        ("/disk", "ext4", "rw"),
        ("/part", "ext4", "rw"),
        ("/memory", "tmpfs", "size=1024k"),
        ("/settings", "ext4", "ro"),
        ("/etc/one.conf", "ext4", "ro"),
        // Secrets are never written to disk.
        ("/password", "tmpfs", "ro"),
        ("/all", "tmpfs", "ro"),
        ("/about", "ext4", "ro"),
        ("/host", "ext4", "rw"),
        ("/release", "rootfs", "ro"),
        ("/proc", "proc", "rw"),
        ("/proc/sys", "proc", "ro"),
        ("/proc/sysrq-trigger", "proc", "ro"),
        ("/proc/acpi", "tmpfs", "ro"),
        ("/sys", "sysfs", "ro"),
        ("/sys/firmware", "tmpfs", "ro"),
        ("/sys/fs/cgroup", "cgroup2", "ro"),
        ("/dev", "tmpfs", "rw"),
        ("/dev/pts", "devpts", "rw"),
        ("/dev/shm", "tmpfs", "rw"),
        ("/dev/mqueue", "mqueue", "rw"),
        ("/dev/termination-log", "ext4", "rw"),
        ("/etc/hosts", "ext4", "rw"),
        ("/etc/resolv.conf", "ext4", "ro"),
        ("/etc/hostname", "ext4", "ro"),
    ] {
        let fits = |line: &str| {
            let words: Vec<&str> = line.split(' ').collect();
            words.get(1) == Some(&place)
                && words.get(2) == Some(&kind)
                && words.get(3).is_some_and(|all| all.split(',').any(|it| it == option))
        };
        ensure!(mounts.lines().any(fits), "{place} is no {option} {kind}:\n{mounts}");
    }
    Ok(())
}

fn what_must_not_be_written_or_read_cannot_be(rig: &mut Rig) -> anyhow::Result<()> {
    refused(rig, "touch /file", "Read-only file system")?;
    refused(rig, "touch /settings/file", "Read-only file system")?;
    refused(rig, "touch /password/file", "Read-only file system")?;
    refused(rig, "echo x >/release", "Read-only file system")?;
    refused(rig, "echo 1 >/proc/sys/vm/drop_caches", "Read-only file system")?;
    refused(rig, "echo b >/proc/sysrq-trigger", "Read-only file system")?;
    refused(rig, "mkdir /sys/fs/cgroup/mine", "Read-only file system")?;
    refused(rig, "dd if=/dev/zero of=/memory/large bs=64k count=32", "No space left on device")?;
    refused(rig, "mount -t tmpfs none /disk", "ermi")?;
    // As under containerd, a container can create device nodes but not open them.
    refused(rig, "mknod /disk/node b 254 0; head -c 1 /disk/node", "ermi")?;
    see(
        rig,
        "cat /proc/kcore /proc/keys /proc/timer_list; ls /proc/acpi /sys/firmware",
        "/proc/acpi:\n\n/sys/firmware:\n",
    )
}

fn a_changed_config_map_changes_its_files_in_place(rig: &mut Rig) -> anyhow::Result<()> {
    let patch = r#"{"data":{"color":"green","file.conf":"a = 2","new":"here"}}"#;
    rig.kubectl.run(&["patch", "configmap", "settings", "-p", patch])?;
    rig.until("the file to change", |rig| {
        let seen = shell(
            rig,
            "mounts",
            "shell",
            "cat /settings/color /all/settings/color /settings/file.conf /settings/new",
        )?;
        Ok((seen == "greengreena = 2here").then_some(()))
    })?;
    // As in Kubernetes, a subPath mount does not receive updates.
    see(rig, "cat /etc/one.conf", "a = 1")?;
    let path = "jsonpath={.status.containerStatuses[*].restartCount}";
    let restarts = rig.kubectl.run(&["get", "pod", "mounts", "-o", path])?;
    ensure!(restarts == "0 0", "{restarts}");
    Ok(())
}

fn a_changed_label_changes_its_file(rig: &mut Rig) -> anyhow::Result<()> {
    rig.kubectl.run(&["label", "pod", "mounts", "tier=front"])?;
    rig.until("the file to change", |rig| {
        let seen = shell(rig, "mounts", "shell", "cat /about/labels")?;
        Ok((seen == "app=\"mounts\"\ntier=\"front\"").then_some(()))
    })
}

/// A pod that exceeds its emptyDir size limit.
const GREEDY: &str = "
apiVersion: v1
kind: Pod
metadata: {name: greedy}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sh, -c, 'head -c 4000000 /dev/zero >/disk/large; sleep 1000000']
    volumeMounts: [{name: disk, mountPath: /disk}]
  volumes: [{name: disk, emptyDir: {sizeLimit: 1Mi}}]
";

fn what_pods_take_is_bounded(rig: &mut Rig) -> anyhow::Result<()> {
    let uid = rig.kubectl.run(&["get", "pod", "mounts", "-o", "jsonpath={.metadata.uid}"])?;
    let groups = "/proc/1/root/sys/fs/cgroup/kubepods";
    for file in ["memory.max", "pids.max", &format!("pod{uid}/pids.max")] {
        let most = host(rig, &format!("cat {groups}/{file}"))?;
        ensure!(most.trim().parse::<u64>().is_ok_and(|most| most > 0), "{file} is {most}");
    }
    rig.apply(GREEDY)?;
    let path = "jsonpath={.status.phase} {.status.reason}: {.status.message}";
    let evicted = r#"Failed Evicted: Usage of EmptyDir volume "disk" exceeds the limit "1Mi". "#;
    rig.until("the eviction", |rig| {
        let seen = rig.kubectl.run(&["get", "pod", "greedy", "-o", path])?;
        Ok((seen == evicted).then_some(()))
    })?;
    rig.kubectl.run(&["delete", "pod", "greedy", POD_LIMIT]).map(drop)
}

fn a_deleted_pod_leaves_no_volume_but_the_hosts(rig: &mut Rig) -> anyhow::Result<()> {
    let uid = rig.kubectl.run(&["get", "pod", "mounts", "-o", "jsonpath={.metadata.uid}"])?;
    let look = format!(
        "ls -d /state/lib/podium/pods/{uid} /state/log/pods/*{uid} 2>/dev/null; grep {uid} /proc/1/mounts; true"
    );
    ensure!(!host(rig, &look)?.is_empty(), "there is nothing to be removed");
    rig.kubectl.run(&["delete", "pod", "mounts", POD_LIMIT])?;
    rig.until("the pod's folders and mounts to go", |rig| {
        Ok(host(rig, &look)?.is_empty().then_some(()))
    })?;
    ensure!(host(rig, "cat /state/tmp/shared/file")? == "kept\n");
    Ok(())
}

/// The first column of the rows of `docs/security/model.md` that begin with this word.
fn documented(word: &str) -> anyhow::Result<Vec<String>> {
    let page = std::fs::read_to_string(project().join("docs/security/model.md"))?;
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `")?.split_once('`'));
    let rows = rows.filter_map(|(first, _)| first.strip_prefix(word)).map(str::to_owned);
    let rows: Vec<_> = rows.collect();
    ensure!(!rows.is_empty(), "docs/security/model.md has no rows of {word:?}");
    Ok(rows)
}

fn what_is_open_and_writable_is_documented(rig: &mut Rig) -> anyhow::Result<()> {
    let (ports, places) = (documented("port ")?, documented("path ")?);
    let sockets = host(rig, "netstat -lntuw | tail -n +3")?;
    let sockets = sockets.replace(&format!(" {}:", rig.cluster.address(0)), " ADDRESS:");
    for socket in sockets.lines() {
        let words: Vec<_> = socket.split_whitespace().collect();
        let [protocol, _, _, address, ..] = words[..] else { continue };
        let port = format!("{protocol} {address}");
        println!("open: {port}");
        // The test pod's own web server.
        let known = port.ends_with(":8081") || ports.contains(&port);
        ensure!(known, "{port} is open, and docs/security/model.md does not say why");
    }
    for mount in host(rig, "cat /proc/1/mounts")?.lines() {
        let words: Vec<_> = mount.split(' ').collect();
        let [_, path, kind, options, ..] = words[..] else { continue };
        if options.split(',').any(|option| option == "rw") {
            println!("writable: {path} ({kind})");
            let known = places.iter().any(|it| path == it || path.starts_with(&format!("{it}/")));
            ensure!(known, "{path} is writable, and docs/security/model.md does not say why");
        }
    }
    Ok(())
}

/// Tries to write to `/proc/sysrq-trigger` and to read a block device, so it must never run on the host's kernel.
#[test]
fn pods_have_their_mounts_and_limits() -> anyhow::Result<()> {
    let scenarios: [Scenario; 9] = [
        ("pods come to run", pods_come_to_run),
        ("every volume holds what it should", every_volume_holds_what_it_should),
        ("each mount is of its kind", each_mount_is_of_its_kind),
        ("what must not be written or read cannot be", what_must_not_be_written_or_read_cannot_be),
        (
            "a changed ConfigMap changes its files in place",
            a_changed_config_map_changes_its_files_in_place,
        ),
        ("a changed label changes its file", a_changed_label_changes_its_file),
        ("what pods take is bounded", what_pods_take_is_bounded),
        (
            "a deleted pod leaves no volume but the host's",
            a_deleted_pod_leaves_no_volume_but_the_hosts,
        ),
        ("what is open and writable is documented", what_is_open_and_writable_is_documented),
    ];
    Rig::thaw(&snapshot_options("vm-pod-environment")?, 1)?.run(&scenarios)
}
