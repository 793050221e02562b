//! The options that select a Compose project, and its files on this host.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::Args;
use podium_compose::{
    Error, FileInfo, FileKind, Files, LoadOptions, Project, Settings, Stack, Warning,
};
use podium_types::Quantity;

use crate::{output, progress};

#[derive(Debug, Args)]
pub(super) struct ProjectArgs {
    /// Compose file, or `-` for standard input. Later ones override earlier ones. Defaults to `compose.yaml` and its override file.
    #[arg(long, short, value_name = "FILE", value_delimiter = ',')]
    compose_file: Vec<PathBuf>,
    /// File with variables for interpolation. Defaults to the project's `.env`.
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Also run the services of this profile.
    #[arg(long)]
    profile: Vec<String>,
    /// Base of the relative paths in the files. Defaults to the first file's directory.
    #[arg(long, value_name = "DIRECTORY", hide_short_help = true)]
    project_directory: Option<PathBuf>,
    /// Size of each new volume without `x-podium: {size: SIZE}`.
    #[arg(long, value_name = "SIZE", default_value = "2Gi", value_parser = parse_size)]
    pub(super) volume_size: u64,
}

/// This host's file system, in which the file `-` of the working directory is standard input.
pub(super) struct HostFiles {
    input: Option<(PathBuf, Vec<u8>)>,
}

/// Prints each warning once, although a deployment repeats its checks.
#[derive(Default)]
pub(super) struct Warnings {
    printed: RefCell<BTreeSet<String>>,
}

impl Warnings {
    pub(super) fn warn(&self, message: &str) {
        if self.record(message) {
            warn(message);
        }
    }

    /// Returns whether the message is new.
    fn record(&self, message: &str) -> bool {
        self.printed.borrow_mut().insert(message.to_owned())
    }
}

impl ProjectArgs {
    pub(super) fn load(&self, name: Option<&str>) -> anyhow::Result<(Project, HostFiles)> {
        let working_directory = std::env::current_dir()?;
        let mut files = HostFiles { input: None };
        if self.compose_file.iter().any(|file| file == Path::new("-")) {
            let mut content = Vec::new();
            io::stdin().read_to_end(&mut content)?;
            files.input = Some((working_directory.join("-"), content));
        }
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let options = LoadOptions {
            working_directory,
            files: self.compose_file.clone(),
            project_directory: self.project_directory.clone(),
            env_files: self.env_file.clone(),
            environment: variables.collect(),
            profiles: self.profile.clone(),
            name: name.map(str::to_owned),
        };
        let project = podium_compose::load(&files, &options).or_else(|error| refuse(&[error]))?;
        Ok((project, files))
    }
}

pub(super) fn translate(
    project: &Project,
    files: &HostFiles,
    settings: &Settings,
) -> anyhow::Result<Stack> {
    podium_compose::translate(project, files, settings).or_else(|errors| refuse(&errors))
}

fn refuse<T>(errors: &[Error]) -> anyhow::Result<T> {
    let lines: Vec<String> =
        errors.iter().map(|error| output::sanitize(&error.to_string())).collect();
    bail!("{}", lines.join("\npodium: "))
}

pub(super) fn print_warnings<'a>(warnings: impl IntoIterator<Item = &'a Warning>) {
    for warning in warnings {
        warn(&warning.to_string());
    }
}

pub(super) fn warn(message: &str) {
    progress::note(format!("podium: warning: {}", output::sanitize(message)));
}

fn parse_size(text: &str) -> anyhow::Result<u64> {
    let bytes = Quantity::parse(text).ok().and_then(|size| u64::try_from(size.value()).ok());
    // Docker's units come second, so that `10G` keeps its meaning. `512m` is no fraction of a byte.
    let is_plausible = |bytes: &u64| *bytes >= 16 << 20;
    bytes
        .filter(is_plausible)
        .or_else(|| podium_compose::parse_bytes(text))
        .filter(is_plausible)
        .context("expected a size of at least 16Mi, such as 10Gi or 10g")
}

impl Files for HostFiles {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        match &self.input {
            Some((name, content)) if name == path => Ok(content.clone()),
            Some(_) | None => fs::read(path),
        }
    }

    fn info(&self, path: &Path) -> io::Result<Option<FileInfo>> {
        let metadata = match fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            metadata => metadata?,
        };
        let kind = match metadata.file_type() {
            kind if kind.is_dir() => FileKind::Directory,
            kind if kind.is_file() => FileKind::File,
            _ => FileKind::Special,
        };
        Ok(Some(FileInfo {
            kind,
            mode: metadata.mode() & 0o7777,
            uid: metadata.uid(),
            gid: metadata.gid(),
            size_bytes: metadata.len(),
        }))
    }

    fn read_link(&self, path: &Path) -> io::Result<Option<PathBuf>> {
        path.is_symlink().then(|| fs::read_link(path)).transpose()
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_has_the_units_of_kubernetes_or_docker() {
        let sizes = ["10Gi", "10g", "10gb", "10G", "512m"].map(|text| parse_size(text).unwrap());
        assert_eq!(sizes, [10 << 30, 10 << 30, 10 << 30, 10_000_000_000, 512 << 20]);
        assert!(parse_size("10").is_err());
    }

    #[test]
    fn repeated_warning_is_printed_once() {
        let warnings = Warnings::default();
        let printed = ["lost", "quota", "lost"].map(|message| warnings.record(message));
        assert_eq!(printed, [true, true, false]);
    }
}
