//! Restores and undeletions that are refused because they could lose a volume's data.

use anyhow::{Context as _, ensure};
use podium_qemu_tests::scenario::volumes::{claim, pod};
use podium_qemu_tests::scenario::{Quote, Rig, native_options};

use crate::machine_removal::{deploy_database, run_in_database};

/// Creates the claim `data` and the pod `writer` in the namespace `shop`, and writes a file.
fn write_to_new_claim(rig: &mut Rig, text: &str) -> anyhow::Result<()> {
    let manifest = claim("data", "local", "16Mi", "") + &pod("writer", &["data"], "");
    rig.kubectl.feed(&["create", "-n", "shop", "-f", "-"], &manifest)?;
    rig.wait_for_pods("shop", &["writer"])?;
    rig.strict_shell("shop", "writer", &format!("echo {text} >/data/file; sync")).map(drop)
}

fn one_of_several_deletions_is_chosen(rig: &mut Rig) -> anyhow::Result<()> {
    rig.kubectl.run(&["create", "namespace", "shop"])?;
    write_to_new_claim(rig, "first")?;
    rig.kubectl_in("shop", &["delete", "pod/writer", "pvc/data"])?;
    write_to_new_claim(rig, "second")?;
    rig.kubectl.run(&["delete", "namespace/shop"])?;
    let undelete = ["undelete", "namespace/shop", "--yes"];
    let refusal = rig.podium_output(&undelete)?;
    let advice = Quote("run `podium undelete pvc/{name} -n {namespace}` with {choices}")
        .find_in(&refusal)?;
    // The choices are listed newest first.
    let (_, oldest) = refusal.rsplit_once(" or --id ").context("no choices")?;
    let id = oldest.split(' ').next().unwrap_or_default();
    rig.follow(&advice.with(&["--id", id, "--yes"]))?;
    rig.podium(&[&undelete[..], &["--skip", "pvc/data"]].concat())?;
    rig.wait_for_pods("shop", &["writer"])?;
    assert_eq!(rig.strict_shell("shop", "writer", "cat /data/file")?, "first");
    Ok(())
}

/// The claim is deleted while the trash is off, and stays Terminating because its pod runs.
fn replaced_volume_is_protected_first(rig: &mut Rig) -> anyhow::Result<()> {
    let directory = rig.cluster.layout().cluster();
    let [key, backup] = ["backup.key", "backup"].map(|it| directory.join(it).display().to_string());
    deploy_database(rig, "local")?;
    rig.podium(&["backup", "key", &key])?;
    rig.podium(&["backup", "save", &backup, "--key", &key])?;
    run_in_database(rig, "echo newer >/data/file; sync")?;
    let replaced = rig.field("default", "pvc/data-db-0", ".spec.volumeName")?;
    rig.podium(&["trash", "retention", "off", "--yes"])?;
    rig.kubectl.run(&["delete", "pvc/data-db-0", "--wait=false"])?;

    let restore =
        ["backup", "restore", &backup, "pvc/data-db-0", "--key", &key, "--replace", "--yes"];
    let quote = Quote("which is off; turn it on with `podium trash retention 24h`");
    rig.follow(&quote.find_in_refusal(rig.podium(&restore))?)?;
    let quote = Quote("the trash cannot keep; first run `kubectl patch pv {name} -p {patch}`");
    rig.follow(&quote.find_in(&rig.podium_output(&restore)?)?)?;
    rig.podium(&restore)?;
    assert_eq!(run_in_database(rig, "cat /data/file")?, "kept");

    ensure!(rig.field("default", "pvc/data-db-0", ".spec.volumeName")? != replaced);
    let unbind = r#"{"spec": {"claimRef": null}}"#;
    rig.kubectl.run(&["patch", "pv", &replaced, "-p", unbind])?;
    let volume_name = format!("volumeName: {replaced},");
    rig.apply(&(claim("old", "local", "64Mi", &volume_name) + &pod("reader", &["old"], "")))?;
    rig.wait_for_pods("default", &["reader"])?;
    assert_eq!(rig.strict_shell("default", "reader", "cat /old/file")?, "newer");
    Ok(())
}

mod long {
    mod native {
        use super::super::*;

        #[test]
        fn refused_restores_succeed_after_their_remedies() -> anyhow::Result<()> {
            Rig::boot(&native_options("advice-restores", 1)?)?.run(&[
                ("one of several deletions is chosen", one_of_several_deletions_is_chosen),
                ("a replaced volume is protected first", replaced_volume_is_protected_first),
            ])
        }
    }
}
