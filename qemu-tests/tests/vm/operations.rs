//! What keeps a cluster for years, and from thieves, on one machine with the shipped image. What takes more machines or more time is told by
//! the stories of `podium-e2e operations`.

pub(crate) mod backup;
mod ca_rotation;
mod credentials;
mod encryption_at_rest;
mod extended;

use podium_qemu_tests::scenario::{Rig, native_options};

mod native {
    use super::*;

    #[test]
    fn a_cluster_is_kept_for_years() -> anyhow::Result<()> {
        let mut rig = Rig::boot(&native_options("native-years", 1)?)?;
        rig.run_chosen(&[
            backup::SCENARIOS,
            credentials::SCENARIOS,
            ca_rotation::SCENARIOS,
            encryption_at_rest::SCENARIOS,
        ])
    }
}
