//! Volume failover test: PostgreSQL's machine fails three times under write load without losing an acknowledged transaction. `make suite
//! ONLY=volume-failover` adds more failures and volatile disk caches.

mod long;
mod shared;

use anyhow::Context as _;
use podium_local_cluster::write_cache::Rng;
use podium_qemu_tests::postgres::{Database, MachineFault};
use podium_qemu_tests::scenario::Rig;

#[test]
fn database_survives_three_machine_failures() -> anyhow::Result<()> {
    let mut rig = Rig::boot(&Database::machines("vm-replicated")?)?;
    three_losses(&mut rig).with_context(|| rig.cluster.consoles())
}

/// Each failure moves the database to the replica that resynchronized after the previous one.
fn three_losses(rig: &mut Rig) -> anyhow::Result<()> {
    let (database, mut chance) = (Database::start(rig)?, Rng::new(rig.cluster.seed()));
    for loss in [MachineFault::Cable, MachineFault::Pause] {
        let lost = database.lose(rig, loss, &mut chance)?;
        database.recover(rig, loss, lost)?;
    }
    database.lose(rig, MachineFault::Power, &mut chance).map(drop)
}
