//! Chooses deletions by object, ID, time, user, namespace or Helm release. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use podium_types::{ObjectKey, object};
use serde_json::Value;

use super::{Entry, Leftover};
use crate::{Objects, Reference, RestoreError, Selector, find_key, format_key, helm};

pub const PLACE: &str = "the trash; `podium trash list` lists it";

/// All conditions must hold. Without `objects`, every matching deletion is selected.
#[derive(Debug, Clone, Default)]
pub struct Query {
    pub objects: Vec<Selector>,
    pub namespace: Option<String>,
    /// Prefixes of entry IDs.
    pub ids: Vec<String>,
    pub user: Option<String>,
    pub since: Option<Timestamp>,
    pub until: Option<Timestamp>,
    pub release: Option<String>,
}

/// The objects that are taken from one entry, with what belongs to them.
pub(super) struct Choice<'a> {
    pub(super) entry: &'a Entry,
    pub(super) roots: Vec<ObjectKey>,
}

impl Query {
    /// Selects the trash entries that match the query, each with the objects to take from it. If the query names
    /// objects, there is one choice for each, from its latest deletion. Fails unless each requested ID is the prefix of
    /// exactly one entry.
    pub(super) fn choose<'a>(&self, entries: &'a [Entry]) -> Result<Vec<Choice<'a>>, RestoreError> {
        for id in &self.ids {
            let matches: Vec<&Entry> =
                entries.iter().filter(|entry| entry.id.starts_with(id)).collect();
            match matches.len() {
                0 => {
                    return Err(RestoreError::NotFound {
                        selector: format!("deletion {id}"),
                        place: PLACE,
                    });
                }
                1 => {}
                _ => return Err(RestoreError::AmbiguousId(id.clone())),
            }
        }
        let matching: Vec<&Entry> = entries.iter().filter(|entry| self.matches(entry)).collect();
        if self.objects.is_empty() {
            let choices =
                matching.into_iter().map(|entry| Choice { entry, roots: self.list_roots(entry) });
            return Ok(choices.filter(|choice| !choice.roots.is_empty()).collect());
        }
        self.objects.iter().map(|selector| self.choose_latest(&matching, selector)).collect()
    }

    pub(super) fn matches(&self, entry: &Entry) -> bool {
        let has_id = if self.ids.is_empty() {
            !entry.is_replaced && (!entry.is_temporary || !self.objects.is_empty())
        } else {
            self.ids.iter().any(|id| entry.id.starts_with(id))
        };
        has_id
            && self.user.as_ref().is_none_or(|user| entry.user == *user)
            && self.since.is_none_or(|since| entry.time.as_second() >= since.as_second())
            && self.until.is_none_or(|until| entry.time <= until)
    }

    /// Lists the objects to take from an entry: its root if all of it is restored, or else each object in scope.
    fn list_roots(&self, entry: &Entry) -> Vec<ObjectKey> {
        // The parts of a release can be in any namespace.
        let is_in_scope = |key: &ObjectKey| {
            self.release.is_some()
                || self.namespace.as_ref().is_none_or(|name| {
                    key.namespace == *name || *key == ObjectKey::of_namespace(name)
                })
        };
        if is_in_scope(&entry.root)
            && !entry.is_replaced
            && !entry.is_partial
            && self.release.is_none()
        {
            return vec![entry.root.clone()];
        }
        entry.keys.iter().filter(|key| is_in_scope(key)).cloned().collect()
    }

    /// Chooses the latest deletion of one object. Fails if an older one has data, because the latest may be that of an
    /// empty claim which a controller had recreated.
    fn choose_latest<'a>(
        &self,
        entries: &[&'a Entry],
        selector: &Selector,
    ) -> Result<Choice<'a>, RestoreError> {
        let key = find_key(
            entries.iter().flat_map(|entry| &entry.keys),
            selector,
            self.namespace.as_deref(),
            PLACE,
        )?;
        let deletions: Vec<&Entry> =
            entries.iter().copied().filter(|entry| entry.keys.contains(&key)).collect();
        let (latest, older) = deletions.split_first().ok_or_else(describe_no_match)?;
        if older
            .iter()
            .any(|entry| entry.list_claims().any(|claim| *claim == key || entry.root == key))
        {
            return Err(describe_ambiguity(&key, &deletions));
        }
        Ok(Choice { entry: latest, roots: vec![key] })
    }

    /// Narrows the choices to the objects that the last uninstall of a Helm release deleted. `contents` has the objects
    /// of each trash entry, by ID. Returns a remainder if none of the release's Helm records is among the chosen
    /// entries.
    pub(super) fn keep_release(
        &self,
        release: &str,
        choices: &mut Vec<Choice<'_>>,
        contents: &BTreeMap<String, Objects>,
    ) -> Result<Option<Leftover>, RestoreError> {
        let is_in_release = |object: &Value| {
            helm::find_release_namespace(object, release)
                .is_some_and(|name| self.namespace.as_ref().is_none_or(|wanted| wanted == name))
        };
        let members: Vec<&Value> = choices
            .iter()
            .flat_map(|choice| contents[&choice.entry.id].values())
            .filter(|object| is_in_release(object))
            .collect();
        let namespaces: BTreeSet<&str> = members
            .iter()
            .filter_map(|object| helm::find_release_namespace(object, release))
            .collect();
        if let [first, second, ..] = Vec::from_iter(namespaces)[..] {
            return Err(RestoreError::AmbiguousName {
                selector: format!("the release {release}"),
                first: format!("{first}/{release}"),
                second: format!("{second}/{release}"),
            });
        }
        let uninstall_record = members.iter().find(|object| helm::is_uninstalled(object));
        let manifest_objects = uninstall_record.and_then(|record| helm::list_parts(record));
        let read_version = |record: &Value| object::label(record, "version")?.parse::<u64>().ok();
        // Earlier upgrades and uninstalls have deleted objects too.
        let is_of_last_uninstall = |object: &Value| {
            let Reference { kind, name, .. } = Reference::from_object(object);
            if helm::is_record(object) {
                uninstall_record.is_none_or(|uninstall_record| {
                    read_version(object) <= read_version(uninstall_record)
                })
            } else {
                object::controller_of(object).is_none()
                    && manifest_objects.as_ref().is_none_or(|manifest_objects| {
                        manifest_objects.contains(&(kind.to_owned(), name.to_owned()))
                    })
            }
        };
        let released_at = uninstall_record.and_then(|record| object::creation_timestamp(record));
        choices.retain(|choice| Some(choice.entry.time) >= released_at);
        let mut seen = BTreeSet::new();
        for choice in &mut *choices {
            let objects = &contents[&choice.entry.id];
            choice.roots.retain(|key| {
                objects
                    .get(key)
                    .is_some_and(|object| is_in_release(object) && is_of_last_uninstall(object))
                    && seen.insert(key.clone())
            });
        }
        choices.retain(|choice| !choice.roots.is_empty());
        Ok((!members.iter().any(|object| helm::is_record(object)))
            .then(|| Leftover::ReleaseRecord(release.to_owned())))
    }
}

/// Fails if the choices include two deletions of one claim.
pub(super) fn check_claims(choices: &[Choice<'_>]) -> Result<(), RestoreError> {
    let mut deletions = BTreeMap::<&ObjectKey, BTreeMap<&str, &Entry>>::new();
    for Choice { entry, roots } in choices {
        for claim in
            entry.list_claims().filter(|claim| roots.contains(claim) || roots.contains(&entry.root))
        {
            deletions.entry(claim).or_default().insert(&entry.id, entry);
        }
    }
    match deletions.into_iter().find(|(_, entries)| entries.len() > 1) {
        Some((claim, entries)) => {
            Err(describe_ambiguity(claim, &Vec::from_iter(entries.into_values())))
        }
        None => Ok(()),
    }
}

fn describe_ambiguity(key: &ObjectKey, deletions: &[&Entry]) -> RestoreError {
    let describe = |entry: &&Entry| {
        format!(
            "  --id {:.8}    {}, deleted at {} by {}",
            entry.id,
            format_key(&entry.root),
            entry.time,
            entry.user
        )
    };
    RestoreError::AmbiguousDeletion {
        object: format_key(key),
        choices: deletions.iter().map(describe).collect(),
    }
}

pub(super) fn describe_no_match() -> RestoreError {
    RestoreError::NotFound { selector: "matching deletion".to_owned(), place: PLACE }
}
