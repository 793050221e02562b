//! Node replacement suite with five machines under API load: every pair is powered off, four machines are replaced with blank ones, three are
//! destroyed at once, and a spare replaces the fifth. `make suite ONLY=node-replacement` runs it. `vm::long::recovery` covers three machines in
//! `make test-full`.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::fault::Fault;
use podium_local_cluster::links::machine_name;
use podium_qemu_tests::linearizability;
use podium_qemu_tests::register_clients::{Clients, LoadProfile};
use podium_qemu_tests::scenario::{Rig, Scenario, WAIT_TIMEOUT, blank};

const ALL: [u16; 5] = [0, 1, 2, 3, 4];
/// A sixth machine, which is off until the last scenario.
const SPARE: u16 = 5;
const MEMORY_MEBIBYTES: u32 = 256;
/// A sequence in which every pair of machines is adjacent once.
const WALK: [u16; 11] = [0, 1, 2, 3, 4, 0, 2, 4, 1, 3, 0];

/// A light load on two machines, which leaves CPU time for emulated boots.
const LOAD: LoadProfile = LoadProfile { writers: 1, readers: 1, registers: 3 };
/// Writes required before and after each fault.
const WRITES: u64 = 30;
/// A voter that is down for less than ten minutes stays a voter.
const SEAT_KEPT: Duration = Duration::from_secs(540);

const SCENARIOS: [Scenario; 4] = [
    ("any two of five machines may be off", any_two_may_be_off),
    ("four are destroyed in turn, and blank ones vote for them", four_are_replaced_in_turn),
    ("three are destroyed, and one command has the others go on", three_are_destroyed_at_once),
    ("the fifth is replaced without a command", the_fifth_is_replaced_without_a_command),
];

fn all_but(off: &[u16]) -> Vec<u16> {
    ALL.into_iter().filter(|machine| !off.contains(machine)).collect()
}

/// Runs an action on these machines while clients use two others. Reports the number of unanswered writes, and fails if the history is not
/// linearizable.
fn under_clients(
    rig: &mut Rig,
    machines: &[u16],
    work: impl FnOnce(&mut Rig) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let clients = Clients::start(&mut rig.cluster, &all_but(machines)[..2], LOAD)?;
    clients.wait_for_writes(WRITES, WAIT_TIMEOUT)?;
    work(rig)?;
    clients.wait_for_writes(WRITES, WAIT_TIMEOUT).context("nothing is written any more")?;
    let done = clients.stop()?;
    let failed = done.iter().filter(|operation| operation.answered.is_none()).count();
    let names: Vec<String> = machines.iter().copied().map(machine_name).collect();
    println!(
        "{}: {failed} writes failed of {} operations, longest gap between writes {:.1}s",
        names.join(" and "),
        done.len(),
        linearizability::longest_gap(&done).as_secs_f64()
    );
    Ok(linearizability::check(&done)?)
}

fn any_two_may_be_off(rig: &mut Rig) -> anyhow::Result<()> {
    rig.cluster.inject(&Fault::PowerOff(WALK[0]))?;
    rig.wait_for_answers(&all_but(&WALK[..1]))?;
    for pair in WALK.windows(2) {
        under_clients(rig, pair, |rig| rig.cluster.inject(&Fault::PowerOff(pair[1])))?;
        rig.cluster.inject(&Fault::PowerOn(pair[0]))?;
        rig.wait_for_answers(&all_but(&pair[1..]))?;
    }
    rig.cluster.inject(&Fault::PowerOn(WALK[WALK.len() - 1]))?;
    rig.wait_for_answers(&ALL)
}

/// Destroys a machine, waits until a blank replacement is a voter, and checks that earlier writes persist.
fn replace(rig: &mut Rig, machine: u16) -> anyhow::Result<()> {
    let (name, begun) = (format!("before-{}", machine_name(machine)), Instant::now());
    rig.until("a write", |rig| Ok(rig.write(machine, &name)?.then_some(())))?;
    under_clients(rig, &[machine], |rig| {
        rig.cluster.inject(&Fault::PowerOff(machine))?;
        rig.replace(machine)?;
        rig.promote(machine)?;
        rig.wait_for_voters(&ALL)
    })?;
    println!("five vote again after {:.0}s", begun.elapsed().as_secs_f64());
    rig.wait_for_answers(&ALL)?;
    let there = rig.written(machine)?;
    ensure!(there.contains(&name), "{name} is lost: {there:?}");
    Ok(())
}

fn four_are_replaced_in_turn(rig: &mut Rig) -> anyhow::Result<()> {
    ALL[..4].iter().try_for_each(|machine| replace(rig, *machine))
}

fn three_are_destroyed_at_once(rig: &mut Rig) -> anyhow::Result<()> {
    let (left, lost) = ALL.split_at(2);
    rig.until("a write", |rig| Ok(rig.write(left[0], "before-recovery")?.then_some(())))?;
    // This ensures that the surviving machine has the data.
    let known = rig.written(left[0])?;
    ensure!(rig.written(left[1])? == known, "two machines have not the same");
    for machine in lost {
        rig.cluster.inject(&Fault::PowerOff(*machine))?;
    }
    let survivor = rig.recover(left)?;
    let there = rig.written(survivor)?;
    let gone: Vec<&String> = known.difference(&there).collect();
    ensure!(gone.is_empty(), "{gone:?} are lost");
    lost.iter().try_for_each(|machine| rig.replace(*machine))?;
    rig.wait_ready()?;
    rig.wait_for_voters(&ALL)?;
    rig.wait_for_answers(&ALL)
}

/// The Machine of the dead voter is not deleted, because that would end the wait for it.
fn the_fifth_is_replaced_without_a_command(rig: &mut Rig) -> anyhow::Result<()> {
    let (dead, spare) = (ALL[4], machine_name(SPARE));
    let next_voters = [all_but(&[dead]), vec![SPARE]].concat();
    rig.until("a write", |rig| Ok(rig.write(dead, "before-spare")?.then_some(())))?;
    rig.cluster.inject(&Fault::PowerOn(SPARE))?;
    rig.wait_ready()?;
    under_clients(rig, &[dead], |rig| {
        rig.cluster.inject(&Fault::PowerOff(dead))?;
        rig.throughout(SEAT_KEPT, |rig| {
            let voters = rig.until("the list of voters", |rig| rig.voters().map(Some))?;
            let votes = voters.contains(&spare);
            ensure!(!votes, "{spare} replaced a voter that was down for less than ten minutes");
            Ok(())
        })?;
        rig.wait_for_voters(&next_voters)
    })?;
    rig.wait_for_answers(&next_voters)?;
    let written = rig.written(SPARE)?;
    ensure!(written.contains("before-spare"), "a write is lost: {written:?}");
    Ok(())
}

#[test]
fn machines_are_replaced_under_load() -> anyhow::Result<()> {
    let options = ClusterOptions {
        machines: 6,
        expect: Some(5),
        memory_mebibytes: MEMORY_MEBIBYTES,
        registry: false,
        ..blank("turnover")?
    };
    let mut rig = Rig::prepare(&options)?;
    for machine in ALL {
        rig.cluster.inject(&Fault::PowerOn(machine))?;
    }
    rig.wait_ready()?;
    rig.wait_for_voters(&ALL)?;
    rig.run_chosen(&[&SCENARIOS])
}
