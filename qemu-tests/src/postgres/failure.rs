//! Failure injection and recovery for the database's machine.

use std::time::Instant;

use anyhow::ensure;
use podium_local_cluster::links::{LinkEnd, LinkFault, machine_name};
use podium_local_cluster::write_cache::Rng;

use super::protocol::Connection;
use super::{CLAIM, Database};
use crate::scenario::Rig;
use crate::timing;

/// A kind of failure of the database's machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineFault {
    /// A partition from all other machines. The writer can still connect.
    Cable,
    /// A pause that ends after another machine has taken over.
    Pause,
    /// Power loss, including the volatile disk cache.
    Power,
    /// Simultaneous power loss of all replicas' machines, which are then powered on again.
    AllCopies,
}

impl Database {
    /// Injects the failure under load, waits for recovery, prints its duration and verifies the data. Returns the failed machine, for
    /// [`Self::recover`]. Fails on data loss or split brain.
    pub fn lose(&self, rig: &mut Rig, loss: MachineFault, chance: &mut Rng) -> anyhow::Result<u16> {
        let copies = rig.wait_for_copies(CLAIM)?.in_sync;
        let lost = self.serving(rig)?;
        let alone = LinkFault::Partition(vec![vec![LinkEnd::Machine(lost)]]);
        let began = Instant::now();
        match loss {
            MachineFault::Cable => rig.cluster.change_links(&alone)?,
            MachineFault::Pause => rig.cluster.machine(lost).pause()?,
            MachineFault::Power => self.cut_power(rig, &[lost], chance)?,
            MachineFault::AllCopies => {
                self.cut_power(rig, &copies, chance)?;
                rig.cluster.power_on()?;
            }
        }
        let since = Instant::now();
        let first = rig.until("another database to acknowledge", |_| {
            let told = self.writer.acknowledged_since(since);
            let first =
                told.into_iter().find(|it| it.machine != lost || loss == MachineFault::AllCopies);
            ensure!(
                first.is_some(),
                "no write was acknowledged; connection errors: {:?}",
                self.writer.last_errors()
            );
            Ok(first)
        })?;
        let (from, to) = (machine_name(lost), machine_name(first.machine));
        let what = format!("{loss:?} of {from}: {to} acknowledges");
        timing::print_span(rig, &what, first.answered - began);
        if loss == MachineFault::Cable {
            let old = Connection::open(self.writer.way_to(lost)).and_then(Connection::sign_in);
            ensure!(old.is_err(), "the database on {from} still lets clients in");
        }
        self.verify(rig)?;
        Ok(lost)
    }

    /// Restores the machine and waits until it can host the database again. Also verifies any writes that it acknowledges meanwhile.
    pub fn recover(&self, rig: &mut Rig, loss: MachineFault, lost: u16) -> anyhow::Result<()> {
        match loss {
            MachineFault::Cable => rig.cluster.change_links(&LinkFault::Heal(None))?,
            MachineFault::Pause => rig.cluster.machine(lost).resume()?,
            MachineFault::Power | MachineFault::AllCopies => rig.cluster.power_on()?,
        }
        rig.wait_for_open_nodes()?;
        if self.settle(rig)? != lost {
            self.hang_up(lost);
        }
        Ok(())
    }

    /// Cuts the power of these machines at once, and closes the writer's connections to them.
    pub fn cut_power(
        &self,
        rig: &mut Rig,
        machines: &[u16],
        chance: &mut Rng,
    ) -> anyhow::Result<()> {
        rig.cut_power_amid_writes(machines, chance)?;
        machines.iter().for_each(|it| self.hang_up(*it));
        Ok(())
    }
}
