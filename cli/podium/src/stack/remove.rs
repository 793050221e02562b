//! `podium stack remove`, and the deletion of what a deployment no longer needs.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};

use super::namespace::{KEPT_WHILE_USED, NETWORKING, Namespace, may_create};
use super::objects::{CLAIM, Object, WORKLOADS};
use super::ports::Pool;
use super::{StackArgs, networks};
use crate::cluster::load_image;
use crate::cluster::objects::Workload;
use crate::confirm::Confirmation;
use crate::connect::api::decode;
use crate::{duration, output, progress};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Destructive: also delete the stack's named and anonymous volumes.
    #[arg(long)]
    volumes: bool,
    /// Destructive: also delete the claims of its bind mounts. The project's directories lack what the services wrote.
    #[arg(long)]
    bind_mounts: bool,
    /// Time limit for the pods to stop.
    #[arg(long, default_value = "10m", value_name = "DURATION", value_parser = duration::parse)]
    timeout: Duration,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    target: StackArgs,
}

pub(super) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.target.at.api(dir)?;
    api.reuse_connections();
    let name = &options.target.stack;
    let namespace = Namespace { api: &api, name };
    let mut objects = namespace.list_all()?;
    objects.retain(|object| object.belongs_to(name));
    if objects.is_empty() {
        return Err(super::list::not_found(name));
    }
    let is_kept = |object: &mut Object| {
        object.kind == CLAIM
            && !if object.metadata.is_bind_mount() { options.bind_mounts } else { options.volumes }
    };
    let kept: Vec<Object> = objects.extract_if(.., is_kept).collect();
    let claims: Vec<&Object> = objects.iter().filter(|object| object.kind == CLAIM).collect();
    for claim in &claims {
        let remark = if claim.metadata.is_bind_mount() {
            "; this computer has no copy of what the services wrote"
        } else {
            ""
        };
        progress::note(format!(
            "the data of {} ({}) will be deleted{remark}",
            claim.describe(),
            claim.metadata.source()
        ));
    }
    if !claims.is_empty() {
        options.confirmation.require("Delete these volumes?")?;
    }
    let deadline = Instant::now() + options.timeout;
    // The policies go after the pods that they protect.
    delete_in_order(&namespace, &objects, &[&WORKLOADS, &NETWORKING, &[CLAIM]], deadline)?;
    prune_unused(&namespace, &objects, false, deadline)?;
    Pool::new(&namespace)?.shrink()?;
    networks::leave_unused(&namespace, &[])?;
    let mut lines = vec![format!("stack {name} is removed")];
    for (noun, flag, is_bind_mount) in
        [("volumes", "--volumes", false), ("bind mounts", "--bind-mounts", true)]
    {
        let names: Vec<&str> = kept
            .iter()
            .filter(|claim| claim.metadata.is_bind_mount() == is_bind_mount)
            .map(Object::name)
            .collect();
        if !names.is_empty() {
            lines.push(format!(
                "its {noun} are kept for the next deployment: {}; {flag} deletes them",
                names.join(", ")
            ));
        }
    }
    let kept: Vec<&str> = kept.iter().map(Object::name).collect();
    output::print_result(&json!({"stack": name, "keptVolumes": kept}), lines.join("\n"))
}

/// Deletes the objects of each group of kinds, and waits for them before the next group.
pub(super) fn delete_in_order(
    namespace: &Namespace<'_>,
    objects: &[Object],
    groups: &[&[&str]],
    deadline: Instant,
) -> anyhow::Result<()> {
    for kinds in groups {
        let group: Vec<&Object> = objects.iter().filter(|object| object.is_one_of(kinds)).collect();
        namespace.delete(&group, deadline)?;
        for object in group {
            progress::note(format!("deleted {}", object.describe()));
        }
    }
    Ok(())
}

/// Deletes the old revisions that a node has refused to run, so that a rollback does not choose one.
pub(super) fn prune_revisions(
    namespace: &Namespace<'_>,
    refused: &BTreeSet<String>,
    deadline: Instant,
) -> anyhow::Result<()> {
    if refused.is_empty() {
        return Ok(());
    }
    let revisions: Vec<Object> = namespace.list_labelled(&["ReplicaSet", "ControllerRevision"])?;
    let mut refused_revisions = Vec::new();
    for revision in &revisions {
        // A ControllerRevision has the workload's spec in `data`.
        let workload: Workload = decode(revision.json.get("data").unwrap_or(&revision.json))?;
        if refused.contains(workload.revision()) {
            refused_revisions.push(revision);
        }
    }
    namespace.delete(&refused_revisions, deadline)
}

/// Deletes those of the `candidates` that are [`KEPT_WHILE_USED`], and unpins the stack's built images, unless something refers to them.
///
/// That includes the old revisions to which a workload can be rolled back, and the claims that have their initial content in a Secret.
pub(super) fn prune_unused(
    namespace: &Namespace<'_>,
    candidates: &[Object],
    has_builds: bool,
    deadline: Instant,
) -> anyhow::Result<()> {
    // A name counts as a reference in whichever field it occurs.
    let users: Vec<Value> = namespace
        .list(&[&WORKLOADS[..], &["ReplicaSet", "ControllerRevision", "Pod", CLAIM]].concat())?;
    let references = Value::from(users).to_string();
    let contents = candidates.iter().filter(|object| object.is_one_of(&KEPT_WHILE_USED));
    let unused: Vec<&Object> =
        contents.filter(|object| !references.contains(object.name())).collect();
    namespace.delete(&unused, deadline)?;
    let prefix = format!("localhost/{}/", namespace.name);
    let had_builds = candidates.iter().any(|object| object.json.to_string().contains(&prefix));
    if (has_builds || had_builds) && may_create(namespace.api, "machines", "containerimages")? {
        load_image::unload_matching(namespace.api, |image| {
            image.starts_with(&prefix) && is_build_tag(image) && !references.contains(image)
        });
    }
    Ok(())
}

fn is_build_tag(image: &str) -> bool {
    image.rsplit_once(':').is_some_and(|(_, tag)| {
        tag.len() == super::build::TAG_DIGITS && tag.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}
