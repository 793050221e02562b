//! Repeated failover of PostgreSQL on a replicated volume, with disks that lose or tear unflushed writes.

use anyhow::Context as _;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::write_cache::Rng;
use podium_qemu_tests::postgres::{Database, MachineFault};
use podium_qemu_tests::scenario::Rig;

/// The failures of one round. Each round uses a new cluster, because a machine that fails often is quarantined for minutes.
const ROUND: [MachineFault; 4] =
    [MachineFault::Power, MachineFault::Cable, MachineFault::AllCopies, MachineFault::Pause];

/// The range of failover cases.
#[derive(clap::Parser)]
pub(crate) struct Cases {
    /// Index of the first case, which determines the kind of failure and the writes that disk caches keep.
    #[arg(long, default_value_t = 0)]
    first: usize,
    /// The number of cases.
    #[arg(long, default_value_t = ROUND.len())]
    cases: usize,
}

pub(crate) fn count(&Cases { first, cases }: &Cases) -> anyhow::Result<()> {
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
