//! Orders the rules of one virtual host, with the blockers that stand for restricted rules elsewhere between them.

use podium_gateway_table::covering;

use super::admission::{Admission, classify, classify_rules};
use super::guests::may_overlap;
use super::restrictions::{Blocker, Reach};
use super::{Entry, PortSources, Rank};
use crate::builder::TableBuilder;

enum Item<'a> {
    Served(&'a Entry),
    Blocker(&'a Blocker),
}

impl Item<'_> {
    fn rank(&self) -> Rank {
        match self {
            Self::Served(entry) => entry.rank,
            Self::Blocker(blocker) => blocker.rank,
        }
    }
}

/// Returns the indexes of the rules. Only an owner of the host can block the rules of another namespace.
///
/// A blocker that may not stop every later rule is moved down, to just before the first one that it may stop.
pub(super) fn merge_blockers(
    sources: &PortSources<'_>,
    host: &str,
    is_plain: bool,
    served: &[&Entry],
) -> Vec<usize> {
    let PortSources { number, hosts, blockers, builder, .. } = sources;
    let mut rules = Vec::new();
    if served.is_empty() {
        return rules;
    }
    let may_stop = |blocker: &Blocker, entry: &Entry| {
        entry.namespace == blocker.namespace || hosts.is_owner(&blocker.namespace, host)
    };
    let mut postponed = Vec::<&Blocker>::new();
    for pattern in covering(host) {
        let entries = served.iter().filter(|entry| entry.host == pattern);
        let mut items: Vec<Item<'_>> = entries.map(|entry| Item::Served(entry)).collect();
        let applicable = blockers.list(*number, &pattern);
        let applicable = applicable.filter(|blocker| is_plain || blocker.reach != Reach::OpenHttp);
        items.extend(applicable.map(Item::Blocker));
        items.sort_by_key(Item::rank);
        for item in items {
            match item {
                Item::Blocker(blocker)
                    if blocker.reach == Reach::All
                        && served.iter().all(|entry| may_stop(blocker, entry)) =>
                {
                    rules.push(blocker.rank.rule);
                }
                Item::Blocker(blocker) => postponed.push(blocker),
                Item::Served(entry) => {
                    let due = postponed.extract_if(.., |blocker| {
                        may_stop(blocker, entry)
                            && may_overlap(&builder.table, entry.rank.rule, blocker.rank.rule)
                            && is_reached(builder, blocker.reach, entry)
                    });
                    rules.extend(due.map(|blocker| blocker.rank.rule));
                    rules.push(entry.rank.rule);
                }
            }
        }
    }
    rules
}

fn is_reached(builder: &TableBuilder<'_>, reach: Reach, entry: &Entry) -> bool {
    match reach {
        Reach::All => true,
        Reach::Routes => entry.listener.is_some(),
        Reach::Public => classify(builder, entry) != Admission::Private,
        Reach::OpenHttp => classify_rules(builder, entry) == Admission::Anyone,
    }
}
