//! A Compose stack of the earlier release is deployed again, and a shared claim prevents the rollback until it is gone.

use std::fs;

use anyhow::ensure;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::boot::{Firmware, OsImage};
use podium_qemu_tests::releases::{Release, text, wait_for_image};
use podium_qemu_tests::scenario::volumes::{claim, pod};
use podium_qemu_tests::scenario::{POD_LIMIT, Rig, refused};

/// A new stack would be refused for the labels, which no proxy can read.
const COMPOSE: &str = "
services:
  app:
    image: busybox
    command: sleep 1000000
    stop_grace_period: 1s
    labels: {traefik.enable: 'true', traefik.http.routers.app.rule: Host(`app.example.org`)}
    volumes: [named:/named, ./bound:/bound]
volumes: {named: {}}
";
const CLASS: &str = "{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: single}, provisioner: replicated.podium.dev, parameters: {copies: '1'}, volumeBindingMode: WaitForFirstConsumer}";

pub(super) fn run(old: &Release, new: &Release) -> anyhow::Result<()> {
    let (old_image, new_image) = (OsImage::open(&old.image)?, OsImage::open(&new.image)?);
    let rig = &mut Rig::boot(&ClusterOptions {
        firmware: Firmware::Uefi,
        ..old.new_cluster("upgrade-stack")?
    })?;
    let project = tempfile::tempdir()?;
    fs::create_dir(project.path().join("bound"))?;
    fs::write(project.path().join("bound/seed"), "seed\n")?;
    fs::write(project.path().join("compose.yaml"), COMPOSE)?;
    let deploy = [
        "stack",
        "deploy",
        "-c",
        &text(&project.path().join("compose.yaml")),
        "--volume-size=16Mi",
        "shop",
    ];
    let list_claims = |rig: &Rig| rig.field("shop", "pvc", ".items[*].metadata.uid");
    old.run_on(rig, &deploy)?;
    rig.strict_shell(
        "shop",
        "deployment/app",
        "echo one >/named/file; echo two >/bound/seed; sync",
    )?;
    let claims = list_claims(rig)?;
    let check_stack = |rig: &mut Rig| {
        let files = rig.until("the stack's files", |rig| {
            rig.strict_shell("shop", "deployment/app", "cat /named/file /bound/seed").map(Some)
        })?;
        ensure!(files == "one\ntwo", "the stack has {files:?}");
        ensure!(list_claims(rig)? == claims, "the stack has other claims");
        Ok(())
    };
    wait_for_image(rig, &old_image)?;

    new.run_on(rig, &["upgrade", &text(&new_image.uki())])?;
    wait_for_image(rig, &new_image)?;
    new.run_on(rig, &deploy)?;
    check_stack(rig)?;

    refuse_rollback_with_a_shared_claim(rig)?;
    new.run_on(rig, &["upgrade", "--rollback"])?;
    wait_for_image(rig, &old_image)?;
    check_stack(rig)?;
    old.run_on(rig, &["undelete", "pvc/media", "--yes"])?;
    rig.apply(&pod("reader", &["media"], ""))?;
    rig.wait_for_pods("default", &["reader"])?;
    ensure!(rig.strict_shell("default", "reader", "cat /media/file")? == "kept");
    Ok(())
}

/// Then deletes the claim, as the refusal advises.
fn refuse_rollback_with_a_shared_claim(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(CLASS)?;
    rig.apply(&claim("media", "single", "16Mi", "").replace("ReadWriteOnce", "ReadWriteMany"))?;
    rig.apply(&pod("writer", &["media"], ""))?;
    rig.wait_for_pods("default", &["writer"])?;
    rig.strict_shell("default", "writer", "echo kept >/media/file")?;
    let reason = "cannot share the volume of PVC default/media";
    refused(rig.podium(&["upgrade", "--rollback"]), reason)?;
    ensure!(rig.strict_shell("default", "writer", "cat /media/file")? == "kept");
    rig.kubectl.run(&["delete", "pod/writer", "pvc/media", POD_LIMIT])?;
    rig.until("the export to end", |rig| {
        Ok(rig
            .field("default", "replicatedvolumes", ".items[*].spec.export")?
            .is_empty()
            .then_some(()))
    })
}
