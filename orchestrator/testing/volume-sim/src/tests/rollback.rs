//! The store returns to an earlier revision while the replicas keep their data.

use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_types::kinds::podium::replicated_volume::rollback::RollbackStatus;

use super::scenarios::{flushes_within, runs_on, story, within};
use crate::faults::Fault;
use crate::simulation::{NAMES, Node, Simulation};

fn is_suspended(world: &Simulation) -> bool {
    world.store.volume().suspension().is_some()
}

/// Each commit after the resumption checks that the in-sync replicas have all acknowledged writes.
fn expect_recovery(world: &mut Simulation) {
    within(world, 120_000, |world| !world.store.is_outdated && world.is_whole());
    flushes_within(world, 10_000);
}

fn choose(world: &mut Simulation, node: Node) {
    let volume = world.store.volume();
    let choice = volume.choose_replica(volume.spec.copy_on(NAMES[node]).unwrap().id);
    world.order(|spec| spec.accepted_loss = Some(choice));
}

fn fail_over(world: &mut Simulation) {
    world.harm(0, Fault::PowerCut, 40_000);
    world.placed = Some(1);
    within(world, 15_000, runs_on(1));
    flushes_within(world, 10_000);
}

#[test]
fn volume_that_failed_over_resumes_from_its_newest_replica() {
    for copies in [2, 3] {
        story(copies, |world| {
            let revision = world.store.revision();
            fail_over(world);
            world.roll_back_store(revision);
            world.placed = Some(0);
            within(world, 5_000, is_suspended);
            expect_recovery(world);
        });
    }
}

#[test]
fn rollback_to_any_step_of_a_failover_loses_no_write() {
    story(3, |world| {
        let first = world.store.revision();
        fail_over(world);
        within(world, 60_000, Simulation::is_whole);
        world.pass(1_000);
        let revision = world.dice.within(first..world.store.revision());
        world.roll_back_store(revision);
        expect_recovery(world);
    });
}

#[test]
fn replicas_with_writes_from_both_histories_wait_for_a_choice() {
    story(2, |world| {
        let revision = world.store.revision();
        fail_over(world);
        world.harm(1, Fault::PowerCut, 90_000);
        let acknowledged = world.promises.acknowledged;
        let newest = world.machines[1].file.clone().unwrap().durable;
        world.roll_back_store(revision);
        // Neither the revision nor the epoch shows the rollback by the time that node 1 returns.
        (0..50).for_each(|_| world.set_min_in_sync(1));
        world.placed = Some(0);
        within(world, 60_000, runs_on(0));
        within(world, 90_000, is_suspended);
        world.order_erasure(2);
        world.pass(60_000);
        assert!(is_suspended(world) && !runs_on(0)(world));
        let file = world.machines[1].file.as_ref().unwrap();
        assert!(file.is_linked && file.durable == newest);

        world.promises.acknowledged = acknowledged;
        world.order(|spec| spec.copies.retain(|copy| !copy.erase));
        world.order_copy();
        choose(world, 1);
        expect_recovery(world);
    });
}

#[test]
fn replica_that_the_store_has_forgotten_can_be_chosen() {
    story(2, |world| {
        let revision = world.store.revision();
        world.order_copy();
        within(world, 30_000, Simulation::is_whole);
        world.placed = Some(2);
        within(world, 30_000, Simulation::is_whole);
        world.order_erasure(1);
        world.order_erasure(2);
        world.pass(10_000);
        world.roll_back_store(revision);
        world.pass(60_000);
        let reason = world.store.volume().describe_suspension().unwrap();
        assert!(reason.contains("before the rollback: n2;"), "{reason}");
        world.order_copy();
        choose(world, 2);
        within(world, 30_000, runs_on(2));
        assert!(!world.store.is_outdated);
    });
}

/// The survivor of a quorum recovery has the volume as it was at `revision`, and suspends it.
fn recover_quorum(world: &mut Simulation, revision: u64) {
    if revision < world.store.revision() {
        world.roll_back_store(revision);
    }
    world.store.is_outdated = true;
    let mut volume = ReplicatedVolume::clone(world.store.volume());
    assert!(volume.needs_confirmation_after_recovery());
    volume.status.rollback = Some(RollbackStatus::default());
    world.write(volume);
}

#[test]
fn stale_replica_waits_for_the_lost_machine_after_a_quorum_recovery() {
    story(2, |world| {
        let revision = world.store.revision();
        fail_over(world);
        world.harm(1, Fault::PowerCut, 120_000);
        recover_quorum(world, revision);
        world.placed = Some(0);
        world.pass(90_000);
        assert!(is_suspended(world) && !runs_on(0)(world));
        let reason = world.store.volume().describe_suspension().unwrap();
        assert!(reason.contains("no newer writes: n1."), "{reason}");
        expect_recovery(world);
    });
}

#[test]
fn machine_without_its_replica_confirms_nothing_after_a_quorum_recovery() {
    story(2, |world| {
        let revision = world.store.revision();
        fail_over(world);
        world.harm(1, Fault::PowerCut, 50_000);
        world.machines[1].file = None;
        world.machines[1].history = None;
        recover_quorum(world, revision);
        world.placed = Some(0);
        world.pass(120_000);
        assert!(is_suspended(world) && !runs_on(0)(world));
    });
}

#[test]
fn volume_that_all_machines_confirm_resumes_without_a_full_resync() {
    for copies in [2, 3] {
        story(copies, |world| {
            recover_quorum(world, world.store.revision());
            within(world, 30_000, |world| !is_suspended(world));
            let status = &world.store.volume().status;
            assert!(status.copies.iter().all(|copy| copy.was_in_sync), "{status:?}");
            expect_recovery(world);
        });
    }
}

#[test]
fn replica_whose_history_is_lost_confirms_nothing_and_can_be_chosen() {
    story(2, |world| {
        let revision = world.store.revision();
        fail_over(world);
        world.harm(1, Fault::PowerCut, 50_000);
        world.machines[1].history = None;
        recover_quorum(world, revision);
        world.placed = Some(0);
        world.pass(90_000);
        world.harm(1, Fault::NodeKilled, 1_000);
        world.pass(30_000);
        assert!(is_suspended(world) && !runs_on(0)(world));

        choose(world, 1);
        expect_recovery(world);
        assert!(world.machines[1].history.is_some());
    });
}
