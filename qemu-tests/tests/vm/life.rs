//! The life of a cluster: an owner starts with one machine, and takes random steps with the real CLI. When something
//! breaks, the owner runs only what `podium why` and the error messages print. `make suite ONLY=life` runs many lives.

mod application;
mod backups;
mod owner;
mod steps;

use std::time::Instant;

use anyhow::Context as _;
use podium_local_cluster::ClusterOptions;
use podium_local_cluster::write_cache::Rng;

use self::owner::Owner;

/// The number of random steps of a life.
const STEPS: usize = 15;
/// The most machines that an owner has at once.
pub(crate) const MACHINES: u16 = 4;

/// Lives one life. With an odd seed, the backups go to a bucket instead of a file. In QEMU, the volume also moves between classes, and the cluster is upgraded.
pub(crate) fn live(options: &ClusterOptions, seed: u64) -> anyhow::Result<()> {
    let mut owner = Owner::start(options, seed % 2 == 1)?;
    let mut chance = Rng::new(seed);
    let mut take_steps = || {
        owner.settle()?;
        owner.back_up()?;
        for number in 1..=STEPS {
            let started = Instant::now();
            let step = steps::choose(&owner, number, &mut chance)?;
            println!("step {number}: {step:?}");
            step.take(&mut owner).with_context(|| format!("step {number}: {step:?}"))?;
            owner.settle().with_context(|| format!("after step {number}: {step:?}"))?;
            owner.check_data().with_context(|| format!("after step {number}: {step:?}"))?;
            println!("  {:.0} s", started.elapsed().as_secs_f64());
        }
        anyhow::Ok(())
    };
    take_steps().with_context(|| format!("life {seed}\n{}", owner.rig.cluster.consoles()))
}

mod native {
    use podium_qemu_tests::scenario::native_options;

    #[test]
    fn owner_follows_only_the_printed_advice() -> anyhow::Result<()> {
        super::live(&native_options("life", super::MACHINES)?, 4)
    }
}
