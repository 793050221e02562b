//! The QEMU tests of `make test`: boot, bootstrap, pods and an A/B upgrade.

use anyhow::Context as _;
use podium_local_cluster::ClusterOptions;
use podium_qemu_tests::scenario::{Rig, blank};

use crate::{boot_slots, single_node};

/// The binaries of the test build are several times larger and slower than shipped ones.
fn boot(options: ClusterOptions) -> anyhow::Result<Rig> {
    Rig::boot(&ClusterOptions { memory_mebibytes: 1024, timings_factor: Some(10), ..options })
}

#[test]
fn three_machines_form_a_cluster_and_run_redis() -> anyhow::Result<()> {
    boot(ClusterOptions { machines: 3, processors: 1, ..blank("vm-smoke-cluster")? })?.run(&[
        ("the example runs", single_node::the_example_comes_to_run),
        ("a pod uses its Service", single_node::a_pod_finds_the_service_by_name_and_uses_it),
    ])
}

#[test]
fn machine_upgrades_to_its_other_slot() -> anyhow::Result<()> {
    let options = boot_slots::options("vm-smoke-upgrade")?;
    let mut rig = boot(ClusterOptions { volatile_cache: true, ..options })?;
    let upgraded = boot_slots::the_next_version_keeps_what_the_first_has_written(&mut rig);
    upgraded.map(drop).with_context(|| rig.cluster.consoles())
}
