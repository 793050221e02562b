//! Event router of the node-scoped watch, the stream of objects from the API server to each worker node. Reads each
//! store change once, and dispatches it to the nodes that need it. Synchronous, and uses no clock.
//!
//! An event only marks a key as changed. The values are then all read from one store snapshot, so a node's state is
//! consistent at one revision.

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

static COMMON: LazyLock<Vec<String>> = LazyLock::new(|| {
    CLUSTER_WIDE.iter().map(|resource| ObjectKey::prefix(resource, None)).collect()
});

/// ID of a node's stream. A reconnecting node briefly has two.
pub(super) type FollowerId = u64;

#[derive(Debug)]
pub(super) struct Router {
    view: View,
    common: BroadcastLog,
    /// The next change's sequence number, as of the last broadcast.
    announced_end: u64,
    /// The store revision of the last broadcast.
    announced_revision: Revision,
    certificates: Certificates,
    /// The state of each node that is subscribed or has objects assigned to it, by node name.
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
    scope: NodeScope,
    /// The sequence number of the next change to send from the log shared by all nodes. `None` before the initial sync.
    cursor: Option<u64>,
    /// Whether the objects specific to this node may have changed since its last update.
    is_touched: bool,
    waker: Option<Waker>,
}

impl Router {
    /// Creates an empty router. The caller must [`Router::learn`] all of [`Router::first_keys`].
    pub(super) fn new(view: View) -> Self {
        Self {
            common: BroadcastLog::new(),
            announced_end: 0,
            announced_revision: view.revision(),
            certificates: Certificates::build(&view),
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

    /// Advances to the store's applied revision and returns it. `skipped` is nonzero only in tests that inject a bug.
    ///
    /// If the history was compacted, diffs the two views so that no node has to resync.
    pub(super) fn catch_up(&mut self, store: &dyn StoreHandle, skipped: u64) -> Revision {
        let view = store.local();
        if view.revision() > self.view.revision() {
            let before = std::mem::replace(&mut self.view, view);
            let after = Revision(before.revision().0.saturating_add(skipped));
            let keys = list_written(store, after, self.view.revision());
            for key in keys.unwrap_or_else(|| list_differences(&before, &self.view)) {
                self.update_certificates(&key);
                self.learn(&key, &before);
            }
        }
        self.view.revision()
    }

    /// Routes a key that changed since `before`: to the nodes that the object is assigned to, or else to the broadcast
    /// for all nodes, if it belongs there, and to the streams that watch the key.
    pub(super) fn learn(&mut self, key: &Arc<str>, before: &View) {
        if let Some(target) = NodeTarget::for_key(key) {
            return self.update_assignment(key, target, before);
        }
        if projection::is_trimmed(key) {
            self.update_trimmed(key);
        } else if COMMON.iter().any(|prefix| key.starts_with(prefix))
            || self.certificates.include(key)
        {
            self.common.set(key, self.view.get(key).cloned());
        }
        self.notify_key_watchers(key, NodeScope::touch);
        // A PersistentVolume's change also concerns the streams that watch its PVC.
        if let Some(claim) = pvcs::holder(key, &self.view) {
            self.notify_key_watchers(&claim, NodeScope::touch);
        }
    }

    /// Broadcasts the trimmed form of a changed Node or Machine if that differs, and marks the key for the nodes that
    /// receive it in full.
    fn update_trimmed(&mut self, key: &Arc<str>) {
        let trimmed = self.view.get(key).map(|record| Arc::new(projection::trim(record)));
        let exists = trimmed.is_some();
        if trimmed.as_ref().map(|record| &record.value)
            != self.common.get(key).map(|record| &record.value)
        {
            self.common.set(key, trimmed);
        }
        let mark = if exists { NodeScope::touch } else { NodeScope::withdraw };
        for id in &self.full_detail {
            touch(self.followers.get_mut(id), &mut self.woken, |scope| mark(scope, key));
        }
    }

    /// Updates the set of TLS Secrets that are sent to every node, after a change to `key`.
    fn update_certificates(&mut self, key: &Arc<str>) {
        for secret in self.certificates.observe(key, &self.view) {
            if self.certificates.include(&secret) {
                self.common.set(&secret, self.view.get(&secret).cloned());
            } else {
                self.common.set(&secret, None);
                self.notify_key_watchers(&secret, NodeScope::lose);
            }
        }
    }

    fn notify_key_watchers(&mut self, key: &Arc<str>, mark: fn(&mut NodeScope, &Arc<str>)) {
        for id in self.key_watchers.get(key).into_iter().flatten() {
            touch(self.followers.get_mut(id), &mut self.woken, |scope| mark(scope, key));
        }
    }

    /// Marks a changed object for the nodes that it is assigned to, and withdraws it from those that had it in
    /// `before`.
    fn update_assignment(&mut self, key: &Arc<str>, target: NodeTarget, before: &View) {
        let assigned_nodes =
            |view: &View| view.get(key).map(|record| target.nodes(record)).unwrap_or_default();
        let current_nodes = assigned_nodes(&self.view);
        let mut was_assigned = false;
        for name in &current_nodes {
            let node = self.nodes.entry(name.clone()).or_default();
            was_assigned = !node.keys.insert(Arc::clone(key));
            for id in &node.followers {
                touch(self.followers.get_mut(id), &mut self.woken, |scope| scope.touch(key));
            }
        }
        // A single-node object that stays on its node has no previous node to notify.
        if was_assigned && target == NodeTarget::NodeName {
            return;
        }
        for name in assigned_nodes(before).iter().filter(|name| !current_nodes.contains(name)) {
            let Some(node) = self.nodes.get_mut(name) else { continue };
            node.keys.remove(key);
            for id in &node.followers {
                touch(self.followers.get_mut(id), &mut self.woken, |scope| scope.withdraw(key));
            }
            self.remove_if_unused(name);
        }
    }

    fn remove_if_unused(&mut self, name: &str) {
        if self
            .nodes
            .get(name)
            .is_some_and(|node| node.keys.is_empty() && node.followers.is_empty())
        {
            self.nodes.remove(name);
        }
    }

    pub(super) fn join(&mut self, id: FollowerId, node: &str, detail: NodeDetail) {
        let scope = NodeScope::new(node, detail);
        self.followers.insert(id, Follower { scope, cursor: None, is_touched: true, waker: None });
        self.nodes.entry(node.to_owned()).or_default().followers.push(id);
        if detail == NodeDetail::Whole {
            self.full_detail.insert(id);
        }
    }

    pub(super) fn leave(&mut self, id: FollowerId) {
        let Some(Follower { scope, .. }) = self.followers.remove(&id) else { return };
        self.full_detail.remove(&id);
        for key in scope.named() {
            set_key_watcher(&mut self.key_watchers, key, id, false);
        }
        if let Some(node) = self.nodes.get_mut(scope.node()) {
            node.followers.retain(|other| *other != id);
        }
        self.remove_if_unused(scope.node());
    }

    /// Returns true if objects that all nodes receive have changed since the last broadcast.
    pub(super) fn has_pending_changes(&self) -> bool {
        self.common.end() > self.announced_end
    }

    /// Wakes all subscribers, so that they receive the changes that are common to all nodes.
    pub(super) fn announce(&mut self) {
        self.common.seal();
        self.announced_end = self.common.end();
        self.announced_revision = self.view.revision();
        let slowest = self.followers.values().filter_map(|follower| follower.cursor).min();
        self.common.trim_before(slowest.unwrap_or(u64::MAX));
        self.woken.extend(self.followers.values_mut().filter_map(|follower| follower.waker.take()));
    }

    /// Returns the next update of a node's stream (a follower), or registers its waker. A stream that is new or has
    /// node-specific changes gets an update of its own; any other reads the log shared by all nodes from its cursor.
    pub(super) fn poll(
        &mut self,
        id: FollowerId,
        waker: &Waker,
    ) -> Result<Option<WatchBatch>, FeedError> {
        let follower = self.followers.get_mut(&id).ok_or(FeedError::Ended)?;
        let end = self.announced_end;
        let revision = self.announced_revision;
        if follower.is_touched {
            return self.build_update(id).map(Some);
        }
        match follower.cursor {
            None => self.build_update(id).map(Some),
            // Stop at the last broadcast, so that all nodes share the same batches.
            Some(cursor) if cursor < end => {
                let pieces = follower.read_log(&self.common, cursor, end)?;
                Ok(Some(WatchBatch { revision, is_snapshot: false, pieces }))
            }
            Some(_) => {
                follower.waker = Some(waker.clone());
                Ok(None)
            }
        }
    }

    /// Builds the update that brings a node's stream (a follower) to the router's revision: the state shared by all
    /// nodes, as a snapshot for a new stream and otherwise as the log since its cursor, followed by the node-specific
    /// changes.
    pub(super) fn build_update(&mut self, id: FollowerId) -> Result<WatchBatch, FeedError> {
        let follower = self.followers.get_mut(&id).ok_or(FeedError::Ended)?;
        let assigned = &self.nodes.get(follower.scope.node()).ok_or(FeedError::Ended)?.keys;
        let sources = Sources { view: &self.view, assigned, certificates: &self.certificates };
        let is_snapshot = follower.cursor.is_none();
        let end = self.common.end();
        let mut pieces: Vec<BatchPart> = match follower.cursor {
            None => {
                follower.scope.begin(sources);
                self.common.pages().map(|page| follower.scope.select_part(page, 0)).collect()
            }
            Some(cursor) => {
                let mut pieces = follower.read_log(&self.common, cursor, end)?;
                pieces.push(follower.scope.omit_trimmed(self.common.unsealed(cursor)));
                pieces
            }
        };
        follower.cursor = Some(end);
        follower.is_touched = false;
        let (own_changes, toggled_keys) = follower.scope.changes(sources);
        // Subscribe to the keys that the node started to watch, and unsubscribe from those that it stopped watching.
        for key in &toggled_keys {
            set_key_watcher(&mut self.key_watchers, key, id, follower.scope.named().contains(key));
        }
        pieces.push(BatchPart::Own(own_changes));
        pieces.retain(|piece| !piece.changes().is_empty());
        Ok(WatchBatch { revision: self.view.revision(), is_snapshot, pieces })
    }
}

impl Follower {
    /// Returns the logged changes in `from..to` and advances the cursor.
    fn read_log(
        &mut self,
        common: &BroadcastLog,
        from: u64,
        to: u64,
    ) -> Result<Vec<BatchPart>, FeedError> {
        if !common.reaches(from) {
            return Err(FeedError::Behind);
        }
        self.cursor = Some(to);
        Ok(common
            .sealed(from, to)
            .map(|(batch, from)| self.scope.select_part(batch, from))
            .collect())
    }
}

fn touch(
    follower: Option<&mut Follower>,
    woken: &mut Vec<Waker>,
    mark: impl FnOnce(&mut NodeScope),
) {
    if let Some(follower) = follower {
        mark(&mut follower.scope);
        follower.is_touched = true;
        woken.extend(follower.waker.take());
    }
}

/// Subscribes a stream to a key, or unsubscribes it. Drops a key that has no subscriber left.
fn set_key_watcher(
    key_watchers: &mut BTreeMap<Arc<str>, BTreeSet<FollowerId>>,
    key: &Arc<str>,
    id: FollowerId,
    is_watched: bool,
) {
    if is_watched {
        key_watchers.entry(Arc::clone(key)).or_default().insert(id);
    } else if key_watchers
        .get_mut(key)
        .is_some_and(|watchers| watchers.remove(&id) && watchers.is_empty())
    {
        key_watchers.remove(key);
    }
}

/// Returns the keys written in `(after, up_to]`, unless that history was compacted.
fn list_written(store: &dyn StoreHandle, after: Revision, up_to: Revision) -> Option<Keys> {
    let mut watch = store.watch(ROOT, after).ok()?;
    let mut keys = Keys::new();
    while let Some(event) = watch.next().now_or_never() {
        let event = event.ok()?;
        if event.revision > up_to {
            break;
        }
        keys.insert(Arc::clone(&event.key));
    }
    Some(keys)
}

/// Returns the keys whose records differ between two store views.
fn list_differences(before: &View, after: &View) -> Keys {
    let mut old = before.range(ROOT).peekable();
    let mut keys = Keys::new();
    for record in after.range(ROOT) {
        while let Some(deleted) = old.next_if(|old| old.key < record.key) {
            keys.insert(Arc::clone(&deleted.key));
        }
        let previous = old.next_if(|old| old.key == record.key);
        if previous.is_none_or(|previous| previous.mod_revision != record.mod_revision) {
            keys.insert(Arc::clone(&record.key));
        }
    }
    keys.extend(old.map(|deleted| Arc::clone(&deleted.key)));
    keys
}
