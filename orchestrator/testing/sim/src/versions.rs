//! Version skew simulation: nodes restart with other versions, at most two apart.
//!
//! Four versions are simulated, which differ in the store format (`podium_store::FeatureLevel`) that they support. The second version can
//! read format level 2, and the fourth offers to use it. Level 2 may be used only once no node can roll back to the first version, whose
//! store would fail to open.

use std::collections::BTreeMap;

use podium_store::{Config, FeatureLevel};

const FIRST: FeatureLevel = FeatureLevel::FIRST;
const SECOND: FeatureLevel = FeatureLevel::BYTE_LIMIT;
const PROGRAMS: [(FeatureLevel, FeatureLevel); 4] =
    [(FIRST, FIRST), (SECOND, FIRST), (SECOND, FIRST), (SECOND, SECOND)];

/// Maximum version skew and rollback distance.
const APART: usize = 2;
/// One restart in so many is as another version.
const CHANGE_ONE_IN: u32 = 2;

/// The version of each node.
#[derive(Debug, Default)]
pub(crate) struct Versions {
    nodes: BTreeMap<u16, usize>,
    restarts: u32,
}

impl Versions {
    /// Starts all nodes on one version, which depends on the cluster size because no run is long enough for every step.
    pub(crate) fn new(nodes: impl Iterator<Item = u16>) -> Self {
        let nodes: Vec<u16> = nodes.collect();
        let first = nodes.len() % (PROGRAMS.len() - 1);
        Self { nodes: nodes.into_iter().map(|node| (node, first)).collect(), restarts: 0 }
    }

    /// Handles a restart and returns whether the version changed. It draws no random numbers, so other runs are unaffected.
    pub(crate) fn restart(&mut self, node: u16) -> bool {
        self.restarts += 1;
        let all = || self.nodes.values().copied();
        let (Some(oldest), Some(newest)) = (all().min(), all().max()) else { return false };
        let Some(version) = self.nodes.get_mut(&node) else { return false };
        if !self.restarts.is_multiple_of(CHANGE_ONE_IN) {
            return false;
        }
        let next = *version + 1;
        *version = match next <= newest || (next < PROGRAMS.len() && next <= oldest + APART) {
            true => next,
            false => version.saturating_sub(APART),
        };
        true
    }

    /// Makes the settings those of the node's version.
    pub(crate) fn apply(&self, node: u16, config: &mut Config) {
        if let Some((supports, offers)) = self.nodes.get(&node).and_then(|it| PROGRAMS.get(*it)) {
            (config.supports, config.offers) = (*supports, *offers);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_advance_and_roll_back_within_skew() {
        let mut versions = Versions::new(1..=3);
        let mut seen = Vec::new();
        for restart in 0..200 {
            versions.restart(1 + restart % 3);
            let all = || versions.nodes.values().copied();
            assert!(all().max() <= all().min().map(|oldest| oldest + APART), "{versions:?}");
            seen.push(all().min());
        }
        let last = Some(PROGRAMS.len() - 1);
        let used = seen.iter().position(|oldest| *oldest == last).expect("all offer level 2");
        assert!(seen[used..].contains(&Some(1)), "none went back");
        assert!(!seen[used..].contains(&Some(0)), "one went where level 2 cannot be read");
    }
}
