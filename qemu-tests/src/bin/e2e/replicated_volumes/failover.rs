//! PostgreSQL loses its machine again and again. The machines' disks lose what was not flushed, and tear what was being written.

use anyhow::Context as _;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::write_cache::Rng;
use podium_qemu_tests::postgres::{Database, MachineFault};
use podium_qemu_tests::scenario::Rig;

/// A cluster for each such round: a machine that dies often is on probation for minutes.
const ROUND: [MachineFault; 4] =
    [MachineFault::Power, MachineFault::Cable, MachineFault::AllCopies, MachineFault::Pause];

/// Which losses.
#[derive(clap::Parser)]
pub(crate) struct Cases {
    /// The number of the first; it decides the kind of loss, and what the disks' caches keep.
    #[arg(long, default_value_t = 0)]
    first: usize,
    /// How many.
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
        lost.and_then(|lost| database.mend(rig, loss, lost))
            .with_context(|| format!("loss {number}: {loss:?}"))?;
        println!("loss {number}: nothing that was acknowledged is missing");
    }
    Ok(())
}
