//! Remedies for the expulsion of a voter while another voter is down.

use anyhow::{Context as _, ensure};
use podium_init::recovery::{self, QuorumReport};
use podium_local_cluster::links::machine_name;
use podium_qemu_tests::scenario::{Advice, Quote, Rig, native_options};

use super::workstation::{KUBECONFIG, Workstation};

/// Boots a cluster with three voters. Returns a workstation for the leader, and the voters with the leader first.
fn boot(name: &str, machines: u16) -> anyhow::Result<(Rig, Workstation, [u16; 3])> {
    let mut rig = Rig::boot(&native_options(name, machines)?)?;
    let mut voters: [u16; 3] = rig.until("three voters", |rig| {
        let names = rig.voters()?;
        let voters = (0..machines).filter(|machine| names.contains(&machine_name(*machine)));
        Ok(voters.collect::<Vec<_>>().try_into().ok())
    })?;
    let leader = rig.leader()?;
    voters.sort_by_key(|voter| *voter != leader);
    let workstation = Workstation::for_machine(&rig, leader)?;
    workstation.write_data()?;
    Ok((rig, workstation, voters))
}

/// Cuts a voter's power, and waits until the leader reports it as missing.
fn lose_voter(rig: &mut Rig, leader: u16, voter: u16) -> anyhow::Result<()> {
    rig.cluster.machine(voter).cut_power()?;
    rig.until("the leader to miss the voter", |rig| {
        let report = rig.cluster.api_of(leader)?.get(recovery::PATH)?.json()?;
        let report: QuorumReport = serde_json::from_value(report)?;
        Ok(report.missing.contains(&machine_name(voter)).then_some(()))
    })
}

fn expel_with_kubectl(
    workstation: &Workstation,
    machine: u16,
    options: &[&str],
) -> anyhow::Result<String> {
    let name = machine_name(machine);
    let patch = ["patch", "machine", &name, "--type=merge", "-p", "spec: {voting: Expelled}"];
    workstation.kubectl.run(&[&patch, options].concat())
}

/// Waits until Raft has exactly these voters. The Machine of a voter that is off keeps its last status.
fn wait_for_members(rig: &mut Rig, voters: &[u16]) -> anyhow::Result<()> {
    let mut names: Vec<String> = voters.iter().copied().map(machine_name).collect();
    names.sort();
    rig.until(&format!("{names:?} to be the voters"), |rig| {
        let report = rig.cluster.api_of(voters[0])?.get(recovery::PATH)?.json()?;
        let mut report: QuorumReport = serde_json::from_value(report)?;
        report.here.sort();
        ensure!(report.here == names && report.missing.is_empty(), "{report:?}");
        Ok(Some(()))
    })
}

pub(super) fn replace_failed_voter() -> anyhow::Result<()> {
    let (mut rig, workstation, [leader, stolen, failed]) = boot("keys-replace", 4)?;
    let spare = (0..4).find(|it| ![leader, stolen, failed].contains(it)).context("no spare")?;
    let check_expulsion = || expel_with_kubectl(&workstation, stolen, &["--dry-run=server"]);
    lose_voter(&mut rig, leader, failed)?;
    let quote = Quote("or replace it with `podium machine replace NAME`");
    let advice =
        rig.until("the refusal", |_| quote.find_in_refusal(check_expulsion()).map(Some))?;
    workstation.follow(&advice.fill("NAME", machine_name(failed)))?;
    wait_for_members(&mut rig, &[leader, stolen, spare])?;
    check_expulsion()?;

    // The first machine returns as the spare, and its replacement fails.
    rig.cluster.machine(failed).power_on()?;
    rig.wait_for_answers(&[0, 1, 2, 3])?;
    lose_voter(&mut rig, leader, spare)?;
    let expel = format!("machine expel {}", machine_name(stolen));
    let quote = Quote("or repair it, or run `podium machine replace {missing}`");
    workstation.follow(&quote.find_in_refusal(workstation.podium(&expel))?)?;
    wait_for_members(&mut rig, &[leader, stolen, failed])?;
    workstation.podium(&expel)?;
    rig.wait_for_line(stolen, &["was expelled"])?;
    workstation.check_data(KUBECONFIG)
}

pub(super) fn recover_without_both_voters() -> anyhow::Result<()> {
    let (mut rig, workstation, [leader, stolen, failed]) = boot("keys-recover", 3)?;
    lose_voter(&mut rig, leader, failed)?;
    let expel = format!("machine expel {}", machine_name(stolen));
    let advice = Quote("which can lose the latest writes: `podium cluster recover`. Then run this")
        .find_in_refusal(workstation.podium(&expel))?;
    rig.cluster.machine(stolen).cut_power()?;
    // The command refuses until the leader has stepped down, and then prints the one that recovers.
    let report = rig.until("the loss of quorum", |_| workstation.follow(&advice).map(Some))?;
    let recovery = report.lines().find(|line| line.starts_with("    podium cluster recover "));
    workstation.follow(&Advice::parse(recovery.with_context(|| report.clone())?)?)?;
    workstation.podium(&expel)?;

    rig.cluster.machine(stolen).power_on()?;
    rig.wait_for_line(stolen, &["was expelled"])?;
    workstation.check_data(KUBECONFIG)
}

/// The API server accepts an expulsion while the Node of a failed voter is still Ready. The leader cannot remove the
/// expelled voter until the failed one returns.
///
/// The cluster loses its quorum as soon as it disconnects the expelled voter, and then cannot print the two refusals. The
/// API server's tests produce them.
pub(super) fn wait_for_removal() -> anyhow::Result<()> {
    let (mut rig, workstation, [leader, stolen, failed]) = boot("keys-member", 3)?;
    let name = machine_name(stolen);
    lose_voter(&mut rig, leader, failed)?;
    expel_with_kubectl(&workstation, stolen, &[])?;
    let before_deletion = Quote("still a member of the store; `podium machine expel NAME`")
        .parse_command()?
        .fill("NAME", &name);
    let before_rotation = Quote("would receive the new key: `podium machine expel {name}`")
        .parse_command()?
        .fill("{name}", &name);

    std::thread::scope(|scope| {
        let commands = [&before_deletion, &before_rotation]
            .map(|advice| scope.spawn(|| workstation.follow(advice)));
        rig.cluster.machine(failed).power_on()?;
        commands.into_iter().try_for_each(|command| command.join().expect("no panic").map(drop))
    })?;
    workstation.podium("key rotate service-account --now")?;
    workstation.kubectl.run(&["delete", "machine", &name])?;
    workstation.check_data(KUBECONFIG)
}
