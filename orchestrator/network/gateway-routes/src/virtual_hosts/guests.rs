//! Gateway API merges the routes of all namespaces that a listener admits. On a host with access rules, that must not
//! let another namespace serve a path that the host's owner restricts, or close one that the owner serves.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use podium_gateway_table::{Condition, StringMatch, Table};
use podium_types::gateway::SHARED_WITH;

use super::{Entry, Restriction, Specificity};
use crate::builder::{RouteProblem, TableBuilder};
use crate::host_ownership::HostOwners;

/// A restricted rule of a host's owner.
struct OwnerRule {
    namespace: String,
    rule: usize,
    specificity: Specificity,
}

pub(super) fn adjust_ranks(
    builder: &mut TableBuilder<'_>,
    entries: &mut Vec<Entry>,
    hosts: &HostOwners,
) {
    let is_guest = |entry: &Entry| {
        hosts.is_taken(&entry.host) && !hosts.is_user(&entry.namespace, &entry.host)
    };
    let to_key = |entry: &Entry| (entry.namespace.clone(), entry.host.clone());
    // A rule that stands for the whole host closes only what its own namespace serves.
    let closed: BTreeSet<_> = entries
        .iter()
        .filter(|entry| {
            entry.rank.specificity.0.path_bytes == usize::MAX
                && entry.listener.is_some()
                && is_guest(entry)
        })
        .map(to_key)
        .collect();
    entries.retain(|entry| closed.is_empty() || !closed.contains(&to_key(entry)));

    let mut owner_rules = BTreeMap::<String, Vec<OwnerRule>>::new();
    let has_access_rules =
        |entry: &&Entry| entry.rank.specificity.0.restriction > Restriction::None;
    for entry in entries.iter().filter(has_access_rules) {
        let rules = owner_rules.entry(entry.host.clone()).or_default();
        if entry.is_restricted() && hosts.is_owner(&entry.namespace, &entry.host) {
            let (rule, specificity) = (entry.rank.rule, entry.rank.specificity.0);
            rules.push(OwnerRule { namespace: entry.namespace.clone(), rule, specificity });
        }
    }
    for entry in entries.iter_mut().filter(|entry| entry.listener.is_some()) {
        let Some(rules) = owner_rules.get(&entry.host) else { continue };
        entry.rank.specificity.0.is_guest = Reverse(is_guest(entry));
        let is_trusted = entry.namespace == entry.owner.namespace
            || hosts.is_shared_with(&entry.namespace, &entry.host);
        if !is_trusted {
            yield_to_owner(builder, entry, rules);
        }
    }
}

/// Ranks a rule just below the restricted rules of other namespaces that may match its requests.
fn yield_to_owner(builder: &mut TableBuilder<'_>, entry: &mut Entry, rules: &[OwnerRule]) {
    let table = &builder.table;
    let own = entry.rank.specificity.0;
    let is_overridden = |other: &&OwnerRule| {
        other.namespace != entry.namespace
            && other.specificity <= own
            && may_overlap(table, other.rule, entry.rank.rule)
    };
    let Some(widest) = rules.iter().filter(is_overridden).map(|other| other.specificity).min()
    else {
        return;
    };
    entry.rank.specificity.0 = Specificity {
        is_guest: Reverse(true),
        path_text: own.path_text,
        restriction: own.restriction,
        ..widest
    };
    if find_literal_path(table, entry.rank.rule).is_none() {
        return;
    }
    let message = format!(
        "the namespace that owns host {} restricts a path that contains one of this route's, and its rule gets those \
         requests; to change that, it can add {} to the annotation {SHARED_WITH} of its route or Ingress",
        entry.host, entry.namespace
    );
    let route = table.actions[table.rules[entry.rank.rule].action].route.clone();
    builder.shadowed_routes.insert(route, RouteProblem::new("HostnameConflict", message));
}

/// Whether the path of the rule `narrow` may be under that of `wide`.
pub(super) fn may_overlap(table: &Table, wide: usize, narrow: usize) -> bool {
    let [Some(prefix), Some(path)] = [wide, narrow].map(|rule| find_literal_path(table, rule))
    else {
        return true;
    };
    // Encoded characters have several spellings.
    let is_encoded = prefix.contains('%') || path.contains('%');
    is_encoded
        || path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

pub(super) fn find_literal_path(table: &Table, rule: usize) -> Option<&str> {
    table.rules[rule].conditions.iter().find_map(|condition| match condition {
        Condition::Prefix(path) | Condition::Path(StringMatch::Exact(path)) => Some(path.as_str()),
        _ => None,
    })
}
