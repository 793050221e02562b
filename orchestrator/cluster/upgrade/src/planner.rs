//! What a machine does about the version that it should have. Pure: from the order, and from what its slots hold.
//!
//! ```text
//!  Fetching ──► Staged ──► Booting ──► Trying ──► Running
//!     │                                  │
//!     ▼                                  ▼
//!  Refused                            FellBack
//! ```
//!
//! Each is read from the machine again, so it does not matter which of them this program has seen.

use podium_types::{OsOrder, OsPhase, OsRefusal, OsSlot, OsStatus};

use super::last_attempt::BootAttempts;

/// How often a version is booted for one generation of the order although nothing tells what became of it: the power may go between
/// the order to boot and the boot.
const BOOTS_MAX: u32 = 3;

/// The machine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slots<'a> {
    /// What runs.
    pub(crate) running: &'a OsSlot,
    /// What is in the other slot, …
    pub(crate) other: Option<&'a OsSlot>,
    /// …and why it does not run although it was to, if it was.
    pub(crate) failed: Option<&'a str>,
    /// The order that was booted last.
    pub(crate) tried: BootAttempts,
    /// Why the order was refused when it was looked at last, if it was.
    pub(crate) refusals: &'a [OsRefusal],
}

/// What is to be done; also about what was refused, after a while: the reason may have passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Nothing,
    /// Get the image, check it, and put it into the other slot.
    Fetch,
    /// Boot what is in the other slot, if nothing speaks against it by now.
    Boot,
}

/// The status to publish, and what to do.
pub(crate) fn next(order: Option<&OsOrder>, here: &Slots<'_>) -> (OsStatus, Action) {
    let status = OsStatus {
        running: here.running.clone(),
        other: here.other.cloned(),
        ..OsStatus::default()
    };
    let Some(order) = order else { return (status, Action::Nothing) };
    let (phase, message, act) = judge(order, here);
    let refusals = if phase == OsPhase::Refused { here.refusals.to_vec() } else { Vec::new() };
    let (generation, message) = (order.generation, message.to_owned());
    (OsStatus { generation, phase, message, refusals, ..status }, act)
}

fn judge<'a>(order: &OsOrder, here: &Slots<'a>) -> (OsPhase, &'a str, Action) {
    let holds = |slot: &OsSlot| !slot.digest.is_empty() && slot.digest == order.image.digest;
    // Of what runs on a machine without slots only the version is known.
    let runs = here.running.digest.is_empty() && here.running.version == order.version;
    if runs || holds(here.running) {
        let phase = if here.running.blessed { OsPhase::Running } else { OsPhase::Trying };
        return (phase, "", Action::Nothing);
    }
    let times = if here.tried.generation == order.generation { here.tried.times } else { 0 };
    let refused = !here.refusals.is_empty();
    match (here.other.filter(|slot| holds(slot)), here.failed) {
        (Some(_), Some(why)) if times > 0 => (OsPhase::FellBack, why, Action::Nothing),
        (Some(_), _) if times >= BOOTS_MAX => {
            let why = "it was to boot again and again, and did not";
            (OsPhase::FellBack, why, Action::Nothing)
        }
        (Some(_), _) if order.boot && refused => (OsPhase::Refused, "", Action::Boot),
        (Some(_), _) if order.boot => (OsPhase::Booting, "", Action::Boot),
        (Some(_), _) => (OsPhase::Staged, "", Action::Nothing),
        (None, _) if refused => (OsPhase::Refused, "", Action::Fetch),
        (None, _) => (OsPhase::Fetching, "", Action::Fetch),
    }
}

#[cfg(test)]
mod tests {
    use podium_types::OsImage;

    use super::*;

    fn slot(version: &str, blessed: bool) -> OsSlot {
        OsSlot { version: version.to_owned(), digest: format!("sha256:{version}"), blessed }
    }

    /// An order for 0.2.0 of generation 7.
    fn order(boot: bool) -> OsOrder {
        let image = OsImage { digest: "sha256:0.2.0".to_owned(), ..OsImage::default() };
        OsOrder { version: "0.2.0".to_owned(), image, boot, generation: 7 }
    }

    #[test]
    fn machine_does_what_is_missing_and_says_how_far_it_is() {
        let (old, new, on_trial) = (slot("0.1.0", true), slot("0.2.0", true), slot("0.2.0", false));
        let refusal = [OsRefusal { check: "room".to_owned(), ..OsRefusal::default() }];
        let damaged = OsSlot { digest: String::new(), ..on_trial.clone() };
        let unknown = OsSlot { version: "0.2.0".to_owned(), ..OsSlot::default() };
        let usual = Slots {
            running: &old,
            other: None,
            failed: None,
            tried: BootAttempts::default(),
            refusals: &[],
        };
        let staged = Slots { other: Some(&on_trial), ..usual };
        let tried = |generation, times| BootAttempts { generation, times };
        for (boot, here, phase, act) in [
            (true, usual, OsPhase::Fetching, Action::Fetch),
            (true, Slots { refusals: &refusal, ..usual }, OsPhase::Refused, Action::Fetch),
            (false, staged, OsPhase::Staged, Action::Nothing),
            (true, staged, OsPhase::Booting, Action::Boot),
            (true, Slots { refusals: &refusal, ..staged }, OsPhase::Refused, Action::Boot),
            (true, Slots { tried: tried(7, 1), ..staged }, OsPhase::Booting, Action::Boot),
            (true, Slots { tried: tried(7, 3), ..staged }, OsPhase::FellBack, Action::Nothing),
            (true, Slots { running: &on_trial, ..usual }, OsPhase::Trying, Action::Nothing),
            (true, Slots { running: &new, ..usual }, OsPhase::Running, Action::Nothing),
            (true, Slots { running: &unknown, ..usual }, OsPhase::Trying, Action::Nothing),
            (
                true,
                Slots { failed: Some("why"), tried: tried(7, 1), ..staged },
                OsPhase::FellBack,
                Action::Nothing,
            ),
            // Under another generation it is tried again…
            (
                true,
                Slots { failed: Some("why"), tried: tried(6, 1), ..staged },
                OsPhase::Booting,
                Action::Boot,
            ),
            // …and one that is gone is fetched again, whatever was tried.
            (
                true,
                Slots { failed: Some("why"), tried: tried(7, 1), ..usual },
                OsPhase::Fetching,
                Action::Fetch,
            ),
            // So is one that cannot be read.
            (true, Slots { other: Some(&damaged), ..usual }, OsPhase::Fetching, Action::Fetch),
            (
                true,
                Slots { other: Some(&slot("0.3.0", true)), ..usual },
                OsPhase::Fetching,
                Action::Fetch,
            ),
        ] {
            let (status, done) = next(Some(&order(boot)), &here);
            assert_eq!((status.phase, done), (phase, act), "boot: {boot}, {here:?}");
            assert_eq!(status.generation, 7);
            assert_eq!(status.refusals.is_empty(), phase != OsPhase::Refused);
            assert_eq!(status.message.is_empty(), phase != OsPhase::FellBack);
        }
        let (status, act) = next(None, &staged);
        assert_eq!((status.phase, status.generation, act), (OsPhase::Idle, 0, Action::Nothing));
        assert_eq!((status.running, status.other), (old, Some(on_trial)));
    }
}
