//! Which version of the program each node runs: some restart as another, no two of them more than two versions apart.
//!
//! To the store, a version is what it reads and what it offers. These four are as `podium_store::FeatureLevel` has it: the second reads
//! level 2, the fourth is the first to offer it. So a cluster may use it once no node can go back to the first, and a store that it
//! is used in too early does not open any more.

use std::collections::BTreeMap;

use podium_store::{Config, FeatureLevel};

const FIRST: FeatureLevel = FeatureLevel::FIRST;
const SECOND: FeatureLevel = FeatureLevel::BYTE_LIMIT;
const PROGRAMS: [(FeatureLevel, FeatureLevel); 4] =
    [(FIRST, FIRST), (SECOND, FIRST), (SECOND, FIRST), (SECOND, SECOND)];

/// How far apart they may be, and how far one goes back.
const APART: usize = 2;
/// One restart in so many is as another version.
const CHANGE_ONE_IN: u32 = 2;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Versions {
    nodes: BTreeMap<u16, usize>,
    restarts: u32,
}

impl Versions {
    /// These nodes, all of one version. Clusters of several sizes begin with several, as no run is long enough for all steps of many nodes.
    pub(crate) fn new(nodes: impl Iterator<Item = u16>) -> Self {
        let nodes: Vec<u16> = nodes.collect();
        let first = nodes.len() % (PROGRAMS.len() - 1);
        Self { nodes: nodes.into_iter().map(|node| (node, first)).collect(), restarts: 0 }
    }

    /// A node restarts; says whether it does as another version. Nothing is drawn, so that a run without this is the same.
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
    fn nodes_go_forward_and_back_and_none_is_left_behind() {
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
