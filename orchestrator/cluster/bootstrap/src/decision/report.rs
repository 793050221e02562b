//! Builds the status lines that a machine's console shows while it waits for cluster bootstrap or for a lost quorum.

use std::collections::{BTreeMap, BTreeSet};

use super::{BootstrapState, ClusterId, DecisionInputs, Fingerprint, Hello, MemberSet};

/// Maximum number of names in a line. The rest are shown as a count.
const NAMES_MAX: usize = 8;

/// One member's view of an existing cluster's quorum.
#[derive(Clone, Debug)]
pub struct Quorum<'a> {
    pub cluster: ClusterId,
    /// This machine.
    pub me: Fingerprint,
    /// Voter names, by key.
    pub voters: &'a BTreeMap<Fingerprint, String>,
    /// Reachable peers.
    pub seen: &'a BTreeSet<Fingerprint>,
}

/// Explains in one line why the cluster is unavailable, naming the missing voters.
#[must_use]
pub fn quorum(quorum: &Quorum<'_>) -> String {
    let missing = quorum
        .voters
        .iter()
        .filter(|(key, _)| **key != quorum.me && !quorum.seen.contains(key))
        .map(|(_, name)| name.as_str());
    let cluster = quorum.cluster;
    match list(missing) {
        None => format!("waiting for a leader of cluster {cluster}"),
        Some(missing) => format!("waiting for quorum of cluster {cluster}: {missing} missing"),
    }
}

/// Returns the bootstrap status line.
pub(super) fn of(situation: &DecisionInputs<'_>, choice: Option<&BTreeSet<Fingerprint>>) -> String {
    match situation.standing {
        BootstrapState::Blank { accepted: None } => blank(situation, choice),
        BootstrapState::Blank { accepted: Some(set) } => accepted(situation, set),
        BootstrapState::Member(cluster) => {
            conflict(situation).unwrap_or_else(|| format!("a member of cluster {cluster}"))
        }
        BootstrapState::Worker(cluster) => {
            conflict(situation).unwrap_or_else(|| format!("a worker of cluster {cluster}"))
        }
    }
}

/// Describes the conflict if two clusters share one token. Such a conflict cannot be resolved automatically.
#[must_use]
pub fn conflict(situation: &DecisionInputs<'_>) -> Option<String> {
    let mine = situation.standing.cluster()?;
    let (key, hello) = situation
        .seen()
        .find(|(_, hello)| hello.standing.cluster().is_some_and(|it| it != mine))?;
    let (name, other) = (&hello.machine.name, hello.standing.cluster()?);
    Some(format!(
        "{name} (key {key}) belongs to another cluster with the same token: {other}, not {mine}"
    ))
}

fn blank(situation: &DecisionInputs<'_>, choice: Option<&BTreeSet<Fingerprint>>) -> String {
    let clusters = situation.clusters();
    let mut ids = clusters.keys();
    if let Some(first) = ids.next() {
        return match ids.next() {
            None => format!("cluster {first} is formed; joining it"),
            Some(second) => format!(
                "there are two clusters with this token, {first} and {second}; this machine joins neither"
            ),
        };
    }
    if situation.expect == 0 {
        return "waiting for a cluster to join".to_owned();
    }
    let me = situation.me.fingerprint();
    let count = situation.eligible_peers().count() + 1;
    let mut line = format!(
        "{} of {}: {}",
        count.min(situation.expected()),
        situation.expected(),
        candidate_names(situation)
    );
    if let Some(obstacle) = obstacle(situation, me) {
        line = format!("{line}; {obstacle}");
    } else if count < situation.expected() {
        line = format!("{line}; waiting for {} more", situation.expected() - count);
    } else if choice.is_some_and(|choice| choice.first() != Some(&me)) {
        line = format!("{line}; waiting for the proposal");
    } else if choice.is_none() {
        line = format!("{line}; waiting for others to form a cluster");
    }
    line
}

/// Lists the candidate machines, this one first.
fn candidate_names(situation: &DecisionInputs<'_>) -> String {
    let me = format!("{} (me)", situation.me.name);
    let others = situation.eligible_peers().map(|(_, hello)| hello.machine.name.clone());
    let all: Vec<String> = std::iter::once(me).chain(others).collect();
    list(all.iter().map(String::as_str)).unwrap_or_default()
}

/// Returns the first problem among the reachable machines that blocks bootstrap.
fn obstacle(situation: &DecisionInputs<'_>, me: Fingerprint) -> Option<String> {
    config_mismatch(situation)
        .or_else(|| duplicate_name(situation))
        .or_else(|| stuck(situation, me))
        .or_else(|| partition(situation, me))
}

fn config_mismatch(situation: &DecisionInputs<'_>) -> Option<String> {
    let expected = situation.expected();
    let named = |key: &Fingerprint| situation.only.is_none_or(|only| only.contains(key));
    let (_, other) = situation
        .eligible_peers()
        .find(|(key, hello)| named(key) && hello.expect as usize != expected)?;
    let (name, theirs) = (&other.machine.name, other.expect);
    Some(format!("{name} expects {theirs} machines, not {expected}"))
}

fn duplicate_name(situation: &DecisionInputs<'_>) -> Option<String> {
    let me = (situation.me.fingerprint(), situation.me.name.as_str());
    let mut names: BTreeMap<&str, Fingerprint> = BTreeMap::from([(me.1, me.0)]);
    for (key, hello) in situation.seen() {
        if let Some(other) = names.insert(&hello.machine.name, key) {
            let name = &hello.machine.name;
            return Some(format!("two machines are called {name} (keys {other} and {key})"));
        }
    }
    None
}

/// Reports a peer whose accepted set includes a machine that it cannot reach.
fn stuck(situation: &DecisionInputs<'_>, me: Fingerprint) -> Option<String> {
    situation.seen().find_map(|(key, hello)| {
        let BootstrapState::Blank { accepted: Some(set) } = &hello.standing else { return None };
        let name = &hello.machine.name;
        let unseen = |other: &&Fingerprint| {
            **other != me && **other != key && !hello.sees.contains_key(other)
        };
        let missing = set.machines.keys().find(unseen)?;
        let missing_name = &set.machines.get(missing)?.name;
        Some(format!(
            "{name} has accepted a cluster with {missing_name} (key {missing}), which it does not see"
        ))
    })
}

fn partition(situation: &DecisionInputs<'_>, me: Fingerprint) -> Option<String> {
    let seen: BTreeMap<Fingerprint, &Hello> = situation.seen().collect();
    for hello in seen.values() {
        let name = &hello.machine.name;
        let unseen = hello.sees.iter().find(|(key, _)| **key != me && !seen.contains_key(key));
        if let Some((_, other)) = unseen {
            return Some(format!("{name} sees {other}, {} does not", situation.me.name));
        }
        if !hello.sees.contains_key(&me) {
            return Some(format!("{name} does not see {}", situation.me.name));
        }
    }
    for (key, hello) in &seen {
        let unseen =
            seen.iter().find(|(other, _)| *other != key && !hello.sees.contains_key(other));
        if let Some((_, other)) = unseen {
            return Some(format!("{} does not see {}", hello.machine.name, other.machine.name));
        }
    }
    None
}

fn accepted(situation: &DecisionInputs<'_>, set: &MemberSet) -> String {
    let me = situation.me.fingerprint();
    let cluster = set.cluster;
    let waited = |key: &Fingerprint| match situation.fresh_of(key) {
        None => Some("is not seen"),
        Some(heard) => match &heard.hello.standing {
            BootstrapState::Blank { accepted: None } => Some("has not accepted yet"),
            BootstrapState::Blank { accepted: Some(other) } if other == set => None,
            BootstrapState::Blank { accepted: Some(_) } => Some("has accepted another cluster"),
            BootstrapState::Member(of) | BootstrapState::Worker(of) if *of == cluster => None,
            BootstrapState::Member(_) | BootstrapState::Worker(_) => {
                Some("belongs to another cluster")
            }
        },
    };
    let others = set.machines.iter().filter(|(key, _)| **key != me);
    let waits: Vec<String> = others
        .filter_map(|(key, machine)| waited(key).map(|why| (key, machine, why)))
        .map(|(key, machine, why)| format!("{} (key {key}) {why}", machine.name))
        .collect();
    let size = set.machines.len();
    match list(waits.iter().map(String::as_str)) {
        None => format!("all {size} have accepted cluster {cluster}; forming it"),
        Some(waits) => format!("forming cluster {cluster} of {size}: {waits}"),
    }
}

fn list<'a>(names: impl Iterator<Item = &'a str>) -> Option<String> {
    let all: Vec<&str> = names.collect();
    let shown = all.get(..NAMES_MAX.min(all.len()))?;
    match all.len() - shown.len() {
        _ if all.is_empty() => None,
        0 => Some(shown.join(", ")),
        more => Some(format!("{} and {more} more", shown.join(", "))),
    }
}
