//! Single-node tests of backup, join tokens, image verification, key rotation and encryption at rest. `make suite ONLY=operations` has the
//! longer tests.

pub(crate) mod backup;
mod ca_rotation;
mod credentials;
mod encryption_at_rest;
mod long;

use podium_qemu_tests::scenario::{Rig, native_options};

mod native {
    use super::*;

    #[test]
    fn backup_tokens_and_key_rotation_work() -> anyhow::Result<()> {
        let mut rig = Rig::boot(&native_options("native-years", 1)?)?;
        rig.run_chosen(&[
            backup::SCENARIOS,
            credentials::SCENARIOS,
            ca_rotation::SCENARIOS,
            encryption_at_rest::SCENARIOS,
        ])
    }
}
