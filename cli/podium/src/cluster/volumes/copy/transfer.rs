//! The streams between this computer and the program in a temporary pod.

use std::collections::BTreeSet;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use podium_volume_files::program::{self, ABSENT, FLAG, PROGRAM};
use podium_volume_files::{
    FilesError, Owner, Packer, Root, Summary, UnpackOptions, WINDOW_BYTES, fits, unpack,
};

use super::ClaimPath;
use crate::cluster::helper_pod::Helper;
use crate::cluster::helper_pod::exec::{Exec, Input, Output};
use crate::progress;

/// How often a copy into a claim checks that no pod has started on it.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

/// A path in a temporary pod.
pub(crate) struct Transfer<'a, 'c> {
    pub(crate) helper: &'a Helper<'a, 'c>,
    pub(crate) path: &'a str,
    pub(crate) owner: Option<Owner>,
}

impl Transfer<'_, '_> {
    pub(crate) fn upload(&self, source: &Path) -> anyhow::Result<Summary> {
        self.check_room(source)?;
        self.upload_part(source, None)
    }

    /// Sends the `selected` entries of a directory, or else all of `source`. The empty path selects the attributes of the
    /// directory itself.
    pub(crate) fn upload_part(
        &self,
        source: &Path,
        selected: Option<BTreeSet<PathBuf>>,
    ) -> anyhow::Result<Summary> {
        let has_root = selected.as_ref().is_some_and(|paths| paths.contains(Path::new("")));
        self.send(if has_root { "unpack-with-root" } else { "unpack" }, source, selected)
    }

    /// Like [`Self::upload_part`], for files that keep the owner and the mode that they have in the claim.
    pub(crate) fn upload_edits(
        &self,
        source: &Path,
        selected: Option<BTreeSet<PathBuf>>,
    ) -> anyhow::Result<Summary> {
        self.send("unpack-edits", source, selected)
    }

    fn send(
        &self,
        verb: &str,
        source: &Path,
        selected: Option<BTreeSet<PathBuf>>,
    ) -> anyhow::Result<Summary> {
        let owner = self.owner.map(|Owner { user, group }| format!("{user}:{group}"));
        let mut command = vec![PROGRAM, FLAG, verb, self.path];
        command.extend(owner.as_deref());
        let mut exec = self.helper.exec(&command, Input::Closed)?;
        let output = BufWriter::with_capacity(WINDOW_BYTES, Counted::new(&mut exec));
        let packer = match selected {
            Some(paths) => Packer::new(output).select(paths),
            None => Packer::new(output),
        };
        packer.pack(source).map_err(describe_failure)?;
        program::parse_summary(&exec.finish_input()?)
            .context("the temporary pod has not confirmed the copy")
    }

    /// Stops as soon as `find_started` names a pod, whose files the copy would replace while it writes them.
    pub(super) fn upload_while_unused(
        &self,
        source: &Path,
        find_started: impl Fn() -> anyhow::Result<Option<String>> + Sync,
    ) -> anyhow::Result<Summary> {
        let (running, ended) = mpsc::channel::<()>();
        let (helper, find_started) = (self.helper, &find_started);
        let watch = move || loop {
            // The copy itself reports an outage of the API.
            if let Ok(Some(pod)) = find_started() {
                helper.stop();
                return Some(pod);
            } else if ended.recv_timeout(WATCH_INTERVAL) == Err(RecvTimeoutError::Disconnected) {
                return None;
            }
        };
        let (result, started) = std::thread::scope(|scope| {
            let watcher = scope.spawn(watch);
            let result = self.upload(source);
            drop(running);
            (result, watcher.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });
        if let Some(pod) = started.map_or_else(find_started, |pod| Ok(Some(pod)))? {
            bail!(
                "the pod {pod} started during the copy, so the claim may have only some of the files; stop its workload, \
                 pause any tool that would start it again, and repeat the copy"
            );
        }
        result
    }

    /// A full volume would stop its application.
    fn check_room(&self, source: &Path) -> anyhow::Result<()> {
        let room = self.measure_room()?;
        ensure!(
            fits(source, room)?,
            "nothing was changed: {} does not fit into the {} MiB that the claim has left; raise its spec.resources.requests.storage",
            source.display(),
            room >> 20
        );
        Ok(())
    }

    /// Returns the free bytes of the volume, and those that the path has.
    pub(crate) fn measure_room(&self) -> anyhow::Result<u64> {
        let exec = self.helper.exec(&[PROGRAM, FLAG, "room", self.path], Input::None)?;
        Ok(io::read_to_string(Output::from(exec))?.trim().parse()?)
    }

    /// Returns the digest of each of these paths below the pod's, or `None` for one that does not exist.
    pub(crate) fn read_digests(&self, paths: &[&Path]) -> anyhow::Result<Vec<Option<String>>> {
        let output = send_paths(self.await_paths()?, paths)?;
        let digests: Vec<_> =
            output.lines().map(|line| (line != ABSENT).then(|| line.to_owned())).collect();
        ensure!(digests.len() == paths.len(), "the temporary pod has not read all files");
        Ok(digests)
    }

    /// Deletes these files and empty directories below the pod's path, in their order.
    pub(crate) fn remove(&self, paths: &[&Path]) -> anyhow::Result<()> {
        send_paths(self.helper.exec(&[PROGRAM, FLAG, "remove", self.path], Input::Closed)?, paths)
            .map(drop)
    }

    /// Starts a command that waits for input. The pod does not end by itself while that exists.
    pub(crate) fn await_paths(&self) -> anyhow::Result<Exec> {
        self.helper.exec(&[PROGRAM, FLAG, "digests", self.path], Input::Closed)
    }

    pub(crate) fn download(&self, source: &ClaimPath, target: &Path) -> anyhow::Result<Summary> {
        let exec = self.helper.exec(&[PROGRAM, FLAG, "pack", self.path], Input::None)?;
        receive(source, target, Output::from(exec), self.owner)
    }
}

/// Returns the output of a command that reads a list of paths.
fn send_paths(mut exec: Exec, paths: &[&Path]) -> anyhow::Result<String> {
    let list: Vec<u8> = paths
        .iter()
        .flat_map(|path| path.as_os_str().as_bytes().iter().copied().chain([0]))
        .collect();
    exec.write_all(&list)?;
    exec.finish_input()
}

/// Writes a stream of files to this computer, and shows the progress.
pub(crate) fn receive(
    source: &ClaimPath,
    target: &Path,
    input: impl Read,
    owner: Option<Owner>,
) -> anyhow::Result<Summary> {
    let input = BufReader::with_capacity(WINDOW_BYTES, Counted::new(input));
    let root = if source.is_root() { Root::PrivateIfNew } else { Root::IfNew };
    unpack(target, input, UnpackOptions { owner, root, inherits_permissions: false })
        .map_err(describe_failure)
}

/// If the other end has failed, its error is the cause.
fn describe_failure(error: FilesError) -> anyhow::Error {
    match error {
        FilesError::Send(cause) | FilesError::Receive(cause) if cause.get_ref().is_some() => {
            cause.into()
        }
        error => error.into(),
    }
}

/// A stream whose length so far is shown as progress.
struct Counted<S> {
    stream: S,
    bytes: u64,
}

impl<S> Counted<S> {
    fn new(stream: S) -> Self {
        Self { stream, bytes: 0 }
    }

    fn count(&mut self, length: usize) {
        let before = self.bytes >> 20;
        self.bytes += length as u64;
        if self.bytes >> 20 != before {
            progress::set_detail("volume", &format!("{} MiB", self.bytes >> 20));
        }
    }
}

impl<S: Read> Read for Counted<S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.read(buffer).inspect(|length| self.count(*length))
    }
}

impl<S: Write> Write for Counted<S> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.stream.write(data).inspect(|length| self.count(*length))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}
