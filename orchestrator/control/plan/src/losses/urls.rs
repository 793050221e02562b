//! Reports the URLs that the gateway no longer serves, and those that lose their access rules.

use std::collections::{BTreeMap, BTreeSet};

use podium_gateway_routes::Translation;
use podium_gateway_routes::published::{Answer, Forwarding, Url};

use super::addresses::ADDRESS_LOST;
use super::{Comparison, join_names};
use crate::findings::{Endpoints, Findings};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Loss {
    Protection,
    /// The application behind the URL keeps running.
    InUse,
    /// The URL is served at another address or port.
    Moved,
    Unused,
}

pub(super) fn report(comparison: &Comparison<'_>, findings: &mut Findings) {
    let pipeline = &comparison.simulation.fork.pipeline;
    let before = pipeline.translate_routes(&comparison.before.view);
    let after = pipeline.translate_routes(&comparison.after.view);
    if before.table == after.table {
        return;
    }
    let mut losses = BTreeMap::<(String, Loss), BTreeSet<String>>::new();
    for (url, forwarding) in before.list_urls() {
        let [kind, namespace, name] = forwarding.route.split('/').collect::<Vec<_>>()[..] else {
            continue;
        };
        if !comparison.is_in_scope(namespace) {
            continue;
        }
        if let Some(loss) = judge(comparison, [&before, &after], &url, &forwarding) {
            let route = format!("{kind} {namespace}/{name}");
            losses.entry((route, loss)).or_default().insert(url.to_string());
        }
    }
    for ((route, loss), urls) in losses {
        let urls = join_names(urls);
        let gone = format!("no longer serves {urls}");
        match loss {
            Loss::Protection => {
                let message = format!("loses its access rules, so anyone can reach {urls}");
                findings.block_loss("ProtectionRemoved", route, message);
            }
            Loss::InUse => findings.block_loss(ADDRESS_LOST, route, gone),
            Loss::Moved => {
                findings.warn(
                    ADDRESS_LOST,
                    route,
                    format!("moves {urls} to another address or port"),
                );
            }
            Loss::Unused => findings.list_loss(ADDRESS_LOST, route, gone),
        }
    }
}

fn judge(
    comparison: &Comparison<'_>,
    [before, after]: [&Translation; 2],
    url: &Url,
    old: &Forwarding,
) -> Option<Loss> {
    let is_open = |answer: &Answer| matches!(answer, Answer::Forwards(it) if !it.is_restricted && reaches_same_backend(old, it));
    let anywhere = after.answer_anywhere(url);
    if old.is_restricted
        && anywhere.iter().any(is_open)
        && !before.answer_anywhere(url).iter().any(is_open)
    {
        return Some(Loss::Protection);
    }
    let serves = |answer: &Answer| match answer {
        Answer::Forwards(new) => reaches_same_backend(old, new),
        Answer::Redirects => true,
        Answer::Refuses => false,
    };
    if after.answer(url).as_ref().is_some_and(serves) {
        return None;
    }
    if anywhere.iter().any(serves) {
        return Some(Loss::Moved);
    }
    let is_in_use = old.services.iter().any(|service| {
        let states = [&comparison.before, &comparison.after];
        states.iter().all(|it| it.has(service) && it.read_endpoints(service) != Endpoints::Empty)
    });
    Some(if is_in_use { Loss::InUse } else { Loss::Unused })
}

/// A rule for the same path may get another backend, but a wider rule with one belongs to another application.
fn reaches_same_backend(old: &Forwarding, new: &Forwarding) -> bool {
    new.path == old.path || new.services.iter().any(|service| old.services.contains(service))
}
