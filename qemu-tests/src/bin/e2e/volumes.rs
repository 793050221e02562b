//! Volume suite, for tests that need more machines or time than `vm::volumes`. `make campaign ONLY=disks` runs it.

mod csi;
mod local;

use podium_qemu_tests::suite;

pub(crate) fn run(wanted: &[String]) -> anyhow::Result<()> {
    suite::run(wanted, &[local::STORIES, csi::STORIES])
}
