//! Repeated failover of PostgreSQL on a replicated volume, with disks that lose or tear unflushed writes.
//!
//! A case's number determines the kind of failure and the writes that disk caches keep.

use anyhow::Context as _;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::write_cache::Rng;
use podium_qemu_tests::postgres::{Database, MachineFault};
use podium_qemu_tests::scenario::Rig;

use crate::suites::parameters;

/// The failures of one round. Each round uses a new cluster, because a machine that fails often is quarantined for minutes.
const ROUND: [MachineFault; 4] =
    [MachineFault::Power, MachineFault::Cable, MachineFault::AllCopies, MachineFault::Pause];

#[test]
fn failovers_lose_no_acknowledged_transaction() -> anyhow::Result<()> {
    let first: usize = parameters::first_case()?;
    let cases = parameters::cases(ROUND.len())?;
    let numbers: Vec<usize> = (first..first + cases).collect();
    for numbers in numbers.chunks(ROUND.len()) {
        let options =
            ClusterOptions { volatile_cache: true, ..Database::machines("replicated-losses")? };
        let mut rig = Rig::boot(&options)?;
        round(&mut rig, numbers).with_context(|| rig.cluster.consoles())?;
    }
    Ok(())
}

fn round(rig: &mut Rig, numbers: &[usize]) -> anyhow::Result<()> {
    let database = Database::start(rig)?;
    for number in numbers {
        let (loss, mut chance) = (ROUND[number % ROUND.len()], Rng::new(*number as u64));
        let lost = database.lose(rig, loss, &mut chance);
        lost.and_then(|lost| database.recover(rig, loss, lost))
            .with_context(|| format!("loss {number}: {loss:?}"))?;
        println!("loss {number}: nothing that was acknowledged is missing");
    }
    Ok(())
}
