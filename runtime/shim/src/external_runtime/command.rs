//! The command line of an external runtime.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use podium_shim_protocol::{paths, runtimes};
use serde_json::Value;

use crate::cgroup::ManagedCgroup;
use crate::workload::prepare_child;

#[derive(Debug)]
pub(super) struct CommandLine {
    binary: PathBuf,
    arguments: String,
    /// The runtime's state directory for this pod.
    pub(super) state: PathBuf,
}

impl CommandLine {
    /// Reads the runtime settings of the pod in `dir`.
    pub(super) fn read(dir: &Path) -> io::Result<Self> {
        let handler = fs::read_link(paths::runtime(dir))?;
        Ok(Self {
            binary: handler.join(runtimes::BINARY),
            arguments: fs::read_to_string(handler.join(runtimes::ARGUMENTS))?,
            state: dir.join("runtime-state"),
        })
    }

    fn log(&self) -> PathBuf {
        self.state.join("log.json")
    }

    /// Builds a runtime command with the global flags. The command and any processes that it leaves behind run in the
    /// cgroup `group`, or else in the caller's.
    pub(super) fn command(&self, group: Option<&ManagedCgroup>) -> io::Result<Command> {
        let mut command = Command::new(&self.binary);
        command.args(self.arguments.lines()).args(["--ignore-cgroups", "--log-format=json"]);
        command.arg("--root").arg(&self.state).arg("--log").arg(self.log());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        prepare_child(&mut command, group)?;
        Ok(command)
    }

    /// Runs a command to completion. Errors are read from the runtime's log file, because containers inherit the
    /// standard streams.
    pub(super) fn run(&self, command: &mut Command) -> io::Result<()> {
        fs::write(self.log(), "")?;
        let status = command.status()?;
        if status.success() {
            return Ok(());
        }
        let log = fs::read(self.log())?;
        let entries = serde_json::Deserializer::from_slice(&log).into_iter::<Value>();
        let errors = entries.map_while(Result::ok).filter(|entry| entry["level"] == "error");
        let messages: Vec<_> =
            errors.filter_map(|entry| Some(entry["msg"].as_str()?.to_owned())).collect();
        Err(io::Error::other(format!(
            "{} failed ({status}): {}",
            self.binary.display(),
            messages.join("; ")
        )))
    }

    /// Starts a command whose result does not matter. The shim's event loop reaps it.
    pub(super) fn run_in_background(&self, arguments: &[&str]) {
        let _ = self.command(None).and_then(|mut command| command.args(arguments).spawn());
    }
}
