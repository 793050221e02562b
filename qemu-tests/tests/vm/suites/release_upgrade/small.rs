//! Upgrade and rollback of a cluster with one voter. A second machine becomes its learner in between.

use anyhow::ensure;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_qemu_tests::releases::objects::{Objects, PER_POD};
use podium_qemu_tests::releases::{Release, application, text, wait_for_image};
use podium_qemu_tests::scenario::Rig;

pub(super) fn run(old: &Release, new: &Release, machines: u16) -> anyhow::Result<()> {
    let (old_image, new_image) = (OsImage::open(&old.image)?, OsImage::open(&new.image)?);
    let rig = &mut Rig::boot(&ClusterOptions {
        machines,
        expect: Some(1),
        join_only: (1..machines).collect(),
        firmware: Firmware::Uefi,
        ..old.new_cluster(&format!("upgrade-of-{machines}"))?
    })?;
    application::deploy_core(rig)?;
    wait_for_image(rig, &old_image)?;
    let objects = Objects::list(rig)?.without(&PER_POD);

    new.run_on(rig, &["upgrade", &text(&new_image.uki())])?;
    wait_for_image(rig, &new_image)?;
    application::verify_core(rig)?;
    objects.verify(rig)?;
    rig.until("the learner", |rig| {
        let voters = new.run_on(rig, &["cluster", "voters"])?;
        ensure!(voters.matches("learner").count() == usize::from(machines - 1), "{voters}");
        Ok(Some(()))
    })?;
    old.run_on(rig, &["voters"])?;

    new.run_on(rig, &["upgrade", "--rollback"])?;
    wait_for_image(rig, &old_image)?;
    application::verify_core(rig)?;
    objects.verify(rig)
}
