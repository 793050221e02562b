//! Restore of an earlier release's backup into a new cluster of the current image.

use anyhow::ensure;
use podium_local_cluster::ClusterOptions;
use podium_qemu_tests::releases::objects::{Objects, PER_POD};
use podium_qemu_tests::releases::{Release, application, text};
use podium_qemu_tests::scenario::Rig;

/// Resources of which a restore keeps the new cluster's objects.
const PER_MACHINE: [&str; 6] =
    ["clustertrustbundles", "jointokens", "nodes", "machines", "csinodes", "csistoragecapacities"];

pub(super) fn run(old: &Release, new: &Release) -> anyhow::Result<()> {
    let options = old.new_cluster("upgrade-backup")?.with_workers(1);
    let [key, file] = ["backup.key", "backup"].map(|it| text(&options.layout.cluster().join(it)));
    let mut rig = Rig::boot(&options)?;
    application::deploy_core(&mut rig)?;
    application::deploy_extensions(&mut rig)?;
    application::deploy_volumes(&mut rig)?;
    let (ca, data) = (rig.cluster.fetch_ca(0)?, application::read_volumes(&mut rig)?);
    let objects = Objects::list(&mut rig)?.without(&PER_POD).without(&PER_MACHINE);
    old.run_on(&rig, &["backup", "key", &key])?;
    old.run_on(&rig, &["backup", "save", &file, "--key", &key])?;
    for machine in rig.cluster.machines() {
        machine.cut_power()?;
        machine.blank_disk()?;
    }
    drop(rig);

    let mut rig = Rig::boot(&ClusterOptions { image: new.image.clone(), ..options })?;
    ensure!(rig.cluster.fetch_ca(0)? != ca, "the disks were not blank");
    rig.podium(&["restore", &file, "--key", &key])?;
    rig.cluster.forget_authority();
    rig.wait_ready()?;
    ensure!(rig.cluster.fetch_ca(0)? == ca, "the CA was not restored");
    ensure!(application::read_volumes(&mut rig)? == data, "the volumes hold different data");
    application::wait_for_replicas(&mut rig)?;
    application::verify_core(&mut rig)?;
    application::verify_ingress(&mut rig)?;
    objects.verify(&mut rig)
}
