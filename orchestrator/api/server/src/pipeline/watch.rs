//! The watch verb: initial state followed by changes, without gaps.

mod custom_resources;

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use podium_store::{EventKind, Record, Revision, StoreError, Watch, WatchError};
use podium_types::Resource;
use podium_types::resource::Verb;
use serde_json::json;

use super::read::{Selection, check_verb};
use super::{Pipeline, ServedObject, Target, WatchOptions};
use crate::authentication::User;
use crate::status::Status;

use custom_resources::CustomResourceWatch;

/// Annotation of the bookmark that ends the initial events.
const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

/// The type of a watch event. An object that starts or stops matching the selectors counts as added or deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchKind {
    /// The object was created or started matching.
    Added,
    Modified,
    /// The object was deleted or stopped matching.
    Deleted,
    /// All events up to the object's resourceVersion have been sent.
    Bookmark,
}

impl WatchKind {
    /// Returns the wire name.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Added => "ADDED",
            Self::Modified => "MODIFIED",
            Self::Deleted => "DELETED",
            Self::Bookmark => "BOOKMARK",
        }
    }
}

#[derive(Debug, Clone)]
pub struct WatchEvent {
    pub kind: WatchKind,
    /// The object, with the event's resourceVersion.
    pub object: ServedObject,
}

/// The events of one watch, in order. Dropping it ends the watch.
pub struct Watcher {
    changes: Changes,
    /// Conversion state, for custom resources only.
    custom_watch: Option<Box<CustomResourceWatch>>,
    is_over: bool,
}

/// The source of a watch's events: first the initial objects, then the store changes that may match the selectors.
struct Changes {
    selection: Selection,
    initial: VecDeque<Arc<Record>>,
    /// The revision of the initial events, while their end bookmark is pending.
    pending_bookmark: Option<Revision>,
    start: Revision,
    /// The store watch, or the error if its start revision was compacted.
    watch: Result<Watch, Status>,
}

/// An object's state before and after a revision. Each is `None` if the object does not match the watch's selectors in
/// that state.
struct Change {
    before: Option<Arc<Record>>,
    after: Option<Arc<Record>>,
    revision: Revision,
}

impl Pipeline {
    /// Starts a watch. If the start revision was compacted, the error is reported as the first event, where clients
    /// expect it.
    ///
    /// # Errors
    /// 400 or 422 for invalid options, authorization errors and store errors.
    pub async fn watch(
        &self,
        user: &User,
        target: &Target<'_>,
        options: &WatchOptions,
    ) -> Result<Watcher, Status> {
        self.authorize_fields(user, "watch", target, &options.field_selector).await?;
        check_verb(target, Verb::Watch)?;
        options.check()?;
        let selection =
            Selection::parse(&target.resource, &options.label_selector, &options.field_selector)?;
        let prefix = selection.prefix(target.namespace);
        let mut initial = VecDeque::new();
        let mut pending_bookmark = None;
        let mut start = Revision(options.resource_version.unwrap_or_default());
        let is_watch_list = options.send_initial_events == Some(true);
        let resumes = !is_watch_list && start != Revision(0);
        if !resumes {
            let view = self.view_for(&prefix, options.resource_version, None).await?;
            if options.send_initial_events != Some(false) {
                initial = view
                    .range(&prefix)
                    .filter(|record| selection.may_match(record))
                    .cloned()
                    .collect();
            }
            start = view.revision();
            pending_bookmark = (is_watch_list && options.allow_bookmarks).then_some(start);
        }
        let watch = match self.store.watch(&prefix, start) {
            // Make the client list again rather than lose events that share its start revision.
            Ok(watch) if resumes && self.may_skip_events(&watch, start).await? => {
                Err(Status::too_old(start.0, start.next().0))
            }
            Ok(watch) => Ok(watch),
            Err(StoreError::TooOld { oldest }) => Err(Status::too_old(start.0, oldest.0)),
            Err(error) => return Err(Status::from_store(&error)),
        };
        let custom_watch = if target.resource.definition.custom.is_some() {
            Some(Box::new(CustomResourceWatch::begin(self, &selection)?))
        } else {
            None
        };
        let changes = Changes { selection, initial, pending_bookmark, start, watch };
        Ok(Watcher { changes, custom_watch, is_over: false })
    }

    /// Whether the client may have seen only some of the events at `start`, in a store whose transactions share a
    /// revision.
    async fn may_skip_events(&self, watch: &Watch, start: Revision) -> Result<bool, Status> {
        if !watch.is_start_ambiguous() {
            return Ok(false);
        }
        let current = self.view().await?.revision();
        // The store may have caught up during the read, so ask the watch again.
        if current < start || !watch.is_start_ambiguous() {
            return Ok(false);
        }
        if current == start {
            // The client's next list must not return this revision again.
            self.barrier().await?;
        }
        Ok(true)
    }
}

impl Watcher {
    /// Returns the next event. Cancel-safe.
    ///
    /// # Errors
    /// 410 if the watcher fell behind the history or [is over](Self::is_over), 503 if the store stops. Errors are
    /// final.
    pub async fn next(&mut self) -> Result<WatchEvent, Status> {
        while !self.is_over {
            if let Some(custom_watch) = &mut self.custom_watch
                && let Some(event) = custom_watch.next_converted().await?
            {
                return Ok(event);
            }
            if self.changes.initial.is_empty()
                && let Some(revision) = self.changes.pending_bookmark.take()
            {
                let initial_events_end = true;
                return Ok(self.bookmark_at(revision, initial_events_end));
            }
            if let Some(custom_watch) = &mut self.custom_watch {
                // Custom resources are converted in batches, whose events the next iteration returns.
                self.is_over = !custom_watch.collect_changes(&mut self.changes).await?;
            } else if let Some(event) =
                self.changes.next().await?.event(self.changes.selection.resource())
            {
                return Ok(event);
            }
        }
        Err(Status::expired("the CustomResourceDefinition has changed"))
    }

    /// Returns true if a CRD change ended the watch. No events were lost, and a new watch can resume here.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.is_over
    }

    /// Returns a bookmark for resuming, or `None` while initial events are pending.
    #[must_use]
    pub fn bookmark(&self) -> Option<WatchEvent> {
        let Changes { initial, pending_bookmark, start, watch, .. } = &self.changes;
        let is_behind =
            self.custom_watch.as_ref().is_some_and(|custom_watch| custom_watch.is_behind());
        if is_behind || !initial.is_empty() || pending_bookmark.is_some() {
            return None;
        }
        Some(self.bookmark_at(watch.as_ref().ok()?.progress().max(*start), false))
    }

    fn bookmark_at(&self, revision: Revision, initial_events_end: bool) -> WatchEvent {
        let mut metadata =
            json!({"resourceVersion": revision.0.to_string(), "creationTimestamp": null});
        if initial_events_end {
            metadata["annotations"] = json!({INITIAL_EVENTS_END: "true"});
        }
        let resource = self.changes.selection.resource();
        let object = json!({
            "kind": resource.kind.name, "apiVersion": resource.kind.api_version(), "metadata": metadata,
        });
        WatchEvent {
            kind: WatchKind::Bookmark,
            object: ServedObject::from_value(Arc::clone(resource), object),
        }
    }
}

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a watch of {:?}", self.changes.selection)
    }
}

impl Changes {
    /// Returns true if the initial-events bookmark is due.
    fn is_bookmark_due(&self) -> bool {
        self.initial.is_empty() && self.pending_bookmark.is_some()
    }

    /// Returns the next change. Cancel-safe.
    async fn next(&mut self) -> Result<Change, Status> {
        if let Some(record) = self.initial.pop_front() {
            return Ok(Change { before: None, revision: record.mod_revision, after: Some(record) });
        }
        // Free the buffer: watches are long-lived, and a client may have thousands.
        self.initial.shrink_to_fit();
        let watch = self.watch.as_mut().map_err(|error| error.clone())?;
        loop {
            let event = match watch.next().await {
                Ok(event) => event,
                Err(WatchError::TooOld) => {
                    return Err(Status::too_old(self.start.0, watch.progress().0));
                }
                Err(WatchError::Closed) => {
                    return Err(Status::service_unavailable("the store is shutting down"));
                }
            };
            let keep_if_selected = |record: &Option<Arc<Record>>| {
                record.clone().filter(|record| self.selection.may_match(record))
            };
            let before = keep_if_selected(&event.previous);
            let after = keep_if_selected(&event.record);
            debug_assert!(
                event.kind == EventKind::Put || after.is_none(),
                "a deletion leaves nothing"
            );
            if before.is_some() || after.is_some() {
                return Ok(Change { before, after, revision: event.revision });
            }
        }
    }
}

impl Change {
    fn bytes(&self) -> usize {
        self.before.iter().chain(&self.after).map(|record| record.value.len()).sum()
    }

    fn event(self, resource: &Arc<Resource>) -> Option<WatchEvent> {
        let (kind, record) = match (self.before, self.after) {
            (None, None) => return None,
            (None, Some(after)) => (WatchKind::Added, after),
            (Some(_), Some(after)) => (WatchKind::Modified, after),
            (Some(before), None) => (WatchKind::Deleted, before),
        };
        Some(WatchEvent {
            kind,
            object: ServedObject::at(Arc::clone(resource), record, self.revision),
        })
    }
}
