//! `podium volume cp`: streams files into or out of a claim, through a temporary pod.

mod location;
mod placement;

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use podium_client::exit::ExitReason;
use podium_types::kind::resources;
use podium_types::{object, storage};
use podium_volume_files::program::{self, EXECUTABLE, FLAG, VOLUME};
use podium_volume_files::{
    FilesError, Owner, Packer, Root, Summary, UnpackOptions, WINDOW_BYTES, fits, unpack,
};
use serde_json::{Value, json};

use super::target::format_claim_path;
use crate::cluster::helper_pod::exec::{Input, Output};
use crate::cluster::helper_pod::{Helper, Helpers, format_collection};
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};
pub(crate) use location::{ClaimPath, Location, parse_local};
use placement::Users;

/// How often a copy into a claim checks that no pod has started on it.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(super) struct Options {
    /// A local path, or `CLAIM:PATH`. Of a directory, the contents are copied.
    #[arg(value_name = "SOURCE")]
    source: Location,
    /// A local path, or `CLAIM:PATH`. Files with the same names are replaced, and all others stay.
    #[arg(value_name = "TARGET")]
    target: Location,
    /// Namespace of the claim. Defaults to the context's.
    #[arg(long, short)]
    namespace: Option<String>,
    /// Give the copies this owner, and run the temporary pod as that user if the namespace forbids root.
    #[arg(long, value_name = "UID:GID")]
    owner: Option<Owner>,
    /// Write into a claim that a running pod uses.
    #[arg(long)]
    allow_running: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub(super) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let (remote, local, is_upload) = match (&options.source, &options.target) {
        (Location::Local(local), Location::Claim(remote)) => (remote, local, true),
        (Location::Claim(remote), Location::Local(local)) => (remote, local, false),
        _ => {
            return Err(
                ExitReason::Usage.because("exactly one of SOURCE and TARGET must be CLAIM:PATH")
            );
        }
    };
    if is_upload {
        std::fs::metadata(local).with_context(|| local.display().to_string())?;
    }
    let api = options.cluster.api(dir)?;
    let namespace =
        remote.choose_namespace(options.namespace.as_deref())?.unwrap_or(api.namespace());
    let claim = api.read(&format_claim_path(namespace, &remote.claim))?;
    let key = object::key_of(resources::PERSISTENT_VOLUME_CLAIMS, &claim);
    let users = Users::read(&api, &key)?;
    check_claim(&claim, is_upload)?;
    users.check_access_mode(&claim)?;
    if let Some(pod) = users.find_running(jiff::Timestamp::now()) {
        ensure!(
            !is_upload || options.allow_running,
            "nothing was changed: the pod {pod} is running on this claim; stop its workload, or pass --allow-running"
        );
        progress::note(format!(
            "podium: warning: the pod {pod} may change the files during the copy"
        ));
    }
    if is_upload && options.owner.is_none() {
        users.warn_of_other_owner(&api, std::fs::metadata(local)?.uid())?;
    }
    let executable = format!("/{EXECUTABLE}");
    let command = [executable.as_str(), FLAG, "wait"];
    let helpers = Helpers::new("podium-copy-", program::IMAGE, &command);
    let mut pod =
        if is_upload { helpers.build_writer_pod(&claim) } else { helpers.build_reader_pod(&claim) };
    pod["spec"]["containers"][0]["imagePullPolicy"] = json!("Never");
    users.place(&api, &claim, &mut pod)?;
    choose_user(&api, &mut pod, options.owner)?;
    let path = format!("{VOLUME}/{}", remote.path);
    let summary = helpers.clean_up_on_signal(|| {
        progress::during("copying", || {
            let helper = helpers.start(&api, &pod)?;
            let transfer = Transfer {
                helper: &helper,
                executable: &executable,
                path: &path,
                owner: options.owner,
            };
            if !is_upload {
                transfer.download(remote, local)
            } else if options.allow_running {
                transfer.upload(local)
            } else {
                let find_started = || {
                    Ok(Users::read(&api, &key)?
                        .find_started(&users, jiff::Timestamp::now())
                        .map(str::to_owned))
                };
                transfer.upload_while_unused(local, find_started)
            }
        })
    })?;
    print_summary(&summary)
}

fn check_claim(claim: &Value, is_upload: bool) -> anyhow::Result<()> {
    let name = object::name(claim);
    ensure!(!storage::is_block(claim), "the claim {name} is a block device, which has no files");
    ensure!(
        object::deletion_timestamp(claim).is_none(),
        "the claim {name} is being deleted, so no new pod can mount it"
    );
    ensure!(
        is_upload || claim["spec"]["volumeName"].is_string(),
        "the claim {name} has no volume yet"
    );
    Ok(())
}

/// Leaves the pod running as root, who can keep all owners, unless the namespace rejects that.
fn choose_user(api: &Api, pod: &mut Value, owner: Option<Owner>) -> anyhow::Result<()> {
    let dry_run = format!("{}?dryRun=All", format_collection("pods", pod));
    let Err(refusal) = api.send("POST", &dry_run, pod) else { return Ok(()) };
    let Owner { user, group } =
        owner.unwrap_or(Owner { user: u16::MAX.into(), group: u16::MAX.into() });
    pod["spec"]["containers"][0]["securityContext"] = json!({
        "runAsUser": user, "runAsGroup": group, "runAsNonRoot": true, "allowPrivilegeEscalation": false,
        "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"},
    });
    if api.send("POST", &dry_run, pod).is_err() {
        return Err(refusal.context("cannot create the temporary pod"));
    } else if owner.is_none() {
        bail!(
            "the namespace forbids pods that run as root; pass --owner with the application's UID:GID"
        );
    }
    Ok(())
}

struct Transfer<'a, 'c> {
    helper: &'a Helper<'a, 'c>,
    executable: &'a str,
    /// In the temporary pod.
    path: &'a str,
    owner: Option<Owner>,
}

impl Transfer<'_, '_> {
    fn upload(&self, source: &Path) -> anyhow::Result<Summary> {
        self.check_room(source)?;
        let owner = self.owner.map(|Owner { user, group }| format!("{user}:{group}"));
        let mut command = vec![self.executable, FLAG, "unpack", self.path];
        command.extend(owner.as_deref());
        let mut exec = self.helper.exec(&command, Input::Closed)?;
        let output = BufWriter::with_capacity(WINDOW_BYTES, Counted::new(&mut exec));
        Packer::new(output).pack(source).map_err(describe_failure)?;
        program::parse_summary(&exec.finish_input()?)
            .context("the temporary pod has not confirmed the copy")
    }

    /// Stops as soon as `find_started` names a pod, whose files the copy would replace while it writes them.
    fn upload_while_unused(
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
        let exec = self.helper.exec(&[self.executable, FLAG, "room", self.path], Input::None)?;
        let room: u64 = io::read_to_string(Output::from(exec))?.trim().parse()?;
        ensure!(
            fits(source, room)?,
            "nothing was changed: {} does not fit into the {} MiB that the claim has left; raise its spec.resources.requests.storage",
            source.display(),
            room >> 20
        );
        Ok(())
    }

    fn download(&self, source: &ClaimPath, target: &Path) -> anyhow::Result<Summary> {
        let exec = self.helper.exec(&[self.executable, FLAG, "pack", self.path], Input::None)?;
        receive(source, target, Output::from(exec), self.owner)
    }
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
    unpack(target, input, UnpackOptions { owner, root }).map_err(describe_failure)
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

pub(crate) fn print_summary(
    Summary { files, other_owners, omissions }: &Summary,
) -> anyhow::Result<()> {
    if *other_owners > 0 {
        progress::note(format!(
            "podium: warning: {other_owners} files and directories have another owner than before, because only root can set one"
        ));
    }
    if *omissions > 0 {
        progress::note(format!(
            "podium: warning: {omissions} special files or attributes could not be stored"
        ));
    }
    let result = json!({"files": files, "otherOwners": other_owners, "omissions": omissions});
    let noun = if *files == 1 { "file" } else { "files" };
    output::print_result(&result, format!("Copied {files} {noun}."))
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
