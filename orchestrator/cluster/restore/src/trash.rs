//! Reads the trash, and loads the deletions that a query selects.

mod query;

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::kinds;
use podium_types::time::parse_time;
use serde::Deserialize;
use serde_json::Value;

use crate::select::volume_key;
use crate::{Destination, Objects, Request, RestoreError, Selection};
pub use query::{PLACE, Query};

/// Keeps the path of a request below 8 KiB.
const IDS_PER_REQUEST: usize = 200;
/// Deletions this close together may be parts of one command.
const RELATED_WITHIN: SignedDuration = SignedDuration::from_mins(2);
/// Deletions within this time probably come from one command.
const ONE_COMMAND_WITHIN: SignedDuration = SignedDuration::from_secs(10);

pub struct Listing {
    pub retention_seconds: u64,
    /// Newest first.
    pub entries: Vec<Entry>,
}

/// One deletion.
#[derive(Debug, Clone)]
pub struct Entry {
    pub id: String,
    pub root: ObjectKey,
    pub keys: BTreeSet<ObjectKey>,
    pub user: String,
    pub time: Timestamp,
    /// Whether the store has needed the space of its objects, other than claims.
    pub is_partial: bool,
    /// Whether a restore has replaced its objects. Only its ID selects such an entry, so that a repeated command does
    /// not undo itself.
    pub is_replaced: bool,
    /// Whether it is a clone that a controller has made for a short time. Only its ID or its name selects it.
    pub is_temporary: bool,
}

/// Something that a restore leaves behind. The strings are entry IDs, unless noted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leftover {
    /// Not all of this deletion is restored, so it stays in the trash.
    Kept(String),
    /// The trash has only the claims of this deletion.
    Partial(String),
    /// This object has yet to reach the trash.
    Unfinished(String),
    /// A claim of a restored namespace was deleted separately.
    Claim { key: ObjectKey, id: String },
    /// An earlier deletion has another version of a restored object.
    OlderVersion { key: ObjectKey, id: String, time: Timestamp },
    /// This policy is restored with its target, although it was deleted before it.
    EarlierPolicy(ObjectKey),
    /// The same user made this many other deletions at about the same time.
    Related(usize),
    /// This Helm release was uninstalled with `--keep-history`, or not at all.
    ReleaseRecord(String),
    /// One of [`Selection::obsolete`].
    Obsolete { key: ObjectKey, is_removed: bool },
    /// This pod has no controller, and could not be created again after it was stopped.
    StoppedPod(ObjectKey),
}

impl Leftover {
    #[must_use]
    pub fn is_failure(&self) -> bool {
        matches!(
            self,
            Self::Partial(_)
                | Self::Unfinished(_)
                | Self::Claim { .. }
                | Self::Obsolete { is_removed: false, .. }
                | Self::StoppedPod(_)
        )
    }
}

impl Entry {
    pub fn list_claims(&self) -> impl Iterator<Item = &ObjectKey> {
        self.keys.iter().filter(|key| key.resource == resources::PERSISTENT_VOLUME_CLAIMS)
    }

    /// Returns `None` if a key is invalid.
    fn parse(entry: ListedEntry) -> Option<Self> {
        Some(Self {
            id: entry.id,
            root: ObjectKey::parse(&entry.key)?,
            keys: entry.objects.iter().map(|key| ObjectKey::parse(key)).collect::<Option<_>>()?,
            // An entry with an unreadable header can still be restored.
            user: entry.deleted_by.unwrap_or_default(),
            time: entry.deleted_at.as_deref().and_then(parse_time).unwrap_or(Timestamp::MAX),
            is_partial: entry.partial == Some(true),
            is_replaced: entry.replaced == Some(true),
            is_temporary: entry.temporary == Some(true),
        })
    }
}

/// The response to [`Request::ListTrash`].
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListResponse {
    retention_seconds: u64,
    entries: Vec<ListedEntry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ListedEntry {
    id: String,
    key: String,
    objects: Vec<String>,
    deleted_by: Option<String>,
    deleted_at: Option<String>,
    partial: Option<bool>,
    replaced: Option<bool>,
    temporary: Option<bool>,
}

pub async fn list(cluster: &impl Destination) -> Result<Listing, RestoreError> {
    let response = cluster.send(Request::ListTrash).await?;
    let ListResponse { retention_seconds, entries } =
        serde_json::from_value(response).map_err(|_| RestoreError::InvalidTrash)?;
    let entries: Option<_> = entries.into_iter().map(Entry::parse).collect();
    Ok(Listing { retention_seconds, entries: entries.ok_or(RestoreError::InvalidTrash)? })
}

/// Removes these entries, and erases the volumes that are not restored.
pub async fn purge(cluster: &impl Destination, ids: &[&str]) -> Result<(), RestoreError> {
    for batch in ids.chunks(choose_batch_size(cluster)) {
        cluster.send(Request::PurgeTrash(batch)).await?;
    }
    Ok(())
}

fn choose_batch_size(cluster: &impl Destination) -> usize {
    if cluster.is_current() { IDS_PER_REQUEST } else { 1 }
}

/// The response to [`Request::ReadTrash`].
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Contents {
    entries: BTreeMap<String, BTreeMap<String, Value>>,
    waits_for: Option<String>,
    missing: Option<String>,
}

/// The deletions that one undelete takes objects from.
#[derive(Default)]
pub(crate) struct Deletions {
    /// The IDs of all entries at the start. Later deletions are not part of the undelete.
    initial_ids: Option<BTreeSet<String>>,
    pub(crate) objects: BTreeMap<String, Objects>,
    /// An object whose deletion has not finished.
    pub(crate) waits_for: Option<String>,
    pub(crate) leftovers: Vec<Leftover>,
}

fn names_custom_object(selection: &Selection) -> bool {
    selection.requested.iter().any(|key| kinds::stored(&key.resource).is_none())
}

/// Whether only one of a claim's `deletions` is part of that of a named custom object. An operator deletes claims
/// whenever it replaces a member, and only the last ones fit together.
fn has_gone_with_custom_object(selection: &Selection, deletions: &[&Entry]) -> bool {
    let is_simultaneous = |entry: &&&Entry| {
        selection.saved_at.is_some_and(|time| {
            (SignedDuration::ZERO..=RELATED_WITHIN).contains(&entry.time.duration_since(time))
        })
    };
    let nearest = deletions
        .iter()
        .min_by_key(|entry| selection.saved_at.map(|time| entry.time.duration_since(time).abs()));
    names_custom_object(selection)
        && deletions.iter().filter(is_simultaneous).count() == 1
        && nearest.as_ref().is_some_and(is_simultaneous)
}

impl Deletions {
    /// Reads the objects that the query selects from the trash, with their dependencies, and records in
    /// `self.leftovers` what stays behind. It may be called repeatedly, because an entry grows while its deletion is
    /// in progress; entries that are newer than the first call are ignored.
    pub(crate) async fn load(
        &mut self,
        cluster: &impl Destination,
        query: &Query,
    ) -> Result<Selection, RestoreError> {
        let mut entries = list(cluster).await?.entries;
        let known = self
            .initial_ids
            .take()
            .unwrap_or_else(|| entries.iter().map(|entry| entry.id.clone()).collect());
        entries.retain(|entry| known.contains(&entry.id));
        *self = Self { initial_ids: Some(known), ..Self::default() };
        let mut choices = query.choose(&entries)?;
        if let Some(release) = &query.release {
            let mut candidates = Self::default();
            candidates.read(cluster, choices.iter().map(|choice| choice.entry).collect()).await?;
            self.leftovers.extend(query.keep_release(
                release,
                &mut choices,
                &candidates.objects,
            )?);
        }
        query::check_claims(&choices)?;
        self.read(cluster, choices.iter().map(|choice| choice.entry).collect()).await?;
        let earliest = choices
            .iter()
            .map(|choice| choice.entry)
            .min_by_key(|entry| entry.time)
            .ok_or_else(query::describe_no_match)?;
        let mut selection = Selection { saved_at: Some(earliest.time), ..Selection::default() };
        for choice in &choices {
            selection.add(&self.objects[&choice.entry.id], &choice.roots);
            // A partial entry has lost its objects other than PVCs, which does not matter if only PVCs were named.
            let wants_only_named_claims = choice.roots.iter().all(|key| {
                key.resource == resources::PERSISTENT_VOLUME_CLAIMS && !query.objects.is_empty()
            });
            if choice.entry.is_partial && !wants_only_named_claims {
                self.leftovers.push(Leftover::Partial(choice.entry.id.clone()));
            }
        }
        // An entry of objects that a restore has replaced is used only if it was chosen.
        let usable: Vec<&Entry> = entries
            .iter()
            .filter(|entry| !entry.is_replaced || self.objects.contains_key(&entry.id))
            .collect();

        self.add_dependencies(cluster, &usable, earliest.time, &mut selection).await?;
        Self::mark_ambiguous(cluster, query, &usable, &mut selection).await?;
        self.record_older_versions(&usable, &selection);
        // Other deletions by the same user at about the same time.
        let is_related = |entry: &&Entry| {
            entry.user == earliest.user
                && entry.time.duration_since(earliest.time).abs() <= RELATED_WITHIN
                && !entry.is_temporary
                && !selection.objects.contains_key(&entry.root)
                && !self.objects.contains_key(&entry.id)
        };
        let related: Vec<&Entry> = usable.into_iter().filter(is_related).collect();
        self.record_related_deletions(&related, &selection);
        Ok(selection)
    }

    /// Adds the objects that the selection needs, each from a deletion that is already read or else nearest to
    /// `deleted_at`.
    async fn add_dependencies(
        &mut self,
        cluster: &impl Destination,
        usable: &[&Entry],
        deleted_at: Timestamp,
        selection: &mut Selection,
    ) -> Result<(), RestoreError> {
        // A policy that was deleted later protected its target until the end. The newest version counts.
        for key in selection.list_route_policies(usable.iter().flat_map(|entry| &entry.keys)) {
            let newest = usable.iter().find(|entry| entry.keys.contains(&key));
            if let Some(entry) =
                newest.filter(|entry| deleted_at.duration_since(entry.time) <= RELATED_WITHIN)
            {
                self.read(cluster, vec![entry]).await?;
                selection.add_route_policy(&self.objects[&entry.id], &key);
                let is_earlier = deleted_at.duration_since(entry.time) > ONE_COMMAND_WITHIN;
                if is_earlier && selection.objects.contains_key(&key) {
                    self.leftovers.push(Leftover::EarlierPolicy(key));
                }
            }
        }
        let distance = |entry: &Entry| entry.time.duration_since(deleted_at).abs();
        for key in selection.list_needs(usable.iter().flat_map(|entry| &entry.keys)) {
            let rank = |entry: &&&Entry| (!self.objects.contains_key(&entry.id), distance(entry));
            let nearest =
                usable.iter().rev().filter(|entry| entry.keys.contains(&key)).min_by_key(rank);
            // A Secret that was deleted at another time may have been revoked.
            if let Some(entry) = nearest.filter(|entry| {
                key.resource == resources::PERSISTENT_VOLUME_CLAIMS
                    || distance(entry) <= RELATED_WITHIN
            }) {
                self.read(cluster, vec![entry]).await?;
                selection.add_dependency(&self.objects[&entry.id], &key);
            }
        }
        Ok(())
    }

    /// Records in `selection.ambiguous` each selected PVC that was deleted several times with different volumes, unless
    /// the query matches exactly one of those deletions. The nearest one may be that of an empty PVC, which a
    /// controller had recreated.
    async fn mark_ambiguous(
        cluster: &impl Destination,
        query: &Query,
        entries: &[&Entry],
        selection: &mut Selection,
    ) -> Result<(), RestoreError> {
        let mut by_claim = BTreeMap::<&ObjectKey, Vec<&Entry>>::new();
        for entry in entries {
            for key in entry.list_claims().filter(|key| selection.objects.contains_key(key)) {
                by_claim.entry(key).or_default().push(entry);
            }
        }
        by_claim.retain(|_, deletions| {
            deletions.len() > 1
                && deletions.iter().filter(|entry| query.matches(entry)).count() != 1
                && !has_gone_with_custom_object(selection, deletions)
        });
        let mut contents = Self::default();
        contents.read(cluster, by_claim.values().flatten().copied().collect()).await?;
        for (key, deletions) in by_claim {
            let selected = volume_key(key, &selection.objects[key]);
            let mut volumes = deletions
                .iter()
                .filter_map(|entry| volume_key(key, contents.objects[&entry.id].get(key)?));
            if volumes.any(|volume| Some(volume) != selected) {
                let choices = deletions
                    .iter()
                    .map(|entry| format!("--id {:.8} (deleted at {})", entry.id, entry.time));
                selection.ambiguous.insert(key.clone(), choices.collect());
            }
        }
        Ok(())
    }

    /// Records the previous deletion of each selected object that was named or holds values. A chart may have generated a
    /// new password in between. `entries` is ordered newest first.
    fn record_older_versions(&mut self, entries: &[&Entry], selection: &Selection) {
        for key in selection.objects.keys() {
            let has_values = [resources::SECRETS, resources::CONFIG_MAPS].contains(&key.resource)
                || (key.resource == resources::PERSISTENT_VOLUME_CLAIMS
                    && names_custom_object(selection));
            if !has_values && !selection.requested.contains(key) {
                continue;
            }
            let deletions = entries.iter().filter(|entry| entry.keys.contains(key));
            let mut older =
                deletions.skip_while(|entry| !self.objects.contains_key(&entry.id)).skip(1);
            if let Some(Entry { id, time, .. }) = older.next() {
                self.leftovers.push(Leftover::OlderVersion {
                    key: key.clone(),
                    id: id.clone(),
                    time: *time,
                });
            }
        }
    }

    /// Records for the final report the `related` deletions: those that the same user made at about the same time, and
    /// that stay in the trash. Their PVCs in a namespace that the user asked to restore are listed one by one, because
    /// that namespace comes back without their data.
    fn record_related_deletions(&mut self, related: &[&Entry], selection: &Selection) {
        for entry in related {
            // A deletion without a PersistentVolume holds no data.
            if !entry.keys.iter().any(|key| key.resource == resources::PERSISTENT_VOLUMES) {
                continue;
            }
            for claim in entry.list_claims() {
                let namespace = ObjectKey::of_namespace(&claim.namespace);
                let is_claim_restored = selection.objects.contains_key(claim);
                if selection.requested.contains(&namespace) && !is_claim_restored {
                    self.leftovers
                        .push(Leftover::Claim { key: claim.clone(), id: entry.id.clone() });
                }
            }
        }
        if !related.is_empty() {
            self.leftovers.push(Leftover::Related(related.len()));
        }
    }

    /// Fetches the objects of those entries that have not been read yet.
    async fn read(
        &mut self,
        cluster: &impl Destination,
        entries: Vec<&Entry>,
    ) -> Result<(), RestoreError> {
        let ids: BTreeSet<&str> = entries
            .iter()
            .map(|entry| entry.id.as_str())
            .filter(|id| !self.objects.contains_key(*id))
            .collect();
        let ids = Vec::from_iter(ids);
        let requests: Vec<Request<'_>> =
            ids.chunks(choose_batch_size(cluster)).map(Request::ReadTrash).collect();
        for response in cluster.send_all(&requests).await {
            let contents: Contents =
                serde_json::from_value(response?).map_err(|_| RestoreError::InvalidTrash)?;
            self.waits_for = contents.waits_for.or(self.waits_for.take());
            self.leftovers.extend(contents.missing.map(Leftover::Unfinished));
            for (id, objects) in contents.entries {
                let objects: Option<Objects> = objects
                    .into_iter()
                    .map(|(key, object)| Some((ObjectKey::parse(&key)?, object)))
                    .collect();
                self.objects.insert(id, objects.ok_or(RestoreError::InvalidTrash)?);
            }
        }
        if ids.iter().all(|id| self.objects.contains_key(*id)) {
            Ok(())
        } else {
            Err(RestoreError::InvalidTrash)
        }
    }
}
