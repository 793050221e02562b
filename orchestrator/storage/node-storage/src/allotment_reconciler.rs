//! Allotment reconciler (the node side of volume provisioning): creates, expands and erases this node's volumes concurrently, and reports
//! their status.
//!
//! The local cache only triggers work. Every action is based on a fresh read of the Allotment from a voter, and a missing Allotment never
//! causes an action.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use podium_agent::DriverError;
use podium_api::client::SharedClient;
use podium_controllers::volume_drivers::node_task::{self, Task};
use podium_disks::{Disks, FileSpec};
use podium_node_common::quarantine;
use podium_store::StoreHandle;
use podium_types::kind::resources;
use podium_types::kinds::podium::allotment::{Allotment, AllotmentServer, AllotmentStatus};
use podium_types::kinds::podium::replicated_volume::SOURCE_PREFIX;
use podium_types::time::InstantExt as _;
use podium_types::{Machine, ObjectKey, Step};
use podium_uplink::informer::{Id, Informer, with_gone};
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::{NfsDriver, capacity, told};

/// Resync interval while Allotments exist: retries failures and checks that the files exist.
const LOOK: Duration = Duration::from_secs(5);
/// Resync interval without Allotments, when only capacity is measured.
const IDLE: Duration = Duration::from_secs(60);
/// Retry interval until capacity is first reported. No PVC is placed on this node before that.
const SOON: Duration = Duration::from_secs(1);
/// Concurrency limit per work class; each operation uses a thread. Clones and NFS operations can be slow, so they have their own slots and
/// do not delay empty volumes.
const AT_ONCE: usize = 4;

/// Reconciles the Allotments assigned to this node.
pub struct AllotmentReconciler {
    pub node: String,
    pub state: Arc<dyn StoreHandle>,
    pub client: SharedClient,
    pub disks: Arc<Disks>,
    pub nfs: Arc<NfsDriver>,
}

/// Classifies operations by what may block their thread for long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WorkClass {
    Plain,
    Copy,
    Server,
}

impl WorkClass {
    fn of(allotment: &Allotment) -> Self {
        match &allotment.spec {
            spec if spec.nfs.is_some() => Self::Server,
            spec if spec.source.is_empty() || spec.erase || allotment.status.was_made() => {
                Self::Plain
            }
            _ => Self::Copy,
        }
    }
}

impl AllotmentReconciler {
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let prefix = ObjectKey::prefix(&resources::ALLOTMENTS, None);
            let mut follower = Informer::new(Arc::clone(&self.state), prefix);
            let mut own: BTreeMap<Id, Allotment> = BTreeMap::new();
            let (mut due, mut begun) = (BTreeSet::<Id>::new(), BTreeMap::<Id, WorkClass>::new());
            let (mut work, mut looks) = (FuturesUnordered::new(), FuturesUnordered::new());
            let mut next_look = Instant::now();
            loop {
                tokio::select! {
                    news = follower.next() => {
                        for (id, allotment) in with_gone::<Allotment>(&news, own.keys()) {
                            let before = own.remove(&id).map(|it| (it.metadata.uid, it.spec));
                            let Some(now) = allotment.filter(|it| it.spec.node_name == self.node) else { continue };
                            if before.is_none_or(|(uid, spec)| uid != now.metadata.uid || spec != now.spec) {
                                due.insert(id.clone());
                            }
                            own.insert(id, now);
                            next_look = next_look.min(Instant::now().saturating_add(LOOK));
                        }
                    }
                    () = tokio::time::sleep_until(next_look), if looks.is_empty() => {
                        looks.push(Arc::clone(&self).look(own.clone()));
                    }
                    Some((unsettled, said)) = looks.next() => {
                        due.extend(unsettled);
                        let pause = if own.is_empty() { IDLE } else { LOOK };
                        next_look = Instant::now().saturating_add(if said { pause } else { SOON });
                    }
                    Some(id) = work.next() => drop(begun.remove(&id)),
                }
                due.retain(|id| {
                    let Some(lane) = own.get(id).map(WorkClass::of) else { return false };
                    let is_full = begun.values().filter(|it| **it == lane).count() >= AT_ONCE;
                    if is_full || begun.contains_key(id) {
                        return true;
                    }
                    begun.insert(id.clone(), lane);
                    work.push(Arc::clone(&self).attend(id.clone()));
                    false
                });
            }
        })
    }

    /// Returns the Allotments that need work, and whether capacity was reported.
    async fn look(self: Arc<Self>, own: BTreeMap<Id, Allotment>) -> (Vec<Id>, bool) {
        let keeper = Arc::clone(&self);
        let unsettled = spawn_blocking(move || {
            if let Err(error) = keeper.disks.mend() {
                tracing::warn!("cannot restore a volume's reserved disk space: {}", told(error));
            }
            let wanting = own.into_iter().filter(|(_, it)| keeper.task(it).is_some());
            wanting.map(|(id, _)| id).collect()
        });
        (unsettled.await.unwrap_or_default(), self.say_room().await.is_ok())
    }

    async fn attend(self: Arc<Self>, id: Id) -> Id {
        if let Err(error) = self.settle(&id.1).await {
            tracing::debug!(allotment = id.1, "cannot reconcile Allotment, will retry: {error:#}");
        }
        id
    }

    async fn settle(self: &Arc<Self>, name: &str) -> anyhow::Result<()> {
        let key = ObjectKey::new(resources::ALLOTMENTS, "", name);
        let Some(stored) = self.client.get(&key).await? else { return Ok(()) };
        let allotment: Allotment = serde_json::from_value(stored)?;
        if allotment.spec.node_name != self.node {
            return Ok(());
        }
        let (keeper, uid) = (Arc::clone(self), allotment.metadata.uid.clone());
        let object = key.clone();
        let work =
            move || quarantine::attempt("local-volumes", object, || keeper.carry_out(&allotment));
        let Some(status) = spawn_blocking(work).await?.flatten() else {
            return Ok(());
        };
        // Report capacity first, so that a rejected PVC is not placed here again based on stale capacity.
        let said = self.say_room().await;
        let patch = json!({"metadata": {"uid": uid}, "status": status});
        self.client.call(Step::Patch { key, subresource: Some("status"), patch }).await?;
        said
    }

    /// Returns the work that an Allotment needs. A file on an unreadable disk does not count as missing.
    fn task(&self, allotment: &Allotment) -> Option<Task> {
        let name = allotment.metadata.name.as_deref().unwrap_or_default();
        let missing = allotment.spec.nfs.is_none() && matches!(self.disks.size(name), Ok(None));
        // The source volume's reconciler creates the file once its replica is ready.
        let is_awaited = missing && allotment.spec.source.starts_with(SOURCE_PREFIX);
        node_task::task(allotment, !missing).filter(|task| !(is_awaited && *task == Task::Make))
    }

    /// Performs the pending work and returns the status if it changed. Blocks.
    fn carry_out(&self, allotment: &Allotment) -> Option<AllotmentStatus> {
        let (task, spec) = (self.task(allotment)?, &allotment.spec);
        let name = allotment.metadata.name.as_deref().unwrap_or_default();
        let (bytes, block, snapshot) = (spec.bytes, spec.block, spec.snapshot);
        let (disk, source) = (&*spec.disk, &*spec.source);
        let order = FileSpec { name, bytes, block, snapshot, copy: false, disk, source };
        let done = match (task, &spec.nfs) {
            (Task::Miss | Task::Find, _) | (Task::Grow, Some(_)) => Ok(bytes),
            (Task::Make | Task::Erase, Some(server)) => {
                self.on_server(server, name, task).map(|()| bytes)
            }
            (Task::Make, None) => self.disks.make(&order).map_err(told),
            (Task::Grow, None) => self.disks.grow(name, bytes).map_err(told),
            (Task::Erase, None) => self.disks.erase(name).map(|()| 0).map_err(told),
        };
        let status = node_task::answer(&allotment.status, task, done.map_err(|error| error.0));
        (status != allotment.status).then_some(status)
    }

    fn on_server(&self, at: &AllotmentServer, name: &str, task: Task) -> Result<(), DriverError> {
        let export = self.nfs.export(&at.server, at.share.clone(), vec![at.options.clone()])?;
        match task == Task::Erase {
            true => self.nfs.client.erase_folder(&export, name).map_err(told),
            false => self.nfs.client.make_folder(&export, name).map_err(told),
        }
    }

    async fn say_room(&self) -> anyhow::Result<()> {
        let disks = Arc::clone(&self.disks);
        let measured = spawn_blocking(move || disks.room()).await?;
        let key = ObjectKey::new(resources::MACHINES, "", self.node.clone());
        let stored = self.state.local().get(&key.storage_key()).cloned();
        let machine: Machine = serde_json::from_slice(
            &stored.context("this node's Machine does not exist yet")?.value,
        )?;
        let said = machine.status.unwrap_or_default().room;
        let room = capacity::to_say(&said, measured);
        if room != said {
            let patch =
                json!({"metadata": {"uid": machine.metadata.uid}, "status": {"room": room}});
            self.client.call(Step::Patch { key, subresource: Some("status"), patch }).await?;
        }
        Ok(())
    }
}
