//! Node-side A/B OS upgrade: fetches the requested image, validates it, writes it to the inactive boot slot and reboots
//! into it.
//!
//! ```text
//!  Machine.spec.os ──► plan ───┬─► fetch ─► receive ─► slot        (or an upload through the API)
//!  slots, boot attempts ───┘   └─► announce ─► PID 1: boot the slot
//!        │
//!        └──► Machine.status.os; peers download slot images through podium_node_images::peer_to_peer_protocol
//! ```
//!
//! [`planner`], [`preflight`] and [`losses`] decide without I/O, whenever the request or the slots change. Other components
//! handle rollout order (`podium_controllers::machines::cluster_upgrade`), crash-safe slot writes (`podium_init::slots`) and
//! boot assessment (PID 1, using `podium_node_health::self_check`).

#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects))]
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

pub mod channel;
mod fetch;
mod inspect;
mod last_attempt;
mod losses;
mod planner;
mod preflight;
mod previous_image;
mod progress;
mod reboot_notification;
mod receive;
mod required_drivers;
mod slot_inventory;
mod tolerated_failures;
mod usage;

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::BoxFuture;
use podium_api::client::SharedClient;
use podium_api::machines::OsImageUpload;
use podium_control_plane::RaftStore;
use podium_init::os_image::{HEAD_BYTES, Manifest, OsImageId, OsVersion};
use podium_init::protocol::SlotsStatus;
use podium_init::slots::{Partition, SlotsError, grub};
use podium_node_common::{init_client, readiness};
use podium_node_images::peer_to_peer_protocol::{self, LocalBlob};
use podium_peer::frame::FrameError;
use podium_store::FeatureLevel;
use podium_tasks::spawn_blocking;
use podium_types::kind::resources;
use podium_types::{Machine, ObjectKey, OsOrder, OsRefusal, OsSlot, OsStatus};
use podium_uplink::informer::{Informer, InformerEvent};
use podium_uplink::worker::Session;
use tokio::sync::{Mutex, Semaphore, watch};
use tokio::time::{Instant, sleep_until};

use fetch::ImageStream;
use last_attempt::BootAttempts;
use planner::{Action, Slots};
use preflight::{
    PreflightInputs, check_losses, check_manifest, check_request, check_space, refusal,
};
use progress::Progress;
use reboot_notification::announce;
use receive::{ExpectedImage, ReceiveError, receive};
use slot_inventory::DigestCache;
use usage::Usage;

pub use fetch::Sources;
pub use receive::Body;
pub use slot_inventory::SlotInventory;

/// In-memory directory that holds an image during validation.
const STAGING_DIR: &str = "/run/podium/os";
/// Path of the boot manager that is bundled with the running version.
const LOADER: &str = "/lib/podium/loader.efi";
/// Grace period for pods that remain when the machine reboots for an upgrade.
const GRACE: Duration = Duration::from_secs(90);
/// Maximum concurrent image transfers to peers. A rejected peer tries another machine, which may have the image by
/// then.
const UPLOADS_MAX: usize = 2;
/// Number of container layer transfers that count as one image transfer against the limit, since a pull requests
/// several layers at once.
const LAYERS_FOR_AN_IMAGE: u32 = 4;

/// Dependencies of the OS upgrader.
pub struct UpgradeContext {
    pub sources: Sources,
    /// API client, used to announce a reboot.
    pub client: SharedClient,
    /// The running version.
    pub running: OsVersion,
    /// Boot slot status from PID 1.
    pub slots: watch::Receiver<SlotsStatus>,
    /// Trusted image signing keys: `cluster.upgradeKeys`.
    pub keys: Vec<[u8; 32]>,
    /// The config format version (level) that an OS version must support to read this machine's config.
    pub config: u32,
    /// The `machine` section of the config. The node restarts when it changes.
    pub machine: podium_init::config::Machine,
    /// The local store replica, if any.
    pub member: Option<Arc<RaftStore>>,
    /// Path of the last boot attempt record on the STATE partition.
    pub attempt_file: PathBuf,
}

/// This machine's OS upgrader.
pub struct OsUpgrader {
    context: UpgradeContext,
    running: OsImageId,
    inventory: watch::Sender<SlotInventory>,
    status: watch::Sender<OsStatus>,
    digests: Mutex<DigestCache>,
    /// Held while this process, or PID 1 on its behalf, writes to the boot partition.
    writing: Arc<Mutex<()>>,
    uploads: Semaphore,
}

impl OsUpgrader {
    /// Creates the upgrader, which is idle until [`OsUpgrader::run`].
    pub fn new(context: UpgradeContext) -> Arc<Self> {
        let running = OsSlot { version: context.running.to_string(), ..OsSlot::default() };
        let status = OsStatus { running: running.clone(), ..OsStatus::default() };
        Arc::new(Self {
            running: OsImageId::running(context.running),
            context,
            inventory: watch::Sender::new(SlotInventory { running, ..SlotInventory::default() }),
            status: watch::Sender::new(status),
            digests: Mutex::default(),
            writing: Arc::default(),
            uploads: Semaphore::new(UPLOADS_MAX * LAYERS_FOR_AN_IMAGE as usize),
        })
    }

    /// Subscribes to the value for `Machine.status.os`.
    pub fn status(&self) -> watch::Receiver<OsStatus> {
        self.status.subscribe()
    }

    /// Subscribes to the boot slot inventory.
    pub fn inventory(&self) -> watch::Receiver<SlotInventory> {
        self.inventory.subscribe()
    }

    /// Reconciles this machine's upgrade request forever. Starts once the machine is `registered`, so that reading the
    /// slots does not delay boot.
    pub fn run(self: Arc<Self>, mut registered: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // The sender lives as long as the node.
            let _ = registered.wait_for(|registered| *registered).await;
            let machine_key = ObjectKey::new(resources::MACHINES, "", self.name()).storage_key();
            let mut machines =
                Informer::new(Arc::clone(&self.context.sources.state), machine_key.clone());
            let mut slots = self.context.slots.clone();
            let mut inventory = self.inventory.subscribe();
            let mut progress = Progress::default();
            let mut is_loader_renewed = false;
            let mut boot_attempts = BootAttempts::read(&self.context.attempt_file);
            self.refresh_inventory().await;
            loop {
                is_loader_renewed = is_loader_renewed || self.renew_loader().await;
                // Publishing the status also decides the next action for the Machine's upgrade request (`order`).
                match (self.publish_status(&progress, boot_attempts), progress.order.clone()) {
                    (Action::Fetch, Some(order)) if progress.is_due() => {
                        let upgrader = Arc::clone(&self);
                        progress.work.spawn(async move { upgrader.fetch(&order).await });
                    }
                    (Action::Check, Some(order)) if progress.is_check_due() => {
                        progress.record_check(self.check_staged(&order).await.map(drop));
                        continue;
                    }
                    (Action::Boot, Some(order)) if progress.is_due() => {
                        let error = self.boot(&order, &mut boot_attempts).await;
                        progress.back_off(error);
                        continue;
                    }
                    (Action::Fetch | Action::Check | Action::Boot | Action::Nothing, _) => {}
                }
                // The retry timer runs only while no download does.
                let due = if progress.work.is_empty() { progress.due } else { None };
                tokio::select! {
                    event = machines.next() => if let Some(order) = find_order(&event, &machine_key) {
                        progress.follow(order);
                    },
                    Ok(()) = slots.changed() => self.refresh_inventory().await,
                    Ok(()) = inventory.changed() => {}
                    Some(ended) = progress.work.join_next() => match ended {
                        Ok(Ok(())) => progress.reset(),
                        Ok(Err(error)) => progress.back_off(error),
                        Err(error) => progress.back_off(ReceiveError::Broken(error.to_string())),
                    },
                    () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                        progress.due = None;
                    }
                }
            }
        })
    }

    /// Stages an uploaded image of `bytes` bytes in the inactive boot slot. Nothing is written if it is rejected.
    pub async fn take(
        &self,
        OsImageUpload { image, accepted_losses }: &OsImageUpload,
        bytes: u64,
        body: Body,
    ) -> Result<(), Vec<OsRefusal>> {
        let machine = self.collect_preflight_inputs(true).await;
        let mut refusals = check_request(image, None, &machine);
        refusals.extend(check_space(bytes, &machine));
        if !refusals.is_empty() {
            return Err(refusals);
        }
        let expected = ExpectedImage { image, version: None, bytes: Some(bytes), accepted_losses };
        self.stage(expected, body, &machine).await.map_err(|error| match error {
            ReceiveError::Refused(refusals) => refusals,
            ReceiveError::Broken(message) => {
                vec![refusal("image", message, "upload the image again")]
            }
        })
    }

    /// Serves an OS image or container layer to a peer, if it is available and the transfer limit allows.
    pub async fn serve_peer(&self, session: impl Session) -> Result<(), FrameError> {
        let mut permit = None;
        let held_permit = &mut permit;
        let find = move |digest: String| async move {
            let layer = digest
                .parse()
                .ok()
                .and_then(|digest| self.context.sources.images.open_layer_for_peer(&digest));
            let weight = if layer.is_some() { 1 } else { LAYERS_FOR_AN_IMAGE };
            *held_permit = Some(self.uploads.try_acquire_many(weight).ok()?);
            let Some(layer) = layer else { return self.open_slot_image(&digest).await };
            Some(LocalBlob { bytes: layer.metadata().ok()?.len(), file: Box::new(layer) })
        };
        peer_to_peer_protocol::serve(session, find).await
    }

    async fn open_slot_image(&self, digest: &str) -> Option<LocalBlob<Box<dyn Read + Send>>> {
        let path = self.partition()?;
        let image = self.find_image_id(digest)?;
        let open = move || {
            let partition = Partition::open(&path).ok()?;
            let slot = partition.slots().iter().find(|slot| slot.image == image)?;
            let file: Box<dyn Read + Send> = Box::new(partition.read(image).ok()?);
            Some(LocalBlob { bytes: slot.bytes.into(), file })
        };
        spawn_blocking(open).await.ok()?
    }

    fn find_image_id(&self, digest: &str) -> Option<OsImageId> {
        self.inventory.borrow().images.get(digest).copied()
    }

    fn name(&self) -> &str {
        &self.context.sources.name
    }

    fn partition(&self) -> Option<PathBuf> {
        self.context.slots.borrow().partition.clone()
    }

    /// Publishes the upgrade status and returns the next action.
    fn publish_status(&self, progress: &Progress, tried: BootAttempts) -> Action {
        let inventory = self.inventory.borrow();
        let slots = Slots {
            running: &inventory.running,
            inactive: inventory.inactive.as_ref(),
            failed: inventory.failed.as_deref(),
            last_attempt: tried,
            refusals: &progress.refusals,
            is_checked: progress.is_checked(),
        };
        let (mut status, action) = planner::next(progress.order.as_ref(), &slots);
        if status.message.is_empty() {
            status.message.clone_from(&progress.last_error);
        }
        let record =
            inventory.running_manifest.as_ref().and_then(|manifest| manifest.record.as_ref());
        status.build_options = record.map(|record| record.options.clone()).unwrap_or_default();
        status.warnings.clone_from(&inventory.warnings);
        self.status.send_if_modified(|current| {
            let has_changed = *current != status;
            *current = status;
            has_changed
        });
        action
    }

    /// Refreshes the boot slot inventory.
    async fn refresh_inventory(&self) {
        let status = self.context.slots.borrow().clone();
        let running = self.running;
        let mut digests = self.digests.lock().await;
        let mut cache = std::mem::take(&mut *digests);
        let assessment_record = self.context.attempt_file.with_file_name(previous_image::FILE_NAME);
        let keys = self.context.keys.clone();
        let scanned = spawn_blocking(move || {
            let mut inventory = slot_inventory::scan(&status, running, &mut cache);
            let inactive = inventory.inactive.as_ref();
            inventory.previous_image =
                previous_image::confirm(&assessment_record, &inventory.running, inactive, &keys);
            (inventory, cache)
        });
        match scanned.await {
            Ok((mut inventory, cache)) => {
                *digests = cache;
                if let (Some(running), Some(next)) =
                    (&inventory.running_manifest, &inventory.inactive_manifest)
                {
                    let usage = self.observe_usage().await;
                    inventory.warnings = losses::list_warnings(running, next, &usage);
                }
                self.inventory.send_if_modified(|current| {
                    let has_changed = *current != inventory;
                    *current = inventory;
                    has_changed
                });
            }
            Err(error) => tracing::error!(%error, "cannot inspect the boot slots"),
        }
    }

    async fn forget_inactive_digest(&self) {
        self.digests.lock().await.retain(|(image, _), _| *image == self.running);
    }

    async fn observe_usage(&self) -> Usage {
        let config = self.context.machine.clone();
        let state = self.context.sources.state.local();
        let observe = move || Usage::observe(&config, Path::new("/sys"), &state);
        // The task fails only if the runtime is shutting down.
        spawn_blocking(observe).await.unwrap_or_default()
    }

    /// Collects the inputs to the preflight checks. `will_reboot` means that the machine will reboot into the image.
    async fn collect_preflight_inputs(&self, will_reboot: bool) -> PreflightInputs {
        self.refresh_inventory().await;
        let inspect_host = || (required_drivers::in_use(Path::new("/sys")), free_memory_bytes());
        let (drivers, memory_bytes) = spawn_blocking(inspect_host).await.unwrap_or_default();
        let inventory = self.inventory.borrow().clone();
        let usage = self.observe_usage().await;
        PreflightInputs {
            name: self.name().to_owned(),
            running: self.running,
            running_manifest: inventory.running_manifest,
            usage,
            slots: self.context.slots.borrow().clone(),
            keys: self.context.keys.clone(),
            previous_image: inventory.previous_image,
            config: self.context.config,
            store: self.store_level().0,
            drivers,
            is_bios: grub::read_boot_partition().is_some(),
            slot_bytes: inventory.free_bytes,
            memory_bytes,
            // An error if the running slot is not a valid rollback target.
            fallback: inventory.rollback_obstacle.map_or(Ok(()), Err),
            voters: if will_reboot { self.voters() } else { Vec::new() },
        }
    }

    /// Returns the feature level (store format version) needed to read the local state.
    fn store_level(&self) -> FeatureLevel {
        let has_key = self.context.member.as_ref().is_some_and(|store| store.key().is_some());
        let own = if has_key { FeatureLevel::ENCRYPTED } else { FeatureLevel::FIRST };
        own.max(self.context.sources.state.status().feature_level)
    }

    /// Returns all voters and whether each is Ready.
    fn voters(&self) -> Vec<(String, bool)> {
        let view = self.context.sources.state.local();
        let directory = self.context.sources.directory.borrow();
        let voters = directory.iter().filter(|(_, entry)| entry.voter);
        voters.map(|(name, _)| (name.clone(), readiness::is_ready(&view, name))).collect()
    }

    async fn fetch(&self, order: &OsOrder) -> Result<(), ReceiveError> {
        let machine = self.collect_preflight_inputs(order.boot).await;
        let refusals = check_request(&order.image, Some(&order.version), &machine);
        if !refusals.is_empty() {
            return Err(ReceiveError::Refused(refusals));
        }
        let opened = self.context.sources.open(&order.image).await;
        let ImageStream { bytes, body } =
            opened.map_err(|error| ReceiveError::Broken(error.to_string()))?;
        let expected = ExpectedImage {
            image: &order.image,
            version: Some(&order.version),
            bytes,
            accepted_losses: &order.accepted_losses,
        };
        self.stage(expected, body, &machine).await
    }

    /// Receives, validates and writes an image to the inactive slot.
    async fn stage(
        &self,
        expected: ExpectedImage<'_>,
        body: Body,
        machine: &PreflightInputs,
    ) -> Result<(), ReceiveError> {
        let write_lock = Arc::clone(&self.writing).lock_owned().await;
        let (version, file) = receive(expected, body, machine, Path::new(STAGING_DIR)).await?;
        let path = self
            .partition()
            .ok_or_else(|| ReceiveError::Broken("the boot partition is unavailable".into()))?;
        // The inactive slot is about to be overwritten, so its cached digest must go.
        self.forget_inactive_digest().await;
        let staged = spawn_blocking(move || {
            // Hold the lock until the write ends, even if the caller is cancelled.
            let _write_lock = write_lock;
            Partition::open(&path)?.stage(version, &file)
        });
        let staged = staged.await;
        // Even a failed write may have deleted the inactive slot.
        self.refresh_inventory().await;
        match staged.map_err(|error| ReceiveError::Broken(error.to_string()))? {
            Ok(_) => {}
            Err(error @ SlotsError::Full(_)) => {
                let message = format!("{:#}", anyhow::Error::from(error));
                return Err(refusal("room", message, "use a smaller image").into());
            }
            Err(error) => {
                return Err(ReceiveError::Broken(format!("{:#}", anyhow::Error::from(error))));
            }
        }
        let has_expected_image = |slot: &OsSlot| slot.digest == expected.image.digest;
        if !self.inventory.borrow().inactive.as_ref().is_some_and(has_expected_image) {
            let message = format!("cannot verify {version} after writing it to the boot slot");
            return Err(ReceiveError::Broken(message));
        }
        tracing::info!(%version, "the other slot has an image");
        Ok(())
    }

    /// Evaluates the preflight checks for the image in the inactive slot, because the cluster may have changed since it
    /// was written. Returns its manifest, and what it was checked against.
    async fn check_staged(
        &self,
        order: &OsOrder,
    ) -> Result<(Manifest, PreflightInputs), ReceiveError> {
        let machine = self.collect_preflight_inputs(order.boot).await;
        let manifest = match self.read_staged_manifest(order).await {
            Ok(manifest) => manifest,
            Err(error) => {
                // If the next inventory cannot read the image either, it is fetched again.
                self.forget_inactive_digest().await;
                let message = format!("cannot read the inactive boot slot: {error:#}");
                return Err(ReceiveError::Broken(message));
            }
        };
        let mut refusals = check_request(&order.image, Some(&order.version), &machine);
        refusals.extend(check_manifest(&manifest, Some(&order.version), None, &machine));
        refusals.extend(check_losses(&manifest, &order.image, &order.accepted_losses, &machine));
        if refusals.is_empty() {
            Ok((manifest, machine))
        } else {
            Err(ReceiveError::Refused(refusals))
        }
    }

    /// Reboots into the inactive slot. Returns only on failure.
    async fn boot(&self, order: &OsOrder, tried: &mut BootAttempts) -> ReceiveError {
        let (manifest, machine) = match self.check_staged(order).await {
            Ok(checked) => checked,
            Err(error) => return error,
        };
        if let Err(error) = tolerated_failures::record(order, &manifest, &machine).await {
            return ReceiveError::Broken(format!("cannot prepare the boot assessment: {error:#}"));
        }
        for warning in &self.inventory.borrow().warnings {
            tracing::warn!("OS upgrade to {}: {warning}", manifest.version);
        }
        let _write_lock = self.writing.lock().await;
        if let Err(error) = announce(&*self.context.client, self.name(), order).await {
            return ReceiveError::Broken(format!(
                "cannot announce the reboot, so the machine stays up: {error}"
            ));
        }
        let before = *tried;
        *tried = before.incremented(order.generation);
        // Record the attempt first, so that the old version sees it after a rollback.
        let booted = match tried.save(&self.context.attempt_file) {
            Ok(()) => init_client::boot_slot(manifest.version, GRACE).await,
            Err(error) => Err(error.into()),
        };
        let Err(error) = booted else {
            tracing::info!(version = %manifest.version, "the machine goes down to boot another version");
            return std::future::pending().await;
        };
        *tried = before;
        if let Err(error) = before.save(&self.context.attempt_file) {
            tracing::warn!(%error, "cannot revert the record of a boot attempt that did not happen");
        }
        ReceiveError::Broken(format!("{error:#}"))
    }

    /// Reads the manifest of the image in the inactive slot.
    async fn read_staged_manifest(&self, order: &OsOrder) -> anyhow::Result<Manifest> {
        let path = self.partition().context("the boot partition is unavailable")?;
        let image =
            self.find_image_id(&order.image.digest).context("the slot holds a different image")?;
        let read = move || {
            let file = Partition::open(&path)?.read(image)?;
            let mut head = Vec::new();
            file.take(HEAD_BYTES as u64).read_to_end(&mut head)?;
            anyhow::Ok(Manifest::read(&head)?)
        };
        spawn_blocking(read).await?
    }

    /// Installs the running version's boot manager once that version has passed boot assessment. Returns whether no
    /// further attempt is needed.
    async fn renew_loader(&self) -> bool {
        if !self.context.slots.borrow().blessed {
            return false;
        }
        let Some(path) = self.partition() else { return false };
        let write_lock = Arc::clone(&self.writing).lock_owned().await;
        let renewed = spawn_blocking(move || {
            let _write_lock = write_lock;
            let loader = fs::read(LOADER).with_context(|| LOADER.to_owned())?;
            anyhow::Ok(Partition::open(&path)?.replace_loader(&loader)?)
        });
        match renewed.await.map_err(anyhow::Error::from).flatten() {
            Ok(true) => tracing::info!("the boot manager was replaced by this version's"),
            Ok(false) => {}
            // The existing boot manager has just booted this version, so it works.
            Err(error) => tracing::warn!("cannot update the boot manager: {error:#}"),
        }
        true
    }
}

/// Extracts this machine's upgrade request from watch events. Returns `None` if the events concern only other machines.
fn find_order(update: &InformerEvent, machine_key: &str) -> Option<Option<OsOrder>> {
    let read = |value: &[u8]| serde_json::from_slice::<Machine>(value).ok()?.spec.os;
    match update {
        // The prefix watch also matches longer names.
        InformerEvent::All(records) => {
            let record = records.iter().find(|record| &*record.key == machine_key);
            Some(record.and_then(|record| read(&record.value)))
        }
        InformerEvent::Changes(events) => {
            let event = events.iter().rfind(|event| &*event.key == machine_key)?;
            Some(event.record.as_ref().and_then(|record| read(&record.value)))
        }
    }
}

/// Returns the memory available to `/run`, at most a fifth of the total.
pub fn free_memory_bytes() -> u64 {
    // If the file is unreadable, the result is 0, and the upgrade is refused.
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kibibytes = |name: &str| -> u64 {
        let mut values =
            text.lines().filter_map(|line| line.strip_prefix(name)?.strip_suffix("kB"));
        values.next().and_then(|value| value.trim().parse().ok()).unwrap_or(0)
    };
    kibibytes("MemAvailable:").min(kibibytes("MemTotal:") / 5).saturating_mul(1024)
}
