//! Classifies a rule by whom its access rules admit.

use ipnet::IpNet;
use podium_gateway_table::policy::Policy;

use super::{Entry, Restriction};
use crate::builder::TableBuilder;

/// The ranges that the Internet does not route (RFC 6890).
const PRIVATE_RANGES: [&str; 9] = [
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "::1/128",
    "fc00::/7",
    "fe80::/10",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Admission {
    /// Anyone who is not on a blocklist.
    Anyone,
    /// Clients with a login, or from listed addresses.
    Selected,
    /// Only clients in private networks.
    Private,
}

pub(super) fn classify(builder: &TableBuilder<'_>, entry: &Entry) -> Admission {
    if builder.private_ports.contains(&entry.port) {
        return Admission::Private;
    }
    classify_rules(builder, entry)
}

/// Like [`classify`], without the source ranges of the address.
pub(super) fn classify_rules(builder: &TableBuilder<'_>, entry: &Entry) -> Admission {
    let table = &builder.table;
    let action = &table.actions[table.rules[entry.rank.rule].action];
    let own = action.policy.as_deref();
    let shared = own.iter().flat_map(|policy| &policy.access_policies);
    let policies = shared.map(|index| &table.access_policies[*index]).chain(own);
    // An access rule that cannot be applied leaves an action without backends and filters.
    let is_closed = entry.rank.specificity.0.restriction > Restriction::None
        && action.targets.is_empty()
        && action.filters.is_empty();
    let closed = is_closed.then_some(Admission::Selected);
    policies.map(classify_policy).chain(closed).max().unwrap_or(Admission::Anyone)
}

fn classify_policy(policy: &Policy) -> Admission {
    let is_required = !(policy.satisfies_any && policy.authenticates());
    match &policy.allowed_sources {
        Some(ranges) if is_required && are_private(ranges) => Admission::Private,
        Some(_) => Admission::Selected,
        None if policy.authenticates() => Admission::Selected,
        None => Admission::Anyone,
    }
}

/// Whether an allowlist is that of a private network. One that lists a private IPv4 range may add the site's global
/// IPv6 prefix.
pub(crate) fn are_private(ranges: &[IpNet]) -> bool {
    let is_private = |range: &IpNet| {
        let mut known = PRIVATE_RANGES.iter().filter_map(|text| text.parse::<IpNet>().ok());
        known.any(|private| private.contains(range))
    };
    let is_site_prefix =
        |range: &IpNet| matches!(range, IpNet::V6(prefix) if prefix.prefix_len() >= 48);
    ranges.iter().any(is_private)
        && ranges.iter().all(|range| is_private(range) || is_site_prefix(range))
}
