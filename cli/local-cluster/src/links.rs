//! Network fault model for the links of a local cluster.
//!
//! Applying a fault is pure and returns the changed link conditions, which [`crate::Cluster::inject`] passes to the
//! switch. Faults accumulate: a delayed link stays delayed during a partition, until it is healed.
//!
//! A link is one direction between two endpoints. The host is an endpoint too, and provides port forwards, the registry
//! and DHCP.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use podium_switch::LinkCondition;
use serde::{Deserialize, Serialize};

/// One end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LinkEnd {
    /// A machine, by zero-based index.
    Machine(u16),
    /// The host, which is the machines' gateway.
    Host,
}

impl fmt::Display for LinkEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Machine(index) => f.write_str(&machine_name(*index)),
            Self::Host => f.write_str("host"),
        }
    }
}

impl FromStr for LinkEnd {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        if text == "host" { Ok(Self::Host) } else { parse_machine(text).map(Self::Machine) }
    }
}

/// The name of the machine `index`, which its DHCP lease carries: `n1` for 0.
#[must_use]
pub fn machine_name(index: u16) -> String {
    format!("n{}", u32::from(index) + 1)
}

/// Parses a machine name such as `n1` into its index.
pub fn parse_machine(name: &str) -> anyhow::Result<u16> {
    let number = name.strip_prefix('n').and_then(|digits| digits.parse::<u16>().ok());
    let index = number.and_then(|number| number.checked_sub(1));
    index.with_context(|| format!("{name:?} is not a machine name: expected n1, n2, n3, ..."))
}

/// A selection of links.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Path {
    pub from: LinkEnd,
    /// The destination; all machines if unset.
    pub to: Option<LinkEnd>,
    /// Selects only the direction from `from` to `to`.
    pub one_way: bool,
}

/// A fault to apply to links, or its removal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum LinkFault {
    /// Drops all frames.
    Cut(Path),
    /// Delays frames by `delay` plus up to `jitter`.
    Delay {
        path: Path,
        /// Fixed delay for every frame.
        delay: Duration,
        /// Maximum additional random delay per frame.
        jitter: Duration,
    },
    /// Drops frames at this per-mille rate.
    Loss(Path, u16),
    /// Duplicates frames at this per-mille rate.
    Duplicate(Path, u16),
    /// Reorders frames at this per-mille rate.
    Reorder(Path, u16),
    /// Silently drops packets larger than this many bytes (a path MTU black hole).
    Mtu(Path, u16),
    /// Partitions the network into groups, replacing any earlier partition. Unlisted machines form one more group. The
    /// host stays reachable from all groups unless it is listed.
    Partition(Vec<Vec<LinkEnd>>),
    /// Disconnects the machine from all other machines and the host.
    Isolate(u16),
    /// Clears the faults of the selected links, or of all links.
    Heal(Option<Path>),
}

/// The state of all links of a local cluster.
#[derive(Clone, Debug)]
pub struct Links {
    machines: u16,
    conditions: BTreeMap<(LinkEnd, LinkEnd), LinkCondition>,
}

impl Links {
    /// Creates fault-free links between `machines` machines and the host.
    #[must_use]
    pub fn new(machines: u16) -> Self {
        Self { machines, conditions: BTreeMap::new() }
    }

    /// Returns the faulty links with their conditions.
    pub fn list_faulty(&self) -> impl Iterator<Item = (LinkEnd, LinkEnd, LinkCondition)> + '_ {
        self.conditions.iter().map(|((from, to), condition)| (*from, *to, *condition))
    }

    /// Returns the faults that reproduce this state from fault-free links.
    #[must_use]
    pub fn faults(&self) -> Vec<LinkFault> {
        self.list_faulty().flat_map(|(from, to, link)| faults(from, to, &link)).collect()
    }

    /// Applies a fault and returns the changed link conditions. Fails without changes if a machine does not exist, both
    /// endpoints are equal, or a rate exceeds 1000.
    pub fn apply(
        &mut self,
        fault: &LinkFault,
    ) -> anyhow::Result<Vec<(LinkEnd, LinkEnd, LinkCondition)>> {
        let mut changes = Vec::new();
        match fault {
            LinkFault::Cut(path) => self.change(path, |link| link.cut = true, &mut changes)?,
            LinkFault::Delay { path, delay, jitter } => {
                let set = |link: &mut LinkCondition| {
                    link.delay = *delay;
                    link.jitter = *jitter;
                };
                self.change(path, set, &mut changes)?;
            }
            LinkFault::Loss(path, rate) => {
                let rate = per_mille(*rate)?;
                self.change(path, |link| link.loss_per_mille = rate, &mut changes)?;
            }
            LinkFault::Duplicate(path, rate) => {
                let rate = per_mille(*rate)?;
                self.change(path, |link| link.duplicate_per_mille = rate, &mut changes)?;
            }
            LinkFault::Reorder(path, rate) => {
                let rate = per_mille(*rate)?;
                self.change(path, |link| link.reorder_per_mille = rate, &mut changes)?;
            }
            LinkFault::Mtu(path, bytes) => {
                self.change(path, |link| link.mtu_bytes = Some(*bytes), &mut changes)?;
            }
            LinkFault::Partition(groups) => self.partition(groups, &mut changes)?,
            LinkFault::Isolate(index) => {
                let from = LinkEnd::Machine(*index);
                self.check(from)?;
                for to in self.ends().into_iter().filter(|to| *to != from) {
                    for (a, b) in [(from, to), (to, from)] {
                        self.set(a, b, |link| link.cut = true, &mut changes);
                    }
                }
            }
            LinkFault::Heal(Some(path)) => {
                self.change(path, |link| *link = LinkCondition::default(), &mut changes)?;
            }
            LinkFault::Heal(None) => {
                for (from, to) in std::mem::take(&mut self.conditions).into_keys() {
                    changes.push((from, to, LinkCondition::default()));
                }
            }
        }
        Ok(changes)
    }

    /// Cuts the links between different groups and restores those within a group. Unlisted machines form one more
    /// group. The host's links change only if it is listed. Appends each changed link to `changes`.
    fn partition(
        &mut self,
        groups: &[Vec<LinkEnd>],
        changes: &mut Vec<(LinkEnd, LinkEnd, LinkCondition)>,
    ) -> anyhow::Result<()> {
        let mut group_of = BTreeMap::new();
        for (number, group) in groups.iter().enumerate() {
            for end in group {
                self.check(*end)?;
                ensure!(group_of.insert(*end, number).is_none(), "{end} is in two groups");
            }
        }
        let ends = self.ends();
        for (from, to) in ends.iter().flat_map(|from| ends.iter().map(move |to| (*from, *to))) {
            let is_host_unlisted = !group_of.contains_key(&LinkEnd::Host);
            let with_host = from == LinkEnd::Host || to == LinkEnd::Host;
            if from != to && !(with_host && is_host_unlisted) {
                let cut = group_of.get(&from) != group_of.get(&to);
                self.set(from, to, |link| link.cut = cut, changes);
            }
        }
        Ok(())
    }

    /// Applies `change` to the links that `path` selects: without `path.to`, those to all other machines. Appends each
    /// changed link to `changes`.
    fn change(
        &mut self,
        path: &Path,
        change: impl Fn(&mut LinkCondition),
        changes: &mut Vec<(LinkEnd, LinkEnd, LinkCondition)>,
    ) -> anyhow::Result<()> {
        self.check(path.from)?;
        let others: Vec<LinkEnd> = match path.to {
            Some(to) => {
                self.check(to)?;
                ensure!(to != path.from, "a link needs two different endpoints, but both are {to}");
                vec![to]
            }
            None => {
                (0..self.machines).map(LinkEnd::Machine).filter(|to| *to != path.from).collect()
            }
        };
        for to in others {
            self.set(path.from, to, &change, changes);
            if !path.one_way {
                self.set(to, path.from, &change, changes);
            }
        }
        Ok(())
    }

    fn set(
        &mut self,
        from: LinkEnd,
        to: LinkEnd,
        change: impl Fn(&mut LinkCondition),
        changes: &mut Vec<(LinkEnd, LinkEnd, LinkCondition)>,
    ) {
        let before = self.conditions.get(&(from, to)).copied().unwrap_or_default();
        let mut condition = before;
        change(&mut condition);
        if condition == LinkCondition::default() {
            self.conditions.remove(&(from, to));
        } else {
            self.conditions.insert((from, to), condition);
        }
        if condition != before {
            changes.push((from, to, condition));
        }
    }

    fn ends(&self) -> BTreeSet<LinkEnd> {
        (0..self.machines).map(LinkEnd::Machine).chain([LinkEnd::Host]).collect()
    }

    fn check(&self, end: LinkEnd) -> anyhow::Result<()> {
        match end {
            LinkEnd::Machine(index) if index >= self.machines => {
                bail!("there is no {end}: this cluster has {} machines", self.machines)
            }
            _ => Ok(()),
        }
    }
}

fn faults(from: LinkEnd, to: LinkEnd, link: &LinkCondition) -> Vec<LinkFault> {
    let path = Path { from, to: Some(to), one_way: true };
    let mut faults = Vec::new();
    if link.cut {
        faults.push(LinkFault::Cut(path));
    }
    if !(link.delay + link.jitter).is_zero() {
        faults.push(LinkFault::Delay { path, delay: link.delay, jitter: link.jitter });
    }
    if link.loss_per_mille > 0 {
        faults.push(LinkFault::Loss(path, link.loss_per_mille));
    }
    if link.duplicate_per_mille > 0 {
        faults.push(LinkFault::Duplicate(path, link.duplicate_per_mille));
    }
    if link.reorder_per_mille > 0 {
        faults.push(LinkFault::Reorder(path, link.reorder_per_mille));
    }
    if let Some(bytes) = link.mtu_bytes {
        faults.push(LinkFault::Mtu(path, bytes));
    }
    faults
}

fn per_mille(rate: u16) -> anyhow::Result<u16> {
    ensure!(rate <= 1000, "the rate must be at most 1000 per mille, not {rate}");
    Ok(rate)
}

/// Formats a link condition for display: `cut`, `100ms late`, `10% lost`.
#[must_use]
pub fn describe(condition: &LinkCondition) -> String {
    let rate = |per_mille: u16, effect: &str| {
        (per_mille > 0).then(|| format!("{}% {effect}", f64::from(per_mille) / 10.0))
    };
    let late = match (condition.delay, condition.jitter) {
        (Duration::ZERO, Duration::ZERO) => None,
        (delay, Duration::ZERO) => Some(format!("{delay:?} late")),
        (delay, jitter) => Some(format!("{delay:?} to {:?} late", delay + jitter)),
    };
    let words = [
        condition.cut.then(|| "cut".to_owned()),
        late,
        rate(condition.loss_per_mille, "lost"),
        rate(condition.duplicate_per_mille, "doubled"),
        rate(condition.reorder_per_mille, "out of order"),
        condition.mtu_bytes.map(|bytes| format!("nothing above {bytes} bytes")),
    ];
    let words: Vec<String> = words.into_iter().flatten().collect();
    if words.is_empty() { "good".to_owned() } else { words.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    const N1: LinkEnd = LinkEnd::Machine(0);
    const N2: LinkEnd = LinkEnd::Machine(1);
    const N3: LinkEnd = LinkEnd::Machine(2);

    fn between(from: LinkEnd, to: LinkEnd) -> Path {
        Path { from, to: Some(to), one_way: false }
    }

    fn cut(links: &Links) -> BTreeSet<(LinkEnd, LinkEnd)> {
        links.list_faulty().filter(|(_, _, it)| it.cut).map(|(from, to, _)| (from, to)).collect()
    }

    #[test]
    fn machine_names_round_trip() {
        assert_eq!("n3".parse::<LinkEnd>().expect("a machine"), N3);
        assert_eq!("host".parse::<LinkEnd>().expect("the host"), LinkEnd::Host);
        assert_eq!(N3.to_string(), "n3");
        for wrong in ["n0", "n", "3", "", "m1", "n-1", "n99999"] {
            assert!(wrong.parse::<LinkEnd>().is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn link_cut_is_bidirectional_unless_one_way() {
        let mut links = Links::new(3);
        links.apply(&LinkFault::Cut(between(N1, N2))).expect("a cut");
        assert_eq!(cut(&links), [(N1, N2), (N2, N1)].into());
        let one_way = Path { one_way: true, ..between(N2, N3) };
        let changes = links.apply(&LinkFault::Cut(one_way)).expect("a cut");
        assert_eq!(changes.len(), 1);
        assert!(cut(&links).contains(&(N2, N3)) && !cut(&links).contains(&(N3, N2)));
    }

    #[test]
    fn partition_separates_groups_and_keeps_host_reachable() {
        let mut links = Links::new(3);
        links.apply(&LinkFault::Partition(vec![vec![N1]])).expect("a partition");
        assert_eq!(cut(&links), [(N1, N2), (N2, N1), (N1, N3), (N3, N1)].into());
        links.apply(&LinkFault::Partition(vec![vec![N1, N2], vec![N3]])).expect("another");
        assert_eq!(cut(&links), [(N1, N3), (N3, N1), (N2, N3), (N3, N2)].into());
        let with_host = vec![vec![N1], vec![N2, N3, LinkEnd::Host]];
        links.apply(&LinkFault::Partition(with_host)).expect("a third");
        assert!(
            cut(&links).contains(&(N1, LinkEnd::Host))
                && !cut(&links).contains(&(N2, LinkEnd::Host))
        );
    }

    #[test]
    fn isolation_affects_only_one_machine() {
        let mut links = Links::new(3);
        links.apply(&LinkFault::Isolate(2)).expect("isolated");
        for other in [N1, N2, LinkEnd::Host] {
            assert!(cut(&links).contains(&(N3, other)) && cut(&links).contains(&(other, N3)));
        }
        assert_eq!(cut(&links).len(), 6);
    }

    #[test]
    fn link_faults_accumulate_until_healed() {
        let mut links = Links::new(3);
        let delay = Duration::from_millis(100);
        let slow = LinkFault::Delay { path: between(N1, N2), delay, jitter: Duration::ZERO };
        links.apply(&slow).expect("slow");
        links.apply(&LinkFault::Partition(vec![vec![N1]])).expect("a partition");
        links.apply(&LinkFault::Partition(Vec::new())).expect("none");
        let left: Vec<_> = links.list_faulty().collect();
        let condition = LinkCondition { delay, ..LinkCondition::default() };
        assert_eq!(left, [(N1, N2, condition), (N2, N1, condition)]);
        let changes = links.apply(&LinkFault::Heal(None)).expect("healed");
        assert_eq!(changes.len(), 2);
        assert_eq!(links.list_faulty().count(), 0);
    }

    #[test]
    fn exported_faults_reproduce_link_state() {
        let mut links = Links::new(2);
        let delay = Duration::from_millis(100);
        let host = Path { from: N1, to: Some(LinkEnd::Host), one_way: true };
        for fault in [
            LinkFault::Cut(host),
            LinkFault::Delay { path: between(N1, N2), delay, jitter: delay },
            LinkFault::Loss(between(N1, N2), 5),
            LinkFault::Duplicate(host, 10),
            LinkFault::Reorder(host, 20),
            LinkFault::Mtu(host, 1400),
        ] {
            links.apply(&fault).expect("a fault");
        }
        let mut again = Links::new(2);
        for fault in links.faults() {
            again.apply(&fault).expect("a fault");
        }
        assert_eq!(
            again.list_faulty().collect::<Vec<_>>(),
            links.list_faulty().collect::<Vec<_>>()
        );
    }

    #[test]
    fn path_without_destination_selects_all_machines() {
        let mut links = Links::new(4);
        let path = Path { from: N1, to: None, one_way: true };
        let changes = links.apply(&LinkFault::Loss(path, 100)).expect("a loss");
        let ends: Vec<_> = changes.iter().map(|(from, to, _)| (*from, *to)).collect();
        assert_eq!(ends, [(N1, N2), (N1, N3), (N1, LinkEnd::Machine(3))]);
    }

    #[test]
    fn invalid_link_fault_is_rejected_without_changes() {
        let mut links = Links::new(2);
        for wrong in [
            LinkFault::Cut(between(N1, N3)),
            LinkFault::Cut(between(N1, N1)),
            LinkFault::Isolate(2),
            LinkFault::Loss(between(N1, N2), 1001),
            LinkFault::Partition(vec![vec![N1], vec![N1, N2]]),
        ] {
            assert!(links.apply(&wrong).is_err(), "{wrong:?}");
        }
        assert_eq!(links.list_faulty().count(), 0);
    }

    #[test]
    fn link_conditions_are_formatted_for_display() {
        let condition = LinkCondition {
            delay: Duration::from_millis(100),
            jitter: Duration::from_millis(50),
            loss_per_mille: 25,
            ..LinkCondition::default()
        };
        assert_eq!(describe(&condition), "100ms to 150ms late, 2.5% lost");
        assert_eq!(describe(&LinkCondition { cut: true, ..LinkCondition::default() }), "cut");
    }
}
