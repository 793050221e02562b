//! `podium stack remove`, and the deletion of what a deployment no longer needs.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::{Value, json};

use super::StackArgs;
use super::namespace::{KEPT_WHILE_USED, NETWORKING, Namespace, may_create};
use super::objects::{CLAIM, Object, WORKLOADS};
use super::ports::Pool;
use crate::cluster::load_image;
use crate::cluster::objects::Workload;
use crate::confirm::Confirmation;
use crate::connect::api::decode;
use crate::{duration, output, progress};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Destructive: also delete the stack's volumes.
    #[arg(long)]
    volumes: bool,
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
    objects.retain(|object| object.metadata.belongs_to(name));
    if objects.is_empty() {
        return Err(super::list::not_found(name));
    }
    let claims: Vec<&Object> = objects.iter().filter(|object| object.kind == CLAIM).collect();
    if options.volumes && !claims.is_empty() {
        for claim in &claims {
            progress::note(format!(
                "the data of {} ({}) will be deleted",
                claim.describe(),
                claim.metadata.source()
            ));
        }
        options.confirmation.require("Delete these volumes?")?;
    }
    let deadline = Instant::now() + options.timeout;
    let claim_kinds: &[&str] = if options.volumes { &[CLAIM] } else { &[] };
    // The policies go after the pods that they protect.
    delete_in_order(&namespace, &objects, &[&WORKLOADS, &NETWORKING, claim_kinds], deadline)?;
    prune_unused(&namespace, &objects, false, deadline)?;
    Pool::new(&namespace)?.shrink()?;
    let kept: Vec<&str> =
        if options.volumes { Vec::new() } else { claims.into_iter().map(Object::name).collect() };
    let mut words = format!("stack {name} is removed");
    if !kept.is_empty() {
        words += &format!(
            "\nits volumes are kept for the next deployment: {}; --volumes deletes them",
            kept.join(", ")
        );
    }
    output::print_result(&json!({"stack": name, "keptVolumes": kept}), words)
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
