//! Runs a command as root, with the caller's environment.
//!
//! sudo-rs ignores `sudo -E`, and sudo logs its arguments, so the environment is passed in a private file.

use std::ffi::OsStr;
use std::fs;
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use crate::process;

/// The subcommand that sudo runs.
pub(crate) const RESUME: &str = "resume-as-root";

pub(crate) fn run(command: &mut Command) -> anyhow::Result<()> {
    let mut file = tempfile::NamedTempFile::new()?;
    if file.as_file().metadata()?.uid() == 0 {
        return process::run(command);
    }
    let overrides =
        command.get_envs().filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned())));
    for (name, value) in std::env::vars_os().chain(overrides) {
        file.write_all(&[name.as_bytes(), b"\0", value.as_bytes(), b"\0"].concat())?;
    }
    let mut sudo = Command::new("sudo");
    sudo.arg(std::env::current_exe()?).arg(RESUME).arg(file.path());
    process::run(sudo.arg(command.get_program()).args(command.get_args()))
}

/// Runs the command with the environment in `file`, and gives what it created in `.podium` to that file's owner.
pub(crate) fn resume(file: &str, program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let metadata = fs::metadata(file)?;
    let environment = fs::read(file)?;
    let mut fields = environment.split(|byte| *byte == 0).map(OsStr::from_bytes);
    let mut command = Command::new(program);
    while let (Some(name), Some(value)) = (fields.next(), fields.next()) {
        command.env(name, value);
    }
    let result = process::run(command.args(arguments));
    let owner = format!("{}:{}", metadata.uid(), metadata.gid());
    let restored = process::run(Command::new("chown").args(["-hR", &owner, ".podium"]));
    result.and(restored)
}
