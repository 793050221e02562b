//! A/B boot slot management, PID 1's part of an OS upgrade. Finds the partition of the running version, cleans up after earlier boots, runs
//! the boot assessment, and selects the version to boot next.

use std::path::{Path, PathBuf};
use std::time::Duration;

use podium_init::flight_recorder::{self, FOLDER};
use podium_init::os_image::{OsImageId, OsVersion};
use podium_init::protocol::{OtherSlot, SlotsStatus, StateStatus};
use podium_init::slots::{self, BootCounter, Partition, Slot};

use crate::boot_assessment::{BootAssessment, Event, Verdict};
use crate::console::chain;
use crate::devices::firmware;
use crate::disk::scan;
use crate::hardware_wait;
use crate::modules::ModuleLoader;

const NO_BOOT_MANAGER: &str = "the machine was not started by UEFI or BIOS from its disk, so it has no slots: install the disk image, and start the machine from it";
const NO_GRUB_ENVIRONMENT: &str = "GRUB cannot count boots: the EFI system partition has no loader/grubenv. Create an empty file of that name, and reboot";
const NOT_COUNTED: &str = "the firmware does not count boots: it cannot write to its partition. Look for a newer firmware";

/// State of the boot slots and of the running version's assessment.
#[derive(Debug, Default)]
pub(crate) struct BootSlots {
    running: OsImageId,
    status: SlotsStatus,
    /// Present while the boot assessment is in progress.
    assessment: Option<BootAssessment>,
    /// A reason to fail the assessment regardless of the node's health.
    fatal_reason: Option<String>,
}

/// Uptime minus hardware waits, the clock for boot assessment. Slow hardware would otherwise fail every upgrade.
fn assessment_time(uptime: Duration) -> Duration {
    uptime.saturating_sub(hardware_wait::total())
}

impl BootSlots {
    /// Finds the running version's slot, deactivates other slots that were due to boot, and returns a summary. `factor` is the timeout
    /// multiplier for slow machines.
    pub(crate) fn settle(
        &mut self,
        version: &str,
        state: &StateStatus,
        factor: u32,
        modules: &mut ModuleLoader,
    ) -> Result<String, String> {
        self.running = OsImageId::running(version.parse().unwrap_or_default());
        // Without slots there is no boot assessment.
        self.status = SlotsStatus { blessed: true, ..SlotsStatus::default() };
        if !firmware::is_uefi() && !firmware::is_grub() {
            self.status.trouble = Some(NO_BOOT_MANAGER.to_owned());
            return Ok("none, without a boot manager".to_owned());
        }
        let partitions = partitions(state);
        match find(&partitions, self.running) {
            Ok(Some((path, mut partition, running))) => {
                self.running = running;
                // Also with UEFI: the disk may have been moved since GRUB tried an image.
                let counted = partition.count_grub_attempts().map_err(|error| chain(&error));
                let settled = slots::plan_post_boot(partition.slots(), self.running);
                let renamed = partition.rename(&settled.renames).map_err(|error| chain(&error));
                let slots = partition.slots().to_vec();
                self.status.partition = Some(path);
                self.status.other = other(&slots, self.running, settled.failed);
                if let Some(OtherSlot { failed: Some(failed), .. }) = &mut self.status.other
                    && let Some((image, _)) = settled.failed
                    && let Some(why) = flight_recorder::failure(Path::new(FOLDER), image)
                {
                    failed.push_str(&format!("; {why}"));
                }
                self.start_assessment(&slots, factor);
                if firmware::is_grub() && !partition.has_grub_environment() {
                    self.status.trouble = Some(NO_GRUB_ENVIRONMENT.to_owned());
                }
                counted.and(renamed).map(|()| self.summary())
            }
            Ok(None) => {
                let version = self.running.version;
                let from = firmware::loader_partition(modules);
                let from = from.map_or(Ok(None), |id| scan::find_partition(&id));
                let from = from
                    .map_err(|error| format!("cannot find the boot entry of {version}: {error}"));
                let from =
                    from.inspect_err(|trouble| self.status.trouble = Some(trouble.clone()))?;
                if from.is_some_and(|device| partitions.contains(&device)) {
                    self.status.blessed = false;
                    let why = format!("the boot entry of {version} was lost in a power failure");
                    self.fatal_reason = Some(why.clone());
                    return Err(why);
                }
                let trouble = format!(
                    "{version} was started from elsewhere: no EFI system partition of this machine has it. Start the machine from its disk"
                );
                self.status.trouble = Some(trouble.clone());
                Err(trouble)
            }
            Err(trouble) => {
                self.status.trouble = Some(trouble.clone());
                Err(trouble)
            }
        }
    }

    /// Determines whether the running version is marked good, needs assessment, or can never be marked good.
    fn start_assessment(&mut self, slots: &[Slot], factor: u32) {
        let own = slots.iter().find(|slot| slot.image == self.running);
        self.status.blessed = own.is_some_and(|slot| slot.tries.is_none());
        self.assessment = None;
        match own.and_then(|slot| slot.tries) {
            None => {}
            Some(BootCounter { done: 0, .. }) => self.status.trouble = Some(NOT_COUNTED.to_owned()),
            Some(_) => {
                let is_good = |slot: &Slot| slot.image != self.running && slot.tries.is_none();
                self.assessment = Some(BootAssessment::new(factor, slots.iter().any(is_good)));
            }
        }
    }

    fn summary(&self) -> String {
        let SlotsStatus { trouble, blessed, other, .. } = &self.status;
        let own = match (blessed, trouble) {
            (true, _) => "is blessed".to_owned(),
            (false, Some(trouble)) => format!("is not blessed: {trouble}"),
            (false, None) => "is on trial".to_owned(),
        };
        let other = other.as_ref().map(|OtherSlot { version, failed }| {
            let build = if *version == self.running.version { "another build of " } else { "" };
            match failed {
                Some(failed) => format!("; {build}{version} does not run: {failed}"),
                None => format!("; {build}{version} rests"),
            }
        });
        format!("{} {own}{}", self.running.version, other.unwrap_or_default())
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
    pub(crate) fn bless(&mut self) -> Result<(), String> {
        let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
        let blessed = self.open().and_then(|mut partition| {
            let renames = slots::bless(partition.slots(), self.running);
            partition.rename(&renames).map_err(|error| chain(&error))
        });
        self.status.blessed = blessed.is_ok();
        self.status.trouble = blessed.clone().err();
        blessed
    }

    /// Selects another version for the next boot.
    pub(crate) fn prefer(
        &mut self,
        wanted: OsVersion,
        modules: &mut ModuleLoader,
    ) -> Result<(), String> {
        if !self.status.blessed {
            return Err(format!("{} is not blessed", self.running));
        }
        let mut partition = self.open()?;
        let plan = slots::prefer(partition.slots(), self.running, wanted)
            .map_err(|error| error.to_string())?;
        // Set the variable first: it has no effect until the file it names exists.
        if firmware::is_grub() {
            partition
                .write_grub_environment(plan.once.as_deref())
                .map_err(|error| chain(&error))?;
        } else if let Some(image) = &plan.once {
            firmware::boot_once(modules, image).map_err(|error| {
                format!("cannot set the EFI variable that selects the next boot: {error}")
            })?;
        }
        partition.rename(&plan.renames).map_err(|error| chain(&error))
    }

    fn open(&self) -> Result<Partition, String> {
        let trouble = || self.status.trouble.clone().unwrap_or_else(|| NO_BOOT_MANAGER.to_owned());
        let path = self.status.partition.as_ref().ok_or_else(trouble)?;
        Partition::open(path).map_err(|error| format!("{}: {}", path.display(), chain(&error)))
    }
}

/// Returns all EFI system partitions, starting with the one on the STATE disk.
fn partitions(state: &StateStatus) -> Vec<PathBuf> {
    let mut disks = scan::disks();
    if let StateStatus::Mounted { device, .. } = state {
        disks.sort_by_key(|disk| !device.starts_with(&disk.path));
    }
    scan::efi_partitions(&disks)
}

/// Finds the partition that holds this version. If none does, returns the first read error, if any.
fn find(
    partitions: &[PathBuf],
    running: OsImageId,
) -> Result<Option<(PathBuf, Partition, OsImageId)>, String> {
    let mut trouble = None;
    for path in partitions {
        match Partition::open(path) {
            Ok(partition) => {
                if let Some(running) = slots::booted_from(partition.slots(), running) {
                    return Ok(Some((path.clone(), partition, running)));
                }
            }
            Err(error) => {
                trouble = trouble.or(Some(format!("{}: {}", path.display(), chain(&error))));
            }
        }
    }
    trouble.map_or(Ok(None), Err)
}

/// Returns the newest slot other than the running one.
fn other(
    slots: &[Slot],
    running: OsImageId,
    failed: Option<(OsImageId, u16)>,
) -> Option<OtherSlot> {
    let image = slots.iter().map(|slot| slot.image).rfind(|image| *image != running)?;
    let failed = failed.filter(|(which, _)| *which == image).map(|(_, times)| match times {
        0 => "the boot manager has passed it by: its file is damaged".to_owned(),
        1 => "tried once".to_owned(),
        times => format!("tried {times} times"),
    });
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
        let other = other(&slots, running, settled.failed);
        let status = SlotsStatus { other, ..SlotsStatus::default() };
        let mut boots = BootSlots { running, status, ..BootSlots::default() };
        boots.start_assessment(&slots, 1);
        boots
    }

    #[test]
    fn assessment_starts_only_if_firmware_counts_boots() {
        let tried = Some(BootCounter { left: 2, done: 1 });
        let boots = judged([None, tried]);
        assert_eq!(boots.summary(), "0.2.0 is on trial; 0.1.0 rests");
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
        let passed_by = after("the boot manager has passed it by: its file is damaged");
        assert_eq!(failed(BootCounter::NEW), passed_by);
        assert_eq!(failed(BootCounter::INACTIVE), "0.2.0 is blessed; 0.1.0 rests");
    }
}
