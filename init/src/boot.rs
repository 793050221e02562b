//! Boot sequence: a table of phases, each of which is timed and reported. The boot continues if a phase fails.
//!
//! Order matters, and each entry documents its constraint. No phase waits for the network or for time synchronization,
//! because the node tolerates both arriving later. The phases are implemented in [`phases`].

use std::time::Duration;

use podium_init::protocol::{PhaseOutcome, PhaseReport};
use podium_std_ext::format_chain;

use crate::console::{info, uptime};
use crate::disk::storage;
use crate::init::Init;

mod phases;

use phases::Outcome;

/// One step of the boot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Phase {
    /// Short name for the console and the boot trace.
    name: &'static str,
    /// Runs the phase. Returns a short summary, or a description of the failure.
    run: fn(&mut Init) -> Outcome,
    /// Delegates the work to a helper process and returns true if there is one. PID 1 then handles events until the
    /// helper finishes, and runs the phase afterwards.
    delegate: Option<fn(&mut Init) -> bool>,
}

impl Phase {
    const fn new(name: &'static str, run: fn(&mut Init) -> Outcome) -> Self {
        Self { name, run, delegate: None }
    }
}

const CONFIG: Phase = Phase::new("config", phases::find_config);
const STATE: Phase = Phase::new("state", phases::mount_state);
// Right after STATE, and before the slots phase, which needs the records to explain a failed version.
const RECORDER: Phase = Phase::new("recorder", phases::start_recorder);
// The choice of ESP depends on where STATE is, and the timeouts depend on the config.
const SLOTS: Phase = Phase::new("slots", phases::settle_slots);
// After STATE, which may hold the only usable config.
const HOSTNAME: Phase = Phase::new("hostname", phases::set_hostname);
// Before tuning, which may disable autoloading, and before any pod starts.
const HOST: Phase = Phase::new("host", phases::prepare_host);
// After the modules, because tuning may set their parameters.
const TUNING: Phase = Phase::new("tuning", phases::tune);
const NODE: Phase = Phase::new("node", phases::start_node);

/// The full boot sequence, in order.
pub(crate) const PHASES: &[Phase] = &[
    // Before anything is mounted, because mounts would stay behind on the old root.
    Phase::new("root", phases::make_root_pivotable),
    Phase::new("mounts", phases::mount_kernel_file_systems),
    // Parameters that later phases rely on: no modprobe, forwarding.
    Phase::new("kernel", phases::set_kernel_parameters),
    // Before any file is created or certificate is validated.
    Phase::new("clock", phases::set_clock),
    // Before loading drivers, which may hang. Until this point the boot timeout alarm detects hangs.
    Phase::new("watchdog", phases::arm_watchdog),
    // Modules for pods and pod networking load in parallel with the phases up to `modules`, on another CPU if
    // available.
    Phase::new("loader", phases::start_module_child),
    // Disks, network interfaces and the hypervisor's config appear here.
    Phase::new("devices", phases::find_devices),
    // Before any disk is used: an installer must leave an installed one alone.
    Phase::new("origin", phases::find_origin),
    CONFIG,
    // As early as the config allows, so that DHCP overlaps with disk setup.
    Phase::new("network", phases::start_network),
    STATE,
    RECORDER,
    SLOTS,
    HOSTNAME,
    // The node programs the data path as soon as it starts.
    Phase::new("modules", phases::finish_data_modules),
    HOST,
    TUNING,
    // Before the node, which connects to the socket at startup.
    Phase::new("socket", phases::open_control_socket),
    NODE,
    // Modules that only multi-machine clusters need. The node does not wait for them.
    Phase {
        name: "late",
        run: phases::finish_late_modules,
        delegate: Some(phases::request_late_modules),
    },
    // After the last module was loaded and deleted.
    Phase::new("seal", phases::seal_root),
];

/// Boot sequence of a [native](podium_init::native) machine, which has no hardware and whose file systems are already
/// mounted.
pub(crate) const NATIVE_PHASES: &[Phase] = &[
    Phase::new("log", phases::start_log_server),
    Phase::new("kernel", phases::set_kernel_parameters),
    CONFIG,
    Phase::new("network", phases::start_network),
    STATE,
    RECORDER,
    SLOTS,
    HOSTNAME,
    HOST,
    TUNING,
    Phase::new("socket", phases::open_control_socket),
    NODE,
];

/// Phases to rerun when a disk, an initial config or the STATE key becomes available after boot.
pub(crate) const LATE_PHASES: &[Phase] =
    &[CONFIG, STATE, RECORDER, SLOTS, HOSTNAME, HOST, TUNING, NODE];

/// Phases to run after installing to a disk.
pub(crate) const INSTALLED_PHASES: &[Phase] =
    &[Phase::new("state", phases::mount_installed_state), RECORDER];

/// A boot sequence in progress.
#[derive(Debug)]
pub(crate) struct Boot {
    /// The remaining phases.
    phases: &'static [Phase],
    /// Time at which the next phase was delegated to a helper process, if it was.
    delegated_at: Option<Duration>,
}

impl Boot {
    pub(crate) fn new(phases: &'static [Phase]) -> Self {
        Self { phases, delegated_at: None }
    }

    /// Runs boot phases in order until one delegates its work to a child process. Call again when that work has
    /// finished, to complete the phase and continue.
    pub(crate) fn advance(&mut self, init: &mut Init) {
        while let Some((phase, rest)) = self.phases.split_first() {
            let began = match self.delegated_at.take() {
                Some(began) => {
                    init.waiting_phase = None;
                    began
                }
                None => {
                    let now = uptime();
                    if phase.delegate.is_some_and(|delegate| delegate(init)) {
                        self.delegated_at = Some(now);
                        init.waiting_phase = Some(phase.name);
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

/// Reruns the phase `tuning` while its failure keeps an image from being blessed, because a data disk or the interface
/// of a sysctl may appear late.
pub(crate) fn retry_tuning(init: &mut Init) {
    let has_failed = init.find_new_failure().is_some_and(|phase| phase.name == TUNING.name);
    if has_failed && init.shutdown.is_none() {
        run(&TUNING, uptime(), init);
    }
}

/// Mounts the data disks that are missing, after a new disk has appeared. Once all are there, the phase `tuning` runs
/// again, which clears its failure.
pub(crate) fn mount_late_disks(init: &mut Init) {
    let disks = init.config.get().into_iter().flat_map(|config| &config.machine.disks);
    // The errors were reported when the config was applied.
    let missing_count = disks.filter(|disk| storage::mount(disk).is_err()).count();
    if missing_count == 0 && !init.missing_disks.is_empty() {
        run(&TUNING, uptime(), init);
    }
}

/// Runs a phase and records it in the boot trace.
fn run(phase: &Phase, began: Duration, init: &mut Init) {
    let (outcome, detail) = match (phase.run)(init) {
        Ok(detail) => (PhaseOutcome::Done, detail),
        Err(error) => (PhaseOutcome::Failed, format_chain(&error)),
    };
    let took = uptime().saturating_sub(began);
    let mark = if outcome == PhaseOutcome::Failed { "!! " } else { "" };
    info(&format!("{:<9}{:>5} ms  {mark}{detail}", phase.name, took.as_millis()));
    // If a phase is rerun, keep only its latest outcome.
    init.boot_trace.retain(|report| report.name != phase.name);
    init.boot_trace.push(PhaseReport { name: phase.name.to_owned(), began, took, outcome, detail });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulated duration of delegated work.
    const WORK: Duration = Duration::from_millis(20);

    const TWO_OF_THREE_WORK: &[Phase] = &[
        Phase::new("first", |_| Err(std::io::Error::other("nothing to mount").into())),
        Phase {
            name: "second",
            run: |_| Ok("done elsewhere".to_owned()),
            delegate: Some(|_| true),
        },
        Phase { name: "third", run: |_| Ok("done here".to_owned()), delegate: Some(|_| false) },
    ];

    fn names(init: &Init) -> Vec<(&str, PhaseOutcome)> {
        init.boot_trace.iter().map(|phase| (phase.name.as_str(), phase.outcome)).collect()
    }

    #[test]
    fn boot_continues_after_failure_and_waits_for_delegated_phase() {
        let mut init = Init::new();
        let mut boot = Boot::new(TWO_OF_THREE_WORK);
        boot.advance(&mut init);
        assert_eq!(names(&init), [("first", PhaseOutcome::Failed)]);
        assert_eq!(init.waiting_phase, Some("second"));
        boot.advance(&mut init);
        assert_eq!(init.waiting_phase, None);
        let (failed, done) = (PhaseOutcome::Failed, PhaseOutcome::Done);
        assert_eq!(names(&init), [("first", failed), ("second", done), ("third", done)]);
        boot.advance(&mut init);
        assert_eq!(init.boot_trace.len(), 3, "a finished boot stays finished");
    }

    #[test]
    fn phase_duration_includes_delegated_work() {
        let mut init = Init::new();
        let mut boot = Boot::new(TWO_OF_THREE_WORK);
        boot.advance(&mut init);
        let delegated_at = uptime();
        while uptime() < delegated_at + WORK {
            std::thread::yield_now();
        }
        boot.advance(&mut init);
        let second = init.boot_trace.get(1).expect("the second phase");
        assert!(second.began <= delegated_at && second.took >= WORK, "{second:?}");
    }
}
