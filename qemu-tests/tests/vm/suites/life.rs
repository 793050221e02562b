//! Many [lives](crate::life) of a cluster (`make suite ONLY=life`). Each case is a seed.

use anyhow::Context as _;
use podium_local_cluster::boot::Firmware;
use podium_local_cluster::{ClusterOptions, Provider};
use podium_qemu_tests::scenario::native_options;

use crate::life::{MACHINES, live};
use crate::suites::parameters;

#[test]
fn owners_follow_only_the_printed_advice() -> anyhow::Result<()> {
    let first: u64 = parameters::first_case()?;
    for seed in first..first + parameters::cases(25)? {
        let mut options = native_options(&format!("life-{seed}"), MACHINES)?;
        if options.provider != Provider::Native {
            options = ClusterOptions { firmware: Firmware::Uefi, processors: 1, ..options };
        }
        live(&options, seed).with_context(|| parameters::repeat_hint("life", seed))?;
        std::fs::remove_dir_all(options.layout.cluster())?;
        println!("life {seed} passed");
    }
    Ok(())
}
