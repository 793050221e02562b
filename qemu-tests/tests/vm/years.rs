//! What keeps a cluster for years, and from thieves, on one machine with the shipped image. What takes more machines or more time is told by
//! the stories of `examples/years`.

mod authority;
mod backup;
mod extended;
mod joining;
mod rest;

use podium_qemu_tests::scenario::{Rig, frozen};

#[test]
fn a_cluster_is_kept_for_years() -> anyhow::Result<()> {
    let mut rig = Rig::thaw(&frozen("vm-years")?, 1)?;
    rig.run_chosen(&[backup::SCENARIOS, joining::SCENARIOS, authority::SCENARIOS, rest::SCENARIOS])
}
