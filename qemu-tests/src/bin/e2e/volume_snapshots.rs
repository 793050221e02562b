//! Suite for copy-on-write snapshots of volumes in use. `make campaign ONLY=snapshots` runs it.

mod database;
mod pause;

use podium_qemu_tests::suite::{self, ExtendedScenario};

const SCENARIOS: &[ExtendedScenario] = &[
    ("database_backups_and_failover", database::run),
    ("pause_of_local_volume", || pause::measure("local", 0)),
    ("pause_of_replicated_volume", || pause::measure("replicated", 1)),
];

pub(crate) fn run(wanted: &[String]) -> anyhow::Result<()> {
    suite::run(wanted, &[SCENARIOS])
}
