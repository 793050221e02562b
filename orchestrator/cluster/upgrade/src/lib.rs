//! Versions of the operating system on this machine: gets the one that it should have, checks it, puts it into the other slot, and has
//! it booted.
//!
//! ```text
//!  Machine.spec.os ──► order ──┬─► fetch ─► receive ─► slot        (or an upload, by way of the API)
//!  slots, what was tried ──┘   └─► announce ─► PID 1: boot it
//!        │
//!        └──► Machine.status.os; and other machines get from here what is in the slots: podium_node_images::peer_to_peer_protocol
//! ```
//!
//! What is decided is in [`planner`] and [`preflight`], without I/O; it is decided anew whenever the order or the slots change. Deliberately
//! elsewhere: which machine gets what when (`podium_controllers::cluster_upgrade`), how slots are written so that one always boots
//! (`podium_init::slots`), and whether a version stays (PID 1, by `podium_node_health::self_check`).

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod channel;
mod fetch;
mod inspect;
mod last_attempt;
mod planner;
mod preflight;
mod reboot_notification;
mod receive;
mod required_drivers;
mod slot_inventory;

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::BoxFuture;
use podium_api::client::SharedClient;
use podium_control_plane::RaftStore;
use podium_init::os_image::{HEAD_BYTES, Manifest, OsImageId, OsVersion};
use podium_init::protocol::SlotsStatus;
use podium_init::slots::{Partition, SlotsError};
use podium_node_common::{init_client, readiness};
use podium_node_images::peer_to_peer_protocol::{self, LocalBlob};
use podium_peer::frame::FrameError;
use podium_store::FeatureLevel;
use podium_types::kind::resources;
use podium_types::time::InstantExt as _;
use podium_types::{Machine, ObjectKey, OsImage, OsOrder, OsRefusal, OsSlot, OsStatus};
use podium_uplink::informer::{Informer, InformerEvent};
use podium_uplink::worker::Session;
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep_until};

use last_attempt::BootAttempts;
use planner::{Action, Slots};
use preflight::{PreflightInputs, of_image, of_order, refusal, room};
use reboot_notification::announce;
use receive::{ExpectedImage, ReceiveError, receive};
use slot_inventory::DigestCache;

pub use fetch::Sources;
pub use receive::Body;
pub use slot_inventory::SlotInventory;

/// Where an image waits for its checks: in memory.
const WAITING: &str = "/run/podium/os";
/// The boot manager that came with what runs.
const LOADER: &str = "/lib/podium/loader.efi";
/// How long pods may take that are still there when the machine goes down for another version.
const GRACE: Duration = Duration::from_secs(90);
/// So many machines at once get an image from here. The others ask one that has it by then.
const GIVING_MAX: usize = 2;
/// A machine that pulls a container's image asks for several layers at once.
const LAYERS_FOR_AN_IMAGE: u32 = 4;
/// What did not work is tried again after this…
const RETRY_MIN: Duration = Duration::from_secs(10);
/// …and each time after twice as long, but for this.
const RETRY_MAX: Duration = Duration::from_secs(600);

/// What it takes.
pub struct UpgradeContext {
    /// Where images come from.
    pub sources: Sources,
    /// The API, which is told before the machine goes down.
    pub client: SharedClient,
    /// What runs.
    pub running: OsVersion,
    /// What PID 1 says of the slots.
    pub slots: watch::Receiver<SlotsStatus>,
    /// Whose signatures count: `cluster.upgradeKeys`.
    pub keys: Vec<[u8; 32]>,
    /// The lowest level of programs that read this machine's config.
    pub config: u32,
    /// Its own copy of the store, if it has one.
    pub member: Option<Arc<RaftStore>>,
    /// On STATE: where the order is noted that was booted last.
    pub note: PathBuf,
}

/// See the module.
pub struct OsUpgrader {
    parts: UpgradeContext,
    running: OsImageId,
    shelf: watch::Sender<SlotInventory>,
    status: watch::Sender<OsStatus>,
    known: Mutex<DigestCache>,
    /// Held by whoever writes to the boot partition, or has PID 1 do it.
    writing: Arc<Mutex<()>>,
    giving: Semaphore,
}

/// What has come of the order so far.
#[derive(Default)]
struct Progress {
    order: Option<OsOrder>,
    /// The way of its image into a slot, while it is on it.
    work: JoinSet<Result<(), ReceiveError>>,
    refusals: Vec<OsRefusal>,
    /// Why it does not go on, in words.
    trouble: String,
    pause: Duration,
    /// Nothing is tried before.
    due: Option<Instant>,
}

impl Progress {
    /// The order is this from now on.
    fn follow(&mut self, order: Option<OsOrder>) {
        if self.order != order {
            *self = Self { order, ..Self::default() };
        }
    }

    fn is_due(&self) -> bool {
        self.work.is_empty() && self.due.is_none_or(|due| due <= Instant::now())
    }

    fn done(&mut self) {
        *self = Self { order: self.order.take(), ..Self::default() };
    }

    /// It did not work, and is tried again later.
    fn put_off(&mut self, why: ReceiveError) {
        let (refusals, trouble) = match why {
            ReceiveError::Refused(refusals) => (refusals, String::new()),
            ReceiveError::Broken(trouble) => (Vec::new(), trouble),
        };
        if (&self.refusals, &self.trouble) != (&refusals, &trouble) {
            for OsRefusal { check, found, .. } in &refusals {
                tracing::warn!("another version is refused: {check}: {found}");
            }
            if !trouble.is_empty() {
                tracing::warn!("another version has to wait: {trouble}");
            }
        }
        (self.refusals, self.trouble) = (refusals, trouble);
        self.pause = self.pause.saturating_mul(2).clamp(RETRY_MIN, RETRY_MAX);
        self.due = Some(Instant::now().saturating_add(self.pause));
    }
}

impl OsUpgrader {
    /// Of this machine. Nothing happens before [`OsUpgrader::run`].
    pub fn new(parts: UpgradeContext) -> Arc<Self> {
        let running = OsSlot { version: parts.running.to_string(), ..OsSlot::default() };
        let status = OsStatus { running: running.clone(), ..OsStatus::default() };
        Arc::new(Self {
            running: OsImageId::running(parts.running),
            parts,
            shelf: watch::Sender::new(SlotInventory { running, ..SlotInventory::default() }),
            status: watch::Sender::new(status),
            known: Mutex::default(),
            writing: Arc::default(),
            giving: Semaphore::new(GIVING_MAX * LAYERS_FOR_AN_IMAGE as usize),
        })
    }

    /// For `Machine.status.os`.
    pub fn status(&self) -> watch::Receiver<OsStatus> {
        self.status.subscribe()
    }

    /// What is in the slots.
    pub fn shelf(&self) -> watch::Receiver<SlotInventory> {
        self.shelf.subscribe()
    }

    /// Does what the order of this machine says; never returns. Begins when the machine is `registered`: to read the slots is work that
    /// is not to hold up a boot.
    pub fn run(self: Arc<Self>, mut registered: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // The sender lives as long as the node.
            let _ = registered.wait_for(|registered| *registered).await;
            let own = ObjectKey::new(resources::MACHINES, "", self.name()).storage_key();
            let mut machines = Informer::new(Arc::clone(&self.parts.sources.state), own.clone());
            let (mut slots, mut shelf) = (self.parts.slots.clone(), self.shelf.subscribe());
            let (mut progress, mut has_loader) = (Progress::default(), false);
            let mut tried = BootAttempts::read(&self.parts.note);
            self.look().await;
            loop {
                has_loader = has_loader || self.renew_loader().await;
                match (self.tell(&progress, tried), progress.order.clone()) {
                    (Action::Fetch, Some(order)) if progress.is_due() => {
                        let os = Arc::clone(&self);
                        progress.work.spawn(async move { os.fetch(&order).await });
                    }
                    (Action::Boot, Some(order)) if progress.is_due() => {
                        let why = self.boot(&order, &mut tried).await;
                        progress.put_off(why);
                        continue;
                    }
                    (Action::Fetch | Action::Boot | Action::Nothing, _) => {}
                }
                let due = progress.due.filter(|_| progress.work.is_empty());
                tokio::select! {
                    news = machines.next() => if let Some(order) = order_in(&news, &own) {
                        progress.follow(order);
                    },
                    Ok(()) = slots.changed() => self.look().await,
                    Ok(()) = shelf.changed() => {}
                    Some(ended) = progress.work.join_next() => match ended {
                        Ok(Ok(())) => progress.done(),
                        Ok(Err(why)) => progress.put_off(why),
                        Err(error) => progress.put_off(ReceiveError::Broken(error.to_string())),
                    },
                    () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                        progress.due = None;
                    }
                }
            }
        })
    }

    /// Takes an image that somebody sends, `bytes` long, into the other slot. Nothing is written if it is refused.
    pub async fn take(
        &self,
        image: &OsImage,
        bytes: u64,
        body: Body,
    ) -> Result<(), Vec<OsRefusal>> {
        let machine = self.facts(true).await;
        let mut refusals = of_order(image, None, &machine);
        refusals.extend(room(bytes, &machine));
        if !refusals.is_empty() {
            return Err(refusals);
        }
        let expected = ExpectedImage { image, version: None, bytes: Some(bytes) };
        self.obtain(expected, body, &machine).await.map_err(|not_taken| match not_taken {
            ReceiveError::Refused(refusals) => refusals,
            ReceiveError::Broken(found) => vec![refusal("image", found, "send it again")],
        })
    }

    /// Gives another machine what it asks for, if it is here and not too many get something already.
    pub async fn give(&self, session: impl Session) -> Result<(), FrameError> {
        let mut kept = None;
        let place = &mut kept;
        let find = move |digest: String| async move {
            let layer = digest.parse().ok().and_then(|it| self.parts.sources.images.lend(&it));
            let weight = if layer.is_some() { 1 } else { LAYERS_FOR_AN_IMAGE };
            *place = Some(self.giving.try_acquire_many(weight).ok()?);
            let Some(layer) = layer else { return self.find(&digest).await };
            Some(LocalBlob { bytes: layer.metadata().ok()?.len(), file: Box::new(layer) })
        };
        peer_to_peer_protocol::serve(session, find).await
    }

    async fn find(&self, digest: &str) -> Option<LocalBlob<Box<dyn Read + Send>>> {
        let (path, image) = (self.partition()?, self.image_with(digest)?);
        let open = move || {
            let partition = Partition::open(&path).ok()?;
            let slot = partition.slots().iter().find(|slot| slot.image == image)?;
            let file: Box<dyn Read + Send> = Box::new(partition.read(image).ok()?);
            Some(LocalBlob { bytes: slot.bytes.into(), file })
        };
        spawn_blocking(open).await.ok()?
    }

    fn image_with(&self, digest: &str) -> Option<OsImageId> {
        self.shelf.borrow().images.get(digest).copied()
    }

    fn name(&self) -> &str {
        &self.parts.sources.name
    }

    fn partition(&self) -> Option<PathBuf> {
        self.parts.slots.borrow().partition.clone()
    }

    /// Says how far the order is; gives what is to be done.
    fn tell(&self, progress: &Progress, tried: BootAttempts) -> Action {
        let shelf = self.shelf.borrow();
        let here = Slots {
            running: &shelf.running,
            other: shelf.other.as_ref(),
            failed: shelf.failed.as_deref(),
            tried,
            refusals: &progress.refusals,
        };
        let (mut status, act) = planner::next(progress.order.as_ref(), &here);
        if status.message.is_empty() {
            status.message.clone_from(&progress.trouble);
        }
        self.status.send_if_modified(|known| {
            let news = *known != status;
            *known = status;
            news
        });
        act
    }

    /// Looks at the slots again.
    async fn look(&self) {
        let (status, running) = (self.parts.slots.borrow().clone(), self.running);
        let mut known = self.known.lock().await;
        let mut files = std::mem::take(&mut *known);
        let looked =
            spawn_blocking(move || (slot_inventory::look(&status, running, &mut files), files));
        match looked.await {
            Ok((shelf, files)) => {
                *known = files;
                self.shelf.send_if_modified(|known| {
                    let news = *known != shelf;
                    *known = shelf;
                    news
                });
            }
            Err(error) => tracing::error!(%error, "the slots cannot be looked at"),
        }
    }

    /// What an image is held against; `goes_down`: whether the machine boots it.
    async fn facts(&self, goes_down: bool) -> PreflightInputs {
        self.look().await;
        let looked = || (required_drivers::in_use(Path::new("/sys")), free_memory_bytes());
        let (drivers, memory_bytes) = spawn_blocking(looked).await.unwrap_or_default();
        let shelf = self.shelf.borrow().clone();
        PreflightInputs {
            name: self.name().to_owned(),
            running: self.running,
            slots: self.parts.slots.borrow().clone(),
            keys: self.parts.keys.clone(),
            config: self.parts.config,
            store: self.store_level().0,
            drivers,
            slot_bytes: shelf.free_bytes,
            memory_bytes,
            fallback: shelf.unfit.map_or(Ok(()), Err),
            voters: if goes_down { self.voters() } else { Vec::new() },
        }
    }

    /// What a version has to know that is to read the state here.
    fn store_level(&self) -> FeatureLevel {
        let has_key = self.parts.member.as_ref().is_some_and(|store| store.key().is_some());
        let own = if has_key { FeatureLevel::ENCRYPTED } else { FeatureLevel::FIRST };
        own.max(self.parts.sources.state.status().feature_level)
    }

    /// All who vote in the store, and whether each serves.
    fn voters(&self) -> Vec<(String, bool)> {
        let view = self.parts.sources.state.local();
        let directory = self.parts.sources.directory.borrow();
        let voters = directory.iter().filter(|(_, entry)| entry.voter);
        voters.map(|(name, _)| (name.clone(), readiness::is_ready(&view, name))).collect()
    }

    async fn fetch(&self, order: &OsOrder) -> Result<(), ReceiveError> {
        let machine = self.facts(order.boot).await;
        let refusals = of_order(&order.image, Some(&order.version), &machine);
        if !refusals.is_empty() {
            return Err(ReceiveError::Refused(refusals));
        }
        let opened = self.parts.sources.open(&order.image).await;
        let (bytes, body) = opened.map_err(ReceiveError::Broken)?;
        let expected = ExpectedImage { image: &order.image, version: Some(&order.version), bytes };
        self.obtain(expected, body, &machine).await
    }

    /// Gets an image into the other slot.
    async fn obtain(
        &self,
        expected: ExpectedImage<'_>,
        body: Body,
        machine: &PreflightInputs,
    ) -> Result<(), ReceiveError> {
        let alone = Arc::clone(&self.writing).lock_owned().await;
        let (version, file) = receive(expected, body, machine, Path::new(WAITING)).await?;
        let path =
            self.partition().ok_or_else(|| ReceiveError::Broken("the slots are gone".into()))?;
        self.known.lock().await.retain(|(known, _), _| *known == self.running);
        let staged = spawn_blocking(move || {
            // Nobody else may write before, even if this was given up.
            let _alone = alone;
            Partition::open(&path)?.stage(version, &file)
        });
        match staged.await.map_err(|error| ReceiveError::Broken(error.to_string()))? {
            Ok(_) => {}
            Err(error @ SlotsError::NoRoom(_)) => {
                let found = format!("{:#}", anyhow::Error::from(error));
                return Err(refusal("room", found, "take a smaller image").into());
            }
            Err(error) => {
                return Err(ReceiveError::Broken(format!("{:#}", anyhow::Error::from(error))));
            }
        }
        self.look().await;
        let holds = |slot: &OsSlot| slot.digest == expected.image.digest;
        if !self.shelf.borrow().other.as_ref().is_some_and(holds) {
            let found = format!("the slot does not hold {version}, which was written to it");
            return Err(ReceiveError::Broken(found));
        }
        tracing::info!(%version, "the other slot has an image");
        Ok(())
    }

    /// Has the other slot booted; returns only if that is not to be, and why.
    async fn boot(&self, order: &OsOrder, tried: &mut BootAttempts) -> ReceiveError {
        let machine = self.facts(true).await;
        let mut refusals = of_order(&order.image, Some(&order.version), &machine);
        let manifest = match self.staged(order).await {
            Ok(manifest) => manifest,
            Err(error) => return ReceiveError::Broken(format!("the other slot: {error:#}")),
        };
        // The cluster may have changed since it was put there.
        refusals.extend(of_image(&manifest, Some(&order.version), None, &machine));
        if !refusals.is_empty() {
            return ReceiveError::Refused(refusals);
        }
        let _alone = self.writing.lock().await;
        if let Err(why) = announce(&*self.parts.client, self.name(), order).await {
            return ReceiveError::Broken(format!("the machine stays up: {why}"));
        }
        let before = *tried;
        *tried = before.and(order.generation);
        // Known before it happens: whoever comes back with the old version is to know that this one was tried.
        let booted = match tried.keep(&self.parts.note) {
            Ok(()) => init_client::boot_slot(manifest.version, GRACE).await,
            Err(error) => Err(error.into()),
        };
        let Err(error) = booted else {
            tracing::info!(version = %manifest.version, "the machine goes down to boot another version");
            return std::future::pending().await;
        };
        *tried = before;
        if let Err(error) = before.keep(&self.parts.note) {
            tracing::warn!(%error, "it stays noted that a version was tried, which was not");
        }
        ReceiveError::Broken(format!("{error:#}"))
    }

    /// What the image in the other slot says of itself.
    async fn staged(&self, order: &OsOrder) -> anyhow::Result<Manifest> {
        let path = self.partition().context("it is gone")?;
        let image = self.image_with(&order.image.digest).context("it holds another image")?;
        let read = move || {
            let (file, mut head) = (Partition::open(&path)?.read(image)?, Vec::new());
            file.take(HEAD_BYTES as u64).read_to_end(&mut head)?;
            anyhow::Ok(Manifest::read(&head)?)
        };
        spawn_blocking(read).await?
    }

    /// Once what runs is blessed, its boot manager is the one to have; gives whether that is settled.
    async fn renew_loader(&self) -> bool {
        if !self.parts.slots.borrow().blessed {
            return false;
        }
        let Some(path) = self.partition() else { return false };
        let alone = Arc::clone(&self.writing).lock_owned().await;
        let renewed = spawn_blocking(move || {
            let _alone = alone;
            let loader = fs::read(LOADER).with_context(|| LOADER.to_owned())?;
            anyhow::Ok(Partition::open(&path)?.replace_loader(&loader)?)
        });
        match renewed.await.map_err(anyhow::Error::from).flatten() {
            Ok(true) => tracing::info!("the boot manager was replaced by this version's"),
            Ok(false) => {}
            // The one that is there has just booted this version.
            Err(error) => tracing::warn!("the boot manager stays as it is: {error:#}"),
        }
        true
    }
}

/// What news say of this machine's order; nothing if they are about others.
fn order_in(news: &InformerEvent, own: &str) -> Option<Option<OsOrder>> {
    let read = |value: &[u8]| serde_json::from_slice::<Machine>(value).ok()?.spec.os;
    match news {
        // Names that begin with this one's are there too.
        InformerEvent::All(records) => {
            let record = records.iter().find(|record| &*record.key == own);
            Some(record.and_then(|record| read(&record.value)))
        }
        InformerEvent::Changes(events) => {
            let event = events.iter().rfind(|event| &*event.key == own)?;
            Some(event.record.as_ref().and_then(|record| read(&record.value)))
        }
    }
}

/// What `/run` can take, which is a fifth of the memory at most.
pub fn free_memory_bytes() -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kibibytes = |name: &str| -> u64 {
        let mut values =
            text.lines().filter_map(|line| line.strip_prefix(name)?.strip_suffix("kB"));
        values.next().and_then(|value| value.trim().parse().ok()).unwrap_or(0)
    };
    kibibytes("MemAvailable:").min(kibibytes("MemTotal:") / 5).saturating_mul(1024)
}
