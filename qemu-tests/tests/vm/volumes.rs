//! Claims and their volumes, on one machine with the shipped image. What takes more machines or more time is told by the stories of
//! `podium-e2e volumes`.

mod claims;
mod csi;
mod local;

use podium_qemu_tests::scenario::{Rig, frozen};

/// Includes the QEMU smoke test of backups.
#[test]
fn claims_get_their_volumes() -> anyhow::Result<()> {
    let mut rig = Rig::thaw(&frozen("vm-disks")?, 1)?;
    rig.run_chosen(&[
        claims::SCENARIOS,
        local::SCENARIOS,
        csi::SCENARIOS,
        crate::operations::backup::SCENARIOS,
    ])
}
