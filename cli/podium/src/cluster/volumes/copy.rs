//! `podium volume cp`: streams files into or out of a claim, through a temporary pod.

mod location;
mod placement;
mod transfer;

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use podium_client::exit::ExitReason;
use podium_types::kind::resources;
use podium_types::{object, storage};
use podium_volume_files::program::{self, FLAG, PROGRAM, VOLUME};
use podium_volume_files::{Owner, Summary, digest};
use serde_json::{Value, json};

use super::target::format_claim_path;
use crate::cluster::helper_pod::{Helpers, format_collection};
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress};
pub(crate) use location::{ClaimPath, Location, parse_local};
pub(crate) use placement::Users;
pub(crate) use transfer::{Transfer, receive};

/// A copy between this computer and a claim.
pub(crate) struct Request<'a> {
    pub(crate) remote: &'a ClaimPath,
    pub(crate) local: &'a Path,
    pub(crate) is_upload: bool,
    pub(crate) owner: Option<Owner>,
    pub(crate) allows_running: bool,
    /// The name that the source gets in a target that is a directory, as with `cp -r`. Without one, a directory's
    /// contents are copied.
    pub(crate) source_name: Option<&'a str>,
}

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
    let request = Request {
        remote,
        local,
        is_upload,
        owner: options.owner,
        allows_running: options.allow_running,
        source_name: None,
    };
    print_summary(&copy(&api, namespace, &request)?)
}

pub(crate) fn copy(api: &Api, namespace: &str, request: &Request<'_>) -> anyhow::Result<Summary> {
    let Request { remote, local, is_upload, owner, allows_running, source_name } = *request;
    let claim = api.read(&format_claim_path(namespace, &remote.claim))?;
    let key = object::key_of(resources::PERSISTENT_VOLUME_CLAIMS, &claim);
    let users = Users::read(api, &key)?;
    check_claim(&claim, is_upload)?;
    users.check_access_mode(&claim)?;
    if let Some(pod) = users.find_running(jiff::Timestamp::now()) {
        ensure!(
            !is_upload || allows_running,
            "nothing was changed: the pod {pod} is running on this claim; stop its workload, or pass --allow-running"
        );
        progress::note(format!(
            "podium: warning: the pod {pod} may change the files during the copy"
        ));
    }
    if is_upload && owner.is_none() {
        users.warn_of_other_owner(api, std::fs::metadata(local)?.uid())?;
    }
    let helpers = create_helpers();
    let mut pod = build_pod(&helpers, &claim, is_upload);
    users.place(api, &claim, &mut pod)?;
    let runs_as_root = choose_user(api, &mut pod, owner)?;
    if !runs_as_root && owner.is_none() {
        bail!(
            "the namespace forbids pods that run as root; pass --owner with the application's UID:GID"
        );
    }
    let path = format!("{VOLUME}/{}", remote.path);
    helpers.clean_up_on_signal(|| {
        progress::during("copying", || {
            let helper = helpers.start(api, &pod)?;
            let transfer = Transfer { helper: &helper, path: &path, owner };
            if !is_upload {
                let name = source_name.filter(|_| local.is_dir());
                return transfer.download(
                    remote,
                    &name.map_or_else(|| local.to_owned(), |name| local.join(name)),
                );
            }
            let path = match source_name {
                Some(name)
                    if transfer.read_digests(&[Path::new("")])?[0].as_deref()
                        == Some(digest::DIRECTORY) =>
                {
                    format!("{path}/{name}")
                }
                Some(_) | None => path.clone(),
            };
            let transfer = Transfer { path: &path, ..transfer };
            if allows_running {
                return transfer.upload(local);
            }
            let find_started = || {
                Ok(Users::read(api, &key)?
                    .find_started(&users, jiff::Timestamp::now())
                    .map(str::to_owned))
            };
            transfer.upload_while_unused(local, find_started)
        })
    })
}

/// Returns the owner of pods that run the built-in program.
pub(crate) fn create_helpers<'a>() -> Helpers<'a> {
    Helpers::new("podium-copy-", program::IMAGE, &[PROGRAM, FLAG, "wait"])
}

pub(crate) fn build_pod(helpers: &Helpers<'_>, claim: &Value, is_writer: bool) -> Value {
    let mut pod =
        if is_writer { helpers.build_writer_pod(claim) } else { helpers.build_reader_pod(claim) };
    pod["spec"]["containers"][0]["imagePullPolicy"] = json!("Never");
    pod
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

/// Leaves the pod running as root, who can keep all owners, unless the namespace rejects that. Returns whether it does.
pub(crate) fn choose_user(
    api: &Api,
    pod: &mut Value,
    owner: Option<Owner>,
) -> anyhow::Result<bool> {
    let dry_run = format!("{}?dryRun=All", format_collection("pods", pod));
    let Err(refusal) = api.send("POST", &dry_run, pod) else { return Ok(true) };
    let Owner { user, group } =
        owner.unwrap_or(Owner { user: u16::MAX.into(), group: u16::MAX.into() });
    pod["spec"]["containers"][0]["securityContext"] = json!({
        "runAsUser": user, "runAsGroup": group, "runAsNonRoot": true, "allowPrivilegeEscalation": false,
        "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"},
    });
    if api.send("POST", &dry_run, pod).is_err() {
        return Err(refusal.context("cannot create the temporary pod"));
    }
    Ok(false)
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
