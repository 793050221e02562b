//! Power cuts that are timed to hit unflushed disk writes.

use podium_local_cluster::links::machine_name;
use podium_local_cluster::write_cache::Rng;

use super::Rig;

impl Rig {
    /// Cuts the power of these machines at once. With volatile disk caches, it first waits for an unflushed write, so a writer must be
    /// active. `chance` decides which writes are lost, and the outcome is printed.
    pub fn cut_power_amid_writes(
        &mut self,
        machines: &[u16],
        chance: &mut Rng,
    ) -> anyhow::Result<()> {
        self.until("a write that is not flushed", |rig| {
            rig.halt(machines, true)?;
            for machine in machines {
                let vm = rig.cluster.machine(*machine);
                if !vm.options().volatile_cache || vm.writes()?.has_unflushed() {
                    return Ok(Some(()));
                }
            }
            rig.halt(machines, false).map(|()| None)
        })?;
        for machine in machines.iter().copied() {
            let vm = self.cluster.machine(machine);
            if vm.options().volatile_cache {
                println!("{}: {:?}", machine_name(machine), vm.cut_power_and_cache(chance)?);
            } else {
                vm.cut_power()?;
            }
        }
        Ok(())
    }

    fn halt(&mut self, machines: &[u16], is_halted: bool) -> anyhow::Result<()> {
        machines.iter().try_for_each(|it| self.cluster.machine(*it).halt(is_halted))
    }
}
