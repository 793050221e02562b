//! Model of a machine's A/B boot slots: a version has a limited number of boot attempts until it is marked good, and then falls back.

use podium_types::{OsOrder, OsPhase, OsRefusal, OsRelease, OsSlot, OsStatus};

/// Boot attempts for a newer version. An older version gets a single one-shot boot.
const TRIES: u8 = 3;

#[derive(Clone, Debug)]
pub(crate) struct Slots {
    running: OsRelease,
    blessed: bool,
    tries: u8,
    other: Option<OsRelease>,
    /// Whether the other slot's version failed its boot assessment.
    failed: bool,
    /// The ClusterUpgrade generation of the last boot attempt.
    tried: Option<i64>,
}

/// A machine's next upgrade action.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum UpgradeAction {
    Nothing,
    Fetch(OsRelease),
    /// Reboot into the other slot.
    Boot,
}

impl Slots {
    /// Creates a machine whose running version is marked good.
    pub(super) fn new(running: OsRelease) -> Self {
        Self { running, blessed: true, tries: 0, other: None, failed: false, tried: None }
    }

    pub(super) fn running(&self) -> &OsRelease {
        &self.running
    }

    pub(super) fn is_blessed(&self) -> bool {
        self.blessed
    }

    /// Simulates slot selection at boot.
    pub(super) fn power_on(&mut self) {
        if self.blessed {
            return;
        }
        match self.tries.checked_sub(1) {
            Some(left) => self.tries = left,
            None => {
                self.change();
                (self.blessed, self.failed) = (true, true);
            }
        }
    }

    /// Makes the machine boot the version in the other slot next.
    pub(super) fn prefer_other(&mut self, generation: i64) {
        let before = self.running.clone();
        self.change();
        self.tries = if before.is_later_than(&self.running) { 1 } else { TRIES };
        (self.blessed, self.failed) = (false, false);
        self.tried = Some(generation);
    }

    fn change(&mut self) {
        if let Some(other) = &mut self.other {
            std::mem::swap(&mut self.running, other);
        }
    }

    /// Marks the running version as good.
    pub(super) fn bless(&mut self) {
        self.blessed = true;
    }

    /// Stages an image in the other slot.
    pub(super) fn stage(&mut self, release: OsRelease) {
        self.other = Some(release);
        self.failed = false;
    }

    /// Returns the status to report and the action to take for a Machine's upgrade instructions (`spec.os`).
    pub(super) fn follow(
        &self,
        order: Option<&OsOrder>,
        refuses: bool,
    ) -> (OsStatus, UpgradeAction) {
        let slot = |release: &OsRelease, blessed| {
            let OsRelease { version, image } = release.clone();
            OsSlot { version, digest: image.digest, blessed }
        };
        let mut status = OsStatus {
            running: slot(&self.running, self.blessed),
            other: self.other.as_ref().map(|other| slot(other, !self.failed)),
            ..OsStatus::default()
        };
        let Some(order) = order else { return (status, UpgradeAction::Nothing) };
        status.generation = order.generation;
        let wanted = OsRelease { version: order.version.clone(), image: order.image.clone() };
        let has_it = self.other.as_ref().is_some_and(|other| order.is_for(other));
        let (phase, act) = match () {
            () if !self.blessed => (OsPhase::Trying, UpgradeAction::Nothing),
            () if order.is_for(&self.running) => (OsPhase::Running, UpgradeAction::Nothing),
            () if has_it && self.failed && self.tried == Some(order.generation) => {
                status.message = "not blessed: it does not serve".to_owned();
                (OsPhase::FellBack, UpgradeAction::Nothing)
            }
            () if has_it && order.boot => (OsPhase::Booting, UpgradeAction::Boot),
            () if has_it => (OsPhase::Staged, UpgradeAction::Nothing),
            () if refuses => {
                let [check, found, advice] =
                    ["drivers", "nvme is missing", "build it in"].map(str::to_owned);
                status.refusals = vec![OsRefusal { check, found, advice }];
                (OsPhase::Refused, UpgradeAction::Nothing)
            }
            () => (OsPhase::Fetching, UpgradeAction::Fetch(wanted)),
        };
        status.phase = phase;
        (status, act)
    }
}
