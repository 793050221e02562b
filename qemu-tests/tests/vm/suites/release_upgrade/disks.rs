//! Boot of the current image on the disks of a cluster that an earlier release created.

use anyhow::ensure;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::OsImage;
use podium_qemu_tests::releases::objects::Objects;
use podium_qemu_tests::releases::{Release, SHUTDOWN_TIMEOUT, application};
use podium_qemu_tests::scenario::{POD_LIMIT, Rig};
use podium_qemu_tests::versions::MACHINES;

pub(super) fn run(old: &Release, new: &Release) -> anyhow::Result<()> {
    let mut options = ClusterOptions { machines: 3, ..old.new_cluster("upgrade-disks")? };
    let mut rig = Rig::boot(&options)?;
    application::deploy_core(&mut rig)?;
    let (ca, objects) = (rig.cluster.fetch_ca(0)?, Objects::list(&mut rig)?);
    let mut rig = reboot_into(rig, new, &mut options)?;
    ensure!(rig.cluster.fetch_ca(0)? == ca, "the cluster has a different CA");
    application::verify_core(&mut rig)?;
    objects.verify(&mut rig)?;

    // The old objects can be updated, and newer kinds work beside them.
    rig.kubectl.run(&["rollout", "restart", "deployment/site"])?;
    rig.kubectl.run(&["rollout", "status", "deployment/site", POD_LIMIT])?;
    application::deploy_extensions(&mut rig)?;
    wait_for_bundled_crds(&mut rig)?;
    application::verify_ingress(&mut rig)
}

/// Shuts the machines down, and boots another release's kernel and initramfs on their disks.
pub(super) fn reboot_into(
    mut rig: Rig,
    release: &Release,
    options: &mut ClusterOptions,
) -> anyhow::Result<Rig> {
    rig.cluster.shut_down(SHUTDOWN_TIMEOUT)?;
    drop(rig);
    options.image.clone_from(&release.image);
    let mut rig = Rig::boot(options)?;
    let version = OsImage::open(&release.image)?.version()?.to_string();
    rig.until(&format!("all machines to report {version}"), |rig| {
        let machines = rig.list(MACHINES)?;
        Ok(machines.iter().all(|machine| machine["status"]["version"] == version).then_some(()))
    })?;
    Ok(rig)
}

/// Waits until the Gateway API CRDs of the earlier release have the version of those that the current release added.
fn wait_for_bundled_crds(rig: &mut Rig) -> anyhow::Result<()> {
    rig.until("the bundled CRDs to be upgraded", |rig| {
        let crds = rig.list("/apis/apiextensions.k8s.io/v1/customresourcedefinitions")?;
        let find_version = |plural: &str| {
            let crd = crds.iter().find(|crd| crd["spec"]["names"]["plural"] == plural)?;
            crd["metadata"]["annotations"]["gateway.networking.k8s.io/bundle-version"].as_str()
        };
        let plurals = [
            "gatewayclasses",
            "gateways",
            "httproutes",
            "grpcroutes",
            "tlsroutes",
            "referencegrants",
        ];
        let (versions, newest) = (plurals.map(find_version), find_version("udproutes"));
        ensure!(newest.is_some() && versions == [newest; 6], "{versions:?}, expected {newest:?}");
        Ok(Some(()))
    })
}
