//! Process supervisor with restart backoff (compare systemd's Restart=always): a pure state machine, and
//! [`Supervisor::drive`], which spawns the process.
//!
//! ```text
//!            start            exited early              due
//!  Stopped ─────────► Running ────────────► BackOff ─────────► Running …
//!     ▲                  │                     │
//!     └──── exited ◄── Stopping ◄── stop ──────┘ (nothing to wait for: Stopped at once)
//! ```
//!
//! A process that ran for [`STABLE_AFTER`] or reported that it is serving restarts immediately. Otherwise the delay
//! doubles each time, up to [`BACKOFF_MAX`]. The supervisor never gives up, because an idle machine is useless. A
//! serving process gets no backoff even if it crashes often, because its uptime is the operator's chance to delete the
//! object that crashes it.

use std::io;
use std::time::Duration;

use crate::console::{uptime, warn};

/// Initial backoff, long enough that a crash loop does not flood the console.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
/// Maximum backoff, so that a fix takes effect within 30 seconds.
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// A process that runs this long is not in a crash loop.
const STABLE_AFTER: Duration = Duration::from_secs(30);

/// Input to the supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// The process should run.
    Start,
    /// The process was spawned with this PID.
    Started(u32),
    /// Spawning failed.
    NotStarted,
    /// The process with this PID exited.
    Exited(u32),
    /// The process should no longer be restarted.
    Stop,
    /// The process reported that it is serving.
    Serving,
    /// A timer fired.
    Tick,
}

/// Action requested by the supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// Spawn the process, then report [`Event::Started`] or [`Event::NotStarted`].
    Spawn,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Stopped,
    /// Waiting for the result of [`Action::Spawn`].
    Starting {
        since: Duration,
    },
    Running {
        pid: u32,
        since: Duration,
    },
    BackOff {
        until: Duration,
    },
    Stopping {
        pid: u32,
    },
}

/// Supervisor state for one process.
#[derive(Clone, Debug)]
pub(crate) struct Supervisor {
    state: State,
    /// Failures since the process was last stable.
    failures: u32,
    restarts: u32,
}

impl Supervisor {
    /// Creates a supervisor in the stopped state.
    pub(crate) fn new() -> Self {
        Self { state: State::Stopped, failures: 0, restarts: 0 }
    }

    /// Returns the PID while the process is running.
    pub(crate) fn pid(&self) -> Option<u32> {
        match self.state {
            State::Running { pid, .. } | State::Stopping { pid } => Some(pid),
            State::Stopped | State::Starting { .. } | State::BackOff { .. } => None,
        }
    }

    pub(crate) fn restarts(&self) -> u32 {
        self.restarts
    }

    /// Time of the next [`Event::Tick`].
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        match self.state {
            State::BackOff { until } => Some(until),
            State::Stopped
            | State::Starting { .. }
            | State::Running { .. }
            | State::Stopping { .. } => None,
        }
    }

    /// Handles an event and calls `spawn` if a start is due. `name` is used in console messages.
    pub(crate) fn drive(
        &mut self,
        event: Event,
        name: &str,
        spawn: impl FnOnce() -> io::Result<u32>,
    ) {
        let Some(Action::Spawn) = self.step(uptime(), event) else { return };
        let outcome = match spawn() {
            Ok(pid) => Event::Started(pid),
            Err(error) => {
                warn(&format!("{name} cannot be started: {error}"));
                Event::NotStarted
            }
        };
        self.step(uptime(), outcome);
    }

    /// Advances the process's state machine by one event. Returns [`Action::Spawn`] when the process must be started.
    fn step(&mut self, now: Duration, event: Event) -> Option<Action> {
        match (self.state, event) {
            (State::Stopped, Event::Start) => self.spawn(now),
            (State::BackOff { until }, Event::Tick) if now >= until => {
                self.restarts = self.restarts.saturating_add(1);
                self.spawn(now)
            }
            (State::Starting { since }, Event::Started(pid)) => {
                self.state = State::Running { pid, since };
                None
            }
            (State::Starting { .. }, Event::NotStarted) => self.back_off(now),
            (State::Running { pid, since }, Event::Exited(exited)) if pid == exited => {
                if now.saturating_sub(since) >= STABLE_AFTER {
                    self.failures = 0;
                }
                self.back_off(now)
            }
            (State::Running { .. }, Event::Serving) => {
                self.failures = 0;
                None
            }
            (State::Running { pid, .. }, Event::Stop) => {
                self.state = State::Stopping { pid };
                None
            }
            (State::BackOff { .. } | State::Starting { .. }, Event::Stop) => {
                self.state = State::Stopped;
                None
            }
            (State::Stopping { pid }, Event::Exited(exited)) if pid == exited => {
                self.state = State::Stopped;
                None
            }
            // Events for another process, or with no effect in this state.
            (
                State::Stopped
                | State::Starting { .. }
                | State::Running { .. }
                | State::BackOff { .. }
                | State::Stopping { .. },
                Event::Start
                | Event::Started(_)
                | Event::NotStarted
                | Event::Exited(_)
                | Event::Stop
                | Event::Serving
                | Event::Tick,
            ) => None,
        }
    }

    fn spawn(&mut self, now: Duration) -> Option<Action> {
        self.state = State::Starting { since: now };
        Some(Action::Spawn)
    }

    fn back_off(&mut self, now: Duration) -> Option<Action> {
        let wait = BACKOFF_MIN.saturating_mul(1 << self.failures.min(16)).min(BACKOFF_MAX);
        self.failures = self.failures.saturating_add(1);
        self.state = State::BackOff { until: now.saturating_add(wait) };
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(milliseconds: u64) -> Duration {
        Duration::from_millis(milliseconds)
    }

    fn running(supervisor: &mut Supervisor, now: Duration, event: Event) {
        assert_eq!(supervisor.step(now, event), Some(Action::Spawn));
        assert_eq!(supervisor.step(now, Event::Started(7)), None);
    }

    #[test]
    fn crash_loop_backoff_doubles_and_never_gives_up() {
        let mut supervisor = Supervisor::new();
        let mut now = ms(0);
        running(&mut supervisor, now, Event::Start);
        let mut waits = Vec::new();
        for _ in 0..12 {
            supervisor.step(now, Event::Exited(7));
            let until = supervisor.next_wake().expect("it will be started again");
            waits.push((until - now).as_millis());
            now = until;
            running(&mut supervisor, now, Event::Tick);
        }
        assert_eq!(
            waits,
            [100, 200, 400, 800, 1600, 3200, 6400, 12800, 25600, 30000, 30000, 30000]
        );
        assert_eq!(supervisor.restarts(), 12);
    }

    #[test]
    fn stable_process_restarts_immediately() {
        let mut supervisor = Supervisor::new();
        running(&mut supervisor, ms(0), Event::Start);
        for _ in 0..3 {
            supervisor.step(ms(1), Event::Exited(7));
            let due = supervisor.next_wake().expect("due");
            running(&mut supervisor, due, Event::Tick);
        }
        let later = ms(10_000) + STABLE_AFTER;
        supervisor.step(later, Event::Exited(7));
        assert_eq!(supervisor.next_wake(), Some(later + BACKOFF_MIN));
    }

    #[test]
    fn serving_process_restarts_immediately() {
        let mut supervisor = Supervisor::new();
        let mut now = ms(0);
        running(&mut supervisor, now, Event::Start);
        for _ in 0..20 {
            supervisor.step(now, Event::Serving);
            supervisor.step(now, Event::Exited(7));
            assert_eq!(supervisor.next_wake(), Some(now + BACKOFF_MIN));
            now += BACKOFF_MIN;
            running(&mut supervisor, now, Event::Tick);
        }
    }

    #[test]
    fn stopped_process_is_not_restarted() {
        let mut supervisor = Supervisor::new();
        running(&mut supervisor, ms(0), Event::Start);
        supervisor.step(ms(1), Event::Stop);
        assert_eq!(supervisor.pid(), Some(7));
        supervisor.step(ms(2), Event::Exited(7));
        assert_eq!((supervisor.pid(), supervisor.next_wake()), (None, None));
        assert_eq!(supervisor.step(ms(3), Event::Tick), None);
    }

    #[test]
    fn exit_of_unrelated_process_is_ignored() {
        let mut supervisor = Supervisor::new();
        running(&mut supervisor, ms(0), Event::Start);
        supervisor.step(ms(1), Event::Exited(8));
        assert_eq!(supervisor.pid(), Some(7));
    }

    #[test]
    fn failed_spawn_is_retried() {
        let mut supervisor = Supervisor::new();
        assert_eq!(supervisor.step(ms(0), Event::Start), Some(Action::Spawn));
        supervisor.step(ms(0), Event::NotStarted);
        assert_eq!(supervisor.next_wake(), Some(BACKOFF_MIN));
    }
}
