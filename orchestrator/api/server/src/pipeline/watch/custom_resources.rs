//! Watches of custom resources. Objects may need conversion before selectors apply, and the watch ends when its CRD
//! version changes.

use std::collections::VecDeque;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Either, select};
use podium_store::{Record, Watch};

use super::{Change, Changes, WatchEvent};
use crate::crd_conversion::Converter;
use crate::pipeline::Pipeline;
use crate::pipeline::read::Selection;
use crate::registry::definition_key;
use crate::status::Status;

/// Size limit for a batch of changes converted together. The batch is held until the client reads it.
const BATCH_BYTES: usize = 64 * 1024;

pub(super) struct CustomResourceWatch {
    pipeline: Pipeline,
    converter: Converter,
    definition: Watch,
    /// The in-flight conversion, stored here for cancel safety.
    converting: Option<BoxFuture<'static, Result<VecDeque<WatchEvent>, Status>>>,
    ready: VecDeque<WatchEvent>,
}

impl CustomResourceWatch {
    pub(super) fn begin(pipeline: &Pipeline, selection: &Selection) -> Result<Self, Status> {
        let store = pipeline.store();
        let resource = selection.resource();
        let definition =
            store.watch(&definition_key(resource.storage_resource()), store.local().revision());
        Ok(Self {
            pipeline: pipeline.clone(),
            definition: definition.map_err(|error| Status::from_store(&error))?,
            converter: pipeline.converter(resource)?,
            converting: None,
            ready: VecDeque::new(),
        })
    }

    /// Returns true if there are unsent events, which must be sent before any bookmark.
    pub(super) fn is_behind(&self) -> bool {
        self.converting.is_some() || !self.ready.is_empty()
    }

    /// Waits for the pending conversion and returns its next event, if any.
    pub(super) async fn next_converted(&mut self) -> Result<Option<WatchEvent>, Status> {
        if let Some(converting) = &mut self.converting {
            let converted = converting.await;
            self.converting = None;
            self.ready = converted?;
        }
        if self.ready.is_empty() {
            self.ready.shrink_to_fit();
        }
        Ok(self.ready.pop_front())
    }

    /// Waits for changes or a CRD update. Returns false if the watch must end. Otherwise, starts converting the changes
    /// that are available, if any.
    pub(super) async fn collect_changes(&mut self, changes: &mut Changes) -> Result<bool, Status> {
        // An outdated schema would prune fields added since.
        let resources = self.pipeline.resources();
        let crd = resources.custom(self.converter.into.storage_resource());
        if crd.is_some_and(|kind| !kind.has(&self.converter.into)) {
            return Ok(false);
        }
        let first = match crd {
            // When the CRD is deleted, deliver its objects' deletions first.
            None => match changes.next().now_or_never() {
                Some(change) => change?,
                None => return Ok(false),
            },
            Some(_) => {
                match select(Box::pin(self.definition.next()), Box::pin(changes.next())).await {
                    Either::Left((event, _)) => return Ok(event.is_ok()),
                    Either::Right((change, _)) => change?,
                }
            }
        };
        let mut bytes = first.bytes();
        let mut batch = vec![first];
        // An error ignored here recurs on the next call.
        while bytes < BATCH_BYTES
            && !changes.is_bookmark_due()
            && let Some(Ok(change)) = changes.next().now_or_never()
        {
            bytes += change.bytes();
            batch.push(change);
        }
        let converting =
            convert_to_events(self.converter.clone(), changes.selection.clone(), batch);
        self.converting = Some(converting.boxed());
        Ok(true)
    }
}

/// Converts a batch of changes to the watched version, and returns the events for those that match the selectors.
async fn convert_to_events(
    converter: Converter,
    selection: Selection,
    mut changes: Vec<Change>,
) -> Result<VecDeque<WatchEvent>, Status> {
    let mut records = Vec::new();
    for change in &mut changes {
        records.extend(records_to_convert(&selection, change).map(|record| Arc::clone(record)));
    }
    converter.records(&mut records).await?;
    let mut records = records.into_iter();
    let mut events = VecDeque::new();
    for mut change in changes {
        for (original, converted) in records_to_convert(&selection, &mut change).zip(&mut records) {
            *original = converted;
        }
        let Change { before, after, revision } = change;
        let keep_if_selected =
            |state: Option<Arc<Record>>| state.filter(|record| selection.matches(record));
        let change =
            Change { before: keep_if_selected(before), after: keep_if_selected(after), revision };
        events.extend(change.event(selection.resource()));
    }
    Ok(events)
}

/// Returns those of a change's old and new objects that must be converted, either to send them or to match them against
/// selectors.
fn records_to_convert<'a>(
    selection: &Selection,
    change: &'a mut Change,
) -> impl Iterator<Item = &'a mut Arc<Record>> + use<'a> {
    let needs_before = change.after.is_none() || !selection.matches_all();
    let before = if needs_before { change.before.as_mut() } else { None };
    before.into_iter().chain(&mut change.after)
}
