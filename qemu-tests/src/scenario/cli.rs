//! Helpers that run the `podium` CLI in tests.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Context as _;
use podium_local_cluster::debian;
use podium_local_cluster::links::machine_name;

use super::{Rig, project};

/// The setup port of a machine that is not yet a node.
const SETUP_PORT: u16 = 6445;

/// Runs the binary in `PODIUM` and returns its stdout. On failure the error includes its stderr.
pub fn podium(arguments: &[impl AsRef<OsStr>]) -> anyhow::Result<String> {
    let program = std::env::var_os("PODIUM")
        .context("PODIUM must be set to the CLI binary (make sets it)")?;
    let mut command = Command::new(program);
    command.args(arguments).current_dir(project());
    Ok(String::from_utf8(debian::run(command)?)?)
}

/// Checks that a command failed with an error containing `words`, and returns the full error.
pub fn refused(done: anyhow::Result<String>, words: &str) -> anyhow::Result<String> {
    let error = format!(
        "{:#}",
        done.err().with_context(|| format!(
            "expected an error containing {words:?}, but the command succeeded"
        ))?
    );
    anyhow::ensure!(
        error.contains(words),
        "expected an error containing {words:?}, found: {error}"
    );
    Ok(error)
}

impl Rig {
    /// Runs `podium` against this cluster's first machine.
    pub fn podium(&self, arguments: &[&str]) -> anyhow::Result<String> {
        podium(&self.podium_arguments(arguments))
    }

    /// Appends this cluster's connection flags to `arguments`.
    pub fn podium_arguments(&self, arguments: &[&str]) -> Vec<String> {
        let endpoint = self.cluster.api_address(0).to_string();
        let secrets = self.cluster.layout().cluster().display().to_string();
        let all = [arguments, &["--endpoint", &endpoint, "--credentials", &secrets]].concat();
        all.into_iter().map(str::to_owned).collect()
    }

    /// Waits until a machine's console prompts for `podium machine setup` or `unlock`. Returns the forwarded address and the fingerprint.
    pub fn wait_for_fingerprint(
        &mut self,
        machine: u16,
        command: &str,
    ) -> anyhow::Result<[String; 2]> {
        let line = self
            .wait_for_line(machine, &[&format!("podium machine {command} "), "--fingerprint "])?;
        let (_, rest) = line.split_once("--fingerprint ").context("no fingerprint")?;
        let fingerprint = rest.split([' ', '`']).next().unwrap_or_default().trim();
        Ok([self.forward_port(machine, SETUP_PORT)?.to_string(), fingerprint.to_owned()])
    }

    /// Waits until a machine's status screen shows `podium SUBCOMMAND` as the next command, and returns its arguments.
    /// The machine's address is replaced by one that the host can reach.
    pub fn wait_for_next_command(
        &mut self,
        machine: u16,
        subcommand: &str,
    ) -> anyhow::Result<Vec<String>> {
        let start = format!("   podium {subcommand} ");
        let command = self.until(&format!("the screen to show `podium {subcommand}`"), |rig| {
            let lines: Vec<String> =
                rig.console(machine).lines().map(|line| line.trim_end().to_owned()).collect();
            let joined = lines.join("\n").replace("\\\n", "");
            // The last line may be incomplete.
            let mut complete = joined.lines().rev().skip(1);
            Ok(complete.find(|line| line.starts_with(&start)).map(str::to_owned))
        })?;
        let reachable = match subcommand.starts_with("machine") {
            true => self.forward_port(machine, SETUP_PORT)?,
            false => self.cluster.api_address(machine),
        };
        let command =
            command.replace(&self.cluster.address(machine).to_string(), &reachable.to_string());
        Ok(command.split_whitespace().skip(1).map(str::to_owned).collect())
    }

    /// Writes the cluster's machine config with `more` appended, and returns the path.
    pub fn config_with(&self, more: &str) -> anyhow::Result<String> {
        let layout = self.cluster.layout();
        let file: PathBuf = layout.cluster().join("changed.yaml");
        std::fs::write(
            &file,
            format!("{}{more}\n", std::fs::read_to_string(layout.machine_config())?),
        )?;
        Ok(file.display().to_string())
    }

    /// Applies [`Rig::config_with`] by `podium machine apply`. Fails if the config is rejected or rolled back.
    pub fn apply_config(
        &self,
        machine: u16,
        more: &str,
        options: &[&str],
    ) -> anyhow::Result<String> {
        let (name, file) = (machine_name(machine), self.config_with(more)?);
        self.podium(&[&["machine", "apply", &name, "--file", &file], options].concat())
    }
}
