//! Event router of the node-scoped watch, the stream of objects from the API server to each worker node. Reads each store change once, and
//! dispatches it to the nodes that need it. Synchronous, and uses no clock.
//!
//! An event only marks a key as changed. The values are then all read from one store snapshot, so a node's state is consistent at one
//! revision.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::task::Waker;

use futures::FutureExt as _;
use podium_store::{Revision, StoreHandle, View};
use podium_types::ObjectKey;
use podium_types::node_scope::CLUSTER_WIDE;

use super::batch::{BatchPart, WatchBatch};
use super::broadcast::BroadcastLog;
use super::certificates::Certificates;
use super::scope::{NodeScope, Sources};
use super::targeting::NodeTarget;
use super::{FeedError, Keys, NodeDetail, projection, pvcs};

/// Store key prefix of all API objects.
pub(super) const ROOT: &str = "/registry/";

static COMMON: LazyLock<Vec<String>> =
    LazyLock::new(|| CLUSTER_WIDE.iter().map(|it| ObjectKey::prefix(it, None)).collect());

/// ID of a node's stream. A reconnecting node briefly has two.
pub(super) type FollowerId = u64;

#[derive(Debug)]
pub(super) struct Router {
    view: View,
    common: BroadcastLog,
    /// The next change number and the revision at the last broadcast.
    announced: (u64, Revision),
    certificates: Certificates,
    /// Nodes that are subscribed or have objects assigned, by name.
    nodes: BTreeMap<String, NodeSubscription>,
    followers: BTreeMap<FollowerId, Follower>,
    /// Subscribers of each individually watched key.
    key_watchers: BTreeMap<Arc<str>, BTreeSet<FollowerId>>,
    /// Subscribers with [`NodeDetail::Whole`].
    full_detail: BTreeSet<FollowerId>,
    /// Wakers of subscribers with updates, invoked after the router's lock is released.
    woken: Vec<Waker>,
}

#[derive(Debug, Default)]
struct NodeSubscription {
    keys: Keys,
    followers: Vec<FollowerId>,
}

#[derive(Debug)]
struct Follower {
    share: NodeScope,
    /// The next common change to send. `None` before the initial sync.
    cursor: Option<u64>,
    /// Whether the node's own scope may have changed since its last update.
    is_touched: bool,
    waker: Option<Waker>,
}

impl Router {
    /// Creates an empty router. The caller must [`Router::learn`] all of [`Router::first_keys`].
    pub(super) fn new(view: View) -> Self {
        Self {
            common: BroadcastLog::new(),
            announced: (0, view.revision()),
            certificates: Certificates::of(&view),
            view,
            nodes: BTreeMap::new(),
            followers: BTreeMap::new(),
            key_watchers: BTreeMap::new(),
            full_detail: BTreeSet::new(),
            woken: Vec::new(),
        }
    }

    pub(super) fn first_keys(&self) -> Vec<Arc<str>> {
        let prefixes = COMMON.iter().map(String::as_str).chain(NodeTarget::prefixes());
        let keys = prefixes.flat_map(|prefix| self.view.range(prefix)).map(|record| &record.key);
        keys.chain(self.certificates.keys()).cloned().collect()
    }

    pub(super) fn followers(&self) -> usize {
        self.followers.len()
    }

    pub(super) fn woken(&mut self) -> Vec<Waker> {
        std::mem::take(&mut self.woken)
    }

    /// Advances to the store's applied revision and returns it. `skipped` is for an injected bug.
    ///
    /// If the history was compacted, diffs the two views so that no node has to resync.
    pub(super) fn catch_up(&mut self, store: &dyn StoreHandle, skipped: u64) -> Revision {
        let view = store.local();
        if view.revision() > self.view.revision() {
            let before = std::mem::replace(&mut self.view, view);
            let after = Revision(before.revision().0.saturating_add(skipped));
            let keys = written(store, after, self.view.revision());
            for key in keys.unwrap_or_else(|| differences(&before, &self.view)) {
                self.certify(&key);
                self.learn(&key, &before);
            }
        }
        self.view.revision()
    }

    /// Processes a key that changed since `before`.
    pub(super) fn learn(&mut self, key: &Arc<str>, before: &View) {
        if let Some(address) = NodeTarget::of(key) {
            return self.readdress(key, address, before);
        }
        if projection::is_trimmed(key) {
            self.digest(key);
        } else if COMMON.iter().any(|it| key.starts_with(it)) || self.certificates.include(key) {
            self.common.set(key, self.view.get(key).cloned());
        }
        self.notify_key_watchers(key, NodeScope::touch);
        if let Some(claim) = pvcs::holder(key, &self.view) {
            self.notify_key_watchers(&claim, NodeScope::touch);
        }
    }

    fn digest(&mut self, key: &Arc<str>) {
        let digest = self.view.get(key).map(|record| Arc::new(projection::of(record)));
        let is_there = digest.is_some();
        if digest.as_ref().map(|it| &it.value) != self.common.get(key).map(|it| &it.value) {
            self.common.set(key, digest);
        }
        let build_update = if is_there { NodeScope::touch } else { NodeScope::withdraw };
        for id in &self.full_detail {
            touch(self.followers.get_mut(id), &mut self.woken, |share| build_update(share, key));
        }
    }

    /// Updates the distributed TLS Secrets after a change to `key`.
    fn certify(&mut self, key: &Arc<str>) {
        for secret in self.certificates.observe(key, &self.view) {
            if self.certificates.include(&secret) {
                self.common.set(&secret, self.view.get(&secret).cloned());
            } else {
                self.common.set(&secret, None);
                self.notify_key_watchers(&secret, NodeScope::lose);
            }
        }
    }

    fn notify_key_watchers(&mut self, key: &Arc<str>, build_update: fn(&mut NodeScope, &Arc<str>)) {
        for id in self.key_watchers.get(key).into_iter().flatten() {
            touch(self.followers.get_mut(id), &mut self.woken, |share| build_update(share, key));
        }
    }

    fn readdress(&mut self, key: &Arc<str>, address: NodeTarget, before: &View) {
        let nodes = |view: &View| view.get(key).map(|it| address.nodes(it)).unwrap_or_default();
        let now = nodes(&self.view);
        let mut stays = false;
        for name in &now {
            let node = self.nodes.entry(name.clone()).or_default();
            stays = !node.keys.insert(Arc::clone(key));
            for id in &node.followers {
                touch(self.followers.get_mut(id), &mut self.woken, |share| share.touch(key));
            }
        }
        // A single-node object that stays on its node has no previous node to notify.
        if stays && address == NodeTarget::NodeName {
            return;
        }
        for name in nodes(before).iter().filter(|name| !now.contains(name)) {
            let Some(node) = self.nodes.get_mut(name) else { continue };
            node.keys.remove(key);
            for id in &node.followers {
                touch(self.followers.get_mut(id), &mut self.woken, |share| share.withdraw(key));
            }
            self.tidy(name);
        }
    }

    fn tidy(&mut self, name: &str) {
        if self.nodes.get(name).is_some_and(|it| it.keys.is_empty() && it.followers.is_empty()) {
            self.nodes.remove(name);
        }
    }

    pub(super) fn join(&mut self, id: FollowerId, node: &str, detail: NodeDetail) {
        let share = NodeScope::new(node, detail);
        self.followers.insert(id, Follower { share, cursor: None, is_touched: true, waker: None });
        self.nodes.entry(node.to_owned()).or_default().followers.push(id);
        if detail == NodeDetail::Whole {
            self.full_detail.insert(id);
        }
    }

    pub(super) fn leave(&mut self, id: FollowerId) {
        let Some(Follower { share, .. }) = self.followers.remove(&id) else { return };
        self.full_detail.remove(&id);
        for key in share.named() {
            note_naming(&mut self.key_watchers, key, id, false);
        }
        if let Some(node) = self.nodes.get_mut(share.node()) {
            node.followers.retain(|other| *other != id);
        }
        self.tidy(share.node());
    }

    /// Returns true if there are common changes since the last broadcast.
    pub(super) fn has_pending_changes(&self) -> bool {
        self.common.end() > self.announced.0
    }

    /// Broadcasts the common changes by waking all subscribers.
    pub(super) fn announce(&mut self) {
        self.common.seal();
        self.announced = (self.common.end(), self.view.revision());
        let slowest = self.followers.values().filter_map(|follower| follower.cursor).min();
        self.common.trim_before(slowest.unwrap_or(u64::MAX));
        self.woken.extend(self.followers.values_mut().filter_map(|it| it.waker.take()));
    }

    /// Returns a node's next update, or registers its waker.
    pub(super) fn poll(
        &mut self,
        id: FollowerId,
        waker: &Waker,
    ) -> Result<Option<WatchBatch>, FeedError> {
        let follower = self.followers.get_mut(&id).ok_or(FeedError::Ended)?;
        let (end, revision) = self.announced;
        match follower.cursor.filter(|_| !follower.is_touched) {
            None => self.build_update(id).map(Some),
            // Stop at the last broadcast, so that all nodes share the same batches.
            Some(cursor) if cursor < end => {
                let pieces = follower.logged(&self.common, cursor, end)?;
                Ok(Some(WatchBatch { revision, is_snapshot: false, pieces }))
            }
            Some(_) => {
                follower.waker = Some(waker.clone());
                Ok(None)
            }
        }
    }

    /// Builds the update that brings a node to the router's revision.
    pub(super) fn build_update(&mut self, id: FollowerId) -> Result<WatchBatch, FeedError> {
        let follower = self.followers.get_mut(&id).ok_or(FeedError::Ended)?;
        let addressed = &self.nodes.get(follower.share.node()).ok_or(FeedError::Ended)?.keys;
        let sources = Sources { view: &self.view, addressed, certificates: &self.certificates };
        let (is_whole, end) = (follower.cursor.is_none(), self.common.end());
        let mut pieces: Vec<BatchPart> = match follower.cursor {
            None => {
                follower.share.begin(sources);
                self.common.pages().map(|page| follower.share.piece(page, 0)).collect()
            }
            Some(cursor) => {
                let mut pieces = follower.logged(&self.common, cursor, end)?;
                pieces.push(follower.share.sift(self.common.unsealed(cursor)));
                pieces
            }
        };
        (follower.cursor, follower.is_touched) = (Some(end), false);
        let (own, renamed) = follower.share.changes(sources);
        for key in &renamed {
            note_naming(&mut self.key_watchers, key, id, follower.share.named().contains(key));
        }
        pieces.push(BatchPart::Own(own));
        pieces.retain(|piece| !piece.changes().is_empty());
        Ok(WatchBatch { revision: self.view.revision(), is_snapshot: is_whole, pieces })
    }
}

impl Follower {
    /// Returns the logged changes in `from..to` and advances the cursor.
    fn logged(
        &mut self,
        common: &BroadcastLog,
        from: u64,
        to: u64,
    ) -> Result<Vec<BatchPart>, FeedError> {
        if !common.reaches(from) {
            return Err(FeedError::Behind);
        }
        self.cursor = Some(to);
        Ok(common.sealed(from, to).map(|(parcel, from)| self.share.piece(parcel, from)).collect())
    }
}

fn touch(
    follower: Option<&mut Follower>,
    woken: &mut Vec<Waker>,
    build_update: impl FnOnce(&mut NodeScope),
) {
    if let Some(follower) = follower {
        build_update(&mut follower.share);
        follower.is_touched = true;
        woken.extend(follower.waker.take());
    }
}

fn note_naming(
    key_watchers: &mut BTreeMap<Arc<str>, BTreeSet<FollowerId>>,
    key: &Arc<str>,
    id: FollowerId,
    names: bool,
) {
    if names {
        key_watchers.entry(Arc::clone(key)).or_default().insert(id);
    } else if key_watchers.get_mut(key).is_some_and(|all| all.remove(&id) && all.is_empty()) {
        key_watchers.remove(key);
    }
}

/// Returns the keys written in `(after, up_to]`, unless that history was compacted.
fn written(store: &dyn StoreHandle, after: Revision, up_to: Revision) -> Option<Keys> {
    let (mut watch, mut keys) = (store.watch(ROOT, after).ok()?, Keys::new());
    while let Some(event) = watch.next().now_or_never() {
        let event = event.ok()?;
        if event.revision > up_to {
            break;
        }
        keys.insert(Arc::clone(&event.key));
    }
    Some(keys)
}

/// The keys under which two views differ.
fn differences(before: &View, now: &View) -> Keys {
    let (mut old, mut keys) = (before.range(ROOT).peekable(), Keys::new());
    for record in now.range(ROOT) {
        while let Some(gone) = old.next_if(|old| old.key < record.key) {
            keys.insert(Arc::clone(&gone.key));
        }
        let was = old.next_if(|old| old.key == record.key);
        if was.is_none_or(|was| was.mod_revision != record.mod_revision) {
            keys.insert(Arc::clone(&record.key));
        }
    }
    keys.extend(old.map(|gone| Arc::clone(&gone.key)));
    keys
}
