//! The ways in which the database loses its machine, and gets it back.

use std::time::Instant;

use anyhow::ensure;
use podium_local_cluster::links::{LinkEnd, LinkFault, machine_name};
use podium_local_cluster::write_cache::Rng;

use super::protocol::Connection;
use super::{CLAIM, Database};
use crate::scenario::Rig;
use crate::suite;

/// What happens to the machine of the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineFault {
    /// It reaches no other machine. The writer still reaches it.
    Cable,
    /// Its processors stop, and go on when another has taken over.
    Pause,
    /// Its power goes, and with it what a volatile cache of its disk holds.
    Power,
    /// The same for all machines with a copy, at once. They are switched on again: nobody else could go on.
    AllCopies,
}

impl Database {
    /// Has it happen while the writer writes, waits until transactions are acknowledged again, says how long that took, and verifies.
    /// Gives the machine that was lost, for [`Self::mend`].
    ///
    /// # Errors
    /// The database does not come back, has lost rows, or is there twice.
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
            ensure!(first.is_some(), "the machines say {:?}", self.writer.complaints());
            Ok(first)
        })?;
        let (from, to) = (machine_name(lost), machine_name(first.machine));
        let what = format!("{loss:?} of {from}: {to} acknowledges");
        suite::print_span(rig, &what, first.answered - began);
        if loss == MachineFault::Cable {
            let old = Connection::open(self.writer.way_to(lost)).and_then(Connection::sign_in);
            ensure!(old.is_err(), "the database on {from} still lets clients in");
        }
        self.verify(rig)?;
        Ok(lost)
    }

    /// Gives the machine back, and waits until it could have the database again. Whatever it acknowledges meanwhile is verified too.
    ///
    /// # Errors
    /// It does not come back, its copy does not catch up, or rows are missing.
    pub fn mend(&self, rig: &mut Rig, loss: MachineFault, lost: u16) -> anyhow::Result<()> {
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

    /// Cuts the power of these machines at once, and the writer's connections to them.
    ///
    /// # Errors
    /// As of [`Rig::cut_power_amid_writes`].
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
