//! The data that Docker would share between projects: local paths, volumes with a `name`, and paths of a machine.
//!
//! A claim belongs to one namespace, so two stacks cannot share one. They can share a path of a machine if both ask for
//! it, and then run on that machine.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::mounts::{Mount, Mounts, Source, is_global};
use super::placement::{HOSTNAME, allows_node};
use super::pod::PodBuilder;
use super::section::Section;
use super::{Context, names};
use crate::error::Location;
use crate::files::path_text;

/// Data that a workload mounts, as other deployments see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UsedSource {
    kind: SourceKind,
    /// An absolute path, or the volume's name.
    name: String,
    is_written: bool,
    /// A hash of the Compose file's path. Two stacks from one file are separate copies of an application.
    file: String,
    /// For a path of a machine, the value of that node's label `kubernetes.io/hostname`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    node: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum SourceKind {
    LocalPath,
    MachinePath,
    Volume,
}

impl UsedSource {
    /// Returns the path on the user's computer, if it is one.
    #[must_use]
    pub fn local_path(&self) -> Option<&str> {
        (self.kind == SourceKind::LocalPath).then_some(&self.name)
    }

    fn overlaps(&self, other: &Self) -> bool {
        let (own_path, other_path) = (Path::new(&self.name), Path::new(&other.name));
        self.kind == other.kind
            && (own_path.starts_with(other_path) || other_path.starts_with(own_path))
    }
}

/// The sources of each service.
pub(super) struct Sources<'a>(BTreeMap<&'a str, Vec<(UsedSource, Location)>>);

impl<'a> Sources<'a> {
    /// Refuses sources that another stack has in a claim or a copy, and chooses the machine of each service with a path on
    /// one.
    pub(super) fn plan(
        context: &Context<'_>,
        services: &BTreeMap<&'a str, Section<'_>>,
        mounts: &Mounts<'a>,
    ) -> Self {
        let mut sources = Self(BTreeMap::new());
        if context.existing().is_none() {
            return sources;
        }
        for (name, mounts) in mounts {
            let described = mounts
                .iter()
                .filter_map(|mount| Some((describe(context, mount)?, mount.location.clone())));
            sources.0.insert(name, described.collect());
        }
        for (source, location) in sources.0.values().flatten() {
            check_other_stacks(context, source, location);
        }
        // The second pass lets a service follow a later one with the same path.
        for is_last_pass in [false, true] {
            for (name, service) in services.iter().filter(|(_, service)| !is_global(service)) {
                sources.pin(context, name, service, is_last_pass);
            }
        }
        sources
    }

    pub(super) fn configure(&self, pod: &mut PodBuilder<'_>) {
        let used: Vec<&UsedSource> =
            self.0.get(pod.service).into_iter().flatten().map(|(source, _)| source).collect();
        if let Some(node) = used.iter().find_map(|source| source.node.clone()) {
            pod.spec.node_selector = Some([(HOSTNAME.to_owned(), node)].into());
        }
        if !used.is_empty() {
            pod.workload_annotations.insert(names::SOURCES, serde_json::json!(used).to_string());
        }
    }

    fn pin(
        &mut self,
        context: &Context<'_>,
        name: &str,
        service: &Section<'_>,
        is_last_pass: bool,
    ) {
        let is_unpinned =
            |source: &UsedSource| source.kind == SourceKind::MachinePath && source.node.is_none();
        let Some((source, location)) = self.0[name].iter().find(|(source, _)| is_unpinned(source))
        else {
            return;
        };
        let Some(node) = self.choose_node(context, name, service) else {
            if is_last_pass {
                let message = format!(
                    "{} is a different path on each machine; name the one that has the data with \
                     `deploy: {{placement: {{constraints: [node.hostname == NAME]}}}}`",
                    source.name
                );
                context.report.reject_difference(location, message);
            }
            return;
        };
        let own = self.0.get_mut(name).into_iter().flatten();
        for (source, _) in own.filter(|(source, _)| is_unpinned(source)) {
            source.node = Some(node.clone());
        }
    }

    /// Returns the machine where the service or another one has used its paths, or else the only one that it may run on.
    fn choose_node(
        &self,
        context: &Context<'_>,
        name: &str,
        service: &Section<'_>,
    ) -> Option<String> {
        let existing = context.existing()?;
        let workload = names::service(name);
        let selector = existing
            .templates
            .get(&workload)
            .and_then(|template| template.spec.as_ref()?.node_selector.as_ref());
        let pinned = selector.and_then(|selector| selector.get(HOSTNAME));
        let planned = self.0.values().flatten().map(|(source, _)| source);
        let deployed = context.settings.used_sources.iter().map(|(_, source)| source);
        let overlapping = planned
            .chain(deployed)
            .filter(|other| self.0[name].iter().any(|(own, _)| own.overlaps(other)));
        let earlier = pinned.into_iter().chain(existing.pod_nodes.get(&workload));
        let mut earlier = earlier.chain(overlapping.filter_map(|source| source.node.as_ref()));
        let nodes = &context.settings.nodes;
        // A machine that has left the cluster stays chosen, so that the service does not start without its data.
        let is_allowed = |node: &&String| {
            let only_name = BTreeMap::from([(HOSTNAME.to_owned(), (*node).clone())]);
            allows_node(service, nodes.get(*node).unwrap_or(&only_name))
        };
        let allowed: Vec<&String> = nodes.keys().filter(is_allowed).collect();
        let only = if let [only] = allowed[..] { Some(only) } else { None };
        earlier.find(is_allowed).or(only).cloned()
    }
}

/// Returns `None` for a mount that no other project could name.
fn describe(context: &Context<'_>, mount: &Mount) -> Option<UsedSource> {
    let (kind, name) = match &mount.source {
        Source::Local { path, is_separate: false, .. } => (SourceKind::LocalPath, path_text(path)),
        Source::Host { path, is_data: true, .. } => (SourceKind::MachinePath, path.clone()),
        Source::Named { key, .. } => {
            let volume = context.project.root.get("volumes")?.get(key)?;
            let is_separate =
                volume.get("x-podium").is_some_and(|extension| extension.is_true_at("separate"));
            if is_separate || volume.is_true_at("external") {
                return None;
            }
            (SourceKind::Volume, volume.text_at("name")?)
        }
        _ => return None,
    };
    let file: PathBuf = context.project.directory.join(&*mount.location.file);
    let file = names::hash(path_text(&file).as_bytes());
    Some(UsedSource { kind, name, is_written: !mount.is_read_only, file, node: None })
}

fn check_other_stacks(context: &Context<'_>, source: &UsedSource, location: &Location) {
    let conflict = context.settings.used_sources.iter().find(|(stack, other)| {
        let is_other_application = *stack != context.project.name && other.file != source.file;
        is_other_application && source.overlaps(other) && (source.is_written || other.is_written)
    });
    let Some((stack, other)) = conflict.filter(|_| source.kind != SourceKind::MachinePath) else {
        return;
    };
    let noun = if source.kind == SourceKind::Volume { "the volume " } else { "" };
    let message = format!(
        "stack {stack} uses {noun}{} too, but neither stack would see the other's changes. To share the data, deploy both files as one \
         stack, or let both mount a path of a machine with `x-podium: {{host_path: true}}`. For a copy of its own, give this one \
         `x-podium: {{separate: true}}`",
        other.name
    );
    context.report.reject_difference(location, message);
}
