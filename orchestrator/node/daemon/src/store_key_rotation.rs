//! Rotation schedule for the store's encryption-at-rest key. The first key is created once every rollback version
//! supports encryption. Later keys are created monthly or when the Machine requests one. The store performs the
//! rotation; see docs/security/encryption-at-rest.md.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use podium_control_plane::RaftStore;
use podium_init::protocol::SlotsStatus;
use podium_membership::startup::now_seconds;
use podium_store::{FeatureLevel, KeyStatus, StoreHandle as _};
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::Time;
use podium_types::kind::resources;
use podium_types::{ObjectKey, STORE_KEY, StoreKey, object};
use podium_upgrade::SlotInventory;
use podium_uplink::informer::Informer;
use serde_json::Value;
use tokio::sync::watch;

/// Lifetime of the store's encryption key, which bounds how long deleted data is recoverable from a disk. A rotation
/// costs one snapshot and one log file.
const KEY_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);
/// Interval for checking the key's age. The task polls instead of sleeping until a date, because the wall clock can be
/// set.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Polling interval while the store retires a key, which takes a second or two.
const ROTATING_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Inputs of the rotation decision.
#[derive(Clone, Copy, Debug, Default)]
struct RotationInputs {
    key: Option<KeyStatus>,
    /// The key number that an administrator requested, or 0.
    requested: u64,
    /// Whether the running version has passed boot assessment.
    blessed: bool,
    /// The store format version (feature level) that the OS images in all of the machine's boot slots can read, if it
    /// has slots.
    slots_read: Option<u32>,
    now_seconds: u64,
}

impl RotationInputs {
    fn needs_new_key(self) -> bool {
        let Some(key) = self.key else {
            let all_slots_can_decrypt =
                self.slots_read.is_some_and(|level| level >= FeatureLevel::ENCRYPTED.0);
            return self.blessed && (all_slots_can_decrypt || self.requested > 0);
        };
        // A future timestamp comes from a wrong clock, and would otherwise postpone rotation.
        let is_old = key.made_seconds.abs_diff(self.now_seconds) >= KEY_LIFETIME.as_secs();
        key.alone && (is_old || key.number < self.requested)
    }
}

/// Rotates the store's encryption key of one member.
pub(crate) struct StoreKeyRotator {
    /// The name of the member's Machine.
    pub(crate) name: String,
    pub(crate) store: Arc<RaftStore>,
    pub(crate) slot_inventory: watch::Receiver<SlotInventory>,
    /// Whether the STATE partition is encrypted.
    pub(crate) sealed: bool,
}

impl StoreKeyRotator {
    /// Runs the rotation loop and publishes the value for `Machine.status.storeKey`.
    pub(crate) async fn run(mut self, status_tx: watch::Sender<Option<StoreKey>>) -> ! {
        let machine_key = ObjectKey::new(resources::MACHINES, "", self.name.clone()).storage_key();
        let mut machines = Informer::new(self.store.clone(), machine_key.clone());
        loop {
            let inputs = self.read_inputs(&machine_key);
            if inputs.needs_new_key() {
                match self.store.rotate_key(inputs.requested, inputs.now_seconds).await {
                    Ok(()) => tracing::info!("rotated the store's encryption key"),
                    Err(error) => tracing::warn!("{:#}", anyhow::Error::new(error)),
                }
            }
            let status = self.status();
            let pause = if status.as_ref().is_some_and(|status| status.rotating) {
                ROTATING_POLL_INTERVAL
            } else {
                POLL_INTERVAL
            };
            status_tx.send_if_modified(|published| {
                let is_changed = *published != status;
                *published = status;
                is_changed
            });
            tokio::select! {
                _ = machines.next() => {}
                Ok(()) = self.slot_inventory.changed() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// The key status for the Machine object.
    pub(crate) fn status(&self) -> Option<StoreKey> {
        let KeyStatus { number, made_seconds, alone } = self.store.key()?;
        let made = i64::try_from(made_seconds)
            .ok()
            .and_then(|seconds| Timestamp::from_second(seconds).ok());
        let number = i64::try_from(number).unwrap_or(i64::MAX);
        Some(StoreKey { number, made_at: made.map(Time), rotating: !alone, sealed: self.sealed })
    }

    /// Collects the inputs of the rotation decision. The Machine's annotation holds the key number that an
    /// administrator has requested.
    fn read_inputs(&self, machine_key: &str) -> RotationInputs {
        let view = self.store.local();
        let machine = view
            .get(machine_key)
            .and_then(|record| serde_json::from_slice::<Value>(&record.value).ok());
        let requested = machine
            .and_then(|machine| object::annotation(&machine, STORE_KEY)?.parse::<u32>().ok());
        let slot_inventory = self.slot_inventory.borrow();
        RotationInputs {
            key: self.store.key(),
            requested: requested.map_or(0, u64::from),
            blessed: slot_inventory.running.blessed,
            slots_read: slot_inventory.store_level,
            now_seconds: now_seconds(),
        }
    }
}

/// Whether the machine has no OS version to roll back to. True after a fresh install, even during boot assessment.
/// False if that is unknown, because the running version has neither passed boot assessment nor been found in a boot
/// slot.
pub(crate) fn is_the_only_version(slots: &SlotsStatus) -> bool {
    slots.other.is_none() && (slots.blessed || slots.partition.is_some())
}

#[cfg(test)]
mod tests {
    use podium_init::os_image::OsVersion;
    use podium_init::protocol::OtherSlot;

    use super::*;

    #[test]
    fn fresh_install_encrypts_immediately_but_upgrade_does_not() {
        let new = SlotsStatus { partition: Some("/dev/vda1".into()), ..SlotsStatus::default() };
        assert!(is_the_only_version(&new));
        assert!(is_the_only_version(&SlotsStatus { blessed: true, ..SlotsStatus::default() }));
        assert!(!is_the_only_version(&SlotsStatus::default()));
        let other = Some(OtherSlot { version: OsVersion::default(), failed: None });
        assert!(!is_the_only_version(&SlotsStatus { other, blessed: true, ..new }));
    }

    #[test]
    fn first_key_needs_a_confirmed_boot_and_either_compatible_slots_or_a_request() {
        for (blessed, slots_read, requested, wanted) in [
            (true, Some(3), 0, true),
            (true, Some(2), 0, false),
            (true, None, 0, false),
            (true, Some(2), 1, true),
            (true, None, 1, true),
            (false, Some(2), 1, false),
        ] {
            let facts =
                RotationInputs { blessed, slots_read, requested, ..RotationInputs::default() };
            assert_eq!(facts.needs_new_key(), wanted, "{facts:?}");
        }
    }

    #[test]
    fn key_rotates_when_old_or_when_higher_number_is_requested() {
        let key = KeyStatus { number: 4, made_seconds: 100 * 86_400, alone: true };
        let wants = |key, requested, day: u64| {
            RotationInputs {
                key: Some(key),
                requested,
                now_seconds: day * 86_400,
                ..RotationInputs::default()
            }
            .needs_new_key()
        };
        assert!(!wants(key, 4, 129) && !wants(key, 0, 99));
        assert!(wants(key, 5, 100) && wants(key, 0, 130) && wants(key, 0, 1));
        assert!(!wants(KeyStatus { alone: false, ..key }, 5, 130));
    }
}
