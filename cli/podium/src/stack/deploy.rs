//! `podium stack deploy`: translate, check, build, check the images, apply, copy files, wait and prune.
//!
//! Nothing changes until the checks and builds have passed, except the namespace and the registry logins that the image checks need. Every
//! step can be repeated, so an interrupted deployment is finished by the next.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use podium_compose::{Project, Settings, Stack};
use podium_types::image_volumes::select_unmounted;
use serde::Serialize;
use serde_json::json;

use super::bind_mounts::{self, Copier, Resolutions};
use super::build::Builder;
use super::images::{self, ImageReports};
use super::namespace::{CONTENTS, KEPT_WHILE_USED, Namespace, if_permitted, may_create};
use super::objects::{CLAIM, Object, WORKLOADS};
use super::plan::{self, Action, Change, Plan, Planner};
use super::ports::{self, Pool};
use super::project::{self, HostFiles, ProjectArgs, Warnings};
use super::rollout::{Outcome, Rollout};
use super::{StackArgs, lifecycle, neighbours, networks, obsolete, registry, remove, settings};
use crate::cluster::objects::{Claim, Workload};
use crate::cluster::volumes::copy::create_helpers;
use crate::{duration, output, progress};

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    project: ProjectArgs,
    /// Check the stack with the cluster and show the changes, without building or changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Wait only until every service has started, not until it is healthy.
    #[arg(long, short, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_value = "false", default_missing_value = "true", value_name = "BOOL")]
    detach: bool,
    /// Time limit for the services to start.
    #[arg(long, default_value = "10m", value_name = "DURATION", value_parser = duration::parse)]
    timeout: Duration,
    /// Store this host's logins for the images' registries in the namespace.
    #[arg(long)]
    with_registry_auth: bool,
    /// Use each service's `image`, or the image that it runs now, instead of building one.
    #[arg(long)]
    no_build: bool,
    /// Tool for `build`. Defaults to the first that is installed.
    #[arg(long, hide_short_help = true)]
    builder: Option<Builder>,
    /// Start a renamed volume empty. The old one is kept.
    #[arg(long, hide_short_help = true)]
    empty_volumes: bool,
    #[command(flatten)]
    resolutions: Resolutions,
    /// Accepted for Docker's sake: a deployment always prunes.
    #[arg(long, hide = true, alias = "remove-orphans")]
    prune: bool,
    #[command(flatten)]
    target: StackArgs,
}

struct Deployment<'a> {
    options: &'a Options,
    project: Project,
    files: HostFiles,
    namespace: &'a Namespace<'a>,
    pool: Pool<'a>,
    /// The image of each service with `build`, once it is built.
    built_images: BTreeMap<String, String>,
    images: ImageReports,
    /// The workloads that have been created or updated.
    applied: BTreeSet<String>,
    has_recreated_claim: bool,
    warnings: Warnings,
}

/// The result of the checks.
struct Checked {
    stack: Stack,
    plan: Plan,
    has_namespace: bool,
    /// 0.4.0 has deployed the stack first.
    is_from_first_release: bool,
    /// The objects in the namespace.
    live: Vec<Object>,
}

/// A change, as the result lists it.
#[derive(Serialize)]
struct ChangeRow {
    action: &'static str,
    /// `kind/name`.
    object: String,
}

pub(super) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let name = &options.target.stack;
    let (project, files) = options.project.load(Some(name))?;
    let api = options.target.at.api(dir)?;
    api.reuse_connections();
    let namespace = Namespace { api: &api, name };
    let mut deployment = Deployment {
        options,
        project,
        files,
        namespace: &namespace,
        pool: Pool::new(&namespace)?,
        built_images: BTreeMap::new(),
        images: ImageReports::default(),
        applied: BTreeSet::new(),
        has_recreated_claim: false,
        warnings: Warnings::default(),
    };
    let mut checked = deployment.check().context("nothing was changed")?;
    project::print_warnings(&checked.stack.warnings);
    neighbours::warn_of_other_policies(&checked.live, &checked.stack, name)?;
    neighbours::warn_of_renamed_stack(&namespace, &checked.live, &checked.stack)?;
    options.resolutions.check(&checked.stack)?;
    if options.dry_run {
        return print_plan(&deployment.list_planned_changes(&checked)?);
    }
    options.resolutions.confirm()?;
    if !checked.stack.builds.is_empty() && !options.no_build {
        deployment.built_images =
            deployment.build(&checked.stack).context("the stack was not changed")?;
        checked = deployment.check().context("the stack was not changed")?;
    }
    let deadline = Instant::now() + options.timeout;
    if !checked.has_namespace {
        api.send(
            "POST",
            "/api/v1/namespaces",
            &json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}),
        )?;
    }
    let has_new_logins = store_logins(&namespace, &checked)?;
    deployment.images = images::check_all(&namespace, &checked.stack, &checked.plan, deadline)
        .with_context(|| describe_refusal(has_new_logins))?;
    report_unmounted_volumes(&checked.plan, &deployment.images);
    checked = deployment.check().with_context(|| describe_refusal(has_new_logins))?;
    let copying_since = Instant::now();
    if options.resolutions.delete_claims(
        &namespace,
        &checked.stack,
        &checked.live,
        options.timeout,
    )? {
        checked = deployment.check()?;
    }
    deployment.has_recreated_claim = checked.plan.recreates_claim;
    let mut changes = list_changes(&checked.plan);
    let copied = deployment.apply_objects_and_files(&checked, has_new_logins)?;
    if !copied.is_empty() {
        // The copies have stopped services. The rest of the plan stays, because a rollback needs the earlier Services.
        checked.plan.workloads = deployment.check()?.plan.workloads;
        add_changes(&mut changes, copied.iter().map(|claim| ChangeRow::copy(claim)).collect());
    }
    let active =
        checked.live.iter().filter(|object| object.as_workload().is_some_and(lifecycle::is_active));
    let active: Vec<Object> = active.cloned().collect();
    // The time limit is not for the copies.
    let result = deployment.apply(checked, &mut changes, deadline + copying_since.elapsed());
    if result.is_err() && !copied.is_empty() {
        lifecycle::resume(&namespace, &active, options.timeout);
    }
    result?;
    let services = if options.detach {
        namespace.list_own_services()?
    } else {
        ports::wait_for_addresses(&namespace)?
    };
    let endpoints = ports::list_endpoints(&services, &namespace.list_own_pods()?);
    let unchecked = &deployment.images.unchecked;
    let mut lines = vec![format_result(name, options.detach, unchecked)];
    if !endpoints.is_empty() {
        lines.push(ports::format_endpoints(&endpoints));
        if options.target.at.rig(dir).is_some() {
            progress::note(
                "this host reaches a local cluster's ports through `podium up --forward HOST_PORT:PORT` or `kubectl port-forward deployment/SERVICE HOST_PORT:PORT -n STACK`",
            );
        }
    }
    output::print_result(
        &json!({"stack": name, "changes": changes, "ports": endpoints, "uncheckedServices": unchecked}),
        lines.join("\n"),
    )?;
    deployment.images.require_pulls()
}

impl Deployment<'_> {
    /// Translates the project for the cluster's current state, and has the cluster check the result.
    fn check(&self) -> anyhow::Result<Checked> {
        let Namespace { api, name } = self.namespace;
        let found = if_permitted(api.find_as::<Object>(&self.namespace.own_path()))?;
        let has_namespace = found != Some(None);
        let metadata = found.flatten().map(|object| object.metadata).unwrap_or_default();
        ensure!(
            !metadata.is_terminating(),
            "namespace {name} is being deleted; wait until it is gone"
        );
        settings::check_versions(api)?;
        let live = self.namespace.list_all()?;
        let has_pull_secret = self.options.with_registry_auth
            || live
                .iter()
                .any(|object| object.describe() == format!("secret/{}", registry::SECRET));
        let mut settings = Settings {
            volume_size_bytes: self.options.project.volume_size,
            allows_empty_volumes: self.options.empty_volumes,
            address_pool: self.pool.choose(&live),
            pull_secret: has_pull_secret.then(|| registry::SECRET.to_owned()),
            prefers_images: self.options.no_build,
            built_images: self.built_images.clone(),
            image_volumes: self.images.volumes.clone(),
            resolved_images: self.images.resolved.clone(),
            ..settings::read(self.namespace, &metadata, &live)?
        };
        let is_from_first_release =
            settings.existing.as_ref().is_some_and(|existing| existing.is_from_first_release);
        let mut stack = project::translate(&self.project, &self.files, &settings)?;
        if self.built_images.is_empty() && !stack.builds.is_empty() {
            settings.built_images = self.find_running_images(&stack, &live)?;
            stack = project::translate(&self.project, &self.files, &settings)?;
        }
        neighbours::check_ports(self.namespace, &stack.ports)?;
        self.pool.check_new_ports(&live, &stack.ports)?;
        neighbours::check_ingresses(self.namespace, &live, &stack)?;
        networks::check_external_networks(self.namespace, &stack.external_networks)?;
        if has_namespace && !is_from_first_release {
            networks::check_admission(self.namespace, &metadata, &stack.external_networks)?;
        }
        networks::warn_of_separate_stacks(
            self.namespace,
            &stack.external_networks,
            &self.warnings,
        )?;
        let secret = self
            .options
            .with_registry_auth
            .then(|| registry::build_secret(&stack, name, &self.warnings))
            .transpose()?;
        let planner = Planner {
            namespace: self.namespace,
            dry_run_namespace: if has_namespace { name } else { "default" },
            live: &live,
            applied: &self.applied,
            has_recreated_claim: self.has_recreated_claim,
            warnings: &self.warnings,
            removed_services: plan::list_removed_services(
                &live,
                &stack,
                name,
                &self.project.inactive_services,
            )?,
        };
        let plan = planner.plan(&stack, secret, &self.project.inactive_services)?;
        Ok(Checked { stack, plan, has_namespace, is_from_first_release, live })
    }

    /// Lists what a dry run reports. It does not compare the files with those in their claims.
    fn list_planned_changes(&self, checked: &Checked) -> anyhow::Result<Vec<ChangeRow>> {
        let mut changes = list_changes(&checked.plan);
        let edited = bind_mounts::list_edited(
            &checked.stack,
            &checked.live,
            &self.options.resolutions,
            checked.is_from_first_release,
            &self.warnings,
        )?;
        let reset =
            checked.stack.bind_mounts.iter().filter(|mount| self.options.resolutions.resets(mount));
        changes.extend(
            reset.map(|mount| ChangeRow { action: "replace", ..ChangeRow::copy(&mount.claim) }),
        );
        changes.extend(edited.iter().map(|edited| ChangeRow::copy(&edited.mount.claim)));
        Ok(changes)
    }

    /// Returns the images of the last build, which stand in until the next.
    fn find_running_images(
        &self,
        stack: &Stack,
        live: &[Object],
    ) -> anyhow::Result<BTreeMap<String, String>> {
        let mut images = BTreeMap::new();
        for build in &stack.builds {
            let mut running = live.iter().filter_map(Object::as_workload).map(Workload::image);
            match running.find(|image| image.starts_with(&format!("{}:", build.repository))) {
                Some(image) => drop(images.insert(build.service.clone(), image.to_owned())),
                None => ensure!(
                    !self.options.no_build,
                    "{}: the service has no image yet; set `image`, or drop --no-build",
                    build.location
                ),
            }
        }
        Ok(images)
    }

    fn build(&self, stack: &Stack) -> anyhow::Result<BTreeMap<String, String>> {
        const ALTERNATIVE: &str = "push the image to a registry, set `image`, and pass --no-build";
        let location = &stack.builds[0].location;
        ensure!(
            may_create(self.namespace.api, "machines", "containerimages")?,
            "{location}: only an administrator can load images; {ALTERNATIVE}"
        );
        let builder = self.options.builder.or_else(Builder::find);
        let builder = builder.with_context(|| {
            format!("{location}: install docker, podman or buildah; or {ALTERNATIVE}")
        })?;
        let mut images = BTreeMap::new();
        for build in &stack.builds {
            images.insert(
                build.service.clone(),
                builder
                    .build_and_load(self.namespace.api, build)
                    .with_context(|| build.location.to_string())?,
            );
        }
        Ok(images)
    }

    /// Applies all objects but the workloads, and brings the bind mounts up to date. Returns the claims that got files.
    fn apply_objects_and_files(
        &self,
        checked: &Checked,
        has_new_logins: bool,
    ) -> anyhow::Result<Vec<String>> {
        let Checked { stack, live, is_from_first_release, .. } = checked;
        let refusal = || describe_refusal(has_new_logins);
        let edited = bind_mounts::list_edited(
            stack,
            live,
            &self.options.resolutions,
            *is_from_first_release,
            &self.warnings,
        )
        .with_context(refusal)?;
        if edited.is_empty() {
            return self.apply_objects(checked).map(|()| Vec::new());
        }
        let helpers = create_helpers();
        let copier = Copier {
            namespace: self.namespace,
            helpers: &helpers,
            stack,
            resolutions: &self.options.resolutions,
            is_lenient: *is_from_first_release,
            timeout: self.options.timeout,
        };
        helpers.clean_up_on_signal(|| {
            let pending = copier.compare_existing(edited).with_context(refusal)?;
            self.apply_objects(checked)?;
            copier.copy_all(pending)
        })
    }

    fn apply_objects(&self, Checked { stack, plan, .. }: &Checked) -> anyhow::Result<()> {
        let namespace = self.namespace;
        let deadline = Instant::now() + self.options.timeout;
        let (in_the_way, _) = split_obsolete(plan);
        remove::delete_in_order(namespace, &in_the_way, &[&["Service"]], deadline)?;
        self.pool.grow(&plan.list_desired_objects())?;
        networks::join(namespace, &stack.external_networks)?;
        for claim in &plan.released {
            namespace.release(claim)?;
        }
        for change in &plan.objects {
            if change.action == Action::Replace {
                namespace.delete(&Vec::from_iter(&change.live), deadline)?;
            }
            change.apply(namespace)?;
            report_change(change);
        }
        Ok(())
    }

    /// Applies the workloads, and prunes. It translates the project again whenever nodes report an image's `VOLUME`s.
    fn apply(
        &mut self,
        mut checked: Checked,
        changes: &mut Vec<ChangeRow>,
        deadline: Instant,
    ) -> anyhow::Result<()> {
        add_changes(changes, list_changes(&checked.plan));
        let mut refused_revisions = BTreeSet::new();
        while let Outcome::NeedsVolumes { volumes, applied } = self.roll_out(&checked, deadline)? {
            let waiting = volumes.keys().cloned().collect::<Vec<_>>().join(", ");
            for workload in &checked.stack.workloads {
                let name = workload.object.name();
                let Some(paths) = volumes.get(name) else { continue };
                ensure!(
                    refused_revisions.insert(workload.revision.clone()),
                    "{}: the machines have different images of this name; give `image` a digest, or set `pull_policy: always`",
                    workload.location
                );
                report_image_volumes(name, paths);
            }
            self.images.volumes.extend(volumes);
            self.applied.extend(applied);
            checked = self.check().with_context(|| {
                format!("{waiting} cannot start without a volume for the image's VOLUME")
            })?;
            add_changes(changes, list_changes(&checked.plan));
            self.apply_objects(&checked)?;
        }
        for workload in &checked.stack.workloads {
            refused_revisions.remove(&workload.revision);
        }
        remove::prune_revisions(self.namespace, &refused_revisions, deadline)?;
        self.prune(&checked, deadline)
    }

    fn roll_out(&self, checked: &Checked, deadline: Instant) -> anyhow::Result<Outcome> {
        let Checked { stack, plan, .. } = checked;
        let namespace = self.namespace;
        let (_, mut retained) = split_obsolete(plan);
        let rollout = Rollout { namespace, plan, deadline, is_detached: self.options.detach };
        let outcome = progress::during("waiting for the services", || {
            rollout.run(&stack.workloads, &mut retained)
        })?;
        if matches!(outcome, Outcome::Done) {
            remove::delete_in_order(
                namespace,
                &retained,
                &[&["Ingress"], &WORKLOADS, &["Service"]],
                deadline,
            )?;
        }
        Ok(outcome)
    }

    fn prune(
        &self,
        Checked { stack, plan, .. }: &Checked,
        deadline: Instant,
    ) -> anyhow::Result<()> {
        for claim in plan.obsolete.iter().filter(|object| object.kind == CLAIM) {
            progress::note(format!(
                "kept {}, which the project does not use ({})",
                claim.describe(),
                claim.metadata.source()
            ));
        }
        remove::prune_unused(self.namespace, &plan.obsolete, !stack.builds.is_empty(), deadline)?;
        networks::leave_unused(self.namespace, &stack.external_networks)?;
        self.pool.shrink()
    }
}

impl ChangeRow {
    fn copy(claim: &str) -> Self {
        Self { action: "copy", object: format!("persistentvolumeclaim/{claim}") }
    }
}

/// Adds the changes of the objects that have none yet, and all copies.
fn add_changes(changes: &mut Vec<ChangeRow>, later: Vec<ChangeRow>) {
    for change in later {
        if change.action == "copy" || !changes.iter().any(|earlier| earlier.object == change.object)
        {
            changes.push(change);
        }
    }
}

/// Separates the obsolete objects that must go before the others are applied from those that stay until the end.
fn split_obsolete(plan: &Plan) -> (Vec<Object>, Vec<Object>) {
    let desired = plan.list_desired_objects();
    plan.obsolete.iter().cloned().partition(|object| obsolete::blocks_services(object, &desired))
}

/// Applies the Secret of `--with-registry-auth`, which the image checks need. Returns whether it has changed.
fn store_logins(namespace: &Namespace<'_>, checked: &Checked) -> anyhow::Result<bool> {
    let secret = checked.plan.objects.iter().find(|change| {
        change.desired.kind == "Secret" && change.desired.name() == registry::SECRET
    });
    match secret {
        Some(change) if matches!(change.action, Action::Create | Action::Update) => {
            change.apply(namespace)?;
            Ok(true)
        }
        _ => Ok(false),
    }
}

/// Describes the state in which a refusal leaves the stack after [`store_logins`].
fn describe_refusal(has_new_logins: bool) -> String {
    if has_new_logins {
        format!(
            "the stack was not changed, except that secret/{} now has this host's registry logins",
            registry::SECRET
        )
    } else {
        "the stack was not changed".to_owned()
    }
}

/// Returns the first line of the result. `unchecked` has the services whose image could not be compared with its tag.
fn format_result(stack: &str, is_detached: bool, unchecked: &BTreeSet<String>) -> String {
    let state = if is_detached { "deployed" } else { "running" };
    if unchecked.is_empty() {
        return format!("stack {stack} is {state}");
    }
    let services = unchecked.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
    format!(
        "stack {stack} is {state}, but the images of these services were not checked and may be outdated: {services}"
    )
}

/// Reports the `VOLUME`s that the image checks have found, and that the plan has no mount for.
fn report_unmounted_volumes(plan: &Plan, images: &ImageReports) {
    for workload in plan.workloads.iter().filter_map(|change| change.desired.as_workload()) {
        let Some(declared) = images.volumes.get(workload.name()) else { continue };
        let mounts = workload.spec.template.container().volume_mounts.iter();
        let unmounted = select_unmounted(declared, mounts.map(|mount| mount.mount_path.as_str()));
        if !unmounted.is_empty() {
            report_image_volumes(workload.name(), &unmounted);
        }
    }
}

fn report_image_volumes(service: &str, paths: &BTreeSet<String>) {
    let message = if paths.is_empty() {
        format!("the image of {service} no longer needs a volume")
    } else {
        let paths = paths.iter().cloned().collect::<Vec<_>>().join(", ");
        format!("the image of {service} needs a volume at {paths}")
    };
    progress::note(output::sanitize(&message));
}

/// Secrets and ConfigMaps are left out: their names are hashes, and the workloads that use them change too.
pub(super) fn report_change(change: &Change) {
    if change.action == Action::Keep || change.desired.is_one_of(&CONTENTS) {
        return;
    }
    let size = change.desired.as_claim().map_or("", Claim::size);
    let detail = if size.is_empty() { String::new() } else { format!(" ({size})") };
    progress::note(format!("{}d {}{detail}", change.verb(), change.desired.describe()));
}

fn list_changes(plan: &Plan) -> Vec<ChangeRow> {
    let deleted = plan
        .obsolete
        .iter()
        .filter(|object| object.kind != CLAIM && !object.is_one_of(&KEPT_WHILE_USED));
    let deleted = deleted.map(|object| ChangeRow { action: "delete", object: object.describe() });
    let changed =
        plan.objects.iter().chain(&plan.workloads).filter(|change| change.action != Action::Keep);
    deleted
        .chain(
            changed.map(|change| ChangeRow {
                action: change.verb(),
                object: change.desired.describe(),
            }),
        )
        .collect()
}

fn print_plan(changes: &[ChangeRow]) -> anyhow::Result<()> {
    let lines: Vec<String> =
        changes.iter().map(|change| format!("would {} {}", change.action, change.object)).collect();
    let words = if lines.is_empty() { "nothing would change".to_owned() } else { lines.join("\n") };
    output::print_result(&json!({"changes": changes}), words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_mentions_stored_logins() {
        assert_eq!(describe_refusal(false), "the stack was not changed");
        assert_eq!(
            describe_refusal(true),
            "the stack was not changed, except that secret/stack-registry-auth now has this host's registry logins"
        );
    }

    #[test]
    fn result_names_the_services_whose_images_were_not_checked() {
        assert_eq!(format_result("shop", false, &BTreeSet::new()), "stack shop is running");
        assert_eq!(
            format_result("shop", true, &["web", "db"].map(str::to_owned).into()),
            "stack shop is deployed, but the images of these services were not checked and may be outdated: db, web"
        );
    }
}
