//! Seeded sequences of failures, rejoins, failovers, expansions and snapshots. Every read must return the last synced write.
//!
//! `PODIUM_MIRROR_SEEDS=FIRST-LAST` selects the seeds. md's recovery is paused until a step lets it finish, as if the volume were large.

use std::sync::atomic::AtomicBool;

use super::*;

const STEPS: usize = 14;
/// The pause between two rounds of background work, which would otherwise take most of an emulated CPU.
const PACE: Duration = Duration::from_millis(80);

struct Random(u64);

impl Random {
    /// SplitMix64.
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) as usize % limit
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> Option<T> {
        (!choices.is_empty()).then(|| choices[self.below(choices.len())])
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Replica {
    InSync,
    Joining(Resync),
    Absent(Resync),
}

struct Sequence<'a> {
    machines: &'a [Machine; 3],
    is_paused: &'a AtomicBool,
    random: Random,
    primary: usize,
    replicas: [Replica; 3],
    bytes: u64,
    /// The last synced write at each offset.
    expected: BTreeMap<u64, u64>,
    last_stamp: u64,
    snapshots: Vec<(VolumeImage, BTreeMap<u64, u64>)>,
    /// The steps that took effect.
    history: Vec<(&'static str, usize)>,
}

impl<'a> Sequence<'a> {
    fn primary(&self) -> &'a Machine {
        &self.machines[self.primary]
    }

    fn select(&self, is_wanted: impl Fn(Replica) -> bool) -> Vec<usize> {
        (0..3).filter(|index| is_wanted(self.replicas[*index])).collect()
    }

    fn pick_offset(&mut self) -> u64 {
        self.random.pick(&[0, MIB, self.bytes - 2 * MIB, self.bytes - MIB]).unwrap()
    }

    fn check(&self, blocks: &Blocks, head_bytes: u64) {
        for (offset, stamp) in &self.expected {
            assert_eq!(
                blocks.read(head_bytes + offset),
                *stamp,
                "at {head_bytes}+{offset} after {:?}",
                self.history
            );
        }
    }

    /// Runs an operation while the volume is read and one block is written.
    fn under_load<T: Send>(&mut self, work: impl FnOnce() -> T + Send) -> T {
        let device = Blocks::open(&self.primary().mirror().device().unwrap());
        let offset = self.pick_offset();
        let load = || {
            self.check(&device, 0);
            self.last_stamp += 1;
            device.write(offset, self.last_stamp).unwrap();
            self.expected.insert(offset, self.last_stamp);
            thread::sleep(PACE);
        };
        let result = run_beside(load, work);
        self.check(&device, 0);
        result
    }

    fn step(&mut self) {
        match self.random.below(16) {
            0..5 => self.fail_replica(),
            5..11 => {
                let absent = self.select(|replica| matches!(replica, Replica::Absent(_)));
                match self.random.pick(&absent) {
                    Some(index) => self.rejoin(index),
                    None => self.fail_replica(),
                }
            }
            11 => self.settle(),
            12 => self.expand(),
            13 => self.fail_over(),
            _ => self.take_snapshot(),
        }
        let primary = self.primary();
        self.under_load(|| primary.mirror().advance_generation().unwrap());
    }

    fn mark_absent(&mut self, index: usize) {
        self.replicas[index] = match self.replicas[index] {
            Replica::InSync => Replica::Absent(Resync::Partial),
            Replica::Joining(resync) | Replica::Absent(resync) => Replica::Absent(resync),
        };
    }

    fn fail_replica(&mut self) {
        let has_spare = self.select(|replica| replica == Replica::InSync).len() > 1;
        let members = self.select(|replica| {
            matches!(replica, Replica::Joining(_)) || (replica == Replica::InSync && has_spare)
        });
        let Some(index) = self.random.pick(&members) else { return };
        self.history.push(("fail", index));
        let (primary, failing) = (self.primary(), &self.machines[index]);
        self.under_load(|| {
            failing.mirror().fence().unwrap();
            primary.mirror().give_up(failing.number).unwrap();
        });
        self.mark_absent(index);
        if self.random.below(6) == 0 {
            self.replicas[index] = Replica::Absent(Resync::Whole);
        }
    }

    fn rejoin(&mut self, index: usize) {
        let Replica::Absent(resync) = self.replicas[index] else { return };
        self.history.push((if resync == Resync::Whole { "rebuild" } else { "rejoin" }, index));
        let (primary, joining) = (self.primary(), &self.machines[index]);
        let place = if index == self.primary { ReplicaLocation::Own } else { joining.offer() };
        let joined = self.under_load(|| {
            primary.mirror().join(joining.number, &place, resync)?;
            let state = primary.mirror().observe()?.open.unwrap().legs[&joining.number].state;
            assert_eq!(matches!(state, RaidMemberState::Seeding { .. }), resync == Resync::Whole);
            primary.mirror().seed(joining.number, LIMIT)
        });
        let is_resyncing =
            self.replicas.iter().any(|replica| matches!(replica, Replica::Joining(_)));
        match joined {
            Ok(()) => self.replicas[index] = Replica::Joining(resync),
            Err(DiskError::Resyncing(_)) if is_resyncing => self.history.push(("deferred", index)),
            Err(error) => panic!("{error:?} after {:?}", self.history),
        }
    }

    /// Lets the resyncs finish, and checks the files of the in-sync replicas.
    fn settle(&mut self) {
        self.is_paused.store(false, Ordering::SeqCst);
        for index in self.select(|replica| !matches!(replica, Replica::Absent(_))) {
            let (primary, member) = (self.primary(), &self.machines[index]);
            if self.replicas[index] != Replica::InSync {
                self.history.push(("resync", index));
                self.under_load(|| primary.sees(member, RaidMemberState::InSync));
            }
            self.replicas[index] = Replica::InSync;
            self.check(&Blocks::open(&member.file()), MIB);
        }
        self.is_paused.store(true, Ordering::SeqCst);
    }

    fn expand(&mut self) {
        self.settle();
        self.history.push(("expand", self.primary));
        let (primary, bytes) = (self.primary(), self.bytes + MIB);
        for machine in self.machines {
            machine.disks.grow(&machine.volume, bytes).unwrap();
        }
        self.under_load(|| primary.expand(bytes));
        self.bytes = bytes;
    }

    /// The old primary makes one unacknowledged write, which no read may return after the failover.
    fn fail_over(&mut self) {
        let in_sync = self.select(|replica| replica == Replica::InSync);
        let successor = self.random.pick(&in_sync).unwrap();
        self.history.push(("failover", successor));
        let old = self.primary().mirror();
        if in_sync.len() > 1 {
            old.give_up(self.machines[successor].number).unwrap();
            let offset = self.pick_offset();
            Blocks::open(&old.device().unwrap()).write(offset, u64::MAX).unwrap();
            self.expected.entry(offset).or_insert(0);
        }
        old.abandon().unwrap();
        old.close().unwrap();
        (0..3).filter(|index| *index != successor).for_each(|index| self.mark_absent(index));
        self.primary = successor;
        self.primary().mirror().open(self.primary().number, 3).unwrap();
    }

    fn take_snapshot(&mut self) {
        let primary = self.primary();
        match primary.disks.capture(&[&primary.volume]) {
            Ok(mut images) => {
                self.history.push(("snapshot", self.primary));
                self.snapshots.push((images.remove(0), self.expected.clone()));
            }
            Err(DiskError::Resyncing(_)) if self.replicas[self.primary] != Replica::InSync => {}
            Err(error) => panic!("{error:?} after {:?}", self.history),
        }
    }

    fn run(mut self) -> Vec<(&'static str, usize)> {
        (0..STEPS).for_each(|_| self.step());
        self.settle();
        for index in 0..3 {
            self.rejoin(index);
            self.settle();
        }
        assert_eq!(self.replicas, [Replica::InSync; 3]);
        for (image, mut expected) in self.snapshots {
            expected.retain(|_, stamp| *stamp != 0);
            assert_eq!(read_stamps(image), expected, "a snapshot, after {:?}", self.history);
        }
        self.history
    }
}

fn run_seed(seed: u64) -> Vec<(&'static str, usize)> {
    // The larger volumes have a second bitmap chunk, or get one when they expand.
    let bytes = [16, 2, 2, 2, 18, 2, 2, 2][seed as usize % 8] * MIB;
    let machines = &sized_machines(true, bytes);
    machines[0].open(&[&machines[1], &machines[2]]);
    let is_paused = &AtomicBool::new(true);
    let limit = machines[0].md_attribute("sync_max");
    // md resets the limit after each recovery, and notices a failure during a pause only when the limit is written.
    let pace_recovery = || {
        let _ = fs::write(&limit, if is_paused.load(Ordering::SeqCst) { "8" } else { "max" });
        thread::sleep(PACE);
    };
    let sequence = Sequence {
        machines,
        is_paused,
        random: Random(seed),
        primary: 0,
        replicas: [Replica::InSync; 3],
        bytes,
        expected: BTreeMap::new(),
        last_stamp: 0,
        snapshots: Vec::new(),
        history: Vec::new(),
    };
    run_beside(pace_recovery, || sequence.run())
}

#[test]
fn every_read_returns_the_last_synced_write() {
    let seeds = std::env::var("PODIUM_MIRROR_SEEDS").unwrap();
    let (first, last) = seeds.split_once('-').expect("FIRST-LAST");
    let seeds = first.parse().unwrap()..=last.parse().unwrap();
    let mut counts = BTreeMap::<&str, u32>::new();
    for seed in seeds.clone() {
        println!("seed {seed}");
        run_seed(seed).into_iter().for_each(|(step, _)| *counts.entry(step).or_default() += 1);
    }
    println!("{counts:?}");
    assert!(seeds.count() < 10 || counts.len() == 8, "a kind of step never ran");
}
