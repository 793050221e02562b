//! Volumes, where it takes more machines or more time than `vm::volumes` has. `make campaign ONLY=disks` runs it.

mod csi;
mod local;

use podium_qemu_tests::suite;

pub(crate) fn run(wanted: &[String]) -> anyhow::Result<()> {
    suite::run(wanted, &[local::STORIES, csi::STORIES])
}
