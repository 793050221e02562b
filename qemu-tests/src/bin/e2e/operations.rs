//! Operations suite: backup, joining, key rotation and failing disks, beyond what `vm::operations` covers. `make campaign ONLY=years` runs
//! it.

mod backup;
mod certificates;
mod joining;
mod pod_cidr_growth;
mod slow_disks;

use podium_qemu_tests::suite;

pub(crate) fn run(wanted: &[String]) -> anyhow::Result<()> {
    suite::run(
        wanted,
        &[
            backup::STORIES,
            joining::STORIES,
            certificates::STORIES,
            slow_disks::STORIES,
            pod_cidr_growth::STORIES,
        ],
    )
}
