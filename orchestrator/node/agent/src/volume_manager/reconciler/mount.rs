//! Volume mount sequence: check the attachment, stage, publish, expand.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use podium_types::node_scope::pvcs::{self, PUBLISH_SECRET, STAGE_SECRET};
use podium_types::object::{self, at, list_at, str_at};
use podium_types::time::print_time;
use podium_types::{restore_hold, storage};
use serde_json::{Map, Value, json};

use super::{VolumeReconciler, remove_mount_point};
use crate::interface::{PodTokenRequest, TokenError};
use crate::volume_manager::driver::{
    AccessMode, DriverError, NodeVolume, PublishRequest, VolumeDriver,
};
use crate::volume_manager::record::{PodMount, Record};
use crate::volume_manager::source::{self, PodContext, Source, SourceError};
use crate::volume_manager::state::BlockReason;
use crate::volume_manager::{fs_group, storage_api, vol_data};

/// Prefix of the volume context keys that carry pod information.
const CONTEXT: &str = "csi.storage.k8s.io";

/// Token lifetime if the CSIDriver specifies none. Matches the API default.
const TOKEN_SECONDS: i64 = 3600;

/// The reason why a pod cannot mount a volume, apart from failures of the driver and the API.
#[derive(Debug, thiserror::Error)]
pub(super) enum MountError {
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error("the PVC was replaced by one that is bound to a different volume")]
    ClaimReplaced,
    #[error("driver {driver} does not support inline volumes; use a PersistentVolumeClaim")]
    InlineUnsupported { driver: String },
    #[error("the volume {}", restore_hold::EXPLANATION)]
    RestoreHold,
    #[error("this node does not match the volume's nodeAffinity")]
    NodeAffinity,
    #[error("the volume is already in use on this node with a different volumeMode")]
    VolumeModeConflict,
    #[error("volume uses the ReadWriteOncePod access mode and is already in use by another pod")]
    UsedByOtherPod,
    #[error("{field}: secret \"{namespace}/{name}\" not found")]
    SecretNotFound { field: String, namespace: String, name: String },
    #[error("cannot fetch a ServiceAccount token for the driver: {0}")]
    Token(#[from] TokenError),
}

impl From<MountError> for BlockReason {
    fn from(error: MountError) -> Self {
        Self::from_error(error)
    }
}

/// The inputs of a publish call. They are gathered before the call is recorded, so that a missing Secret leaves nothing
/// to undo.
pub(super) struct PublishCall {
    driver: Arc<dyn VolumeDriver>,
    volume: NodeVolume,
    context: BTreeMap<String, String>,
    vol_data: Option<Value>,
}

impl VolumeReconciler {
    /// Makes the volume available to a pod: checks the attachment, stages and publishes the volume, applies `fsGroup`,
    /// and expands it if that is due.
    pub(super) async fn publish(&mut self, requester: &PodContext) -> Result<(), BlockReason> {
        let source = self.source(requester)?;
        let csi_driver = self.csi_driver();
        self.check_usable(&source, &csi_driver, requester)?;
        let driver = self.driver()?;
        self.persist_record().await?;
        let mut volume = source.describe(&self.record(), requester);
        volume.attachment = self.attachment(&source, &csi_driver).await?;
        self.stage(&source, volume.clone()).await?;
        let call = self.prepare_publish(&source, volume, requester).await?;
        let uid = &requester.pod.uid;
        let is_recorded = self.record().users.contains_key(uid);
        // From here on, pod termination waits for the remaining steps.
        let Some(pod_mount) =
            self.add_user(uid, source.to_pod_mount(requester, &self.manager.root))
        else {
            return Ok(());
        };
        if !is_recorded {
            self.unconfirmed_paths.insert(pod_mount.target.clone());
        }
        self.persist_record().await?;
        let published = self.node_publish(call, &pod_mount).await;
        self.settle_setup(&pod_mount.target, published, |record| drop(record.users.remove(uid)))
            .await?;
        let needs_fs_group = !pod_mount.read_only
            && source.supports_fs_group(&csi_driver)
            && !driver.applies_group();
        if let Some(group) = requester.group
            && needs_fs_group
        {
            let on_root_mismatch = requester.on_root_mismatch;
            let target = pod_mount.target.clone();
            self.run_on_thread(move || fs_group::apply(&target, group, on_root_mismatch)).await?;
        }
        let expanded = self.expand(&source, requester, &pod_mount).await;
        // A built-in volume is usable at its old size, and the failure is on the claim.
        if !self.is_built_in() {
            expanded?;
        }
        self.update_progress(|progress| progress.published.extend([uid.clone()])).await?;
        self.manager.request_retry(uid);
        Ok(())
    }

    /// Writes the record to disk as it is.
    async fn persist_record(&mut self) -> Result<(), BlockReason> {
        self.update_record(|_| {}).await
    }

    /// Handles the result of staging or publishing at `path`. After a final error on a path that the driver has never
    /// set up (an unconfirmed one), `forget` takes the step out of the record: a driver that does not know the volume
    /// would reject the teardown call as well.
    async fn settle_setup(
        &mut self,
        path: &Path,
        result: Result<(), DriverError>,
        forget: impl FnOnce(&mut Record),
    ) -> Result<(), BlockReason> {
        let Err(error) = result else {
            self.unconfirmed_paths.remove(path);
            return Ok(());
        };
        if error.is_final() && self.unconfirmed_paths.contains(path) {
            let mount_point = path.to_owned();
            let root = self.manager.root.clone();
            // This fails if the driver has left a mount or files, which its teardown call must then remove.
            if self.run_on_thread(move || remove_mount_point(&mount_point, &root)).await.is_ok() {
                self.unconfirmed_paths.remove(path);
                self.update_record(forget).await?;
            }
        }
        Err(error.into())
    }

    /// Adds a pod's mount to the record, unless the pod has released the volume. A recorded target path never changes.
    /// Returns the mount as recorded.
    fn add_user(&self, uid: &str, mut pod_mount: PodMount) -> Option<PodMount> {
        let mut table = self.manager.table();
        let mut mounts =
            table.volumes.values().filter_map(|entry| entry.volume_state.record.users.get(uid));
        let is_target_taken = mounts.any(|mount| mount.target == pod_mount.target);
        let state = &mut table.volumes.get_mut(&self.id)?.volume_state;
        if !state.requesters.contains_key(uid) {
            return None;
        }
        if let Some(recorded) = state.record.users.get(uid) {
            pod_mount.target.clone_from(&recorded.target);
        } else if is_target_taken {
            // An inline volume has the name of one of the pod's PersistentVolumes. Names are lowercase, so the prefix
            // is unique.
            let directory = format!("Second-{}", state.record.name);
            pod_mount.target = pod_mount.target.parent()?.with_file_name(directory).join("mount");
        }
        state.record.users.insert(uid.to_owned(), pod_mount.clone());
        Some(pod_mount)
    }

    /// Returns the contents of `vol_data.json`, which only volumes of external drivers have.
    fn vol_data(&self, source: &Source) -> Option<Value> {
        (!self.is_built_in()).then(|| vol_data::build(source, &self.manager.node))
    }

    /// Looks up the PersistentVolume or inline source that the pod's volume currently refers to.
    pub(super) fn source(&self, requester: &PodContext) -> Result<Source, MountError> {
        let volume = requester.volumes.first().unwrap_or(&Value::Null);
        let source = source::find(&requester.pod, volume, &|key| self.get(key))?;
        if source.id != self.id {
            return Err(MountError::ClaimReplaced);
        }
        Ok(source)
    }

    /// The driver's CSIDriver object, or null if there is none.
    pub(super) fn csi_driver(&self) -> Value {
        self.get(&storage_api::driver_key(&self.id.driver)).unwrap_or_default()
    }

    pub(super) fn is_built_in(&self) -> bool {
        self.manager.built_in(&self.id.driver).is_some()
    }

    /// Checks that the pod may use the volume on this node. Setting `nodeName` bypasses the scheduler's checks.
    fn check_usable(
        &self,
        source: &Source,
        csi_driver: &Value,
        requester: &PodContext,
    ) -> Result<(), MountError> {
        let (record, driver) = (self.record(), &self.id.driver);
        if source.is_inline() && self.is_built_in() {
            return Err(MountError::InlineUnsupported { driver: driver.clone() });
        }
        if restore_hold::is_held(&source.volume) {
            return Err(MountError::RestoreHold);
        }
        source.check_lifecycle_mode(csi_driver)?;
        let node = self.get(&storage_api::node_key(&self.manager.node)).unwrap_or_default();
        if !source.matches_node_affinity(&node) {
            return Err(MountError::NodeAffinity);
        }
        if storage::is_block(&source.volume) != record.block {
            return Err(MountError::VolumeModeConflict);
        }
        if source.access() == AccessMode::OnePod
            && record.users.keys().any(|uid| *uid != requester.pod.uid)
        {
            return Err(MountError::UsedByOtherPod);
        }
        Ok(())
    }

    /// Marks the volume as in use and checks that it is attached to this node. Returns the attachment metadata.
    pub(super) async fn attachment(
        &self,
        source: &Source,
        csi_driver: &Value,
    ) -> Result<BTreeMap<String, String>, BlockReason> {
        let Some(name) = self.record().listed_as else { return Ok(BTreeMap::new()) };
        let api = &*self.manager.env.storage;
        let node = &self.manager.node;
        self.follow(&storage_api::node_key(node));
        if self.manager.table().stale_entries.contains(&name) {
            let reason = "the node is still releasing an earlier use of the volume";
            return Err(BlockReason::Unattached(reason.to_owned()));
        }
        let updated_node = storage_api::set_in_use(api, node, &name, true).await?;
        let is_listed_as_attached = storage_api::is_attached(&updated_node, &name);
        let needs_attachment = !self.is_built_in() && storage::needs_attachment(Some(csi_driver));
        let key = match pvcs::attachment_of(&source.volume, node) {
            Some(key) if needs_attachment => key,
            // Without a VolumeAttachment, the Node status alone decides.
            _ if is_listed_as_attached => return Ok(BTreeMap::new()),
            _ => return Err(explain_unattached(&Value::Null)),
        };
        self.follow(&key);
        let attachment = api.read(&key).await?.unwrap_or_default();
        let is_deleting = object::deletion_timestamp(&attachment).is_some();
        if is_listed_as_attached && !is_deleting && attachment["status"]["attached"] == true {
            return Ok(source::string_map(at(&attachment, &["status", "attachmentMetadata"])));
        }
        Err(explain_unattached(&attachment))
    }

    /// Stages the volume, unless it is staged or needs no staging. The attempt is recorded first, so that it is undone
    /// even after a crash.
    async fn stage(&mut self, source: &Source, mut volume: NodeVolume) -> Result<(), BlockReason> {
        if self.with_state(|state| state.done.staged || state.record.staging.is_none()) {
            return Ok(());
        }
        volume.secrets = self.secrets(source, STAGE_SECRET)?;
        let driver = self.driver()?;
        let data = self.vol_data(source);
        let staging = volume.location.staging.clone();
        if !self.record().staged {
            self.unconfirmed_paths.insert(staging.clone());
        }
        self.update_record(|record| record.staged = true).await?;
        let staged = self.run_on_thread(move || {
            create_dir(&volume.location.staging)?;
            if let Some(data) = data {
                vol_data::write(&volume.location.staging, &data)?;
            }
            driver.stage(&volume)
        });
        let staged = staged.await;
        self.settle_setup(&staging, staged, |record| record.staged = false).await?;
        self.update_progress(|progress| progress.staged = true).await
    }

    /// Gathers the Secret, the tokens and the pod information for a publish call.
    pub(super) async fn prepare_publish(
        &self,
        source: &Source,
        mut volume: NodeVolume,
        requester: &PodContext,
    ) -> Result<PublishCall, BlockReason> {
        let csi_driver = self.csi_driver();
        volume.secrets = self.secrets(source, PUBLISH_SECRET)?;
        let mut context = BTreeMap::new();
        if csi_driver["spec"]["podInfoOnMount"] == true {
            context = pod_info(requester, source.is_inline());
        }
        if let Some(tokens) = self.fetch_tokens(&csi_driver, requester).await? {
            let is_secret = csi_driver["spec"]["serviceAccountTokenInSecrets"] == true;
            let fields = if is_secret { &mut volume.secrets } else { &mut context };
            fields.insert(format!("{CONTEXT}/serviceAccount.tokens"), tokens);
        }
        Ok(PublishCall { driver: self.driver()?, volume, context, vol_data: self.vol_data(source) })
    }

    /// Calls the driver to publish or republish the volume.
    pub(super) async fn node_publish(
        &self,
        call: PublishCall,
        user: &PodMount,
    ) -> Result<(), DriverError> {
        let PublishCall { driver, volume, context, vol_data: data } = call;
        let request =
            PublishRequest { target: user.target.clone(), read_only: user.read_only, context };
        self.run_on_thread(move || {
            if let Some(parent) = request.target.parent() {
                create_dir(parent)?;
            }
            if let Some(data) = data {
                vol_data::write(&request.target, &data)?;
            }
            driver.publish(&volume, &request)
        })
        .await
    }

    /// The data of the Secret that the volume references in `field`. Empty if there is no reference.
    pub(super) fn secrets(
        &self,
        source: &Source,
        field: &str,
    ) -> Result<BTreeMap<String, String>, MountError> {
        let Some(key) = pvcs::secret_of(&source.volume, field) else {
            return Ok(BTreeMap::new());
        };
        self.follow(&key);
        let secret = self.manager.env.objects.secret(&key.namespace, &key.name);
        let secret = secret.ok_or_else(|| MountError::SecretNotFound {
            field: field.to_owned(),
            namespace: key.namespace.clone(),
            name: key.name.clone(),
        })?;
        let entries = secret.data.iter().flatten();
        Ok(entries
            .map(|(key, value)| (key.clone(), String::from_utf8_lossy(&value.0).into()))
            .collect())
    }

    /// The ServiceAccount tokens that the driver requests, as JSON keyed by audience.
    async fn fetch_tokens(
        &self,
        csi_driver: &Value,
        requester: &PodContext,
    ) -> Result<Option<String>, MountError> {
        let mut tokens = Map::new();
        for request in list_at(csi_driver, &["spec", "tokenRequests"]) {
            let token_request = PodTokenRequest {
                account: requester.account.clone(),
                audience: str_at(request, &["audience"]).unwrap_or_default().to_owned(),
                seconds: request["expirationSeconds"].as_i64().unwrap_or(TOKEN_SECONDS),
            };
            let token = self.manager.env.tokens.fetch(&requester.pod, &token_request).await?;
            let expiry = jiff::Timestamp::now().checked_add(token.lifetime).unwrap_or_default();
            let token = json!({"token": token.text, "expirationTimestamp": print_time(expiry)});
            tokens.insert(token_request.audience, token);
        }
        Ok((!tokens.is_empty()).then(|| Value::Object(tokens).to_string()))
    }
}

/// Explains why a volume is not attached, given its VolumeAttachment, which is null if there is none.
fn explain_unattached(attachment: &Value) -> BlockReason {
    if let Some(error) = str_at(attachment, &["status", "attachError", "message"]) {
        return BlockReason::AttachFailed(error.to_owned());
    }
    BlockReason::Unattached(match object::name(attachment) {
        "" => "the volume is not attached to this node; it may still be attached to another node"
            .to_owned(),
        name => format!("the driver has not attached the volume yet (VolumeAttachment {name})"),
    })
}

fn pod_info(requester: &PodContext, is_inline: bool) -> BTreeMap<String, String> {
    let fields = [
        ("pod.name", requester.pod.name.as_str()),
        ("pod.namespace", &requester.pod.namespace),
        ("pod.uid", &requester.pod.uid),
        ("serviceAccount.name", &requester.account),
        ("ephemeral", if is_inline { "true" } else { "false" }),
    ];
    fields.map(|(key, value)| (format!("{CONTEXT}/{key}"), value.to_owned())).into()
}

fn create_dir(folder: &Path) -> Result<(), DriverError> {
    match fs::create_dir_all(folder) {
        // A stale mount from a crashed driver cannot be inspected. The driver handles it.
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
        made => made.map_err(DriverError::from_io("create", folder)),
    }
}
