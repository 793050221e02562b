//! A/B boot slot management, PID 1's part of an OS upgrade. Finds the partition of the running version, cleans up after
//! earlier boots, runs the boot assessment, and selects the version to boot next.

use std::path::{Path, PathBuf};
use std::time::Duration;

use podium_init::flight_recorder::{self, FOLDER};
use podium_init::os_image::{OsImageId, OsVersion};
use podium_init::protocol::{OtherSlot, SlotsStatus, StateStatus};
use podium_init::slots::{self, BootCounter, NoSlot, Partition, Slot, SlotsError};
use podium_std_ext::format_chain;

use crate::boot_assessment::{BootAssessment, Event, Verdict};
use crate::boot_origin::Source;
use crate::devices::firmware;
use crate::disk::scan::{self, UnreadableDrive};
use crate::hardware_wait;
use crate::modules::ModuleLoader;

const NO_BOOT_MANAGER: &str = "the machine was not started by UEFI or BIOS from its disk, so it has no slots: install the disk image, and start the machine from it";
const FROM_MEDIUM: &str = "the machine runs from its installation medium, so it has no slots: `podium why` says how to install it";
const FROM_NETWORK: &str = "the machine was started from the network, so it has no slots: install it, and start it from its disk";
const NO_GRUB_ENVIRONMENT: &str = "GRUB cannot count boots: the EFI system partition has no loader/grubenv. Create an empty file of that name, and reboot";
const NOT_COUNTED: &str = "the firmware does not count boots: it cannot write to its partition. Look for a newer firmware";

/// Error finding, marking or selecting a boot slot.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BootSlotsError {
    #[error("{}", .path.display())]
    Open { path: PathBuf, source: SlotsError },
    #[error(transparent)]
    Write(#[from] SlotsError),
    #[error(transparent)]
    NoSlot(#[from] NoSlot),
    #[error("cannot find the boot entry of {version}")]
    FindEntry { version: OsVersion, source: UnreadableDrive },
    #[error("the boot entry of {0} was lost in a power failure")]
    EntryLost(OsVersion),
    #[error(
        "{0} was started from elsewhere: no EFI system partition of this machine has it. Start the machine from its disk"
    )]
    StartedElsewhere(OsVersion),
    #[error("{0} is not blessed")]
    NotBlessed(OsImageId),
    #[error("cannot set the EFI variable that selects the next boot")]
    EfiVariable(#[source] std::io::Error),
    /// The machine has no slots. Holds [`SlotsStatus::trouble`].
    #[error("{0}")]
    Unavailable(String),
}

/// The slot that the running image was booted from.
struct RunningSlot {
    device: PathBuf,
    partition: Partition,
    image: OsImageId,
}

/// State of the boot slots and of the running version's assessment.
#[derive(Debug, Default)]
pub(crate) struct BootSlots {
    running: OsImageId,
    status: SlotsStatus,
    /// Present while the boot assessment is in progress.
    assessment: Option<BootAssessment>,
    /// The running image's boot counter when this boot began, which includes this attempt.
    counter: Option<BootCounter>,
    /// A reason to fail the assessment regardless of the node's health.
    fatal_reason: Option<String>,
}

/// Uptime minus hardware waits, the clock for boot assessment. Slow hardware would otherwise fail every upgrade.
fn assessment_time(uptime: Duration) -> Duration {
    uptime.saturating_sub(hardware_wait::total())
}

impl BootSlots {
    /// Returns a summary if the image was loaded from outside the machine's disks. A slot may then hold the same image,
    /// but this boot says nothing about it, and must change none.
    pub(crate) fn ignore_unless_from_disk(&mut self, source: Source) -> Option<String> {
        let trouble = match source {
            Source::Medium => FROM_MEDIUM,
            Source::Network => FROM_NETWORK,
            Source::Disk | Source::Unknown => return None,
        };
        self.status = SlotsStatus {
            trouble: Some(trouble.to_owned()),
            blessed: true,
            runs_from_medium: source == Source::Medium,
            ..SlotsStatus::default()
        };
        Some(format!("none, because it was {}", source.describe()))
    }

    /// Finds the running version's slot, deactivates other slots that were due to boot, and returns a summary. `factor`
    /// is the timeout multiplier for slow machines.
    pub(crate) fn settle(
        &mut self,
        version: &str,
        state: &StateStatus,
        factor: u32,
        modules: &mut ModuleLoader,
    ) -> Result<String, BootSlotsError> {
        // An unreadable version becomes 0.0.0, which no slot has, so the failure is reported below.
        self.running = OsImageId::running(version.parse().unwrap_or_default());
        // Without slots there is no boot assessment.
        self.status = SlotsStatus { blessed: true, ..SlotsStatus::default() };
        if !firmware::is_uefi() && !firmware::is_grub() {
            self.status.trouble = Some(NO_BOOT_MANAGER.to_owned());
            return Ok("none, without a boot manager".to_owned());
        }
        let partitions = list_partitions(state);
        let error = match find_running_slot(&partitions, self.running) {
            Ok(Some(slot)) => return self.settle_partition(slot, factor),
            Ok(None) => explain_missing_slot(self.running.version, &partitions, modules),
            Err(error) => error,
        };
        if matches!(error, BootSlotsError::EntryLost(_)) {
            self.status.blessed = false;
            self.fatal_reason = Some(format_chain(&error));
        } else {
            self.status.trouble = Some(format_chain(&error));
        }
        Err(error)
    }

    /// Updates the boot counters, starts the boot assessment, and returns a summary. A failed write is returned only
    /// after the status is complete. `timeout_factor` is the multiplier for slow machines.
    fn settle_partition(
        &mut self,
        slot: RunningSlot,
        timeout_factor: u32,
    ) -> Result<String, BootSlotsError> {
        let RunningSlot { device, mut partition, image } = slot;
        self.running = image;
        // Also with UEFI: the disk may have been moved since GRUB tried an image.
        let count_result = partition.count_grub_attempts();
        let plan = slots::plan_post_boot(partition.slots(), self.running);
        let rename_result = partition.rename(&plan.renames);
        self.status.partition = Some(device);
        self.status.other = describe_other_slot(partition.slots(), self.running, plan.failed);
        if let Some(OtherSlot { failed: Some(failed), .. }) = &mut self.status.other
            && let Some((image, _)) = plan.failed
            && let Some(cause) = flight_recorder::failure(Path::new(FOLDER), image)
        {
            failed.push_str(&format!("; {cause}"));
        }
        self.start_assessment(partition.slots(), timeout_factor);
        if firmware::is_grub() && !partition.has_grub_environment() {
            self.status.trouble = Some(NO_GRUB_ENVIRONMENT.to_owned());
        }
        count_result?;
        rename_result?;
        Ok(self.summary())
    }

    /// Determines whether the running version is marked good, needs assessment, or can never be marked good.
    fn start_assessment(&mut self, slots: &[Slot], factor: u32) {
        let running_slot = slots.iter().find(|slot| slot.image == self.running);
        self.status.blessed = running_slot.is_some_and(|slot| slot.tries.is_none());
        self.assessment = None;
        self.counter = running_slot.and_then(|slot| slot.tries);
        match self.counter {
            None => {}
            Some(BootCounter { done: 0, .. }) => self.status.trouble = Some(NOT_COUNTED.to_owned()),
            Some(_) => {
                let is_good = |slot: &Slot| slot.image != self.running && slot.tries.is_none();
                self.assessment = Some(BootAssessment::new(factor, slots.iter().any(is_good)));
            }
        }
    }

    /// Describes the running version's boot assessment and the other slot, for the boot log.
    fn summary(&self) -> String {
        let SlotsStatus { trouble, blessed, other, .. } = &self.status;
        let state = match (blessed, trouble, self.counter) {
            (true, ..) => "is blessed".to_owned(),
            (false, Some(trouble), _) => format!("is not blessed: {trouble}"),
            (false, None, None) => "is not blessed".to_owned(),
            (false, None, Some(BootCounter { left, done })) => {
                let attempts = done.saturating_add(left);
                format!("is in boot assessment, attempt {done} of {attempts}")
            }
        };
        let other = other.as_ref().map(|OtherSlot { version, failed }| {
            let build = if *version == self.running.version { "another build of " } else { "" };
            match failed {
                Some(failed) => format!("; {build}{version} does not run: {failed}"),
                None => format!("; {build}{version} is inactive"),
            }
        });
        format!("{} {state}{}", self.running.version, other.unwrap_or_default())
    }

    pub(crate) fn status(&self) -> &SlotsStatus {
        &self.status
    }

    /// Returns true while the boot assessment is in progress.
    pub(crate) fn is_assessing(&self) -> bool {
        self.assessment.is_some()
    }

    /// Passes an event to the boot assessment, if one is in progress.
    pub(crate) fn step(&mut self, now: Duration, event: Event) -> Option<Verdict> {
        if let Some(why) = self.fatal_reason.take() {
            return Some(Verdict::GiveUp { why });
        }
        let verdict = self.assessment.as_mut()?.step(assessment_time(now), event)?;
        self.assessment = None;
        Some(verdict)
    }

    /// Time of the next [`Event::Tick`].
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        self.assessment.as_ref()?.next_wake().map(|at| at.saturating_add(hardware_wait::total()))
    }

    /// Whether the watchdog may be fed.
    pub(crate) fn may_go_on(&self, now: Duration) -> bool {
        self.assessment
            .as_ref()
            .is_none_or(|assessment| assessment.should_feed_watchdog(assessment_time(now)))
    }

    /// Marks the running version as good.
    pub(crate) fn bless(&mut self) -> Result<(), BootSlotsError> {
        let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
        let result = self.open().and_then(|mut partition| {
            let renames = slots::bless(partition.slots(), self.running);
            Ok(partition.rename(&renames)?)
        });
        self.status.blessed = result.is_ok();
        self.status.trouble = result.as_ref().err().map(|error| format_chain(error));
        result
    }

    /// Selects another version for the next boot.
    pub(crate) fn prefer(
        &mut self,
        version: OsVersion,
        modules: &mut ModuleLoader,
    ) -> Result<(), BootSlotsError> {
        if !self.status.blessed {
            return Err(BootSlotsError::NotBlessed(self.running));
        }
        let mut partition = self.open()?;
        let plan = slots::prefer(partition.slots(), self.running, version)?;
        // Set the variable first: it has no effect until the file it names exists.
        if firmware::is_grub() {
            partition.write_grub_environment(plan.once.as_deref())?;
        } else if let Some(image) = &plan.once {
            firmware::boot_once(modules, image).map_err(BootSlotsError::EfiVariable)?;
        }
        Ok(partition.rename(&plan.renames)?)
    }

    fn open(&self) -> Result<Partition, BootSlotsError> {
        let Some(path) = &self.status.partition else {
            let reason = self.status.trouble.as_deref().unwrap_or(NO_BOOT_MANAGER);
            return Err(BootSlotsError::Unavailable(reason.to_owned()));
        };
        open_partition(path)
    }
}

/// Returns all EFI system partitions, starting with the one on the STATE disk.
fn list_partitions(state: &StateStatus) -> Vec<PathBuf> {
    let mut disks = scan::disks();
    if let StateStatus::Mounted { device, .. } = state {
        disks.sort_by_key(|disk| !device.starts_with(&disk.path));
    }
    scan::efi_partitions(&disks)
}

/// Finds the partition that holds this version. If none does, returns the first read error, if any.
fn find_running_slot(
    devices: &[PathBuf],
    running: OsImageId,
) -> Result<Option<RunningSlot>, BootSlotsError> {
    let mut first_error = None;
    for device in devices {
        match open_partition(device) {
            Ok(partition) => {
                if let Some(image) = slots::booted_from(partition.slots(), running) {
                    return Ok(Some(RunningSlot { device: device.clone(), partition, image }));
                }
            }
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    first_error.map_or(Ok(None), Err)
}

fn open_partition(path: &Path) -> Result<Partition, BootSlotsError> {
    Partition::open(path).map_err(|source| BootSlotsError::Open { path: path.to_owned(), source })
}

/// Determines why none of these partitions has the running version.
fn explain_missing_slot(
    version: OsVersion,
    partitions: &[PathBuf],
    modules: &mut ModuleLoader,
) -> BootSlotsError {
    let Some(loader_id) = firmware::loader_partition(modules) else {
        return BootSlotsError::StartedElsewhere(version);
    };
    match scan::find_partition(&loader_id) {
        Ok(Some(device)) if partitions.contains(&device) => BootSlotsError::EntryLost(version),
        Ok(_) => BootSlotsError::StartedElsewhere(version),
        Err(source) => BootSlotsError::FindEntry { version, source },
    }
}

/// Returns the status of the newest slot other than the running one. `failed` is the image that failed to boot, if any,
/// with its number of attempts.
fn describe_other_slot(
    slots: &[Slot],
    running: OsImageId,
    failed: Option<(OsImageId, u16)>,
) -> Option<OtherSlot> {
    let image = slots.iter().map(|slot| slot.image).rfind(|image| *image != running)?;
    let failed =
        failed.filter(|(failed_image, _)| *failed_image == image).map(
            |(_, attempts)| match attempts {
                0 => "the boot manager skipped it, because its file is damaged".to_owned(),
                1 => "tried once".to_owned(),
                attempts => format!("tried {attempts} times"),
            },
        );
    Some(OtherSlot { version: image.version, failed })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slots(tries: [Option<BootCounter>; 2]) -> Vec<Slot> {
        let versions = ["0.1.0", "0.2.0"].map(|text| text.parse().expect("a version"));
        let slot = |(version, tries)| Slot {
            image: OsImageId { version, build: None },
            rebuild: false,
            tries,
            bytes: 1,
        };
        versions.into_iter().zip(tries).map(slot).collect()
    }

    /// Returns the slot state of a machine that runs the newer of two versions.
    fn judged(tries: [Option<BootCounter>; 2]) -> BootSlots {
        let slots = slots(tries);
        let running = slots.last().expect("two slots").image;
        let settled = slots::plan_post_boot(&slots, running);
        let other = describe_other_slot(&slots, running, settled.failed);
        let status = SlotsStatus { other, ..SlotsStatus::default() };
        let mut boots = BootSlots { running, status, ..BootSlots::default() };
        boots.start_assessment(&slots, 1);
        boots
    }

    #[test]
    fn assessment_starts_only_if_firmware_counts_boots() {
        let tried = Some(BootCounter { left: 2, done: 1 });
        let boots = judged([None, tried]);
        assert_eq!(
            boots.summary(),
            "0.2.0 is in boot assessment, attempt 1 of 3; 0.1.0 is inactive"
        );
        assert!(boots.is_assessing() && !boots.may_go_on(Duration::from_secs(150)));
        let alone = judged([Some(BootCounter::INACTIVE), tried]);
        assert!(alone.may_go_on(Duration::from_secs(150)), "it would come back as it is");
        let boots = judged([None, None]);
        assert!(boots.status.blessed && !boots.is_assessing());
        let boots = judged([None, Some(BootCounter::NEW)]);
        assert!(!boots.status.blessed && !boots.is_assessing());
        assert!(boots.summary().starts_with("0.2.0 is not blessed: the firmware does not count"));
    }

    #[test]
    fn summary_reports_attempts_of_failed_version() {
        let failed = |tries| judged([Some(tries), None]).summary();
        let after = |words| format!("0.2.0 is blessed; 0.1.0 does not run: {words}");
        assert_eq!(failed(BootCounter { left: 0, done: 3 }), after("tried 3 times"));
        assert_eq!(failed(BootCounter { left: 0, done: 1 }), after("tried once"));
        let skipped = after("the boot manager skipped it, because its file is damaged");
        assert_eq!(failed(BootCounter::NEW), skipped);
        assert_eq!(failed(BootCounter::INACTIVE), "0.2.0 is blessed; 0.1.0 is inactive");
    }
}
