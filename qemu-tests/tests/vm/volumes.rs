//! Single-node tests of PersistentVolumeClaims, `local` volumes and CSI prerequisites. `make suite ONLY=volumes` has the longer tests.

mod claims;
mod csi;
mod local;

use podium_qemu_tests::scenario::{Rig, snapshot_options};

/// Includes the QEMU smoke test of backups.
#[test]
fn persistent_volumes_work_on_single_node() -> anyhow::Result<()> {
    let mut rig = Rig::thaw(&snapshot_options("vm-disks")?, 1)?;
    rig.run_chosen(&[
        claims::SCENARIOS,
        local::SCENARIOS,
        csi::SCENARIOS,
        crate::operations::backup::SCENARIOS,
    ])
}
