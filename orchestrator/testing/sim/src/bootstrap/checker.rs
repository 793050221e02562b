//! Safety checker for cluster bootstrap, based on all messages of all machines.
//!
//! - At most one cluster exists: see `disks_to_spare`.
//! - A machine accepts one member set, and withdraws that acceptance only after a member of the set has joined another cluster.
//! - A set is proposed only after all its members chose it.
//! - A store is created only after all members accepted the set.
//! - Cluster membership is permanent.

use std::collections::{BTreeMap, BTreeSet};

use podium_bootstrap::{BootstrapState, ClusterId, Fingerprint, Hello, MachineIdentity, MemberSet};

/// One disk that is or was in use.
struct MachineRecord {
    machine: MachineIdentity,
    node: u16,
    /// The last reported bootstrap state.
    standing: BootstrapState,
    /// All member sets that the machine has chosen.
    choices: BTreeSet<BTreeSet<Fingerprint>>,
}

#[derive(Default)]
pub(crate) struct BootstrapChecker {
    machines: BTreeMap<Fingerprint, MachineRecord>,
    /// Which disk is in a node now.
    nodes: BTreeMap<u16, Fingerprint>,
    made: BTreeMap<ClusterId, MemberSet>,
    consoles: BTreeMap<u16, String>,
    half_accepted: BTreeSet<ClusterId>,
}

impl BootstrapChecker {
    /// A disk was put into a node.
    pub(crate) fn install(&mut self, node: u16, machine: MachineIdentity) {
        let key = machine.fingerprint();
        let standing = BootstrapState::Blank { accepted: None };
        let known = MachineRecord { machine, node, standing, choices: BTreeSet::new() };
        self.machines.insert(key, known);
        self.nodes.insert(node, key);
    }

    /// Returns a node's current machine identity.
    pub(crate) fn machine(&self, node: u16) -> Option<&MachineIdentity> {
        self.machines.get(self.nodes.get(&node)?).map(|known| &known.machine)
    }

    /// Where a machine is, if its disk is still in use.
    pub(crate) fn node_of(&self, key: &Fingerprint) -> Option<u16> {
        let node = self.machines.get(key)?.node;
        (self.nodes.get(&node) == Some(key)).then_some(node)
    }

    /// Returns a node's last reported bootstrap state.
    pub(crate) fn standing(&self, node: u16) -> Option<&BootstrapState> {
        self.machines.get(self.nodes.get(&node)?).map(|known| &known.standing)
    }

    /// Returns the member set of the bootstrapped cluster.
    pub(crate) fn cluster(&self) -> Option<&MemberSet> {
        self.made.values().next()
    }

    /// Whether a node's disk may be replaced now that a cluster is formed: enough members stay for a quorum, and too few
    /// machines are without a cluster to form another.
    pub(crate) fn may_lose(&self, node: u16) -> bool {
        let Some(set) = self.cluster() else { return false };
        let homeless =
            |key| self.machines.get(key).is_none_or(|it| it.standing.cluster().is_none());
        let apart = self.nodes.iter().filter(|(other, key)| **other != node && homeless(key));
        let is_member = |key| self.standing_of(key) == Some(&BootstrapState::Member(set.cluster));
        let others = set.machines.keys().filter(|key| is_member(key));
        let left = others.filter(|key| self.node_of(key).is_some_and(|it| it != node)).count();
        left * 2 > set.machines.len() && apart.count() + 1 < set.machines.len()
    }

    fn standing_of(&self, key: &Fingerprint) -> Option<&BootstrapState> {
        self.machines.get(key).map(|known| &known.standing)
    }

    /// The last line on a node's console; empty when all is well.
    pub(crate) fn console(&self, node: u16) -> &str {
        self.consoles.get(&node).map_or("", String::as_str)
    }

    /// Records a console line and returns whether it changed.
    pub(crate) fn tell(&mut self, node: u16, line: Option<String>) -> bool {
        let line = line.unwrap_or_default();
        self.consoles.insert(node, line.clone()) != Some(line)
    }

    /// Records and checks a hello message.
    pub(crate) fn said(&mut self, hello: &Hello) -> Result<(), String> {
        let key = hello.machine.fingerprint();
        let Some(known) = self.machines.get(&key) else { return Ok(()) };
        if known.standing != hello.standing {
            self.may_follow(key, known, &hello.standing)?;
        }
        if let Some(known) = self.machines.get_mut(&key) {
            known.standing.clone_from(&hello.standing);
            known.choices.extend(hello.choice.clone());
        }
        Ok(())
    }

    fn may_follow(
        &self,
        key: Fingerprint,
        known: &MachineRecord,
        next: &BootstrapState,
    ) -> Result<(), String> {
        let name = &known.machine.name;
        match &known.standing {
            BootstrapState::Member(cluster) | BootstrapState::Worker(cluster) => {
                return Err(format!("{name} belonged to cluster {cluster} and is {next:?} now"));
            }
            BootstrapState::Blank { accepted: Some(set) } => {
                let fulfilled = *next == BootstrapState::Member(set.cluster);
                if !fulfilled && !self.is_void(set) {
                    return Err(format!("{name} had accepted {set:?} and is {next:?} now"));
                }
            }
            BootstrapState::Blank { accepted: None } => {}
        }
        match next {
            BootstrapState::Blank { accepted: Some(set) } if set.proposer() == Some(key) => {
                self.is_chosen(set)
            }
            BootstrapState::Blank { .. } => Ok(()),
            BootstrapState::Member(cluster) | BootstrapState::Worker(cluster) => {
                let member =
                    self.made.get(cluster).is_some_and(|it| it.machines.contains_key(&key));
                let says_member = matches!(next, BootstrapState::Member(_));
                match member == says_member {
                    true => Ok(()),
                    false => Err(format!("{name} is {next:?}, whose first members are others")),
                }
            }
        }
    }

    /// Returns whether a member of the set belongs to another cluster.
    fn is_void(&self, set: &MemberSet) -> bool {
        let elsewhere = |key| {
            let cluster = self.machines.get(key).and_then(|known| known.standing.cluster());
            cluster.is_some_and(|cluster| cluster != set.cluster)
        };
        set.machines.keys().any(elsewhere)
    }

    fn is_chosen(&self, set: &MemberSet) -> Result<(), String> {
        let chosen: BTreeSet<Fingerprint> = set.machines.keys().copied().collect();
        let others = set.machines.iter().filter(|(key, _)| Some(**key) != set.proposer());
        for (key, machine) in others {
            if !self.machines.get(key).is_some_and(|known| known.choices.contains(&chosen)) {
                let name = &machine.name;
                return Err(format!("{set:?} is proposed, and {name} never said it would form it"));
            }
        }
        Ok(())
    }

    /// Records and checks the creation of a store.
    pub(crate) fn makes(&mut self, node: u16, set: &MemberSet) -> Result<(), String> {
        let me = self.nodes.get(&node);
        for (key, machine) in set.machines.iter().filter(|(key, _)| Some(*key) != me) {
            let agrees = self.machines.get(key).is_some_and(|known| match &known.standing {
                BootstrapState::Blank { accepted } => accepted.as_ref() == Some(set),
                BootstrapState::Member(cluster) => *cluster == set.cluster,
                BootstrapState::Worker(_) => false,
            });
            if !agrees {
                let name = &machine.name;
                return Err(format!(
                    "{set:?} is made, and {name} has not said that it accepted it"
                ));
            }
        }
        self.made.insert(set.cluster, set.clone());
        match self.made.len() {
            1 => Ok(()),
            _ => Err(format!("there are two clusters: {:?}", self.made)),
        }
    }

    /// Counts member sets that are newly found partly accepted while their proposer is down.
    pub(crate) fn newly_half_accepted(&mut self, running: &[u16]) -> usize {
        let accepted = |known: &MachineRecord| match &known.standing {
            BootstrapState::Blank { accepted: Some(set) } => Some(set.clone()),
            _ => None,
        };
        let on = self.nodes.iter().filter(|(node, _)| running.contains(node));
        let sets = on.filter_map(|(_, key)| accepted(self.machines.get(key)?));
        let is_half = |set: &MemberSet| {
            let proposer = set.proposer().and_then(|key| self.node_of(&key));
            let off = proposer.is_none_or(|node| !running.contains(&node));
            let free = |key| {
                self.machines
                    .get(key)
                    .is_some_and(|known| known.standing == BootstrapState::Blank { accepted: None })
            };
            off && set.machines.keys().any(free)
        };
        let found: Vec<ClusterId> = sets.filter(is_half).map(|set| set.cluster).collect();
        found.into_iter().filter(|cluster| self.half_accepted.insert(*cluster)).count()
    }

    /// Returns the nodes whose accepted set can never complete, because a member lost its disk or accepted another set.
    pub(crate) fn stuck(&self) -> BTreeSet<u16> {
        let stuck = |key: &Fingerprint| {
            let Some(BootstrapState::Blank { accepted: Some(set) }) =
                self.machines.get(key).map(|known| &known.standing)
            else {
                return false;
            };
            set.machines.keys().any(|other| {
                let gone = self.node_of(other).is_none();
                let known = self.machines.get(other).map(|known| &known.standing);
                let another = matches!(known, Some(BootstrapState::Blank { accepted: Some(theirs) }) if theirs != set);
                gone || another
            })
        };
        self.nodes.iter().filter(|(_, key)| stuck(key)).map(|(node, _)| *node).collect()
    }
}
