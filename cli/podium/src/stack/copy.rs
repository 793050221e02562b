//! `podium stack cp`. A path in a volume is reached through its claim, so the service may be stopped or crashing. Any other
//! path needs a running container with `tar`.

use std::fs;
use std::io::{self, BufWriter, Write as _};
use std::num::NonZeroUsize;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::Args;
use podium_client::exit::ExitReason;
use podium_compose::BindMount;
use podium_volume_files::{Owner, Summary, WINDOW_BYTES};

use super::StackArgs;
use super::bind_mounts::Fetch;
use super::exec::find_running_pod;
use super::namespace::Namespace;
use super::objects::CLAIM;
use crate::cluster::helper_pod::exec::{Exec, Input, Output};
use crate::cluster::objects::Pod;
use crate::cluster::volumes::copy::{self, ClaimPath, Request, parse_local};

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    stack: StackArgs,
    /// A local path, or `SERVICE:PATH`. With `/.` at its end, only the contents of a directory are copied.
    #[arg(value_name = "SOURCE")]
    source: String,
    /// A local path, or `SERVICE:PATH`. Files with the same names are replaced, and all others stay.
    #[arg(value_name = "TARGET")]
    target: String,
    /// Number of the replica, for a path outside its volumes.
    #[arg(long, default_value = "1", value_name = "NUMBER")]
    index: NonZeroUsize,
    /// Give the copies in or from a volume this owner.
    #[arg(long, value_name = "UID:GID")]
    owner: Option<Owner>,
    /// Write a directory, or a file that is mounted alone, although its service is running.
    #[arg(long)]
    allow_running: bool,
    /// Accepted for Docker's sake: owners are always kept.
    #[arg(long, short, hide = true)]
    archive: bool,
}

/// A path in a running container.
struct ContainerPath<'a> {
    namespace: &'a Namespace<'a>,
    pod: Pod,
    path: &'a Path,
}

pub(super) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let ((service, remote), local, is_upload) =
        match (split_remote(&options.source), split_remote(&options.target)) {
            (None, Some(remote)) => (remote, parse_local(&options.source)?, true),
            (Some(remote), None) => (remote, parse_local(&options.target)?, false),
            _ => {
                return Err(ExitReason::Usage
                    .because("exactly one of SOURCE and TARGET must be SERVICE:PATH"));
            }
        };
    let remote = normalize(remote)?;
    let is_file =
        is_upload && fs::metadata(&local).with_context(|| local.display().to_string())?.is_file();
    let source = if is_upload { &local } else { &remote };
    let is_contents = options.source.ends_with("/.");
    let source_name = source.file_name().and_then(|name| name.to_str()).filter(|_| !is_contents);
    let api = options.stack.at.api(dir)?;
    let namespace = Namespace { api: &api, name: &options.stack.stack };
    let workload = namespace.read_workload(service)?;
    let template = &workload.as_workload().context("a service has no workload")?.spec.template;
    let summary = if let Some(in_claim) = find_in_claim(template, &remote) {
        warn_of_nested_mounts(template, &remote);
        // A running container keeps the replaced version of a file that is mounted alone, and would write to that.
        let is_in_directory = !is_mounted_alone(template, &remote, source_name);
        let allows_running = options.allow_running || (is_file && is_in_directory);
        let claim = api.read_as(&namespace.path(CLAIM, &in_claim.claim))?;
        let fetch = if is_upload {
            None
        } else {
            Fetch::prepare(&claim, Path::new(&in_claim.path), &local, &std::env::current_dir()?)?
        };
        let request = Request {
            remote: &in_claim,
            local: &local,
            is_upload,
            owner: options.owner,
            allows_running,
            source_name,
        };
        let summary = copy::copy(&api, namespace.name, &request)?;
        if let Some(fetch) = fetch {
            let spec = &workload.json["spec"]["template"]["spec"];
            fetch.record(&namespace, spec).context(
                "the files have been copied, but the next deployment will take them for edits",
            )?;
        }
        summary
    } else {
        ensure!(options.owner.is_none(), "--owner applies only to a path in a volume");
        let pod = find_running_pod(&namespace, workload.name(), options.index)?;
        let container = ContainerPath { namespace: &namespace, pod, path: &remote };
        let files = if is_upload {
            container.upload(&local, source_name)
        } else {
            container.download(&local, source_name)
        };
        Summary {
            files: files.context("a copy outside the volumes runs `tar` in the container")?,
            ..Summary::default()
        }
    };
    copy::print_summary(&summary)
}

/// Returns the service and the path of `SERVICE:PATH`. A local name with a colon needs a leading `./`.
fn split_remote(text: &str) -> Option<(&str, &str)> {
    text.split_once(':').filter(|_| !text.starts_with(['/', '.']))
}

/// As in Docker, a path starts at the container's root.
fn normalize(path: &str) -> anyhow::Result<PathBuf> {
    let path: PathBuf = Path::new("/").join(path).components().collect();
    ensure!(
        !path.components().any(|part| part == Component::ParentDir),
        "the path in the container must not have `..`"
    );
    Ok(path)
}

fn find_in_claim(pod: &Pod, path: &Path) -> Option<ClaimPath> {
    let mounts =
        pod.container().volume_mounts.iter().filter(|mount| path.starts_with(&mount.mount_path));
    let mount = mounts.max_by_key(|mount| mount.mount_path.len())?;
    let below = path.strip_prefix(&mount.mount_path).ok()?;
    let in_claim: PathBuf = Path::new(&mount.sub_path).join(below).components().collect();
    Some(ClaimPath::new(pod.find_claim(&mount.name)?, in_claim.to_str()?))
}

/// Whether a file that is copied to `path` under `name` takes the place of a mounted file.
fn is_mounted_alone(pod: &Pod, path: &Path, name: Option<&str>) -> bool {
    let mut mounts = pod.container().volume_mounts.iter();
    mounts.any(|mount| {
        let is_whole_directory =
            mount.sub_path.is_empty() || mount.sub_path == BindMount::locate_in_claim(false);
        let target = Path::new(&mount.mount_path);
        !is_whole_directory
            && (target == path || name.is_some_and(|name| target == path.join(name)))
    })
}

fn warn_of_nested_mounts(pod: &Pod, path: &Path) {
    let mounts = pod.container().volume_mounts.iter().map(|mount| Path::new(&mount.mount_path));
    for nested in mounts.filter(|nested| *nested != path && nested.starts_with(path)) {
        super::project::warn(&format!(
            "{} is another mount, which needs a copy of its own",
            nested.display()
        ));
    }
}

impl ContainerPath<'_> {
    fn exec(&self, command: &[&str], input: Input) -> anyhow::Result<Exec> {
        Exec::start_in(
            self.namespace.api,
            &self.namespace.path("Pod", self.pod.name()),
            &self.pod.container().name,
            command,
            input,
        )
    }

    /// Returns the directory above the path, and the path's name in it.
    fn split(&self) -> (&Path, &Path) {
        (
            self.path.parent().unwrap_or(self.path),
            self.path.file_name().map_or(Path::new("."), Path::new),
        )
    }

    /// Returns the number of files.
    fn upload(&self, source: &Path, source_name: Option<&str>) -> anyhow::Result<u64> {
        let is_directory =
            self.exec(&["test", "-d", &self.path.to_string_lossy()], Input::None)?.wait().is_ok();
        let (directory, name) = if is_directory {
            (self.path, Path::new(source_name.unwrap_or(".")))
        } else {
            self.split()
        };
        let mut exec =
            self.exec(&["tar", "-xf", "-", "-C", &directory.to_string_lossy()], Input::Closed)?;
        let mut archive = tar::Builder::new(BufWriter::with_capacity(WINDOW_BYTES, &mut exec));
        archive.follow_symlinks(false);
        // BusyBox cannot read sparse entries.
        archive.sparse(false);
        let files = append(&mut archive, &fs::canonicalize(source)?, name)?;
        archive.into_inner()?.flush()?;
        exec.finish_input()?;
        Ok(files)
    }

    /// Returns the number of files.
    fn download(&self, target: &Path, source_name: Option<&str>) -> anyhow::Result<u64> {
        let (directory, name) =
            if source_name.is_some() { self.split() } else { (self.path, Path::new(".")) };
        let relative = Path::new(".").join(name);
        let exec = self.exec(
            &["tar", "-cf", "-", "-C", &directory.to_string_lossy(), &relative.to_string_lossy()],
            Input::None,
        )?;
        if target.is_dir() || source_name.is_none() {
            fs::create_dir_all(target)?;
            return extract(exec, &relative, target);
        }
        let parent = target.parent().filter(|parent| !parent.as_os_str().is_empty());
        let staging = tempfile::tempdir_in(parent.unwrap_or(Path::new(".")))?;
        let files = extract(exec, &relative, staging.path())?;
        fs::rename(staging.path().join(name), target)?;
        Ok(files)
    }
}

/// Adds a tree, and returns the number of its files. A directory named `.` keeps its attributes in the container.
fn append(
    archive: &mut tar::Builder<impl io::Write>,
    source: &Path,
    name: &Path,
) -> io::Result<u64> {
    if name != Path::new(".") {
        archive.append_path_with_name(source, name)?;
    }
    if !fs::symlink_metadata(source)?.is_dir() {
        return Ok(1);
    }
    let entries = fs::read_dir(source)?.collect::<io::Result<Vec<_>>>()?;
    entries.iter().map(|entry| append(archive, &entry.path(), &name.join(entry.file_name()))).sum()
}

/// Writes the entries below `requested` into `directory`, and refuses any other.
fn extract(exec: Exec, requested: &Path, directory: &Path) -> anyhow::Result<u64> {
    let mut archive = tar::Archive::new(Output::from(exec));
    let mut files = 0;
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = Path::new(".").join(entry.path()?);
        ensure!(
            path.starts_with(requested) && entry.unpack_in(directory)?,
            "the container has sent the unrelated path {}",
            path.display()
        );
        files += u64::from(!entry.header().entry_type().is_dir());
    }
    // The command's exit status follows the archive.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    Ok(files)
}
