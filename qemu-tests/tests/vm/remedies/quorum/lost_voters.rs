//! Voters that have failed, with and without a remaining quorum.

use std::fs;

use anyhow::{Context as _, ensure};
use podium_init::config::document::Document;
use podium_local_cluster::ClusterOptions;
use podium_qemu_tests::scenario::{Advice, Quote, Rig, native_options, podium};

use crate::two_machines::{complete_recovery, growing, wait_for_write};

/// The port of `--direct`.
const DIRECT_PORT: u16 = 6445;

/// Boots a cluster, creates the ConfigMap `before`, and cuts the power of the last voter.
fn lose_last_voter(options: &ClusterOptions, voters: &[u16]) -> anyhow::Result<Rig> {
    let mut rig = Rig::boot(options)?;
    rig.wait_for_voters(voters)?;
    wait_for_write(&mut rig, 0, "before")?;
    rig.cluster.machine(*voters.last().context("no voters")?).cut_power()?;
    Ok(rig)
}

fn wait_for_advice(rig: &mut Rig, arguments: &[&str], quote: Quote) -> anyhow::Result<Advice> {
    rig.until(quote.0, |rig| quote.find_in(&rig.podium_output(arguments)?).map(Some))
}

/// Waits until exactly these machines vote, and all of them have the ConfigMap `before` and accept writes.
fn expect_healthy_voters(rig: &mut Rig, voters: &[u16]) -> anyhow::Result<()> {
    let summary = format!("{0} of {0} voters are Ready", voters.len());
    rig.until(&summary, |rig| {
        let report = rig.podium(&["cluster", "voters"])?;
        ensure!(report.contains(&summary), "{report}");
        Ok(Some(()))
    })?;
    for voter in voters {
        wait_for_write(rig, *voter, &format!("through-{voter}"))?;
        ensure!(rig.until("a list", |rig| rig.written(*voter).map(Some))?.contains("before"));
    }
    rig.wait_until_resolved("NoQuorum")?;
    rig.wait_until_resolved("VoterDown")
}

/// Installs a machine on a blank disk, with its original config and the printed settings.
fn reinstall(rig: &mut Rig, machine: u16, settings: &str) -> anyhow::Result<()> {
    let find_setting = |name: &str| {
        let value = settings.lines().find_map(|line| line.trim().strip_prefix(name));
        value.with_context(|| format!("{name} is not in: {settings}"))
    };
    let machine = rig.cluster.machine(machine);
    let path = machine.options().config.clone();
    let mut config = Document::from_yaml(&fs::read_to_string(&path)?)?;
    config.cluster.expect = Some(find_setting("expect: ")?.parse()?);
    config.cluster.join_token = Some(find_setting("joinToken: ")?.to_owned());
    fs::write(path, serde_json::to_string(&config)?)?;
    machine.blank_disk()?;
    machine.power_on()
}

mod long {
    mod native {
        use super::super::*;

        #[test]
        fn dead_voter_is_replaced_by_a_spare_machine() -> anyhow::Result<()> {
            let options =
                ClusterOptions { join_only: vec![3], ..native_options("advice-spare", 4)? };
            let rig = &mut lose_last_voter(&options, &[0, 1, 2])?;
            let quote = Quote("`podium machine replace {voter}` does it now");
            let advice = wait_for_advice(rig, &["cluster", "voters"], quote)?;
            wait_for_write(rig, 0, "without-n3")?;
            rig.follow(&advice)?;
            expect_healthy_voters(rig, &[0, 1, 3])
        }

        #[test]
        fn dead_voter_without_a_spare_is_reinstalled() -> anyhow::Result<()> {
            // With `join_only`, n3 has a config file of its own.
            let options = growing(native_options("advice-reinstall", 3)?);
            let rig = &mut lose_last_voter(&options, &[0, 1, 2])?;
            let quote = Quote("power it off and run `podium machine replace {voter} --reinstall`");
            let advice = wait_for_advice(rig, &["cluster", "voters"], quote)?;
            rig.wait_for_ready(&[0, 1])?;
            let settings = rig.follow(&advice)?;
            reinstall(rig, 2, &settings)?;
            expect_healthy_voters(rig, &[0, 1, 2])
        }

        #[test]
        fn dead_voter_is_removed_when_there_is_no_quorum_to_recover() -> anyhow::Result<()> {
            let rig = &mut lose_last_voter(&native_options("advice-minority", 3)?, &[0, 1, 2])?;
            let quote = Quote(". If {name} is lost: `podium machine remove {name} --powered-off`");
            let advice = wait_for_advice(rig, &["cluster", "recover", "--lost", "n3"], quote)?;
            rig.follow(&advice.with(&["--yes"]))?;
            expect_healthy_voters(rig, &[0, 1])
        }

        #[test]
        fn lost_quorum_is_recovered_as_why_advises() -> anyhow::Result<()> {
            let rig = &mut lose_last_voter(&native_options("advice-no-quorum", 2)?, &[0, 1])?;
            let advice = rig.wait_for_remedy(Quote(
                "continue without them, which can lose the latest writes: `podium cluster recover`",
            ))?;
            complete_recovery(rig, &advice)?;
            expect_healthy_voters(rig, &[0])
        }

        #[test]
        fn lost_quorum_is_recovered_instead_of_a_reset() -> anyhow::Result<()> {
            let rig = &mut lose_last_voter(&native_options("advice-no-reset", 2)?, &[0, 1])?;
            let address = rig.forward_port(0, DIRECT_PORT)?.to_string();
            let credentials = format!("--credentials={}", rig.cluster.layout().cluster().display());
            let reset = ["machine", "reset", &address, "--direct", "--state", &credentials];
            let quote = Quote("`podium cluster recover` restores a lost quorum");
            let advice =
                rig.until("the warning", |_| quote.find_in_refusal(podium(&reset)).map(Some))?;
            complete_recovery(rig, &advice)?;
            expect_healthy_voters(rig, &[0])
        }
    }
}
