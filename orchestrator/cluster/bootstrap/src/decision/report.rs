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
    pub local_machine: Fingerprint,
    /// Voter names, by key.
    pub voters: &'a BTreeMap<Fingerprint, String>,
    /// Reachable peers.
    pub reachable_peers: &'a BTreeSet<Fingerprint>,
}

/// Explains in one line why the cluster is unavailable, naming the missing voters.
#[must_use]
pub fn quorum(quorum: &Quorum<'_>) -> String {
    let missing = quorum
        .voters
        .iter()
        .filter(|(key, _)| **key != quorum.local_machine && !quorum.reachable_peers.contains(key))
        .map(|(_, name)| name.as_str());
    let cluster = quorum.cluster;
    match format_list(missing) {
        None => format!("waiting for a leader of cluster {cluster}"),
        Some(missing) => format!("waiting for quorum of cluster {cluster}: {missing} missing"),
    }
}

/// Returns the bootstrap status line.
pub(super) fn describe(
    inputs: &DecisionInputs<'_>,
    choice: Option<&BTreeSet<Fingerprint>>,
) -> String {
    match inputs.bootstrap_state {
        BootstrapState::Blank { accepted: None } => describe_blank(inputs, choice),
        BootstrapState::Blank { accepted: Some(set) } => describe_accepted(inputs, set),
        BootstrapState::Member(cluster) => {
            conflict(inputs).unwrap_or_else(|| format!("a member of cluster {cluster}"))
        }
        BootstrapState::Worker(cluster) => {
            conflict(inputs).unwrap_or_else(|| format!("a worker of cluster {cluster}"))
        }
    }
}

/// Describes the conflict if two clusters use the same cluster token. Such a conflict cannot be resolved automatically.
#[must_use]
pub fn conflict(inputs: &DecisionInputs<'_>) -> Option<String> {
    let own_cluster = inputs.bootstrap_state.cluster()?;
    let (key, hello) = inputs.list_reachable().find(|(_, hello)| {
        hello.standing.cluster().is_some_and(|cluster| cluster != own_cluster)
    })?;
    let name = &hello.machine.name;
    let other = hello.standing.cluster()?;
    Some(format!(
        "{name} (key {key}) belongs to another cluster with the same token: {other}, not {own_cluster}"
    ))
}

/// Returns the status line of a machine that has accepted no member set. `choice` is its candidate set, whose first
/// machine makes the proposal.
fn describe_blank(inputs: &DecisionInputs<'_>, choice: Option<&BTreeSet<Fingerprint>>) -> String {
    let clusters = inputs.clusters();
    let mut ids = clusters.keys();
    if let Some(first) = ids.next() {
        return match ids.next() {
            None => format!("cluster {first} is formed; joining it"),
            Some(second) => format!(
                "there are two clusters with this token, {first} and {second}; this machine joins neither"
            ),
        };
    }
    if inputs.expect == 0 {
        return "waiting for a cluster to join".to_owned();
    }
    let me = inputs.local_machine.fingerprint();
    let count = inputs.eligible_peers().count() + 1;
    let mut line = format!(
        "{} of {}: {}",
        count.min(inputs.expected()),
        inputs.expected(),
        candidate_names(inputs)
    );
    if let Some(obstacle) = find_obstacle(inputs, me) {
        line = format!("{line}; {obstacle}");
    } else if count < inputs.expected() {
        line = format!("{line}; waiting for {} more", inputs.expected() - count);
    } else if choice.is_some_and(|choice| choice.first() != Some(&me)) {
        line = format!("{line}; waiting for the proposal");
    } else if choice.is_none() {
        line = format!("{line}; waiting for others to form a cluster");
    }
    line
}

/// Lists the candidate machines, this one first.
fn candidate_names(inputs: &DecisionInputs<'_>) -> String {
    let me = format!("{} (me)", inputs.local_machine.name);
    let others = inputs.eligible_peers().map(|(_, hello)| hello.machine.name.clone());
    let names: Vec<String> = std::iter::once(me).chain(others).collect();
    format_list(names.iter().map(String::as_str)).unwrap_or_default()
}

/// Returns the first problem among the reachable machines that blocks bootstrap.
fn find_obstacle(inputs: &DecisionInputs<'_>, me: Fingerprint) -> Option<String> {
    find_config_mismatch(inputs)
        .or_else(|| find_duplicate_name(inputs))
        .or_else(|| find_stuck_peer(inputs, me))
        .or_else(|| find_partition(inputs, me))
}

fn find_config_mismatch(inputs: &DecisionInputs<'_>) -> Option<String> {
    let expected = inputs.expected();
    let is_allowed =
        |key: &Fingerprint| inputs.member_override.is_none_or(|only| only.contains(key));
    let (_, other) = inputs
        .eligible_peers()
        .find(|(key, hello)| is_allowed(key) && hello.expect as usize != expected)?;
    Some(format!("{} expects {} machines, not {expected}", other.machine.name, other.expect))
}

fn find_duplicate_name(inputs: &DecisionInputs<'_>) -> Option<String> {
    let mut names =
        BTreeMap::from([(inputs.local_machine.name.as_str(), inputs.local_machine.fingerprint())]);
    for (key, hello) in inputs.list_reachable() {
        if let Some(other) = names.insert(&hello.machine.name, key) {
            let name = &hello.machine.name;
            return Some(format!("two machines are called {name} (keys {other} and {key})"));
        }
    }
    None
}

/// Reports a peer that has accepted a member set but cannot reach one of its machines.
fn find_stuck_peer(inputs: &DecisionInputs<'_>, me: Fingerprint) -> Option<String> {
    inputs.list_reachable().find_map(|(key, hello)| {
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

/// Describes the first pair of machines of which one does not see the other, if there is one. Pairs that include this
/// machine come first.
fn find_partition(inputs: &DecisionInputs<'_>, me: Fingerprint) -> Option<String> {
    let seen: BTreeMap<Fingerprint, &Hello> = inputs.list_reachable().collect();
    for hello in seen.values() {
        let name = &hello.machine.name;
        let unseen = hello.sees.iter().find(|(key, _)| **key != me && !seen.contains_key(key));
        if let Some((_, other)) = unseen {
            return Some(format!("{name} sees {other}, {} does not", inputs.local_machine.name));
        }
        if !hello.sees.contains_key(&me) {
            return Some(format!("{name} does not see {}", inputs.local_machine.name));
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

fn describe_accepted(inputs: &DecisionInputs<'_>, set: &MemberSet) -> String {
    let me = inputs.local_machine.fingerprint();
    let cluster = set.cluster;
    let others = set.machines.iter().filter(|(key, _)| **key != me);
    let waits = others.filter_map(|(key, machine)| {
        let reason = find_wait_reason(inputs, set, key)?;
        Some(format!("{} (key {key}) {reason}", machine.name))
    });
    let waits: Vec<String> = waits.collect();
    let size = set.machines.len();
    match format_list(waits.iter().map(String::as_str)) {
        None => format!("all {size} have accepted cluster {cluster}; forming it"),
        Some(waits) => format!("forming cluster {cluster} of {size}: {waits}"),
    }
}

/// Returns why a member of the accepted set delays bootstrap, if it does.
fn find_wait_reason(
    inputs: &DecisionInputs<'_>,
    set: &MemberSet,
    key: &Fingerprint,
) -> Option<&'static str> {
    let Some(received) = inputs.find_fresh(key) else { return Some("is not seen") };
    match &received.hello.standing {
        BootstrapState::Blank { accepted: None } => Some("has not accepted yet"),
        BootstrapState::Blank { accepted: Some(other) } if other == set => None,
        BootstrapState::Blank { accepted: Some(_) } => Some("has accepted another cluster"),
        BootstrapState::Member(cluster) | BootstrapState::Worker(cluster)
            if *cluster == set.cluster =>
        {
            None
        }
        BootstrapState::Member(_) | BootstrapState::Worker(_) => Some("belongs to another cluster"),
    }
}

fn format_list<'a>(names: impl Iterator<Item = &'a str>) -> Option<String> {
    let names: Vec<&str> = names.collect();
    let shown = names.get(..NAMES_MAX.min(names.len()))?;
    match names.len() - shown.len() {
        _ if names.is_empty() => None,
        0 => Some(shown.join(", ")),
        more => Some(format!("{} and {more} more", shown.join(", "))),
    }
}
