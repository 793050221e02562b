//! The streams in which the API server sends object changes to worker nodes (the node-scoped watch). Contains the store
//! reader that all streams share, the rate limit on waking them, and the building of each node's updates.
//!
//! Independent of any runtime or clock: the caller supplies the sleep function.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{Either, select};
use futures::task::AtomicWaker;
use podium_std_ext::MutexExt as _;
use podium_store::{Revision, StoreError, StoreHandle, View, WatchError};

use super::router::{FollowerId, ROOT, Router};
use super::{NodeDetail, WatchBatch};
use crate::Pipeline;
use crate::planted_bugs::{self, Bug};

/// Interval for heartbeats on an idle stream, and for checking that this control-plane machine is still connected to
/// the Raft quorum.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// Send and receive timeout: one heartbeat interval plus the store read that may precede it.
pub const STREAM_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before a worker reconnects. Another control-plane machine is either available immediately or not for a while.
pub const RETRY: Duration = Duration::from_millis(500);

/// Pause after a broadcast, per subscribed node; several times the cost of one update. With 10,000 nodes, broadcasts
/// happen at most twice a second; with few nodes, there is almost no delay.
const PAUSE_EACH: Duration = Duration::from_micros(50);
/// Delay between store polls, which batches bursts and lets other tasks run.
const BATCH_DELAY: Duration = Duration::from_millis(1);
/// Number of records indexed between yields to the executor when the first node subscribes. A batch takes a few
/// milliseconds.
const SCAN_BATCH: usize = 512;

/// The reason why a node's watch stream closed. The node may try another control-plane machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FeedError {
    /// The store was closed, or this voter cannot confirm that its state is current.
    #[error("this voter cannot confirm that its state is current")]
    Ended,
    /// The changes that the node still needs were discarded.
    #[error("the node has fallen too far behind its watch stream and must resync")]
    Behind,
}

/// All watch streams from this API server to worker nodes, shared between clones. [`NodeWatches::run`] must be running.
#[derive(Clone)]
pub struct NodeWatches(Arc<Shared>);

struct Shared {
    store: Arc<dyn StoreHandle>,
    /// Routes store changes to the subscribed nodes. `None` while there are no subscribers.
    router: Mutex<Option<Router>>,
    /// Held while building the router.
    opening: futures::lock::Mutex<()>,
    reader: AtomicWaker,
    next_id: AtomicU64,
    /// Number of revisions to skip. Nonzero only in tests that inject a bug.
    skipped: u64,
}

/// One node's watch stream, closed on drop.
pub struct NodeWatch {
    feeds: NodeWatches,
    id: FollowerId,
}

impl NodeWatches {
    /// Creates the streams for a pipeline's store.
    #[must_use]
    pub fn new(pipeline: &Pipeline) -> Self {
        Self(Arc::new(Shared {
            store: Arc::clone(pipeline.store()),
            router: Mutex::new(None),
            opening: futures::lock::Mutex::new(()),
            reader: AtomicWaker::new(),
            next_id: AtomicU64::new(0),
            skipped: u64::from(planted_bugs::active(Bug::FeedSkipsRevision)),
        }))
    }

    /// Opens a stream for the named node.
    ///
    /// # Errors
    /// Fails if the store cannot serve a read.
    pub async fn open(&self, node: &str, detail: NodeDetail) -> Result<NodeWatch, StoreError> {
        self.0.store.read().await?;
        let id = self.0.next_id.fetch_add(1, Ordering::Relaxed);
        let _opening = self.0.opening.lock().await;
        while self.with(|router| router.join(id, node, detail)).is_none() {
            let router = build_router(self.0.store.local()).await;
            *self.lock() = Some(router);
        }
        self.catch_up();
        Ok(NodeWatch { feeds: self.clone(), id })
    }

    /// Returns the number of subscribed nodes.
    #[must_use]
    pub fn followers(&self) -> usize {
        self.with(|router| router.followers()).unwrap_or_default()
    }

    /// Reads the store whenever there are subscribers. Returns when the store is closed.
    pub async fn run<F: Future<Output = ()>>(self, sleep: impl Fn(Duration) -> F) {
        loop {
            self.wait_until(|_| true).await;
            futures::select_biased! {
                () = self.read(&sleep).fuse() => return self.end(),
                () = self.announce(&sleep).fuse() => {}
                () = self.confirm(&sleep).fuse() => {}
            }
        }
    }

    /// Returns when the store is closed.
    async fn read<F: Future<Output = ()>>(&self, sleep: &impl Fn(Duration) -> F) {
        loop {
            let revision = self.catch_up();
            sleep(BATCH_DELAY).await;
            if let Ok(mut watch) = self.0.store.watch(ROOT, revision)
                && matches!(watch.next().await, Err(WatchError::Closed))
            {
                return;
            }
        }
    }

    /// Broadcasts the changes that all nodes receive, without delay if the stream was idle. Never returns.
    async fn announce<F: Future<Output = ()>>(&self, sleep: &impl Fn(Duration) -> F) {
        loop {
            self.wait_until(Router::has_pending_changes).await;
            self.with(Router::announce);
            sleep(PAUSE_EACH.saturating_mul(u32::try_from(self.followers()).unwrap_or(u32::MAX)))
                .await;
        }
    }

    /// Periodically confirms that the state is current, so that a partitioned voter does not keep its nodes on stale
    /// data. Returns once the router is dropped.
    async fn confirm<F: Future<Output = ()>>(&self, sleep: &impl Fn(Duration) -> F) {
        loop {
            sleep(HEARTBEAT_INTERVAL).await;
            let idle = self.lock().take_if(|router| router.followers() == 0);
            if idle.is_some() {
                return;
            }
            if let Err(error) = self.0.store.read().await {
                tracing::warn!(%error, "this voter cannot confirm that its state is current; disconnecting its workers");
                return self.end();
            }
        }
    }

    fn end(&self) {
        let router = self.lock().take();
        if let Some(mut router) = router {
            router.announce();
            router.woken().into_iter().for_each(std::task::Waker::wake);
        }
    }

    /// Waits in the reader task until a router exists and satisfies the predicate.
    async fn wait_until(&self, predicate: impl Fn(&Router) -> bool) {
        poll_fn(|context| {
            self.0.reader.register(context.waker());
            match self.lock().as_ref().is_some_and(&predicate) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
    }

    /// Advances the router to the store's current revision, and returns that revision.
    fn catch_up(&self) -> Revision {
        let store = &*self.0.store;
        let reached = self.with(|router| router.catch_up(store, self.0.skipped));
        reached.unwrap_or_else(|| store.local().revision())
    }

    /// Runs `work` on the router, if there is one. After unlocking, wakes the subscribers that have updates, and the
    /// reader task if its conditions changed.
    fn with<T>(&self, work: impl FnOnce(&mut Router) -> T) -> Option<T> {
        let (result, woken, must_wake_reader) = {
            let mut router = self.lock();
            let router = router.as_mut()?;
            let had_pending_changes = router.has_pending_changes();
            let had_followers = router.followers() > 0;
            let result = work(router);
            let woken = router.woken();
            let must_wake_reader = had_pending_changes != router.has_pending_changes()
                || had_followers != (router.followers() > 0);
            (result, woken, must_wake_reader)
        };
        woken.into_iter().for_each(std::task::Waker::wake);
        if must_wake_reader {
            self.0.reader.wake();
        }
        Some(result)
    }

    fn lock(&self) -> MutexGuard<'_, Option<Router>> {
        self.0.router.lock_unpoisoned()
    }
}

impl NodeWatch {
    /// Returns the next update, starting with a full snapshot. If nothing changes during `pause`, returns only the
    /// current revision. Cancel-safe.
    ///
    /// # Errors
    /// Fails once the stream is closed.
    pub async fn next(&mut self, pause: impl Future<Output = ()>) -> Result<WatchBatch, FeedError> {
        let feeds = &self.feeds;
        let id = self.id;
        let update = poll_fn(|context| {
            let polled = feeds.with(|router| router.poll(id, context.waker()));
            polled.unwrap_or(Err(FeedError::Ended)).transpose().map_or(Poll::Pending, Poll::Ready)
        });
        match select(pin!(update), pin!(pause)).await {
            Either::Left((result, _)) => result,
            Either::Right(_) => {
                feeds.catch_up();
                feeds.with(|router| router.build_update(id)).unwrap_or(Err(FeedError::Ended))
            }
        }
    }
}

impl Drop for NodeWatch {
    fn drop(&mut self) {
        self.feeds.with(|router| router.leave(self.id));
    }
}

/// Builds the router with one scan of all pods. Yields periodically, since there may be hundreds of thousands.
async fn build_router(view: View) -> Router {
    let mut router = Router::new(view);
    let nothing = View::default();
    for (count, key) in router.first_keys().iter().enumerate() {
        router.learn(key, &nothing);
        if count % SCAN_BATCH == SCAN_BATCH - 1 {
            yield_once().await;
        }
    }
    router.announce();
    router
}

/// Lets other tasks run, on any executor.
async fn yield_once() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
