//! Decides which data is in which PersistentVolumeClaim.
//!
//! Volumes are claims, and so are local paths that a service may write. Invariants:
//!
//! - A path that has a claim keeps it, even when a service starts to mount its parent or child.
//! - A claim's spec never changes, except to grow to a size that the file asks for.
//! - No new claim or directory takes the place of one that the project has stopped using, unless the user allows it.

mod checks;
mod external;
mod local_paths;
mod records;
mod storage;
mod targets;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use podium_types::k8s::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimSpec, Secret};

pub(super) use self::external::list_external;
pub use self::local_paths::BindMount;
pub(super) use self::storage::StorageRequest;
use super::archive;
use super::mounts::{Mount, Mounts, Source};
use super::placement::to_quantity;
use super::section::Section;
use super::{Context, Object, names};
use crate::error::{ErrorKind, Location};
use crate::files::path_text;

/// The directory of a stack's claim that has the data. The node keeps the state of its population next to it.
pub(super) const DATA: &str = "data";
const SHARED: &str = "ReadWriteMany";

pub(super) struct Claim {
    pub(super) name: String,
    /// The path of the data in the claim. Empty for its root.
    pub(super) data_path: String,
    /// The Secrets with the archive of the initial content.
    pub(super) seed: Vec<String>,
    /// `None` for an external claim.
    object: Option<PersistentVolumeClaim>,
    new_secrets: Vec<Secret>,
    is_new: bool,
    location: Location,
}

/// A local path whose content is in a claim.
struct ClaimedPath {
    path: PathBuf,
    /// The path in a form that does not depend on where the project is checked out.
    portable: String,
    is_file: bool,
    claim: String,
}

/// A claim's part of a mount.
pub(super) struct ClaimMount<'a> {
    pub(super) claim: &'a Claim,
    pub(super) target: String,
    pub(super) sub_path: Option<String>,
}

#[derive(Default)]
pub(super) struct Claims {
    claims: BTreeMap<String, Claim>,
    /// The claim of each named volume, by its key.
    volumes: BTreeMap<String, String>,
    claimed_paths: Vec<ClaimedPath>,
    /// Sets of claims that must be on one machine, because services share some of them.
    groups: Vec<BTreeSet<String>>,
}

impl Claims {
    /// Decides which PersistentVolumeClaims the project needs: one for each named volume, anonymous volume and writable
    /// local path. Reports changes after which a service would lose its data.
    pub(super) fn plan(context: &Context<'_>, mounts: &Mounts<'_>) -> Self {
        records::check_sources(context);
        let mut claims = Self::default();
        for (key, node) in context.project.root.entries_at("volumes") {
            claims.add_volume(context, key, &Section::new("volume", node, &context.report));
        }
        let all_mounts: Vec<&Mount> = mounts.values().flatten().collect();
        for mount in &all_mounts {
            // An anonymous volume of a service with several pods is an emptyDir instead.
            if let Source::Anonymous { service, is_per_pod: false, .. } = &mount.source {
                let source = format!("anonymous {service}:{}", mount.target);
                claims.add(
                    context,
                    &name_anonymous(service, &mount.target),
                    &source,
                    &mount.location,
                );
            }
        }
        claims.keep_local_path_claims(context, &all_mounts);
        claims.add_local_path_claims(context, &all_mounts);
        claims.record_targets(context, &all_mounts);
        for mounts in mounts.values() {
            claims.group_on_one_machine(mounts);
        }
        claims.check_groups(context);
        claims.check_abandoned(context, &all_mounts);
        checks::check_machine_paths(context, mounts);
        claims
    }

    /// Returns the claims and their seeds. A seed comes first, so that an interrupted deployment leaves no claim
    /// without it.
    pub(super) fn objects(&self) -> Vec<Object> {
        let seeds =
            self.claims.values().flat_map(|claim| claim.new_secrets.clone()).map(Object::from);
        seeds
            .chain(self.claims.values().filter_map(|claim| claim.object.clone()).map(Object::from))
            .collect()
    }

    /// Returns the PVC that holds a mount's source, if one does, with the path of the source in it.
    pub(super) fn find(&self, mount: &Mount) -> Option<ClaimMount<'_>> {
        let (name, inside) = match &mount.source {
            Source::Named { key, sub_path, .. } => (
                self.volumes.get(key)?.clone(),
                PathBuf::from(sub_path.as_deref().unwrap_or_default()),
            ),
            Source::Anonymous { service, is_per_pod: false, .. } => {
                (name_anonymous(service, &mount.target), PathBuf::new())
            }
            Source::Local { path, .. } => {
                let root = self.find_claimed_path(path)?;
                (root.claim.clone(), root.to_path_in_claim(path))
            }
            _ => return None,
        };
        Some(self.claims.get(&name)?.mount(&inside, mount.target.clone()))
    }

    /// Returns the claims of the paths below a mounted local directory, each with its local path.
    pub(super) fn find_nested(&self, mount: &Mount) -> Vec<(&Path, ClaimMount<'_>)> {
        let Source::Local { path, .. } = &mount.source else { return Vec::new() };
        let mut nested = Vec::new();
        for root in self.claimed_paths.iter().filter(|root| root.path != *path) {
            if let Ok(below) = root.path.strip_prefix(path) {
                let target = path_text(&Path::new(&mount.target).join(below));
                nested.push((
                    root.path.as_path(),
                    self.claims[&root.claim].mount(&root.to_path_in_claim(&root.path), target),
                ));
            }
        }
        nested
    }

    /// Lists the claims that must be on the machine of `claim`, including itself.
    pub(super) fn group(&self, claim: &str) -> impl Iterator<Item = &String> {
        self.groups.iter().filter(move |group| group.contains(claim)).flatten()
    }

    fn find_claimed_path(&self, path: &Path) -> Option<&ClaimedPath> {
        self.claimed_paths
            .iter()
            .filter(|root| path.starts_with(&root.path))
            .max_by_key(|root| root.path.as_os_str().len())
    }

    fn list_claim_mounts(&self, mount: &Mount) -> Vec<ClaimMount<'_>> {
        self.find(mount)
            .into_iter()
            .chain(self.find_nested(mount).into_iter().map(|(_, nested)| nested))
            .collect()
    }

    /// Records that the PVCs of one service's mounts must be on one machine, and merges all groups that share one of
    /// them.
    fn group_on_one_machine(&mut self, mounts: &[Mount]) {
        // A shared claim is reachable from all machines, and an external one, which has no `object`, may be.
        let used = mounts
            .iter()
            .flat_map(|mount| self.list_claim_mounts(mount))
            .filter(|mount| mount.claim.object.is_some() && !mount.claim.is_shared());
        let mut group: BTreeSet<String> = used.map(|mount| mount.claim.name.clone()).collect();
        let (overlapping, others): (Vec<_>, Vec<_>) = std::mem::take(&mut self.groups)
            .into_iter()
            .partition(|other| !group.is_disjoint(other));
        self.groups = others;
        group.extend(overlapping.into_iter().flatten());
        self.groups.push(group);
    }

    /// Adds the PVC for the top-level volume `key`, which is either external or belongs to the stack.
    fn add_volume(&mut self, context: &Context<'_>, key: &str, volume: &Section<'_>) {
        let docker_name = volume.text("name").unwrap_or_default();
        let short_name = strip_project_prefix(context, &docker_name);
        let mut name = names::unique(short_name);
        if volume.text("driver").is_some_and(|driver| driver != "local") {
            volume.refuse("driver", "Docker's volume plugins are not available; choose a StorageClass with `x-podium: {storage_class: NAME}`");
        }
        if volume.is_true("external") {
            name = external::name_claim(context, &docker_name);
            self.add_external(context, &name, volume);
        } else {
            let claim =
                self.add(context, &name, &format!("volume {short_name}"), &volume.node.location);
            if let Some(extension) = volume.section("x-podium") {
                extension.flag("separate");
                StorageRequest::read(&extension)
                    .inspect(|request| claim.configure(context, request));
            }
        }
        self.volumes.insert(key.to_owned(), name);
    }

    /// Adds a PVC of the stack, with the spec that it has in the cluster or else the default one. `source` describes
    /// what it holds, such as `volume NAME`. An existing PVC with another source belongs to something else, which is an
    /// error.
    fn add(
        &mut self,
        context: &Context<'_>,
        name: &str,
        source: &str,
        location: &Location,
    ) -> &mut Claim {
        let existing = find_existing(context, name);
        let mut object = PersistentVolumeClaim {
            metadata: context.metadata(name),
            spec: Some(default_spec(context)),
            status: None,
        };
        let annotations = object.metadata.annotations.get_or_insert_default();
        annotations.insert(names::SOURCE.to_owned(), source.to_owned());
        // The Secrets that hold the initial content.
        let mut seed = Vec::new();
        if let Some(existing) = existing {
            if existing.metadata.deletion_timestamp.is_some() {
                context.report.fail(location.error(ErrorKind::TerminatingClaim(name.to_owned())));
            } else if read_annotation(existing, names::SOURCE) != Some(source) {
                context.report.fail(location.error(ErrorKind::ForeignClaim(name.to_owned())));
            }
            seed = list_seed_secrets(context, existing);
            object.spec.clone_from(&existing.spec);
        }
        let claim = Claim {
            name: name.to_owned(),
            data_path: DATA.to_owned(),
            seed,
            object: Some(object),
            new_secrets: Vec::new(),
            is_new: existing.is_none(),
            location: location.clone(),
        };
        self.claims.entry(name.to_owned()).or_insert(claim)
    }
}

impl ClaimedPath {
    /// Returns the path within the claim's data that stands for a local one.
    fn to_path_in_claim(&self, path: &Path) -> PathBuf {
        if self.is_file {
            archive::FILE.into()
        } else {
            path.strip_prefix(&self.path).unwrap_or(path).to_owned()
        }
    }
}

impl Claim {
    fn mount(&self, inside: &Path, target: String) -> ClaimMount<'_> {
        let base = Path::new(&self.data_path);
        let sub_path = path_text(&base.iter().chain(inside).collect::<PathBuf>());
        ClaimMount { claim: self, target, sub_path: (!sub_path.is_empty()).then_some(sub_path) }
    }

    /// Whether the stack's PVC has the access mode `ReadWriteMany`.
    pub(super) fn is_shared(&self) -> bool {
        let spec = self.object.as_ref().and_then(|object| object.spec.as_ref());
        spec.and_then(|spec| spec.access_modes.as_ref()).is_some_and(|modes| modes == &[SHARED])
    }

    fn annotate(&mut self, key: &str, value: String) {
        if let Some(object) = &mut self.object {
            object.metadata.annotations.get_or_insert_default().insert(key.to_owned(), value);
        }
    }

    fn set_seed(&mut self, secrets: Vec<Secret>) {
        self.seed = archive::list_names(&secrets);
        self.new_secrets = secrets;
        self.annotate(names::SEED, self.seed.join(","));
    }
}

/// Removes the project's name from the name that Docker would give a volume.
fn strip_project_prefix<'a>(context: &Context<'_>, docker_name: &'a str) -> &'a str {
    docker_name.strip_prefix(&format!("{}_", context.project.name)).unwrap_or(docker_name)
}

fn name_anonymous(service: &str, target: &str) -> String {
    names::unique(&format!("{service}:{target}"))
}

fn default_spec(context: &Context<'_>) -> PersistentVolumeClaimSpec {
    let mut spec = PersistentVolumeClaimSpec {
        access_modes: Some(vec!["ReadWriteOnce".to_owned()]),
        ..Default::default()
    };
    spec.resources.get_or_insert_default().requests =
        Some([("storage".to_owned(), to_quantity(context.settings.volume_size_bytes))].into());
    spec
}

fn find_existing<'a>(context: &Context<'a>, name: &str) -> Option<&'a PersistentVolumeClaim> {
    context
        .settings
        .existing
        .as_ref()?
        .claims
        .iter()
        .find(|claim| claim.metadata.name.as_deref() == Some(name))
}

fn read_annotation<'a>(claim: &'a PersistentVolumeClaim, key: &str) -> Option<&'a str> {
    claim.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// Returns the names of the Secrets with an existing claim's initial content, or none if any of them has been deleted.
fn list_seed_secrets(context: &Context<'_>, claim: &PersistentVolumeClaim) -> Vec<String> {
    let Some(list) = read_annotation(claim, names::SEED) else { return Vec::new() };
    let Some(existing) = &context.settings.existing else { return Vec::new() };
    let is_complete = list.split(',').all(|secret| existing.secrets.contains_key(secret));
    if is_complete { list.split(',').map(str::to_owned).collect() } else { Vec::new() }
}
