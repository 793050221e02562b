//! Machine config lifecycle test: initial setup, a valid change, rollback of a bad change, and reset. Tests that need the bare-metal image
//! are in `make suite ONLY=bare-metal`.

use anyhow::ensure;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::Firmware;
use podium_local_cluster::fault::Fault;
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, Scenario, WAIT_TIMEOUT, blank, podium, refused};

const SCENARIOS: [Scenario; 5] = [
    ("a machine without a config is set up by who knows its fingerprint", it_is_set_up),
    ("a config that works stays", a_good_config_stays),
    ("one that cuts the machine off is undone", a_bad_config_is_undone),
    ("its images are forgotten, and its config is not", its_images_are_reset),
    ("a machine that is reset waits again", it_is_reset),
];

const FIRST: &str = "machine: {state: {disk: /dev/vda}}";
const BETTER: &str = "machine:
  state: {disk: /dev/vda}
  sysctls: {vm.swappiness: 7}
  labels: {rack: r7}
  taints: [{key: db, effect: PreferNoSchedule}]
  disks: [{name: data, disk: {minSize: 1GiB}}]";

/// A pod that prints the effects of [`BETTER`] on the machine.
const WITNESS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  terminationGracePeriodSeconds: 1
  nodeSelector: {rack: r7, feature.node.kubernetes.io/cpu-cpuid.AESNI: 'true'}
  volumes: [{name: data, hostPath: {path: /var/mnt/data, type: Directory}}]
  containers:
  - name: shell
    image: busybox
    imagePullPolicy: IfNotPresent
    command: [sleep, '1000000']
    volumeMounts: [{name: data, mountPath: /data}]
";

fn it_is_set_up(rig: &mut Rig) -> anyhow::Result<()> {
    let [address, fingerprint] = rig.wait_for_fingerprint(0, "setup")?;
    let described = podium(&["machine", "inspect", &address])?;
    ensure!(
        described.contains(&fingerprint) && described.contains("disk /dev/vdb (2.1 GB"),
        "{described}"
    );
    let set_up = |more: &str, fingerprint: &str| {
        let file = rig.config_with(more)?;
        podium(&["machine", "setup", &address, "--fingerprint", fingerprint, "--file", &file])
    };
    refused(set_up(FIRST, "1234"), "has the fingerprint")?;
    refused(set_up("", &fingerprint), "there is more than one")?;
    set_up(FIRST, &fingerprint)?;
    rig.wait_ready()?;
    rig.wait_for_line(0, &["is ready: https"])?;
    rig.wait_for_line(0, &["Cluster", "as a voter"]).map(drop)
}

fn has_the_better_config(rig: &mut Rig) -> anyhow::Result<()> {
    let look = "cat /proc/sys/vm/swappiness; grep ' /data ' /proc/mounts";
    let seen = rig.until("the pod to answer", |rig| rig.exec(&["sh", "-c", look]).map(Some))?;
    ensure!(seen.starts_with("7\n/dev/vdb1 "), "{seen}");
    let taints = rig.kubectl.run(&["get", "node", "n1", "-o", "jsonpath={.spec.taints[*].key}"])?;
    ensure!(taints.contains("db") && !taints.contains("worse"), "{taints}");
    Ok(())
}

fn a_good_config_stays(rig: &mut Rig) -> anyhow::Result<()> {
    let said = rig.apply_config(0, BETTER, &["--dry-run"])?;
    let summary =
        "n1 would change machine.disks, machine.sysctls, machine.labels, machine.taints\n";
    ensure!(
        said.starts_with(summary) && said.contains("+ machine.labels.rack: \"r7\"\n"),
        "{said}"
    );
    refused(
        rig.apply_config(0, "machine: {hostname: n9}", &[]),
        "machine.hostname: cannot change",
    )?;
    refused(rig.apply_config(0, "machine: {modules: [zfs]}", &[]), "the image has no zfs")?;
    rig.apply_config(0, BETTER, &["--timeout", "300"])?;
    rig.apply(WITNESS)?;
    rig.kubectl.run(&["wait", "--for=condition=Ready", "pod/client", POD_LIMIT])?;
    has_the_better_config(rig)
}

fn a_bad_config_is_undone(rig: &mut Rig) -> anyhow::Result<()> {
    let worse = "machine:
  network: {address: 192.0.2.10/24}
  sysctls: {vm.swappiness: 99}
  taints: [{key: worse, effect: NoExecute}]";
    refused(rig.apply_config(0, worse, &["--timeout", "8"]), "it was not confirmed within 8 s")?;
    rig.wait_for_line(0, &["address 192.0.2.10 on eth0"])?;
    has_the_better_config(rig)
}

fn its_images_are_reset(rig: &mut Rig) -> anyhow::Result<()> {
    rig.podium(&["reset", "n1", "--images"])?;
    rig.wait_for_line(0, &["the images are forgotten"])?;
    rig.wait_ready()?;
    rig.kubectl.run(&["delete", "pod", "client", "--ignore-not-found", POD_LIMIT])?;
    rig.apply(WITNESS)?;
    has_the_better_config(rig)
}

fn it_is_reset(rig: &mut Rig) -> anyhow::Result<()> {
    rig.podium(&["reset", "n1", "--state"])?;
    rig.wait_for_line(0, &["/dev/vda1 is blank"])?;
    rig.cluster.inject(&Fault::PowerOff(0))?;
    rig.cluster.power_on()?;
    rig.wait_for_fingerprint(0, "setup").map(drop)
}

#[test]
fn a_machine_is_set_up_changed_and_reset() -> anyhow::Result<()> {
    let disk = tempfile::NamedTempFile::new()?;
    disk.as_file().set_len(2 << 30)?;
    let extra_disks = vec![disk.path().to_owned()];
    let mut rig = Rig::prepare(&ClusterOptions { extra_disks, ..blank("vm-settings")? })?;
    rig.cluster.machine(0).hardware.offers_config = false;
    rig.cluster.power_on()?;
    rig.run(&SCENARIOS)
}

#[test]
fn disk_image_started_by_uefi_accepts_its_first_config() -> anyhow::Result<()> {
    let options = ClusterOptions { firmware: Firmware::Uefi, ..blank("vm-setup-uefi")? };
    let mut rig = Rig::prepare(&options)?;
    rig.cluster.machine(0).hardware.offers_config = false;
    rig.cluster.power_on()?;
    let [address, fingerprint] = rig.wait_for_fingerprint(0, "setup")?;
    let file = rig.config_with("")?;
    podium(&["machine", "setup", &address, "--fingerprint", &fingerprint, "--file", &file])?;
    rig.wait_ready()?;
    rig.wait_for_line(0, &["is ready: https"])?;
    rig.wait_for_line(0, &["Cluster", "as a voter"]).map(drop)
}

#[test]
fn missing_data_disk_holds_up_its_pods_but_not_a_config_change() -> anyhow::Result<()> {
    let rig = &mut Rig::prepare(&blank("vm-missing-disk")?)?;
    let disk = rig.cluster.layout().cluster().join("data.raw");
    std::fs::File::create(&disk)?.set_len(2 << 30)?;
    let attach = |rig: &mut Rig, disk: Option<&std::path::Path>| {
        rig.cluster.machine(0).hardware.data_disk = disk.map(ToOwned::to_owned);
        rig.cluster.power_on()?;
        rig.wait_for_line(0, &["is ready: https"]).map(drop)
    };
    rig.cluster.power_on()?;
    rig.wait_ready()?;
    rig.cluster.shut_down(WAIT_TIMEOUT)?;
    attach(rig, Some(&disk))?;
    let config = |rack: &str| {
        format!(
            "machine: {{labels: {{rack: {rack}}}, disks: [{{name: data, disk: {{minSize: 1GiB}}}}]}}"
        )
    };
    rig.apply_config(0, &config("r1"), &["--timeout", "300"])?;
    rig.cluster.shut_down(WAIT_TIMEOUT)?;

    attach(rig, None)?;
    rig.apply_config(0, &config("r7"), &["--timeout", "300"])?;
    let path = "/var/mnt/data/photos, type: DirectoryOrCreate";
    rig.apply(&WITNESS.replace("/var/mnt/data, type: Directory", path))?;
    rig.until("the diagnoses of the disk and the pod", |rig| {
        let troubles = rig.kubectl.run(&["get", "troubles", "-A", "-o", "json"])?;
        let has_both =
            troubles.contains("DataDiskMissing") && troubles.contains("which is not mounted");
        Ok(has_both.then_some(()))
    })?;
    rig.podium(&["machine", "get", "n1", "disks"])?;
    ensure!(rig.podium(&["logs", "n1"])?.contains("the disk that had this name is missing"));
    rig.cluster.shut_down(WAIT_TIMEOUT)?;

    attach(rig, Some(&disk))?;
    let look = ["grep", " /data ", "/proc/mounts"];
    let mount = rig.until("the pod to start", |rig| rig.exec(&look).map(Some))?;
    ensure!(mount.starts_with("/dev/vdb1 "), "{mount}");
    Ok(())
}
