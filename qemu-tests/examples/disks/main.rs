//! Volumes, where it takes more machines or more time than `vm::disks` has. `make campaign ONLY=disks` runs it.

mod csi;
mod local;

use podium_qemu_tests::story;

fn main() -> anyhow::Result<()> {
    story::tell(&[local::STORIES, csi::STORIES])
}
