//! Replicated volume suite, for tests that take too long for `vm::replicated_volumes`.
//!
//! `make campaign ONLY=replicated` runs it. `podium-e2e volume-failover` (`make campaign ONLY=failovers`) tests repeated failures of a
//! database's machine.

mod benchmarks;
mod drbd;
pub(crate) mod failover;
mod lifecycle;
mod stress;

use podium_qemu_tests::scenario::volumes::{claim, pod};
use podium_qemu_tests::suite::{self, ExtendedScenario};

const STORIES: &[ExtendedScenario] = &[
    ("a_database_under_strain", stress::story),
    ("disks_break_under_a_database", stress::broken_disks),
    ("a_volume_grows_is_copied_and_is_rebuilt", lifecycle::story),
    ("figures", benchmarks::story),
];

pub(crate) fn run(wanted: &[String]) -> anyhow::Result<()> {
    suite::run(wanted, &[STORIES])
}
