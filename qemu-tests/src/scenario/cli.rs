//! What an administrator does with `podium` itself.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Context as _;
use podium_local_cluster::debian;
use podium_local_cluster::links::machine_name;

use super::{Rig, project};

/// Where a machine waits that is no node yet.
const SETUP_PORT: u16 = 6445;

/// Runs `podium`, which `make` names, and gives what it has printed.
///
/// # Errors
/// It fails; its words are in the error.
pub fn podium(arguments: &[impl AsRef<OsStr>]) -> anyhow::Result<String> {
    let program = std::env::var_os("PODIUM").context("PODIUM names the program (make sets it)")?;
    let mut command = Command::new(program);
    command.args(arguments).current_dir(project());
    Ok(String::from_utf8(debian::run(command)?)?)
}

/// That something has failed, with these words. Gives all that it has said.
///
/// # Errors
/// It has not.
pub fn refused(done: anyhow::Result<String>, words: &str) -> anyhow::Result<String> {
    let error = format!("{:#}", done.err().with_context(|| format!("no refusal for {words:?}"))?);
    anyhow::ensure!(error.contains(words), "not {words:?}, but {error}");
    Ok(error)
}

impl Rig {
    /// Runs `podium` for this cluster, by way of its first machine.
    ///
    /// # Errors
    /// As of [`podium`].
    pub fn podium(&self, arguments: &[&str]) -> anyhow::Result<String> {
        podium(&self.podium_arguments(arguments))
    }

    /// These, and those that lead to this cluster.
    pub fn podium_arguments(&self, arguments: &[&str]) -> Vec<String> {
        let endpoint = self.cluster.api_address(0).to_string();
        let secrets = self.cluster.layout().cluster().display().to_string();
        let all = [arguments, &["--endpoint", &endpoint, "--credentials", &secrets]].concat();
        all.into_iter().map(str::to_owned).collect()
    }

    /// Waits until a machine's console asks for `podium machine setup` or `unlock`, and gives the address, as the host reaches it, and
    /// the fingerprint.
    ///
    /// # Errors
    /// It does not within [`super::PATIENCE`].
    pub fn wait_for_fingerprint(
        &mut self,
        machine: u16,
        command: &str,
    ) -> anyhow::Result<[String; 2]> {
        let line = self
            .wait_for_line(machine, &[&format!("`podium machine {command} "), "--fingerprint"])?;
        let fingerprint = line.trim_end_matches('`').rsplit(' ').next().unwrap_or_default();
        Ok([self.way_to(machine, SETUP_PORT)?.to_string(), fingerprint.to_owned()])
    }

    /// A file with the cluster's config, and these lines behind it.
    ///
    /// # Errors
    /// It cannot be written.
    pub fn config_with(&self, more: &str) -> anyhow::Result<String> {
        let layout = self.cluster.layout();
        let file: PathBuf = layout.cluster().join("changed.yaml");
        std::fs::write(
            &file,
            format!("{}{more}\n", std::fs::read_to_string(layout.machine_config())?),
        )?;
        Ok(file.display().to_string())
    }

    /// `podium machine apply` of [`Rig::config_with`].
    ///
    /// # Errors
    /// The config is refused, or undone.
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
