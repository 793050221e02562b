//! Test of store encryption at rest and its key rotation.

use anyhow::ensure;
use podium_qemu_tests::scenario::{Rig, Scenario};

pub(crate) const SCENARIOS: &[Scenario] = &[(
    "the_store_has_a_key_from_its_start_and_another_by_one_command",
    the_store_has_a_key_from_its_start_and_another_by_one_command,
)];

fn the_store_has_a_key_from_its_start_and_another_by_one_command(
    rig: &mut Rig,
) -> anyhow::Result<()> {
    let key = |rig: &mut Rig| {
        let mut machine = rig.cluster.api()?.get("/apis/podium.dev/v1/machines/n1")?.json()?;
        anyhow::Ok(machine["status"]["storeKey"].take())
    };
    let before = key(rig)?;
    ensure!(before["number"].as_u64() >= Some(1) && before["sealed"] == false, "{before}");
    let said = rig.podium(&["rotate", "store-keys"])?;
    ensure!(said.contains("anyone with the disk can read the key"), "{said}");
    let after = key(rig)?;
    let is_newer = after["number"].as_u64() > before["number"].as_u64();
    ensure!(is_newer && after["rotating"] == false, "{after}");
    Ok(())
}
