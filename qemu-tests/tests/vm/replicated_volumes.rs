//! PostgreSQL on a replicated volume loses its machine three times under a writer, and no transaction that it has acknowledged.
//!
//! More losses, and disks that lose what was not flushed: `podium-e2e replicated-volumes`.

mod extended;

use anyhow::Context as _;
use podium_local_cluster::write_cache::Rng;
use podium_qemu_tests::postgres::{Database, MachineFault};
use podium_qemu_tests::scenario::Rig;

#[test]
fn a_database_outlives_its_machine() -> anyhow::Result<()> {
    let mut rig = Rig::boot(&Database::machines("vm-replicated")?)?;
    three_losses(&mut rig).with_context(|| rig.cluster.consoles())
}

/// Each takes the database to the copy that has caught up after the one before.
fn three_losses(rig: &mut Rig) -> anyhow::Result<()> {
    let (database, mut chance) = (Database::start(rig)?, Rng::new(rig.cluster.seed()));
    for loss in [MachineFault::Cable, MachineFault::Pause] {
        let lost = database.lose(rig, loss, &mut chance)?;
        database.mend(rig, loss, lost)?;
    }
    database.lose(rig, MachineFault::Power, &mut chance).map(drop)
}
