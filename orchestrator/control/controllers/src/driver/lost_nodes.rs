//! Identification of the nodes that a quorum recovery has left out, for the node failure detector.

use std::collections::BTreeSet;

use podium_types::Machine;

use super::Driver;

impl Driver {
    /// Marks as lost each machine that last reported being a voter, but whose identity key is not in `member_keys`, the
    /// Raft membership after a quorum recovery. Call it after [`Driver::with_health_monitor`].
    pub fn mark_lost_voters(&mut self, member_keys: &BTreeSet<String>) {
        let is_left_out = |machine: &Machine| {
            let key = machine.spec.identity_key.as_ref();
            machine.is_voter() && key.is_some_and(|key| !member_keys.contains(key))
        };
        let lost = self.cache.all::<Machine>().filter(|(_, machine)| is_left_out(machine));
        let names: Vec<String> = lost.map(|(key, _)| key.name.clone()).collect();
        for name in names {
            let Some(health) = &mut self.health else { return };
            health.mark_lost(&name);
            self.health_changed(&name);
        }
    }
}
