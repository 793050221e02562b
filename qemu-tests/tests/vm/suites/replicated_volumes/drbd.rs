//! DRBD baseline for the volume benchmarks: in-kernel DRBD with Debian's tools and protocol C, on the same machines, disks and tunnel.

use std::path::PathBuf;

use anyhow::Context as _;
use podium_local_cluster::debian;
use podium_local_cluster::links::machine_name;
use podium_local_cluster::registry::content;
use podium_qemu_tests::scenario::{Rig, podium, project};

use super::claim;

/// The DRBD pods. The primary, on the first machine, mounts the volume at a directory of its own name.
pub(crate) const PRIMARY: &str = "drbd";
const SECONDARY: &str = "drbd-copy";
pub(crate) const MODULE: &str = "drbd";

const PACKAGES: [&str; 7] =
    ["drbd-utils", "e2fsprogs", "libc6", "libext2fs2", "libcom-err2", "libblkid1", "libuuid1"];

/// Builds the shipped image with the DRBD module added.
pub(crate) fn image() -> anyhow::Result<PathBuf> {
    let out = project().join(".podium/image-with-drbd");
    let folder = out.display().to_string();
    podium(&["image", "build", "--allow-newer", "--module", MODULE, "--out", &folder])?;
    Ok(out)
}

/// Creates a DRBD volume with ext4 on two `local` block volumes.
pub(crate) fn start(rig: &mut Rig, size: &str) -> anyhow::Result<()> {
    push_tools(rig)?;
    let sides = [(PRIMARY, 0), (SECONDARY, 1)];
    for (name, machine) in sides {
        rig.apply(&(claim(name, "local", size, "volumeMode: Block,") + &pod(name, machine)))?;
    }
    rig.wait_for_pods("default", &[PRIMARY, SECONDARY])?;
    for (name, machine) in sides {
        let (own, other) = (in_tunnel(rig, machine)?, in_tunnel(rig, 1 - machine)?);
        let script = format!(
            "mkdir -p /var/lock /var/lib/drbd /var/run/drbd; test -e /dev/drbd0 || mknod /dev/drbd0 b 147 0
             drbdmeta --force 0 v08 /dev/back internal create-md; drbdmeta 0 v08 /dev/back internal apply-al
             drbdsetup new-resource peer; drbdsetup new-minor peer 0 0; drbdsetup attach 0 /dev/back /dev/back internal
             drbdsetup connect peer {own}:7789 {other}:7789 --protocol=C --timeout=300 --ping-int=60 --ping-timeout=100"
        );
        rig.strict_shell("default", name, &script)?;
    }
    rig.until("DRBD to connect", |rig| {
        let state = rig.strict_shell("default", PRIMARY, "drbdsetup cstate 0")?;
        Ok((state == "Connected").then_some(()))
    })?;
    // Both devices are blank, so the initial sync is skipped.
    let script = format!(
        "drbdsetup new-current-uuid 0 --clear-bitmap; drbdsetup primary 0; grep -q UpToDate/UpToDate /proc/drbd
         /sbin/mkfs.ext4 -q -b 4096 -E nodiscard /dev/drbd0; mkdir /{PRIMARY}; mount /dev/drbd0 /{PRIMARY}"
    );
    rig.strict_shell("default", PRIMARY, &script).map(drop)
}

/// Checks that both replicas are still connected, so that the results include replication, and stops DRBD.
pub(crate) fn check_and_stop(rig: &Rig) -> anyhow::Result<()> {
    let script = format!(
        "grep -q 'Connected .*UpToDate/UpToDate' /proc/drbd; umount /{PRIMARY}; drbdsetup down peer"
    );
    rig.strict_shell("default", PRIMARY, &script)?;
    rig.strict_shell("default", SECONDARY, "drbdsetup down peer")?;
    rig.kubectl.run(&["delete", "pods", PRIMARY, SECONDARY]).map(drop)
}

fn push_tools(rig: &mut Rig) -> anyhow::Result<()> {
    let cache = rig.cluster.layout().cache();
    let tree = debian::unpack(&cache, "drbd", &PACKAGES)?;
    let mut image = content::busybox_and_libraries(&cache, &tree)?
        .with("bin/drbdsetup", &tree.join("lib/drbd/drbdsetup-84"))?
        .with("bin/drbdmeta", &tree.join("sbin/drbdmeta"))?
        .with("sbin/mkfs.ext4", &tree.join("sbin/mke2fs"))?
        .with("etc/mke2fs.conf", &tree.join("etc/mke2fs.conf"))?;
    image.name = "library/drbd";
    rig.cluster.registry().context("the rig has no registry")?.push(&image).map(drop)
}

/// Builds a host-network pod, from which DRBD is configured.
fn pod(name: &str, machine: u16) -> String {
    format!(
        "---\napiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec: {{nodeSelector: {{kubernetes.io/hostname: {}}}, hostNetwork: true, \
         terminationGracePeriodSeconds: 1, volumes: [{{name: back, persistentVolumeClaim: {{claimName: {name}}}}}], \
         containers: [{{name: shell, image: drbd, command: [sleep, '1000000'], securityContext: {{privileged: true}}, \
         volumeDevices: [{{name: back, devicePath: /dev/back}}]}}]}}\n",
        machine_name(machine)
    )
}

/// Returns the machine's pod network address, which `replicated` volumes also use.
fn in_tunnel(rig: &Rig, machine: u16) -> anyhow::Result<String> {
    let range =
        rig.field("default", &format!("node/{}", machine_name(machine)), ".spec.podCIDR")?;
    Ok(format!("{}.1", range.strip_suffix(".0/24").context("a range of 256 addresses")?))
}
