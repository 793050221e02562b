//! Tests of udev's database and links. Debian's tools write to a spare disk, and its `blkid` is the reference.

use std::collections::BTreeMap;

use anyhow::ensure;
use podium_local_cluster::ClusterOptions;
use podium_qemu_tests::image_recipe::Recipe;
use podium_qemu_tests::scenario::volumes::{claim, pod};
use podium_qemu_tests::scenario::{Rig, blank};
use serde_json::json;

const TOOLS: Recipe = Recipe {
    name: "disk-tools",
    reference: "example.org/disk-tools:1",
    packages: "btrfs-progs cryptsetup-bin dash dmsetup dosfstools e2fsprogs fdisk lvm2 mdadm ntfs-3g udev util-linux xfsprogs \
        libacl1 libaio1 libargon2-1 libblkid1 libbsd0 libcom-err2 libcryptsetup12 libdevmapper-event1.02.1 libdevmapper1.02.1 libedit2 \
        libext2fs2 libfdisk1 libinih1 libjson-c5 libkmod2 libmd0 libmount1 libntfs-3g89 libpcre2-8-0 libpopt0 libreadline8 libselinux1 \
        libsmartcols1 libssl3 libtinfo6 libudev1 liburcu8 libuuid1",
    paths: "bin/dash bin/lsblk bin/udevadm etc/mke2fs.conf sbin/blkid sbin/cryptsetup sbin/dmsetup sbin/lvm sbin/mdadm sbin/mke2fs \
        sbin/mkfs.btrfs sbin/mkfs.fat sbin/mkfs.xfs sbin/mkntfs sbin/mkswap sbin/sfdisk sbin/wipefs",
    ours: "",
    tools: "",
    command: "sleep 1000000",
};

/// The container `shared` has the host's `/dev`, as Rook's pods do, and `private` has its own.
const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: tools, namespace: kube-system}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: shared
      image: example.org/disk-tools:1
      securityContext: {privileged: true}
      volumeMounts: [{name: dev, mountPath: /dev}, {name: udev, mountPath: /run/udev}]
    - {name: private, image: 'example.org/disk-tools:1', securityContext: {privileged: true}}
  volumes: [{name: dev, hostPath: {path: /dev}}, {name: udev, hostPath: {path: /run/udev}}]
";

const DISK: &str = "/dev/vdb";
const DISK_BYTES: u64 = 400 << 20;
/// The properties that must equal those of `blkid`.
const COMPARED: [&str; 13] = [
    "ID_FS_TYPE",
    "ID_FS_USAGE",
    "ID_FS_UUID",
    "ID_FS_UUID_ENC",
    "ID_FS_LABEL",
    "ID_FS_LABEL_ENC",
    "ID_PART_TABLE_TYPE",
    "ID_PART_TABLE_UUID",
    "ID_PART_ENTRY_NAME",
    "ID_PART_ENTRY_NUMBER",
    "ID_PART_ENTRY_SCHEME",
    "ID_PART_ENTRY_TYPE",
    "ID_PART_ENTRY_UUID",
];
const LUKS: &str =
    "echo key | cryptsetup luksFormat -q --pbkdf pbkdf2 --pbkdf-force-iterations 1000";
/// As in Rook's pods, LVM does not rely on udev for its nodes.
const LVM: &str = "DM_DISABLE_UDEV=1 lvm";

#[test]
fn udev_database_describes_what_pods_write_to_disks() -> anyhow::Result<()> {
    let disk = tempfile::NamedTempFile::new()?;
    disk.as_file().set_len(DISK_BYTES)?;
    let extra_disks = vec![disk.path().to_owned()];
    let machine = Some(serde_json::from_value(json!({"state": {"disk": "/dev/vda"}}))?);
    let options = ClusterOptions { machine, ..blank("vm-block-devices")? };
    let mut rig =
        Rig::boot(&ClusterOptions { machines: 1, memory_mebibytes: 1024, extra_disks, ..options })?;
    rig.podium(&["image", "load", &TOOLS.write()?.display().to_string()])?;
    rig.apply(POD)?;
    rig.wait_for_pods("kube-system", &["tools"])?;
    rig.run_chosen(&[&[
        ("the system disk is described", check_system_disk),
        ("signatures are those of blkid", check_signatures),
        ("partitions are those of blkid", check_partitions),
        ("logical volumes have links", check_logical_volumes),
        ("volumes do not look blank", check_volumes),
    ]])
}

/// Runs a script with dash, because busybox's shell prefers its own applets.
fn run_in(rig: &Rig, container: &str, script: &str) -> anyhow::Result<String> {
    rig.kubectl_in("kube-system", &["exec", "tools", "-c", container, "--", "dash", "-ec", script])
}

fn run(rig: &Rig, script: &str) -> anyhow::Result<String> {
    run_in(rig, "shared", script)
}

fn wait_until_succeeds(rig: &mut Rig, script: &str) -> anyhow::Result<()> {
    rig.until(script, |rig| run(rig, script).map(|_| Some(())))
}

fn parse_properties(text: &str) -> BTreeMap<String, String> {
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    let compared = pairs.filter(|(key, _)| COMPARED.contains(key));
    compared.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// Waits until `udevadm` agrees with `blkid`, which must find the value `expected`, or nothing if that is empty.
fn compare_with_blkid(rig: &mut Rig, device: &str, expected: &str) -> anyhow::Result<()> {
    // blkid exits with 2 if it finds nothing.
    let reference = run(rig, &format!("blkid -p -o udev {device} || [ $? = 2 ]"))?;
    let reference = parse_properties(&reference);
    let is_expected = match expected {
        "" => reference.is_empty(),
        _ => reference.values().any(|value| value == expected),
    };
    ensure!(is_expected, "blkid finds no {expected:?} on {device}: {reference:?}");
    rig.until("the database", |rig| {
        let entry = run(rig, &format!("udevadm info --query=property {device}"))?;
        ensure!(entry.contains("USEC_INITIALIZED="), "{device} has no entry");
        let found = parse_properties(&entry);
        ensure!(found == reference, "udevadm has {found:#?}, and blkid {reference:#?}");
        Ok(Some(()))
    })
}

fn wipe(rig: &mut Rig) -> anyhow::Result<()> {
    run(rig, &format!("wipefs --all {DISK}"))?;
    compare_with_blkid(rig, DISK, "")
}

fn check_system_disk(rig: &mut Rig) -> anyhow::Result<()> {
    compare_with_blkid(rig, "/dev/vda", "gpt")?;
    let types = run(rig, "lsblk --noheadings --list --output FSTYPE /dev/vda")?;
    ensure!(types.lines().any(|line| line.trim() == "ext4"), "{types}");
    Ok(())
}

fn check_signatures(rig: &mut Rig) -> anyhow::Result<()> {
    let mirror = |version: &str| {
        let create = format!("mdadm --create /dev/md0 --run -l1 -n2 -e {version} {DISK} missing");
        format!("{create}; mke2fs -q /dev/md0 4M; until mdadm --stop /dev/md0; do :; done")
    };
    let commands = [
        ("ext2", "mke2fs -q -t ext2 -N 64"),
        ("ext3", "mke2fs -q -t ext3 -N 64 -L old"),
        ("ext4", "mke2fs -q -t ext4 -L 'my data'"),
        ("xfs", "mkfs.xfs -q -L data"),
        ("btrfs", "mkfs.btrfs -q -L data"),
        ("vfat", "mkfs.fat -I -F 16"),
        ("vfat", "mkfs.fat -I -F 32 -n DATA"),
        ("ntfs", "mkntfs -qQF"),
        ("swap", "mkswap -L data"),
        ("LVM2_member", "lvm pvcreate"),
        ("crypto_LUKS", &format!("{LUKS} --type luks1")),
        ("crypto_LUKS", &format!("{LUKS} --label data")),
    ]
    .map(|(kind, command)| (kind, format!("{command} {DISK}")));
    let mirrors = ["1.2", "1.1", "1.0", "0.90"].map(|it| ("linux_raid_member", mirror(it)));
    for (kind, script) in commands.into_iter().chain(mirrors) {
        run(rig, &script)?;
        compare_with_blkid(rig, DISK, kind)?;
        wipe(rig)?;
    }
    Ok(())
}

fn check_partitions(rig: &mut Rig) -> anyhow::Result<()> {
    let partition = format!("{DISK}1");
    for (scheme, fields) in [("gpt", "size=8M, name=osd"), ("dos", "size=8M")] {
        run(rig, &format!("echo '{fields}' | sfdisk -q --label {scheme} {DISK}"))?;
        compare_with_blkid(rig, DISK, scheme)?;
        run(rig, &format!("mke2fs -qF -L {scheme} {partition}"))?;
        let links = format!(
            "eval $(blkid -p -o export {partition}); cd /dev/disk; \
             for link in by-label/$LABEL by-uuid/$UUID by-partuuid/$PART_ENTRY_UUID; do [ $link -ef {partition} ]; done; \
             [ \"$(lsblk -no FSTYPE,PARTTYPE,PTTYPE --raw {partition})\" = \"ext2 $PART_ENTRY_TYPE {scheme}\" ]"
        );
        wait_until_succeeds(rig, &links)?;
        let name = run(rig, &format!("udevadm info --query=property {partition}"))?;
        let name = parse_properties(&name).remove("ID_PART_ENTRY_NAME");
        ensure!(name.as_deref() == (scheme == "gpt").then_some("osd"), "{name:?}");
        wipe(rig)?;
        wait_until_succeeds(rig, &format!("[ ! -L /dev/disk/by-label/{scheme} ]"))?;
    }
    Ok(())
}

/// LVM creates its own nodes and links, in the `/dev` that it sees.
fn check_logical_volumes(rig: &mut Rig) -> anyhow::Result<()> {
    for container in ["private", "shared"] {
        let create = format!("{LVM} vgcreate my-vg {DISK}; {LVM} lvcreate -y -n data -L 8M my-vg");
        run_in(rig, container, &create)?;
        wait_until_succeeds(rig, "[ -b /dev/my-vg/data ]; [ -b /dev/mapper/my--vg-data ]")?;
        run(rig, "mke2fs -qF /dev/my-vg/data")?;
        // The node that LVM creates is not the one that is watched.
        run(rig, "udevadm trigger /dev/my-vg/data")?;
        compare_with_blkid(rig, "/dev/mapper/my--vg-data", "ext2")?;
        run(rig, "udevadm info /dev/my-vg/data | grep -x 'E: DM_VG_NAME=my-vg'")?;
        run_in(rig, container, &format!("{LVM} vgremove -y my-vg"))?;
        wait_until_succeeds(rig, "[ ! -e /dev/my-vg ]; [ ! -L /dev/mapper/my--vg-data ]")?;
        wipe(rig)?;
    }
    Ok(())
}

fn check_volumes(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(&[claim("data", "local", "16Mi", ""), pod("user", &["data"], "")].concat())?;
    rig.wait_for_pods("default", &["user"])?;
    rig.until("the entries", |rig| {
        let devices = run(rig, "lsblk --noheadings --raw --output KNAME,FSTYPE")?;
        let is_layer = |line: &&str| line.starts_with("loop") || line.starts_with("dm-");
        let layers = Vec::from_iter(devices.lines().filter(is_layer));
        ensure!(
            !layers.is_empty() && layers.iter().all(|it| it.ends_with(" unknown")),
            "{devices}"
        );
        Ok(Some(()))
    })
}
