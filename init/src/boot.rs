//! The boot as data: a list of phases, each timed, reported and passed by if it fails.
//!
//! The order carries the meaning, and each entry says why it stands where it stands. Nothing waits for the network or
//! for the right time: the node copes with both coming later. What each phase does is in [`phases`].

use std::time::Duration;

use podium_init::protocol::{PhaseOutcome, PhaseReport};

use crate::console::{say, uptime};
use crate::init::Init;
use crate::recorder_supervisor;

mod phases;

/// One step of the boot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Phase {
    /// A short word, for the console and the boot trace.
    name: &'static str,
    /// The work: what it did in a few words, or what is missing because of it.
    run: fn(&mut Init) -> Result<String, String>,
    /// For work that another process does: hands it over, and is true if there is such a process. The phase then runs when
    /// that has finished, and PID 1 serves events meanwhile.
    hand_over: Option<fn(&mut Init) -> bool>,
}

impl Phase {
    const fn new(name: &'static str, run: fn(&mut Init) -> Result<String, String>) -> Self {
        Self { name, run, hand_over: None }
    }
}

const CONFIG: Phase = Phase::new("config", phases::find_config);
const STATE: Phase = Phase::new("state", phases::mount_state);
// As soon as there is STATE, and before the slots, which ask why a version does not run.
const RECORDER: Phase = Phase::new("recorder", recorder_supervisor::start);
// Which of several partitions it is depends on where STATE is, and how patient it is on the config.
const SLOTS: Phase = Phase::new("slots", phases::settle_slots);
// After STATE, which may hold the only usable config.
const HOSTNAME: Phase = Phase::new("hostname", phases::set_hostname);
// After the modules, whose parameters it may set.
const TUNING: Phase = Phase::new("tuning", phases::tune);
const NODE: Phase = Phase::new("node", phases::start_node);

/// The whole boot, in order.
pub(crate) const PHASES: &[Phase] = &[
    // Before anything is mounted, because mounts would stay behind on the old root.
    Phase::new("root", phases::make_root_pivotable),
    Phase::new("mounts", phases::mount_kernel_file_systems),
    // Parameters that later phases rely on: no modprobe, forwarding.
    Phase::new("kernel", phases::set_kernel_parameters),
    // Before files are made and certificates judged.
    Phase::new("clock", phases::set_clock),
    // Before drivers are loaded that may hang. Up to here the alarm guards the boot.
    Phase::new("watchdog", phases::arm_watchdog),
    // What pods and their network need is loaded beside everything up to `modules`, on another processor if there is one.
    Phase::new("loader", phases::start_module_child),
    // Disks, links and the hypervisor's config appear here.
    Phase::new("devices", phases::find_devices),
    CONFIG,
    // As early as the config allows: a server answers while the disk is made ready.
    Phase::new("network", phases::start_network),
    STATE,
    RECORDER,
    SLOTS,
    HOSTNAME,
    // The node programs the data path first of all.
    Phase::new("modules", phases::finish_data_modules),
    TUNING,
    // Before the node, which asks it first.
    Phase::new("socket", phases::open_control_socket),
    NODE,
    // What only a second machine makes necessary; the node does not wait for it.
    Phase {
        name: "late",
        run: phases::finish_late_modules,
        hand_over: Some(phases::request_late_modules),
    },
    // After the last module was loaded and deleted.
    Phase::new("seal", phases::seal_root),
];

/// The boot of a [native](podium_init::native) machine, which has no hardware and finds its file systems mounted.
pub(crate) const NATIVE_PHASES: &[Phase] = &[
    Phase::new("log", phases::start_log_server),
    Phase::new("kernel", phases::set_kernel_parameters),
    CONFIG,
    Phase::new("network", phases::start_network),
    STATE,
    RECORDER,
    SLOTS,
    HOSTNAME,
    TUNING,
    Phase::new("socket", phases::open_control_socket),
    NODE,
];

/// What becomes possible by a drive that came late, a first config, or the key of STATE.
pub(crate) const LATE_PHASES: &[Phase] = &[CONFIG, STATE, RECORDER, SLOTS, HOSTNAME, TUNING, NODE];

/// What is left to do on a disk that was just installed to.
pub(crate) const INSTALLED_PHASES: &[Phase] = &[STATE, RECORDER];

/// A boot under way.
#[derive(Debug)]
pub(crate) struct Boot {
    /// What is still to be done.
    phases: &'static [Phase],
    /// When the first of them was handed over to another process, if it was.
    handed_over: Option<Duration>,
}

impl Boot {
    /// A boot that consists of these phases.
    pub(crate) fn new(phases: &'static [Phase]) -> Self {
        Self { phases, handed_over: None }
    }

    /// Runs one phase after the other, up to one that is handed over. To be called again when its work is finished.
    pub(crate) fn advance(&mut self, init: &mut Init) {
        while let Some((phase, rest)) = self.phases.split_first() {
            let began = match self.handed_over.take() {
                Some(began) => began,
                None => {
                    let now = uptime();
                    if phase.hand_over.is_some_and(|hand_over| hand_over(init)) {
                        self.handed_over = Some(now);
                        return;
                    }
                    now
                }
            };
            self.phases = rest;
            run(phase, began, init);
            init.feed_watchdog();
        }
    }
}

/// Runs a phase, and puts it into the boot trace.
fn run(phase: &Phase, began: Duration, init: &mut Init) {
    let (outcome, detail) = match (phase.run)(init) {
        Ok(detail) => (PhaseOutcome::Done, detail),
        Err(detail) => (PhaseOutcome::Failed, detail),
    };
    let took = uptime().saturating_sub(began);
    let mark = if outcome == PhaseOutcome::Failed { "!! " } else { "" };
    say(&format!("{:<9}{:>5} ms  {mark}{detail}", phase.name, took.as_millis()));
    // Of a phase that is run once more, the last outcome is the true one.
    init.boot_trace.retain(|report| report.name != phase.name);
    init.boot_trace.push(PhaseReport { name: phase.name.to_owned(), began, took, outcome, detail });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Work that another process would take 20 ms for.
    const WORK: Duration = Duration::from_millis(20);

    const TWO_OF_THREE_WORK: &[Phase] = &[
        Phase::new("first", |_| Err("nothing to mount".to_owned())),
        Phase {
            name: "second",
            run: |_| Ok("done elsewhere".to_owned()),
            hand_over: Some(|_| true),
        },
        Phase { name: "third", run: |_| Ok("done here".to_owned()), hand_over: Some(|_| false) },
    ];

    fn names(init: &Init) -> Vec<(&str, PhaseOutcome)> {
        init.boot_trace.iter().map(|phase| (phase.name.as_str(), phase.outcome)).collect()
    }

    #[test]
    fn a_phase_that_fails_is_passed_by_and_one_that_is_handed_over_is_waited_for() {
        let mut init = Init::new();
        let mut boot = Boot::new(TWO_OF_THREE_WORK);
        boot.advance(&mut init);
        assert_eq!(names(&init), [("first", PhaseOutcome::Failed)]);
        boot.advance(&mut init);
        let (failed, done) = (PhaseOutcome::Failed, PhaseOutcome::Done);
        assert_eq!(names(&init), [("first", failed), ("second", done), ("third", done)]);
        boot.advance(&mut init);
        assert_eq!(init.boot_trace.len(), 3, "a finished boot stays finished");
    }

    #[test]
    fn the_time_of_a_phase_counts_from_its_handing_over() {
        let mut init = Init::new();
        let mut boot = Boot::new(TWO_OF_THREE_WORK);
        boot.advance(&mut init);
        let handed_over = uptime();
        while uptime() < handed_over + WORK {
            std::thread::yield_now();
        }
        boot.advance(&mut init);
        let second = init.boot_trace.get(1).expect("the second phase");
        assert!(second.began <= handed_over && second.took >= WORK, "{second:?}");
    }
}
