//! Remedies for the keys that a restore brings back or revokes.

use std::fs;

use anyhow::ensure;
use podium_local_cluster::fault::Fault;
use podium_qemu_tests::scenario::{Quote, Rig, native_options, refused};

use super::kubeconfig::{LOCK, check_current_ca};
use super::workstation::{KUBECONFIG, Workstation};

pub(super) const RESTORE: &str = "backup restore cluster.backup";

/// Backs up the cluster, and creates an empty one from the same machine config. Returns a workstation for the new
/// cluster, which has the backup and its key.
pub(super) fn back_up_and_reinstall(
    rig: &mut Rig,
    original: &Workstation,
) -> anyhow::Result<Workstation> {
    original.write_data()?;
    original.podium("backup key backup.key")?;
    original.podium("backup save cluster.backup")?;
    for fault in [Fault::PowerOff(0), Fault::ReplaceDisk(0), Fault::PowerOn(0)] {
        rig.cluster.inject(&fault)?;
    }
    rig.cluster.forget_authority();
    rig.wait_ready()?;
    let target = Workstation::new(rig)?;
    for file in ["backup.key", "cluster.backup"] {
        fs::copy(original.path(file), target.path(file))?;
    }
    Ok(target)
}

pub(super) fn replace_restored_keys() -> anyhow::Result<()> {
    let rig = &mut Rig::boot(&native_options("keys-restored", 1)?)?;
    let original = Workstation::new(rig)?;
    original.podium("user add anna --role view --out anna")?;
    let token =
        rig.until("a token", |_| original.kubectl.run(&["create", "token", "default"]).map(Some))?;
    let target = back_up_and_reinstall(rig, &original)?;
    let report = target.podium(RESTORE)?;
    let ca_rotation = Quote("`podium key rotate ca --now`").find_in(&report)?;
    let token_rotation = Quote("`podium key rotate service-account --now`").find_in(&report)?;
    rig.until("the backup's credentials to be valid", |_| {
        original.check_data("anna")?;
        Ok(target.is_token_valid(&token)?.then_some(()))
    })?;

    target.follow(&ca_rotation)?;
    refused(original.podium("key list --kubeconfig anna"), "authentication failed")?;
    target.follow(&token_rotation)?;
    ensure!(!target.is_token_valid(&token)?, "the backup's token is still valid");
    check_current_ca(&target)
}

/// The new cluster has the original machine config, whose admin key was revoked before the backup.
pub(super) fn rotate_revoked_admin_key() -> anyhow::Result<()> {
    let rig = &mut Rig::boot(&native_options("keys-revoked", 1)?)?;
    let original = Workstation::new(rig)?;
    original.podium("key rotate admin")?;
    let target = back_up_and_reinstall(rig, &original)?;
    let quote = Quote("is revoked in the backup: run `podium key rotate admin` here first");
    target.follow(&quote.find_in_refusal(target.podium(RESTORE))?)?;
    target.podium(RESTORE)?;
    rig.until("the restored data", |_| target.check_data(KUBECONFIG).map(Some))
}

pub(super) fn update_locked_kubeconfig() -> anyhow::Result<()> {
    let rig = &mut Rig::boot(&native_options("keys-locked", 1)?)?;
    let original = Workstation::new(rig)?;
    let target = back_up_and_reinstall(rig, &original)?;
    fs::write(target.path(LOCK), "")?;
    let error = refused(target.podium(RESTORE), LOCK)?;
    let advice = Quote(
        "your kubeconfig lacks its CA: run `podium key rotate kubeconfig --name {name} --endpoint {address}`",
    )
    .find_in(&error)?;
    fs::remove_file(target.path(LOCK))?;
    target.follow(&advice)?;
    check_current_ca(&target)
}
