//! The feeds of one voter: the reader that all share, when all are woken, and what each node is to be told next.
//!
//! No runtime and no clock: whoever runs the reader says how it sleeps.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{Either, select};
use futures::task::AtomicWaker;
use podium_store::{Revision, StoreError, StoreHandle, View, WatchError};

use super::router::{FollowerId, ROOT, Router};
use super::{NodeDetail, WatchBatch};
use crate::Pipeline;
use crate::planted_bugs::Bug;

/// A voter that has no news says so often that it is there; and makes sure so often that it is not cut off from the others.
pub const REMINDER: Duration = Duration::from_secs(3);
/// How long the other end may take to say, or to take, what is due: a reminder, and what a read of the store may take before it.
pub const PATIENCE: Duration = Duration::from_secs(15);
/// Between a session that broke and the next: another voter is there at once, and none is soon.
pub const RETRY: Duration = Duration::from_millis(500);

/// For each node that follows, all are left alone this long after they were woken together: several times what it takes to tell
/// one. 10,000 hear twice a second at most of what changes for all, and a few at once.
const PAUSE_EACH: Duration = Duration::from_micros(50);
/// Between two looks at the store, so that a flood is read in batches and others have their turn.
const GATHERING: Duration = Duration::from_millis(1);
/// So many records are read at a stretch when the first node comes: a few milliseconds.
const STRETCH: usize = 512;

/// Why a session is over. The node may ask another voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FeedError {
    /// The store was closed, or this voter does not know whether the cluster has gone on without it.
    #[error("this voter does not know what happens any more")]
    Ended,
    /// What it has not taken is not kept any more.
    #[error("the node has fallen too far behind")]
    Behind,
}

/// See the module. Clones are the same. Somebody has to [`NodeWatches::run`] them.
#[derive(Clone)]
pub struct NodeWatches(Arc<Shared>);

struct Shared {
    store: Arc<dyn StoreHandle>,
    /// None while nobody follows.
    router: Mutex<Option<Router>>,
    /// Held by who makes one.
    opening: futures::lock::Mutex<()>,
    reader: AtomicWaker,
    next_id: AtomicU64,
    /// For a planted bug.
    skipped: u64,
}

/// What one node is told. Dropping it ends the session.
pub struct NodeWatch {
    feeds: NodeWatches,
    id: FollowerId,
}

impl NodeWatches {
    /// Of the store under this pipeline.
    #[must_use]
    pub fn new(pipeline: &Pipeline) -> Self {
        Self(Arc::new(Shared {
            store: Arc::clone(pipeline.store()),
            router: Mutex::new(None),
            opening: futures::lock::Mutex::new(()),
            reader: AtomicWaker::new(),
            next_id: AtomicU64::new(0),
            skipped: u64::from(pipeline.bugs().has(Bug::FeedSkipsRevision)),
        }))
    }

    /// For the node of this name.
    ///
    /// # Errors
    /// The store cannot be read now.
    pub async fn open(&self, node: &str, detail: NodeDetail) -> Result<NodeWatch, StoreError> {
        self.0.store.read().await?;
        let id = self.0.next_id.fetch_add(1, Ordering::Relaxed);
        let _alone = self.0.opening.lock().await;
        while self.with(|router| router.join(id, node, detail)).is_none() {
            let router = first_router(self.0.store.local()).await;
            *self.lock() = Some(router);
        }
        self.catch_up();
        Ok(NodeWatch { feeds: self.clone(), id })
    }

    /// How many nodes follow.
    #[must_use]
    pub fn followers(&self) -> usize {
        self.with(|router| router.followers()).unwrap_or_default()
    }

    /// Reads the store for as long as anybody follows, and again when somebody does. Returns when the store is closed.
    pub async fn run<F: Future<Output = ()>>(self, sleep: impl Fn(Duration) -> F) {
        loop {
            self.until(|_| true).await;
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
            sleep(GATHERING).await;
            if let Ok(mut watch) = self.0.store.watch(ROOT, revision)
                && matches!(watch.next().await, Err(WatchError::Closed))
            {
                return;
            }
        }
    }

    /// Never returns. The first change after a quiet time is told at once.
    async fn announce<F: Future<Output = ()>>(&self, sleep: &impl Fn(Duration) -> F) {
        loop {
            self.until(Router::has_news).await;
            self.with(Router::announce);
            sleep(PAUSE_EACH.saturating_mul(u32::try_from(self.followers()).unwrap_or(u32::MAX)))
                .await;
        }
    }

    /// Returns when there is no router any more: nobody follows, or nobody should. A voter that is cut off from the others would keep
    /// its nodes for as long, and never tell them anything.
    async fn confirm<F: Future<Output = ()>>(&self, sleep: &impl Fn(Duration) -> F) {
        loop {
            sleep(REMINDER).await;
            let idle = self.lock().take_if(|router| router.followers() == 0);
            if idle.is_some() {
                return;
            }
            if let Err(error) = self.0.store.read().await {
                tracing::warn!(%error, "this voter is in doubt; its workers are to follow another");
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

    /// For the reader: waits until there is a router of which this holds.
    async fn until(&self, holds: impl Fn(&Router) -> bool) {
        poll_fn(|context| {
            self.0.reader.register(context.waker());
            match self.lock().as_ref().is_some_and(&holds) {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
    }

    /// Gives the revision to which the router has come.
    fn catch_up(&self) -> Revision {
        let store = &*self.0.store;
        let reached = self.with(|router| router.catch_up(store, self.0.skipped));
        reached.unwrap_or_else(|| store.local().revision())
    }

    /// Nothing if there is no router.
    fn with<T>(&self, work: impl FnOnce(&mut Router) -> T) -> Option<T> {
        let (done, woken, is_for_reader) = {
            let mut router = self.lock();
            let router = router.as_mut()?;
            let before = (router.has_news(), router.followers() > 0);
            let done = work(router);
            (done, router.woken(), before != (router.has_news(), router.followers() > 0))
        };
        woken.into_iter().for_each(std::task::Waker::wake);
        if is_for_reader {
            self.0.reader.wake();
        }
        Some(done)
    }

    fn lock(&self) -> MutexGuard<'_, Option<Router>> {
        self.0.router.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl NodeWatch {
    /// What is to be said next: at first the whole share. After `pause` without any changes, how far the store is. Safe to cancel.
    ///
    /// # Errors
    /// The session is over.
    pub async fn next(&mut self, pause: impl Future<Output = ()>) -> Result<WatchBatch, FeedError> {
        let (feeds, id) = (&self.feeds, self.id);
        let news = poll_fn(|context| {
            let polled = feeds.with(|router| router.poll(id, context.waker()));
            polled.unwrap_or(Err(FeedError::Ended)).transpose().map_or(Poll::Pending, Poll::Ready)
        });
        match select(pin!(news), pin!(pause)).await {
            Either::Left((telling, _)) => telling,
            Either::Right(_) => {
                feeds.catch_up();
                feeds.with(|router| router.tell(id)).unwrap_or(Err(FeedError::Ended))
            }
        }
    }
}

impl Drop for NodeWatch {
    fn drop(&mut self) {
        self.feeds.with(|router| router.leave(self.id));
    }
}

/// The one walk over all pods. There may be hundreds of thousands, so others have their turn meanwhile.
async fn first_router(view: View) -> Router {
    let (mut router, nothing) = (Router::new(view), View::default());
    for (count, key) in router.first_keys().iter().enumerate() {
        router.learn(key, &nothing);
        if count % STRETCH == STRETCH - 1 {
            let mut was_asked = false;
            let next_turn = poll_fn(|context| match std::mem::replace(&mut was_asked, true) {
                true => Poll::Ready(()),
                false => {
                    context.waker().wake_by_ref();
                    Poll::Pending
                }
            });
            next_turn.await;
        }
    }
    router.announce();
    router
}
