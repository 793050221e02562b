//! Keeps clients from setting the headers of a login on the other rules that lead to the same Service. A backend that
//! trusts such a header does so on all its paths.

use std::collections::{BTreeMap, BTreeSet};

use podium_gateway_table::policy::Policy;
use podium_gateway_table::{Action, Filter, HeaderEdit, Table};

/// A backend verifies these by itself, and clients need them on paths without the login.
const CREDENTIALS: [&str; 3] = ["authorization", "cookie", "set-cookie"];

pub(crate) fn remove_elsewhere(table: &mut Table) {
    let Table { actions, access_policies, .. } = table;
    let mut by_service = BTreeMap::<String, BTreeSet<String>>::new();
    for action in actions.iter() {
        let names = list_identity_headers(access_policies, action);
        for service in list_services(action).filter(|_| !names.is_empty()) {
            by_service.entry(service.to_owned()).or_default().extend(names.iter().cloned());
        }
    }
    for action in actions {
        let own = list_identity_headers(access_policies, action);
        let trusted = list_services(action).filter_map(|service| by_service.get(service));
        // Filters apply after the login, so they must not match what that has set.
        let is_foreign = |name: &&String| !own.iter().any(|set| may_match(name, set));
        let names: BTreeSet<&String> = trusted.flatten().filter(is_foreign).collect();
        if !names.is_empty() && !copies_all_headers(access_policies, action) {
            let edits = names.into_iter().cloned().map(HeaderEdit::Remove);
            action.filters.insert(0, Filter::Request(edits.collect()));
        }
    }
}

/// Whether two names may stand for the same header. A final `*` matches any rest.
fn may_match(first: &str, second: &str) -> bool {
    let covers = |pattern: &str, name: &str| {
        pattern.strip_suffix('*').map_or(pattern == name, |prefix| name.starts_with(prefix))
    };
    covers(first, second) || covers(second, first)
}

fn list_policies<'a>(shared: &'a [Policy], action: &'a Action) -> impl Iterator<Item = &'a Policy> {
    let own = action.policy.as_deref();
    let indexes = own.into_iter().flat_map(|policy| &policy.access_policies);
    indexes.filter_map(|index| shared.get(*index)).chain(own)
}

fn copies_all_headers(shared: &[Policy], action: &Action) -> bool {
    let mut servers =
        list_policies(shared, action).filter_map(|policy| policy.forward_auth.as_ref());
    servers.any(|server| server.copies_all_headers)
}

fn list_identity_headers(shared: &[Policy], action: &Action) -> BTreeSet<String> {
    let servers = list_policies(shared, action).filter_map(|policy| policy.forward_auth.as_ref());
    let names = servers.flat_map(|server| &server.response_headers);
    let is_identity =
        |name: &&String| !CREDENTIALS.iter().any(|credential| may_match(name, credential));
    names.filter(is_identity).cloned().collect()
}

/// Lists the Services of an action, as `NAMESPACE/NAME`.
fn list_services(action: &Action) -> impl Iterator<Item = &str> {
    let backends = action.targets.iter().filter_map(|target| target.backend.as_ref());
    backends.filter_map(|backend| backend.name.split(':').next())
}
