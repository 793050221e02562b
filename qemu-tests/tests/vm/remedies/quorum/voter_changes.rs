//! Promotions and demotions that the cluster cannot carry out, and a store without a second copy.

use anyhow::ensure;
use podium_init::config::document::Document;
use podium_local_cluster::ClusterOptions;
use podium_qemu_tests::scenario::{Quote, Rig, native_options};

use crate::two_machines::{growing, wait_for_role, wait_for_write};

const ALLOW_VOTING: Quote = Quote("`kubectl patch machine {name} --type=merge -p {patch}`");

/// Waits until exactly these machines vote, have the ConfigMap `before`, and report no pending change.
fn expect_voters(rig: &mut Rig, voters: &[u16]) -> anyhow::Result<()> {
    rig.wait_for_voters(voters)?;
    rig.wait_until_resolved("VotingPending")?;
    for voter in voters {
        let names = rig.until("a list", |rig| rig.written(*voter).map(Some))?;
        ensure!(names.contains("before"), "{names:?}");
    }
    Ok(())
}

/// Promotes or demotes a machine once n1 serves the API, and returns all output.
fn request(rig: &mut Rig, action: &str, name: &str) -> anyhow::Result<String> {
    wait_for_write(rig, 0, "before")?;
    rig.podium_output(&["machine", action, name])
}

fn promote_names_the_handover(rig: &mut Rig) -> anyhow::Result<()> {
    wait_for_role(rig, 0, 1, "learner")?;
    let output = request(rig, "promote", "n2")?;
    rig.follow(&Quote("`podium machine demote {name}` hands over to").find_in(&output)?)?;
    expect_voters(rig, &[1])
}

fn demote_names_a_successor(rig: &mut Rig) -> anyhow::Result<()> {
    wait_for_role(rig, 1, 0, "worker")?;
    let output = request(rig, "demote", "n2")?;
    let quote =
        Quote("No eligible machine can replace {voter}: run `podium machine promote {worker}`");
    rig.follow(&quote.find_in(&output)?)?;
    expect_voters(rig, &[0])
}

fn pending_promotion_is_withdrawn(rig: &mut Rig) -> anyhow::Result<()> {
    request(rig, "promote", "n2")?;
    let advice = rig.wait_for_remedy(ALLOW_VOTING)?;
    rig.follow(&advice)?;
    wait_for_role(rig, 0, 1, "learner")?;
    expect_voters(rig, &[0])
}

fn pending_promotion_is_completed(rig: &mut Rig) -> anyhow::Result<()> {
    request(rig, "promote", "n2")?;
    let advice =
        rig.wait_for_remedy(Quote("let it replace a voter: `podium machine demote {voter}`"))?;
    rig.follow(&advice)?;
    expect_voters(rig, &[1])
}

fn pending_demotion_is_withdrawn(rig: &mut Rig) -> anyhow::Result<()> {
    wait_for_role(rig, 1, 0, "worker")?;
    request(rig, "demote", "n2")?;
    let advice = rig.wait_for_remedy(ALLOW_VOTING)?;
    rig.follow(&advice)?;
    expect_voters(rig, &[1])
}

fn pending_demotion_is_completed(rig: &mut Rig) -> anyhow::Result<()> {
    request(rig, "demote", "n2")?;
    let advice =
        rig.wait_for_remedy(Quote("make a worker eligible with `podium machine promote NAME`"))?;
    rig.follow(&advice.fill("NAME", "n1"))?;
    expect_voters(rig, &[0])
}

/// Demotes one of three voters, and returns the command's output.
fn demote_without_spare(cluster: &str) -> anyhow::Result<(Rig, String)> {
    let mut rig = Rig::boot(&native_options(cluster, 3)?)?;
    rig.wait_for_voters(&[0, 1, 2])?;
    let output = request(&mut rig, "demote", "n3")?;
    Ok((rig, output))
}

/// Machines without the voter token join as workers that are not eligible.
fn give_voter_token_to_first(machine: u16, config: &mut Document) {
    config.cluster.voter_token = (machine == 0).then(|| "AAECAwQFBgcICQoLDA0ODw".to_owned());
}

fn boot_with_ineligible_worker(cluster: &str) -> anyhow::Result<Rig> {
    let options = growing(native_options(cluster, 2)?);
    Rig::boot(&ClusterOptions { edit_machine_config: give_voter_token_to_first, ..options })
}

mod long {
    mod native {
        use super::super::*;

        #[test]
        fn two_machines_hand_the_vote_back_and_forth() -> anyhow::Result<()> {
            Rig::boot(&growing(native_options("advice-handover", 2)?))?.run(&[
                ("promote names the handover", promote_names_the_handover),
                ("demote names a successor", demote_names_a_successor),
                ("a pending promotion is withdrawn", pending_promotion_is_withdrawn),
                ("a pending promotion is completed", pending_promotion_is_completed),
                ("a pending demotion is withdrawn", pending_demotion_is_withdrawn),
                ("a pending demotion is completed", pending_demotion_is_completed),
            ])
        }

        #[test]
        fn voter_without_a_successor_is_removed_as_demote_advises() -> anyhow::Result<()> {
            let (mut rig, output) = demote_without_spare("advice-fewer-voters")?;
            let quote = Quote("continue with fewer voters by `podium machine remove {voter}`");
            rig.follow(&quote.find_in(&output)?.with(&["--yes"]))?;
            expect_voters(&mut rig, &[0, 1])
        }

        #[test]
        fn voter_without_a_successor_is_removed_as_why_advises() -> anyhow::Result<()> {
            let (mut rig, _) = demote_without_spare("advice-no-successor")?;
            let advice =
                rig.wait_for_remedy(Quote("`podium machine remove {name}` needs no replacement"))?;
            rig.follow(&advice.with(&["--yes"]))?;
            expect_voters(&mut rig, &[0, 1])
        }

        #[test]
        fn ineligible_worker_gets_a_copy_of_the_store() -> anyhow::Result<()> {
            let rig = &mut boot_with_ineligible_worker("advice-store-copy")?;
            let advice = rig.wait_for_remedy(ALLOW_VOTING)?;
            rig.follow(&advice)?;
            wait_for_role(rig, 0, 1, "learner")?;
            rig.wait_until_resolved("NoStoreCopy")
        }

        #[test]
        fn copy_of_the_store_is_declined() -> anyhow::Result<()> {
            let rig = &mut boot_with_ineligible_worker("advice-no-copy")?;
            let advice =
                rig.wait_for_remedy(Quote("To do without: `podium machine demote {name}`"))?;
            rig.follow(&advice)?;
            rig.wait_until_resolved("NoStoreCopy")?;
            wait_for_role(rig, 0, 1, "worker")
        }
    }
}
