//! Lowers the diagnoses that an object's owner has acknowledged in an annotation.
//!
//! The annotation lists reasons. A plain reason covers a warning, so that the problem is reported again if it becomes
//! an outage. `Reason=Critical` covers that too.

use podium_types::problem::ACKNOWLEDGED;
use podium_types::{kinds, object};

use crate::namespace::ObjectCache;
use crate::trouble::{Severity, Trouble};

pub(crate) fn apply(cache: &ObjectCache<'_>, mut troubles: Vec<Trouble>) -> Vec<Trouble> {
    for trouble in troubles.iter_mut().filter(|trouble| trouble.is_problem()) {
        if read_annotation(cache, trouble).is_some_and(|list| covers(&list, trouble)) {
            trouble.severity = Severity::Waiting;
            trouble.is_acknowledged = true;
        }
    }
    troubles
}

fn read_annotation(cache: &ObjectCache<'_>, Trouble { subject, .. }: &Trouble) -> Option<String> {
    let built_in = kinds::served().iter().find(|resource| resource.kind.name == subject.kind);
    let built_in = built_in.map(|resource| resource.storage_resource());
    let custom = cache.custom_kinds().iter().filter(|(kind, _)| *kind == subject.kind);
    let mut resources = built_in.into_iter().chain(custom.map(|(_, resource)| resource));
    let stored = resources
        .find_map(|resource| cache.get(resource.clone(), &subject.namespace, &subject.name))?;
    object::annotation(&stored, ACKNOWLEDGED).map(str::to_owned)
}

fn covers(list: &str, trouble: &Trouble) -> bool {
    list.split(',').any(|entry| {
        let (reason, severity) = entry.split_once('=').unwrap_or((entry, ""));
        reason.trim().eq_ignore_ascii_case(trouble.reason.as_str())
            && (trouble.severity != Severity::Critical
                || severity.trim().eq_ignore_ascii_case("Critical"))
    })
}
