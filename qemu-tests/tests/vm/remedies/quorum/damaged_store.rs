//! The only voter of a cluster starts with a damaged store.

use std::fs;
use std::os::unix::fs::FileExt as _;

use anyhow::{Context as _, ensure};
use podium_qemu_tests::scenario::{Quote, Rig, native_options};

use crate::machine_removal::{deploy_database, run_in_database};
use crate::two_machines::{
    complete_recovery, growing, wait_for_console_advice, wait_for_role, wait_for_write,
};

/// Overwrites a few bytes in some files of n1's store, and power-cycles the machine.
fn damage_store(rig: &mut Rig, prefixes: &[&str]) -> anyhow::Result<()> {
    let machine = rig.cluster.machine(0);
    machine.pause()?;
    let init = machine.process_id().context("the machine is off")?;
    for entry in fs::read_dir(format!("/proc/{init}/root/var/lib/podium/raft"))? {
        let entry = entry?;
        if prefixes.iter().any(|prefix| entry.file_name().to_string_lossy().starts_with(prefix)) {
            let file = fs::File::options().write(true).open(entry.path())?;
            file.write_all_at(&[0xa5; 64], 32)?;
            file.sync_all()?;
        }
    }
    machine.cut_power()?;
    machine.power_on()
}

/// Damages the store of a cluster with a backup, wipes the machine, and restores the backup as the console advises.
fn restore_after_damage(cluster: &str, files: &[&str], quote: Quote) -> anyhow::Result<()> {
    let rig = &mut Rig::boot(&native_options(cluster, 1)?)?;
    let directory = rig.cluster.layout().cluster();
    let [key, backup] = ["backup.key", "backup"].map(|it| directory.join(it).display().to_string());
    deploy_database(rig, "local")?;
    rig.podium(&["backup", "key", &key])?;
    rig.podium(&["backup", "save", &backup, "--key", &key])?;
    damage_store(rig, files)?;
    let advice = wait_for_console_advice(rig, 0, quote)?;

    let machine = rig.cluster.machine(0);
    machine.cut_power()?;
    machine.blank_disk()?;
    machine.power_on()?;
    rig.cluster.forget_authority();
    rig.wait_ready()?;
    rig.follow(&advice.fill("SOURCE", &backup).with(&["--key", &key, "--yes"]))?;
    rig.cluster.forget_authority();
    rig.wait_ready()?;
    assert_eq!(run_in_database(rig, "cat /data/file")?, "kept");
    Ok(())
}

/// Damages the store of a voter with a learner, and continues from the learner as the console advises.
fn recover_after_damage(cluster: &str, files: &[&str], quote: Quote) -> anyhow::Result<()> {
    let rig = &mut Rig::boot(&growing(native_options(cluster, 2)?))?;
    wait_for_role(rig, 0, 1, "learner")?;
    wait_for_write(rig, 1, "before")?;
    // The learner has the write once it has served a later read.
    ensure!(rig.written(1)?.contains("before"));
    damage_store(rig, files)?;
    let advice = wait_for_console_advice(rig, 0, quote)?;

    rig.cluster.machine(0).cut_power()?;
    let advice = advice.fill("LEARNER", rig.cluster.api_address(1).to_string());
    complete_recovery(rig, &advice)?;
    wait_for_write(rig, 1, "after")?;
    ensure!(rig.written(1)?.contains("before"));
    rig.wait_until_resolved("NoQuorum")
}

mod long {
    mod native {
        use super::super::*;

        const LOG: &[&str] = &["log"];
        /// Without these, a voter cannot tell that it was the only one.
        const LOG_AND_MEMBERSHIP: &[&str] = &["log", "snapshot", "members"];

        #[test]
        fn damaged_log_is_replaced_by_a_backup() -> anyhow::Result<()> {
            let quote =
                Quote("wipe the machine and restore a backup with `podium backup restore SOURCE`");
            restore_after_damage("advice-bad-log", LOG, quote)
        }

        #[test]
        fn damaged_membership_is_replaced_by_a_backup() -> anyhow::Result<()> {
            let quote = Quote("wipe it, and restore a backup with `podium backup restore SOURCE`");
            restore_after_damage("advice-bad-members", LOG_AND_MEMBERSHIP, quote)
        }

        #[test]
        fn learner_takes_over_from_a_voter_with_a_damaged_log() -> anyhow::Result<()> {
            let quote =
                Quote("`podium cluster recover --endpoint LEARNER`. Otherwise repair the disk");
            recover_after_damage("advice-bad-leader", LOG, quote)
        }

        #[test]
        fn learner_takes_over_from_a_voter_with_a_damaged_membership() -> anyhow::Result<()> {
            let quote = Quote("`podium cluster recover --endpoint LEARNER`. Or else wipe it");
            recover_after_damage("advice-bad-voter", LOG_AND_MEMBERSHIP, quote)
        }
    }
}
