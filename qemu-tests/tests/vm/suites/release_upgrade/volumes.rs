//! Volumes and VolumeSnapshots of both built-in classes, through an upgrade and a rollback.

use anyhow::ensure;
use podium_qemu_tests::releases::Release;
use podium_qemu_tests::releases::application::{self, VOLUMES};
use podium_qemu_tests::scenario::volumes::{claim, pod, tune_for_storage};
use podium_qemu_tests::scenario::{POD_LIMIT, Rig};

use super::disks::reboot_into;

const POD: &str = "files-0";
const EXPANDED_SIZE: &str = "48Mi";

/// A VolumeSnapshot, with the checksums of the files that it must have.
struct Snapshot {
    name: String,
    class: &'static str,
    checksums: String,
}

pub(super) fn run(old: &Release, new: &Release) -> anyhow::Result<()> {
    let mut options = tune_for_storage(old.new_cluster("upgrade-volumes")?.with_workers(1));
    let mut rig = Rig::boot(&options)?;
    application::deploy_volumes(&mut rig)?;
    let original = write_and_snapshot(&mut rig, "original", 1)?;

    let mut rig = reboot_into(rig, new, &mut options)?;
    verify_volumes(&mut rig, &original)?;
    expand_volumes(&rig)?;
    // This is more than the volumes' original size.
    let upgraded = write_and_snapshot(&mut rig, "upgraded", 17)?;
    verify_snapshots(&mut rig, "upgrade", &original)?;

    let mut rig = reboot_into(rig, old, &mut options)?;
    verify_volumes(&mut rig, &upgraded)?;
    let reverted = write_and_snapshot(&mut rig, "reverted", 1)?;
    let snapshots: Vec<_> = [original, upgraded, reverted].into_iter().flatten().collect();
    verify_snapshots(&mut rig, "rollback", &snapshots)
}

/// Adds a file of random data to each volume, and snapshots the volume.
fn write_and_snapshot(rig: &mut Rig, file: &str, mebibytes: u32) -> anyhow::Result<Vec<Snapshot>> {
    let mut snapshots = Vec::new();
    for class in VOLUMES {
        let write =
            format!("dd if=/dev/urandom of=/{class}/{file} bs=1M count={mebibytes} conv=fsync");
        rig.strict_shell("default", POD, &write)?;
        let checksums = read_checksums(rig, POD, class)?;
        let name = format!("{file}-{class}");
        rig.take_volume_snapshot(&name, &format!("{class}-{POD}"))?;
        snapshots.push(Snapshot { name, class, checksums });
    }
    application::wait_for_replicas(rig)?;
    Ok(snapshots)
}

fn expand_volumes(rig: &Rig) -> anyhow::Result<()> {
    let patch = format!("spec: {{resources: {{requests: {{storage: {EXPANDED_SIZE}}}}}}}");
    let expanded = format!("--for=jsonpath={{.status.capacity.storage}}={EXPANDED_SIZE}");
    for class in VOLUMES {
        let claim = format!("pvc/{class}-{POD}");
        rig.kubectl.run(&["patch", &claim, "-p", &patch])?;
        rig.kubectl.run(&["wait", &expanded, &claim, POD_LIMIT])?;
    }
    Ok(())
}

/// Checks that the volumes have the files of their latest snapshots.
fn verify_volumes(rig: &mut Rig, latest: &[Snapshot]) -> anyhow::Result<()> {
    for Snapshot { class, checksums, .. } in latest {
        let found = read_checksums(rig, POD, class)?;
        ensure!(found == *checksums, "the {class} volume has {found}, expected {checksums}");
    }
    application::wait_for_replicas(rig)
}

/// Restores each snapshot into a new claim, and checks its files from a new pod named `reader`.
fn verify_snapshots(rig: &mut Rig, reader: &str, snapshots: &[Snapshot]) -> anyhow::Result<()> {
    let mut claims = Vec::new();
    for Snapshot { name, class, .. } in snapshots {
        let source = format!(
            "dataSource: {{apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: {name}}},"
        );
        let restored = format!("{reader}-{name}");
        rig.apply(&claim(&restored, class, EXPANDED_SIZE, &source))?;
        claims.push(restored);
    }
    let claims: Vec<&str> = claims.iter().map(String::as_str).collect();
    rig.apply(&pod(reader, &claims, ""))?;
    rig.wait_for_pods("default", &[reader])?;
    for (Snapshot { name, checksums, .. }, restored) in snapshots.iter().zip(claims) {
        let found = read_checksums(rig, reader, restored)?;
        ensure!(found == *checksums, "snapshot {name} has {found}, expected {checksums}");
        println!("after the {reader}, snapshot {name} is intact");
    }
    rig.kubectl.run(&["delete", "pod", reader, POD_LIMIT]).map(drop)
}

fn read_checksums(rig: &mut Rig, pod: &str, directory: &str) -> anyhow::Result<String> {
    application::shell(rig, pod, &format!("cd /{directory}; md5sum *"))
}
