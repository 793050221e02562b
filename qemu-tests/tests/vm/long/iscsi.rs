//! Test of the iSCSI guide, with Debian's open-iscsi on two machines and its `tgt` on the first.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use podium_local_cluster::{ClusterOptions, debian};
use podium_qemu_tests::image_recipe::Recipe;
use podium_qemu_tests::scenario::{Rig, blank, project};
use podium_tidy::markdown::DocPage;

const GUIDE: &str = "docs/storage/iscsi.md";
const NAMESPACE: &str = "kube-system";
const TARGET: &str = "iqn.2026-01.org.example:data";

const IMAGE: Recipe = Recipe {
    name: "open-iscsi",
    reference: "example.org/open-iscsi:2.1",
    packages: "e2fsprogs open-iscsi tgt libaio1 libblkid1 libcom-err2 libext2fs2 libibverbs1 libisns0 libkmod2 libmount1 libnl-3-200 \
        libnl-route-3-200 libopeniscsiusr libpcre2-8-0 librdmacm1 libselinux1 libssl3 libuuid1",
    paths: "etc/mke2fs.conf sbin/iscsiadm sbin/iscsid sbin/mke2fs usr/sbin/tgtadm usr/sbin/tgtd",
    ours: "",
    tools: "",
    command: "sleep 1000000",
};

/// The pod `client` has the mounts of csi-driver-iscsi's node plugin.
const PODS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: target, namespace: kube-system}
spec:
  nodeName: n1
  hostNetwork: true
  containers: [{name: tgt, image: 'example.org/open-iscsi:2.1', command: [sh, -c, 'mkdir -p /var/run; tgtd --foreground & wait']}]
---
apiVersion: v1
kind: Pod
metadata: {name: client, namespace: kube-system}
spec:
  nodeName: n2
  hostNetwork: true
  terminationGracePeriodSeconds: 1
  containers:
    - name: client
      image: example.org/open-iscsi:2.1
      securityContext: {privileged: true}
      volumeMounts:
        - {name: dev, mountPath: /dev}
        - {name: root, mountPath: /host, mountPropagation: HostToContainer}
        - {name: script, mountPath: /sbin/iscsiadm, subPath: iscsiadm}
  volumes:
    - {name: dev, hostPath: {path: /dev}}
    - {name: root, hostPath: {path: /}}
    - {name: script, configMap: {name: configmap-csi-iscsiadm, defaultMode: 365}}
";

#[test]
fn lun_keeps_its_data_and_initiator_across_a_reboot() -> anyhow::Result<()> {
    let options = ClusterOptions { machines: 2, ..blank("vm-iscsi")? }.with_workers(1);
    let mut rig = Rig::boot(&options)?;
    rig.podium(&["image", "load", &IMAGE.write()?.display().to_string()])?;
    rig.run(&[
        ("the guide starts iscsid", follow_guide),
        ("the target admits the second machine", start_target),
        ("a LUN has its link", write_data),
        ("the data survives a reboot", read_data_after_reboot),
        ("a silent target blocks no other device", silence_target),
        ("the link goes with the session", log_out),
    ])
}

/// Runs the guide's block that contains `text`.
fn run_block(rig: &Rig, text: &str) -> anyhow::Result<String> {
    let page = DocPage::read(Path::new(GUIDE), &fs::read_to_string(project().join(GUIDE))?);
    let block = page.blocks.iter().find(|block| block.text.contains(text));
    let script = &block.with_context(|| format!("{GUIDE} lacks {text}"))?.text;
    let tools = tempfile::tempdir()?;
    let kubectl = Path::new(rig.kubectl.command(&[]).get_program()).canonicalize()?;
    std::os::unix::fs::symlink(kubectl, tools.path().join("kubectl"))?;
    let mut shell = Command::new("/bin/sh");
    shell.args(["-ec", script]).current_dir(project()).env("PATH", tools.path());
    shell.env("KUBECONFIG", rig.cluster.layout().kubeconfig());
    Ok(String::from_utf8(debian::run(shell).with_context(|| script.clone())?)?)
}

fn follow_guide(rig: &mut Rig) -> anyhow::Result<()> {
    run_block(rig, "iscsid.yaml")?;
    run_block(rig, "csi-iscsiadm.yaml")?;
    rig.apply(PODS)?;
    rig.wait_for_pods(NAMESPACE, &["target", "client"])
}

/// Returns the initiator names of the two machines, as the guide prints them.
fn list_initiators(rig: &Rig) -> anyhow::Result<[String; 2]> {
    let printed = run_block(rig, "machineID")?;
    let name_of = |node: &str| {
        let name = printed.lines().find_map(|line| line.strip_prefix(node));
        name.map(str::to_owned).with_context(|| format!("no {node}in {printed}"))
    };
    Ok([name_of("n1 ")?, name_of("n2 ")?])
}

/// Only the second machine's name is admitted, so each login proves that name.
fn start_target(rig: &mut Rig) -> anyhow::Result<()> {
    let [first, second] = list_initiators(rig)?;
    ensure!(first != second, "both machines are {first}");
    rig.until("tgtd", |rig| {
        rig.shell(NAMESPACE, "target", "tgtadm --mode target --op show").map(Some)
    })?;
    let script = format!(
        "truncate -s 32M /tmp/lun; tgtadm --mode target --op new --tid 1 --targetname {TARGET}; \
         tgtadm --mode logicalunit --op new --tid 1 --lun 1 --backing-store /tmp/lun; \
         tgtadm --mode target --op bind --tid 1 --initiator-name {second}"
    );
    rig.strict_shell(NAMESPACE, "target", &script).map(drop)
}

fn run_on_client(rig: &Rig, script: &str) -> anyhow::Result<String> {
    let address = rig.cluster.address(0);
    let link = format!("/dev/disk/by-path/ip-{address}:3260-iscsi-{TARGET}-lun-1");
    rig.strict_shell(NAMESPACE, "client", &format!("portal={address}; lun={link}; {script}"))
}

fn wait_until_succeeds(rig: &mut Rig, script: &str) -> anyhow::Result<()> {
    rig.until(script, |rig| run_on_client(rig, script).map(|_| Some(())))
}

fn log_in(rig: &mut Rig) -> anyhow::Result<()> {
    wait_until_succeeds(rig, "iscsiadm --mode discovery --type sendtargets --portal $portal")?;
    run_on_client(rig, &format!("iscsiadm --mode node --targetname {TARGET} --login"))?;
    wait_until_succeeds(rig, "[ -b $lun ]")
}

fn write_data(rig: &mut Rig) -> anyhow::Result<()> {
    log_in(rig)?;
    run_on_client(rig, "/sbin/mke2fs -q -t ext4 -L lun $lun")?;
    wait_until_succeeds(rig, "[ /dev/disk/by-label/lun -ef $lun ]")?;
    run_on_client(rig, "mount -t ext4 $lun /root; echo kept > /root/file; umount /root").map(drop)
}

fn read_data_after_reboot(rig: &mut Rig) -> anyhow::Result<()> {
    let initiators = list_initiators(rig)?;
    rig.podium(&["machine", "reboot", "n2", "--wait", "--yes"])?;
    ensure!(list_initiators(rig)? == initiators);
    log_in(rig)?;
    let data = run_on_client(rig, "mount -t ext4 $lun /root; cat /root/file; umount /root")?;
    ensure!(data == "kept", "{data}");
    Ok(())
}

/// While a read of the LUN hangs, PID 1 answers, and the entry of another device follows a change.
fn silence_target(rig: &mut Rig) -> anyhow::Result<()> {
    rig.strict_shell(NAMESPACE, "target", "killall -STOP tgtd")?;
    run_on_client(rig, "echo change > /sys/block/$(basename $(readlink $lun))/uevent")?;
    wait_until_succeeds(rig, "grep -x probe /host/proc/[0-9]*/task/*/comm")?;
    run_on_client(rig, "chroot /host /usr/sbin/modprobe loop")?;
    wait_until_succeeds(rig, "[ -s /host/run/udev/data/b7:0 ]")?;
    rig.apply_config(1, "machine: {labels: {target: silent}}", &[])?;
    run_on_client(rig, "grep -x probe /host/proc/[0-9]*/task/*/comm")?;
    rig.strict_shell(NAMESPACE, "target", "killall -CONT tgtd").map(drop)
}

fn log_out(rig: &mut Rig) -> anyhow::Result<()> {
    wait_until_succeeds(rig, "dd if=$lun of=/dev/null count=1")?;
    run_on_client(rig, &format!("iscsiadm --mode node --targetname {TARGET} --logout"))?;
    wait_until_succeeds(rig, "[ ! -L $lun ]; [ ! -L /dev/disk/by-label/lun ]")
}
