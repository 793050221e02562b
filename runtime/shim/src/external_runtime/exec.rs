//! Exec into a sandboxed container. The runtime's `exec` command stays in the foreground and exits with the process's
//! code.

use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::{fs, io};

use podium_shim_protocol::ExecConfig;
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use serde_json::{Value, json};

use super::SandboxedContainer;
use super::command::CommandLine;
use crate::cgroup::ManagedCgroup;
use crate::exec::StartedProcess;
use crate::terminal;

/// The files of a running exec session.
#[derive(Debug)]
pub(super) struct Session {
    container: String,
    process_file: PathBuf,
    /// The file to which the runtime writes the process's PID inside the sandbox.
    pid_file: PathBuf,
}

impl Session {
    /// Cleans up after the `exec` command. If the command was killed, as after a probe's timeout, its process in the
    /// sandbox is still running and must be killed too.
    pub(super) fn close(self, cli: &CommandLine, was_killed: bool) {
        if was_killed && let Ok(pid) = fs::read_to_string(&self.pid_file) {
            cli.run_in_background(&["kill", "--pid", &pid, &self.container, "KILL"]);
        }
        let _ = fs::remove_file(self.process_file);
        let _ = fs::remove_file(self.pid_file);
    }
}

impl SandboxedContainer {
    /// Starts a process. `stdio` has three descriptors unless a terminal is requested.
    pub(crate) fn exec(
        &self,
        config: &ExecConfig,
        group: &ManagedCgroup,
        mut stdio: Vec<OwnedFd>,
    ) -> io::Result<StartedProcess> {
        let runtime = &self.runtime;
        let mut spec: Value = serde_json::from_slice(&fs::read(self.bundle.join("config.json"))?)?;
        let process = &mut spec["process"];
        process["args"] = json!(config.args);
        process["terminal"] = json!(config.terminal.is_some());
        let mut terminal = None;
        if let Some(size) = config.terminal {
            let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
            let master = terminal.insert(openpt(flags)?);
            unlockpt(&master)?;
            terminal::resize(&master, size)?;
            let peer = ioctl_tiocgptpeer(&master, flags)?;
            stdio = vec![peer.try_clone()?, peer.try_clone()?, peer];
            if let Some(env) = process["env"].as_array_mut() {
                // A later entry overrides this one.
                env.insert(0, json!("TERM=xterm"));
            }
        }
        let [stdin, stdout, stderr] =
            <[OwnedFd; 3]>::try_from(stdio).map_err(|_| io::ErrorKind::InvalidInput)?;
        let number = runtime.session_count.replace(runtime.session_count.get() + 1);
        let [process_file, pid_file] = ["json", "pid"]
            .map(|extension| runtime.cli.state.join(format!("exec-{number}.{extension}")));
        fs::write(&process_file, process.to_string())?;
        let mut command = runtime.cli.command(Some(group))?;
        command
            .args(["exec", "--process"])
            .arg(&process_file)
            .arg("--internal-pid-file")
            .arg(&pid_file);
        let pid = command
            .arg(&self.id)
            .stdin(stdin)
            .stdout(stdout)
            .stderr(stderr)
            .spawn()?
            .id()
            .cast_signed();
        runtime
            .sessions
            .borrow_mut()
            .insert(pid, Session { container: self.id.clone(), process_file, pid_file });
        Ok(StartedProcess { pid, terminal })
    }
}
