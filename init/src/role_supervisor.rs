//! Supervisor of a process that runs `init ROLE` and takes no input: the flight recorder or the block device manager.

use std::process::{Command, Stdio};
use std::time::Duration;

use crate::supervisor::{Event, Supervisor};

/// Keeps one role of `init` running.
#[derive(Debug)]
pub(crate) struct RoleSupervisor {
    supervisor: Supervisor,
    /// The argument of `init` that selects the role.
    role: &'static str,
    /// The name of the process in console messages.
    description: &'static str,
}

impl RoleSupervisor {
    /// Creates the supervisor without starting the process.
    pub(crate) fn new(role: &'static str, description: &'static str) -> Self {
        Self { supervisor: Supervisor::new(), role, description }
    }

    pub(crate) fn start(&mut self) {
        self.step(Event::Start);
    }

    /// Disables restarts.
    pub(crate) fn stop(&mut self) {
        self.step(Event::Stop);
    }

    pub(crate) fn exited(&mut self, pid: u32) {
        self.step(Event::Exited(pid));
    }

    /// Restarts the process if its backoff has expired.
    pub(crate) fn tick(&mut self) {
        self.step(Event::Tick);
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.supervisor.pid()
    }

    /// Time of the next required call to [`Self::tick`].
    pub(crate) fn next_wake(&self) -> Option<Duration> {
        self.supervisor.next_wake()
    }

    fn step(&mut self, event: Event) {
        self.supervisor.drive(event, self.description, || {
            let mut command = Command::new("/init");
            command.arg(self.role).env_clear().stdin(Stdio::null());
            Ok(crate::spawn::spawn(&mut command)?.id())
        });
    }
}
