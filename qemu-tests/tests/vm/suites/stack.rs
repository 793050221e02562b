//! The stack test: Argo CD deploys the applications of `fixtures/stack`, and clients check them under faults.

mod applications;
mod faults;
mod restarts;
mod usage;
mod vault;
mod writers;

use std::time::{Duration, Instant};

use anyhow::Context as _;
use podium_qemu_tests::scenario::{Rig, native_options};

use faults::Disruption;
use restarts::Pods;
use usage::Samples;
use vault::Vault;
use writers::Writers;

use crate::suites::parameters;

const MACHINES: [u16; 3] = [0, 1, 2];
/// These run once, because they restart the `node` whose resource use is then observed.
const FIRST_FAULTS: [Disruption; 3] =
    [Disruption::Reboot(0), Disruption::PowerOffAll, Disruption::Replace(0)];
const REPEATED_FAULTS: [Disruption; 9] = [
    Disruption::Isolate(0),
    Disruption::RotateCa,
    Disruption::Reboot(1),
    Disruption::Undelete,
    Disruption::Isolate(2),
    Disruption::Replace(1),
    Disruption::Reboot(2),
    Disruption::Isolate(1),
    Disruption::Replace(2),
];

/// A cluster trusts at most 16 CAs, and each makes its objects larger. So later cycles leave out the rotation.
const ROTATIONS: usize = 4;

struct Stack {
    rig: Rig,
    vault: Vault,
    writers: Writers,
}

#[test]
fn applications_survive_faults() -> anyhow::Result<()> {
    let minutes = parameters::stack_minutes()?;
    let mut stack = Stack::deploy()?;
    let began = Instant::now();
    FIRST_FAULTS.into_iter().try_for_each(|fault| stack.survive(fault))?;
    let mut samples = Samples::start(&mut stack.rig, 0)?;
    for (number, fault) in REPEATED_FAULTS.into_iter().cycle().enumerate() {
        let planned = Duration::from_mins(minutes);
        let duration = if samples.needs_more() { 2 * planned } else { planned };
        if number >= usage::CYCLES_MIN * REPEATED_FAULTS.len() && began.elapsed() >= duration {
            break;
        }
        if matches!(fault, Disruption::RotateCa) && number >= ROTATIONS * REPEATED_FAULTS.len() {
            continue;
        }
        stack.survive(fault)?;
        samples.take(&mut stack.rig, number % REPEATED_FAULTS.len(), began.elapsed())?;
    }
    samples.check_growth()
}

impl Stack {
    fn deploy() -> anyhow::Result<Self> {
        let mut options = native_options("stack", 3)?;
        options.memory_mebibytes = 4096;
        options.application.image_archives = applications::write_images()?;
        let mut rig = Rig::boot(&options)?;
        rig.wait_for_voters(&MACHINES)?;
        applications::install(&mut rig)?;
        let writers = Writers::start(&rig)?;
        let vault = Vault::initialize(&mut rig)?;
        let mut stack = Self { rig, vault, writers };
        stack.check()?;
        Ok(stack)
    }

    fn survive(&mut self, fault: Disruption) -> anyhow::Result<()> {
        let (began, before) = (Instant::now(), Pods::list(&mut self.rig)?);
        let rows = fault.inject(self).and_then(|()| self.check()).with_context(|| {
            let diagnosis = self.rig.kubectl.run(&["get", "pods,troubles", "-A", "-o", "wide"]);
            format!("{fault:?}\n{}", diagnosis.unwrap_or_else(|error| error.to_string()))
        })?;
        before.check_unaffected(&mut self.rig, fault)?;
        println!(
            "{fault:?}: healthy after {:.0?}, with all {rows} acknowledged rows",
            began.elapsed()
        );
        Ok(())
    }

    /// Waits until all applications work, and checks their data. Returns the number of acknowledged rows.
    fn check(&mut self) -> anyhow::Result<usize> {
        self.rig.wait_for_open_nodes()?;
        self.vault.unseal(&mut self.rig)?;
        applications::wait_until_healthy(&mut self.rig)?;
        vault::check_secret(&mut self.rig)?;
        self.writers.wait_for_rows(&mut self.rig, &MACHINES)?;
        self.writers.check_rows(&mut self.rig)
    }
}
