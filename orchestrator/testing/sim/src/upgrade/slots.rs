//! A machine's two slots, as its boot manager and PID 1 treat them: what runs has so many tries until it has served, and gives way to the
//! other when none is left.

use podium_types::{OsOrder, OsPhase, OsRefusal, OsRelease, OsSlot, OsStatus};

/// How often a newer version is tried. An older one the boot manager would not choose by itself, so it is told to once.
const TRIES: u8 = 3;

/// See the module.
#[derive(Clone, Debug)]
pub(crate) struct Slots {
    running: OsRelease,
    blessed: bool,
    tries: u8,
    other: Option<OsRelease>,
    /// Whether the other was tried, and did not serve.
    failed: bool,
    /// By which generation of the ClusterUpgrade a version was booted last.
    tried: Option<i64>,
}

/// What the machine does about its order.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum UpgradeAction {
    Nothing,
    Fetch(OsRelease),
    /// Go down, and come up with what is in the other slot.
    Boot,
}

impl Slots {
    /// A machine that has served with this.
    pub(super) fn new(running: OsRelease) -> Self {
        Self { running, blessed: true, tries: 0, other: None, failed: false, tried: None }
    }

    pub(super) fn running(&self) -> &OsRelease {
        &self.running
    }

    pub(super) fn is_blessed(&self) -> bool {
        self.blessed
    }

    /// The machine gets power.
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

    /// The machine will come up with what is in the other slot.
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

    /// It has served for long enough.
    pub(super) fn bless(&mut self) {
        self.blessed = true;
    }

    /// An image has come.
    pub(super) fn stage(&mut self, release: OsRelease) {
        self.other = Some(release);
        self.failed = false;
    }

    /// What there is to say of an order, and to do about it.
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
