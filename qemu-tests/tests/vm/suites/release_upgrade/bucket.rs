//! The earlier release's plan, bucket and trash after an upgrade, and a pinned backup after the rollback.

use anyhow::ensure;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_qemu_tests::releases::{Release, text, wait_for_image};
use podium_qemu_tests::scenario::Rig;
use podium_qemu_tests::scenario::volumes::{claim, pod};
use serde_json::json;

use crate::s3_server::Bucket;

pub(super) fn run(old: &Release, new: &Release) -> anyhow::Result<()> {
    let (old_image, new_image) = (OsImage::open(&old.image)?, OsImage::open(&new.image)?);
    let mut options = ClusterOptions {
        machines: 1,
        expect: Some(1),
        firmware: Firmware::Uefi,
        ..old.new_cluster("upgrade-bucket")?
    };
    let bucket = Bucket::start(&mut options);
    let rig = &mut Rig::boot(&options)?;
    let desk = tempfile::tempdir()?;
    let [key, copy] = ["backup.key", "copy"].map(|name| text(&desk.path().join(name)));
    let run = |release: &Release, rig: &Rig, line: &str| {
        release.run_on(rig, &line.split(' ').collect::<Vec<_>>())
    };
    let source = format!("backupplan/cluster --key {key} {}", bucket.format_flag());
    let back_up = |release: &Release, rig: &mut Rig, note: &str| {
        write(rig, note)?;
        run(release, rig, "backup now --no-rehearsal")?;
        rig.field("default", "backupplan/cluster", ".status.latest")
    };
    let read_copy = |rig: &Rig, backup: &str| {
        run(new, rig, &format!("backup cp {source} --backup {backup} data:/note {copy}"))?;
        anyhow::Ok(std::fs::read_to_string(&copy)?)
    };
    let application = claim("data", "local", "16Mi", "") + &pod("app", &["data"], "");
    rig.until("the application", |rig| rig.apply(&application).map(Some))?;
    run(old, rig, &format!("backup key {key}"))?;
    rig.apply(&Bucket::build_plan(json!({"keep": 1})))?;
    let first = back_up(old, rig, "first")?;
    rig.kubectl.run(&["delete", "pod/app", "pvc/data"])?;
    wait_for_image(rig, &old_image)?;

    new.run_on(rig, &["upgrade", &text(&new_image.uki())])?;
    wait_for_image(rig, &new_image)?;
    assert_eq!(read_copy(rig, &first)?, "first\n");
    run(new, rig, "undelete pvc/data pod/app --yes")?;
    rig.wait_for_pods("default", &["app"])?;
    assert_eq!(rig.strict_shell("default", "app", "cat /data/note")?.trim(), "first");
    let pinned = back_up(new, rig, "pinned")?;
    run(new, rig, &format!("backup pin {source}"))?;

    new.run_on(rig, &["upgrade", "--rollback"])?;
    wait_for_image(rig, &old_image)?;
    let expired = back_up(old, rig, "expired")?;
    let latest = back_up(old, rig, "latest")?;
    run(old, rig, "backup prune")?;
    let listing = run(new, rig, &format!("backup list {source}"))?;
    let kept = [&first, &pinned, &expired, &latest].map(|name| listing.contains(name));
    ensure!(kept == [false, true, false, true], "{listing}");
    run(new, rig, &format!("backup check {source} --backup {pinned}"))?;
    assert_eq!(read_copy(rig, &pinned)?, "pinned\n");
    Ok(())
}

fn write(rig: &mut Rig, note: &str) -> anyhow::Result<()> {
    let script = format!("echo {note} >/data/note; sync");
    rig.until("the pod", |rig| rig.strict_shell("default", "app", &script).map(|_| Some(())))
}
