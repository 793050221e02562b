//! Single-fault scenarios for replicated volumes, with their outcomes and durations at default timings.

use podium_types::kinds::podium::replicated_volume::{
    AcceptedLoss, CopyLag, ReplicatedVolumeSpec, ReplicatedVolumeStatus, SnapshotPhase, transition,
};

use crate::faults::Fault;
use crate::simulation::{Node, Simulation, Time};

const FOR_GOOD: Time = 10_000_000;

/// Runs a scenario for several seeds, from a healthy volume with its pod and replica 1 on node 0, and replica 2 on node 1.
pub(super) fn story(copies: u32, tell: impl Fn(&mut Simulation)) {
    for seed in 1..=20 {
        let mut world = Simulation::new(seed, Some(copies));
        world.is_traced = true;
        within(&mut world, 5_000, Simulation::is_whole);
        let time = world.dice.within(2_000..4_000);
        world.pass(time);
        world.report.counts.clear();
        tell(&mut world);
        assert_eq!(world.report.violation, None, "{}", world.report.trace.join("\n"));
    }
}

#[track_caller]
pub(super) fn within(world: &mut Simulation, limit: Time, holds: impl Fn(&Simulation) -> bool) {
    let held = world.until(limit, holds);
    assert!(
        held,
        "{}\n{:?} at {}",
        world.report.trace.join("\n"),
        world.report.violation,
        world.now
    );
}

#[track_caller]
pub(super) fn flushes_within(world: &mut Simulation, limit: Time) {
    let before = count(world, "flushes");
    within(world, limit, |it| count(it, "flushes") > before);
}

fn count(world: &Simulation, what: &str) -> u64 {
    world.report.counts.get(what).copied().unwrap_or_default()
}

pub(super) fn runs_on(node: Node) -> impl Fn(&Simulation) -> bool {
    move |world| world.machines[node].agent.has_pod
}

#[test]
fn volume_fails_over_within_a_second_of_mount_request() {
    story(2, |world| {
        world.harm(0, Fault::PowerCut, FOR_GOOD);
        world.pass(5_000);
        world.placed = Some(1);
        within(world, 1_000, runs_on(1));
        flushes_within(world, 5_000);
    });
}

#[test]
fn hung_replica_stalls_writes_for_two_seconds() {
    story(3, |world| {
        world.harm(1, Fault::Pause, 20_000);
        within(world, 2_400, |it| count(it, "legs given up") == 1);
        flushes_within(world, 5_000);
        within(world, 25_000, Simulation::is_whole);
        assert_eq!((count(world, "pods killed"), count(world, "whole resyncs")), (0, 0));
    });
}

#[test]
fn replica_is_mixed_only_once_its_resync_can_start() {
    story(3, |world| {
        world.harm(1, Fault::PowerCut, 10_000);
        world.harm(2, Fault::PowerCut, 10_000);
        let count_lags = |world: &Simulation, holds: fn(&CopyLag) -> bool| {
            world.store.volume().status.copies.iter().filter(|copy| holds(&copy.lag)).count()
        };
        within(world, 9_000, |world| world.store.volume().status.in_sync.len() == 1);
        within(world, 60_000, |world| {
            assert!(count_lags(world, |lag| lag.mixed && lag.joining) <= 1);
            let members = world.machines[0].array.iter().flat_map(|array| array.legs.keys());
            for id in members.filter(|id| !world.store.volume().status.in_sync.contains(id)) {
                let lag = &world.store.volume().status.copy(*id).lag;
                assert!(lag.mixed || !lag.joining, "replica {id} resyncs and is not mixed");
            }
            world.is_whole()
        });
    });
}

#[test]
fn short_partition_during_quorum_loss_heals_without_resync() {
    story(3, |world| {
        world.harm(0, Fault::Overlay, 7_000);
        world.harm(0, Fault::NoQuorum, 7_000);
        world.pass(7_000);
        flushes_within(world, 5_000);
        let counts = ["heals", "partial resyncs", "pods killed"].map(|it| count(world, it));
        assert_eq!(counts, [2, 0, 0]);
    });
}

#[test]
fn isolated_primary_kills_its_pod_and_rejoins_as_replica() {
    story(2, |world| {
        world.harm(0, Fault::Cable, 30_000);
        world.placed = Some(1);
        within(world, 3_800, |it| !runs_on(0)(it));
        within(world, 1_000, |it| it.machines[0].array.is_none());
        within(world, 30_000, Simulation::is_whole);
    });
}

#[test]
fn isolated_primary_holds_writes_until_it_can_kill_its_pod() {
    story(2, |world| {
        world.machines[0].harms.unreadable_record_until = world.now + 60_000;
        world.harm(0, Fault::Cable, 90_000);
        within(world, 5_000, |world| count(world, "failed kills") > 0);
        let flushes = count(world, "flushes");
        world.pass(50_000);
        assert!(runs_on(0)(world));
        assert_eq!(count(world, "flushes"), flushes);
        assert_eq!(world.machines[0].array.as_ref().map(|array| array.legs.len()), Some(2));

        within(world, 15_000, |world| !runs_on(0)(world) && world.machines[0].array.is_none());
        within(world, 60_000, Simulation::is_whole);
    });
}

#[test]
fn pod_survives_when_primary_loses_only_the_control_plane() {
    story(2, |world| {
        world.harm(0, Fault::StoreUnreachable, 60_000);
        world.pass(50_000);
        flushes_within(world, 5_000);
        assert_eq!(count(world, "pods killed"), 0);
    });
}

#[test]
fn volume_without_control_plane_quorum_accepts_writes_until_a_replica_fails() {
    story(2, |world| {
        world.harm(0, Fault::NoQuorum, 70_000);
        world.pass(30_000);
        world.harm(0, Fault::NodeKilled, 1_000);
        world.harm(1, Fault::NodeKilled, 1_000);
        world.pass(30_000);
        flushes_within(world, 5_000);
        assert_eq!(count(world, "pods killed"), 0);
        world.harm(1, Fault::PowerCut, FOR_GOOD);
        world.pass(100);
        let flushes = count(world, "flushes");
        world.pass(9_000);
        assert_eq!(count(world, "flushes"), flushes);
    });
}

#[test]
fn either_replica_recovers_alone_after_double_power_loss() {
    for survivor in [0, 1] {
        story(2, |world| {
            world.harm(survivor, Fault::PowerCut, 20_000);
            world.harm(1 - survivor, Fault::PowerCut, FOR_GOOD);
            world.placed = None;
            world.pass(40_000);
            world.placed = Some(survivor);
            within(world, 1_000, runs_on(survivor));
        });
    }
}

#[test]
fn pod_survives_failure_of_primary_disk() {
    story(2, |world| {
        world.harm(0, Fault::BadDisk, 30_000);
        within(world, 5_000, |it| !it.store.volume().is_in_sync(1));
        flushes_within(world, 5_000);
        within(world, 100_000, Simulation::is_whole);
        assert_eq!((count(world, "pods killed"), count(world, "heals")), (0, 0));
    });
}

#[test]
fn stale_replica_is_not_promoted_until_loss_is_accepted() {
    story(2, |world| {
        world.harm(1, Fault::PowerCut, 10_000);
        world.pass(9_000);
        world.harm(0, Fault::PowerCut, FOR_GOOD);
        world.placed = Some(1);
        assert!(!world.until(60_000, |it| it.machines[1].array.is_some()));
        let loss = AcceptedLoss { copy: 2, epoch: world.store.volume().status.epoch };
        world.order(|spec| spec.accepted_loss = Some(loss));
        within(world, 2_000, runs_on(1));
    });
}

#[test]
fn accepted_loss_is_cancelled_when_in_sync_replica_returns() {
    for fault in [Fault::PowerCut, Fault::Cable] {
        story(2, |world| {
            world.harm(1, Fault::PowerCut, 40_000);
            world.pass(5_000);
            world.harm(0, fault, 10_000);
            let loss = AcceptedLoss { copy: 2, epoch: world.store.volume().status.epoch };
            world.order(|spec| spec.accepted_loss = Some(loss));
            within(world, 45_000, Simulation::is_whole);
            assert_eq!(count(world, "losses accepted"), 0);
        });
    }
}

#[test]
fn handover_between_live_nodes_kills_no_pod() {
    story(3, |world| {
        world.placed = None;
        within(world, 2_000, Simulation::is_whole);
        world.placed = Some(2);
        within(world, 5_000, runs_on(2));
        assert!(world.is_whole(), "the pod starts with all replicas in sync");
        assert_eq!((count(world, "pods killed"), count(world, "whole resyncs")), (0, 0));
    });
}

#[test]
fn unused_volume_is_moved_expanded_and_closed() {
    story(2, |world| {
        world.placed = None;
        world.order_copy();
        world.order(|spec| spec.bytes += 1);
        within(world, 10_000, Simulation::is_whole);
        world.order_erasure(1);
        within(world, 2_000, |it| it.observe(0).bytes.is_none());
    });
}

#[test]
fn snapshot_briefly_detaches_replica_without_stopping_pod() {
    story(2, |world| {
        world.order_snapshot(2);
        within(world, 500, |it| count(it, "legs given up") == 1);
        within(world, 500, |it| it.machines[0].array.iter().all(|it| !it.is_frozen));
        within(world, 1_000, |it| count(it, "snapshots") == 1);
        world.order(|spec| spec.snapshot = None);
        within(world, 5_000, Simulation::is_whole);
    });
}

#[test]
fn validation_rejects_unsafe_updates_from_stale_replica() {
    story(3, |world| {
        world.harm(1, Fault::PowerCut, FOR_GOOD);
        world.pass(5_000);
        let old = world.store.volume();
        let forgeries: [fn(&mut ReplicatedVolumeStatus); 9] = [
            |it| (it.epoch, it.writer, it.open) = (it.epoch + 1, Some(2), false),
            |it| it.writer = Some(2),
            |it| (it.writer, it.open) = (None, false),
            |it| _ = it.in_sync.insert(2),
            |it| _ = it.in_sync.remove(&3),
            |it| it.copy_mut(2).lag.joining = true,
            |it| it.copy_mut(3).offer = None,
            |it| it.copy_mut(3).phase = None,
            |it| it.bytes += 1,
        ];
        for (at, forge) in forgeries.into_iter().enumerate() {
            let mut forged = old.status.clone();
            forge(&mut forged);
            assert!(transition::check_status(old, "n1", &forged).is_err(), "forgery {at}");
        }
        assert!(transition::check_status(old, "n3", &old.status).is_err());
        assert_eq!(transition::check_status(old, "n1", &old.status), Ok(()));
    });
}

#[test]
fn spec_cannot_drop_last_in_sync_replica_or_reuse_id() {
    story(2, |world| {
        world.harm(1, Fault::PowerCut, FOR_GOOD);
        world.pass(5_000);
        let old = world.store.volume();
        let check = |change: fn(&mut ReplicatedVolumeSpec)| {
            let mut spec = old.spec.clone();
            change(&mut spec);
            transition::check_spec(Some(old), &spec).map_err(transition::SpecError::field)
        };
        assert_eq!(check(|it| it.copies[0].erase = true), Err("copies"));
        assert_eq!(check(|it| _ = it.copies.remove(0)), Err("copies"));
        assert_eq!(check(|it| it.copies[1].node_name = "n3".to_owned()), Err("copies"));
        assert_eq!(check(|it| it.copies[1].id = 3), Err("copies"));
        assert_eq!(check(|it| it.bytes -= 1), Err("bytes"));
        assert_eq!(check(|it| it.export.get_or_insert_default().port = 2049), Err("export.port"));
        assert_eq!(check(|it| it.export.get_or_insert_default().port = 28_672), Ok(()));
        assert_eq!(check(|it| it.copies[1].erase = true), Ok(()));
        assert_eq!(check(|it| it.erase = true), Ok(()));
    });
}

#[test]
fn new_volume_fails_over_after_its_first_flush() {
    // The longest partition outlasts both the rejoin timeout and a mount request.
    for (seed, partition) in (1..=30).zip([0, 3_000, 45_000].into_iter().cycle()) {
        let world = &mut Simulation::new(seed, Some(2));
        // The claim is bound once all replicas exist.
        world.placed = None;
        within(world, 5_000, Simulation::is_whole);
        world.harm(1, Fault::Overlay, partition);
        world.placed = Some(0);
        flushes_within(world, 5_000 + 2 * partition);
        assert_eq!(count(world, "blocks resynced") + count(world, "whole resyncs"), 0);
        world.harm(0, Fault::PowerCut, FOR_GOOD);
        world.placed = Some(1);
        within(world, 5_000, runs_on(1));
    }
}

#[test]
fn mount_of_a_used_volume_stops_waiting_for_an_unreachable_replica() {
    story(2, |world| {
        world.placed = None;
        within(world, 2_000, Simulation::is_whole);
        world.harm(1, Fault::Overlay, FOR_GOOD);
        world.placed = Some(0);
        within(world, 12_000, runs_on(0));
    });
}

#[test]
fn volume_below_min_in_sync_allows_snapshots_but_no_writes_until_rebuilt() {
    story(2, |world| {
        world.set_min_in_sync(2);
        world.harm(1, Fault::PowerCut, FOR_GOOD);
        within(world, 12_000, |it| count(it, "pods killed") == 1);
        assert!(!world.until(60_000, runs_on(0)));
        let message = world.reconciler(0).expect("it runs").wait_reason();
        assert!(message.ends_with("1 of 2 are in sync, and minInSyncCopies is 2"), "{message}");
        world.order_snapshot(1);
        within(world, 2_000, |it| count(it, "snapshots") == 1);
        world.order_copy();
        flushes_within(world, 10_000);
    });
}

#[test]
fn volume_at_min_in_sync_survives_short_partition_and_rejects_snapshots() {
    story(3, |world| {
        world.set_min_in_sync(2);
        world.harm(2, Fault::PowerCut, FOR_GOOD);
        world.pass(5_000);
        world.harm(1, Fault::Overlay, 5_000);
        world.pass(5_000);
        flushes_within(world, 5_000);
        world.order_snapshot(2);
        within(world, 2_000, |it| {
            let snapshot = it.store.volume().status.copy(2).snapshot.as_ref();
            snapshot.is_some_and(|it| it.phase == SnapshotPhase::Failed)
        });
        let counts = ["heals", "legs given up", "pods killed"].map(|it| count(world, it));
        assert_eq!(counts, [1, 1, 0]);
    });
}

#[test]
fn snapshot_of_the_primary_drops_no_replica() {
    story(2, |world| {
        world.order_snapshot(1);
        within(world, 1_000, |world| count(world, "snapshots") == 1);
        assert_eq!(count(world, "legs given up"), 0);
    });
}

#[test]
fn primary_with_a_hung_disk_gives_up_the_volume_after_30_seconds() {
    story(2, |world| {
        world.machines[0].harms.hung_disk_until = world.now + 60_000;
        let is_hung = |world: &Simulation| world.store.volume().status.copy(1).hung;
        assert!(!world.until(29_000, is_hung));
        within(world, 3_000, is_hung);
        world.placed = Some(1);
        within(world, 15_000, runs_on(1));
        within(world, 120_000, |world| world.is_whole() && !is_hung(world));
    });
}

#[test]
fn primary_waits_for_a_hung_disk_that_has_the_last_replica() {
    story(2, |world| {
        world.harm(1, Fault::PowerCut, FOR_GOOD);
        world.pass(5_000);
        world.machines[0].harms.hung_disk_until = world.now + 60_000;
        world.pass(60_000);
        flushes_within(world, 5_000);
        assert_eq!(count(world, "pods killed"), 0);
    });
}

#[test]
fn damaged_replica_gets_a_full_resync() {
    story(2, |world| {
        world.array(0).unwrap().legs.get_mut(&1).unwrap().is_damaged = true;
        within(world, 5_000, |world| count(world, "whole resyncs") == 1);
        within(world, 10_000, Simulation::is_whole);
    });
}
