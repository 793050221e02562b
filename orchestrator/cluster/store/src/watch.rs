//! Store watches (the counterpart of etcd's Watch).
//!
//! A watcher is a cursor into the shared history and has no queue, so a slow watcher uses no memory and blocks no one.
//! If an undelivered event is evicted, the watch fails and ends.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::Stream;

use crate::error::WatchError;
use crate::record::{Record, Revision};
use crate::replica::Replica;

/// The type of a watch event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// The key was created or updated; `previous` distinguishes the two.
    Put,
    /// The key was deleted.
    Delete,
}

/// A change to one key, shared by all watchers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchEvent {
    /// Unique to the event, unless [the transaction's events share it](Watch::is_start_ambiguous).
    pub revision: Revision,
    /// Whether this is the last event of its transaction. The events of a transaction follow each other.
    pub ends_transaction: bool,
    pub key: Arc<str>,
    pub kind: EventKind,
    /// The new record, or `None` after a deletion.
    pub record: Option<Arc<Record>>,
    /// The previous record, or `None` for a new key.
    pub previous: Option<Arc<Record>>,
}

/// A stream of events, in order and without a gap. Dropping it ends the watch.
#[derive(Debug)]
pub struct Watch {
    replica: Arc<Replica>,
    id: u64,
}

impl Watch {
    pub(crate) fn new(replica: Arc<Replica>, id: u64) -> Self {
        Self { replica, id }
    }

    /// Returns the next event. Cancellation-safe. No events follow a [`WatchError`].
    pub async fn next(&mut self) -> Result<Arc<WatchEvent>, WatchError> {
        poll_fn(|context| self.poll_event(context)).await
    }

    /// The polling form of [`Watch::next`].
    pub fn poll_event(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Arc<WatchEvent>, WatchError>> {
        self.replica.poll_watch(self.id, context)
    }

    /// Whether several matching events may have the start revision, because they were written below
    /// [`FeatureLevel::EVENT_REVISIONS`](crate::FeatureLevel). A client that resumes after one of them would miss the
    /// others.
    #[must_use]
    pub fn is_start_ambiguous(&self) -> bool {
        self.replica.is_start_ambiguous(self.id)
    }

    /// Returns the revision up to which all events have been delivered. It advances even without events, and is what a
    /// bookmark reports.
    #[must_use]
    pub fn progress(&self) -> Revision {
        self.replica.watch_progress(self.id)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.replica.unwatch(self.id);
    }
}

/// The stream ends after its first error.
impl Stream for Watch {
    type Item = Result<Arc<WatchEvent>, WatchError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_event(context).map(Some)
    }
}
