//! Reports the stored data that containers no longer find where they found it before.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

use podium_controllers::pod::Pod;
use podium_diagnostics::{Reason, Severity};
use podium_types::ObjectKey;
use podium_types::kind::resources::PERSISTENT_VOLUME_CLAIMS;
use podium_types::object::{self, items, list_at, text};
use podium_types::problem::DATA_OUTSIDE_VOLUME;
use serde_json::Value;

use super::{ChangedWorkload, Comparison, State, find_template};
use crate::findings::{Findings, describe};
use crate::report::workload_of;

const DATA_UNMOUNTED: &str = "DataUnmounted";
/// The directories of a machine in which pods keep no data.
const SYSTEM_DIRECTORIES: [&str; 10] =
    ["/dev", "/etc", "/lib", "/proc", "/run", "/sys", "/tmp", "/usr", "/var/log", "/var/run"];

/// Storage that outlives a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Source {
    Claim(String),
    ClaimTemplate(String),
    HostPath,
    Nfs { server: String },
}

/// A directory or file in such storage.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Location {
    source: Source,
    path: PathBuf,
}

struct Mount {
    /// The path in the container.
    path: PathBuf,
    /// `None` for a volume that ends with the pod.
    location: Option<Location>,
    is_read_only: bool,
}

struct Container<'a> {
    spec: &'a Value,
    mounts: Vec<Mount>,
}

/// What a change does to the data at one mount.
enum Effect {
    Kept,
    /// The change may be safe.
    Doubtful(String),
    Lost(String),
}

pub(super) fn report(
    comparison: &Comparison<'_>,
    workloads: &[ChangedWorkload],
    findings: &mut Findings,
) {
    for workload in workloads {
        compare_workload(comparison, workload, findings);
    }
    let Comparison { before, after, simulation, .. } = comparison;
    let old_pods = simulation.changed_pods.iter().filter_map(|key| before.cache.get::<Pod>(key));
    let mut unused: BTreeSet<ObjectKey> = old_pods.flat_map(|pod| list_claims(pod)).collect();
    for (_, pod) in after.cache.all::<Pod>() {
        for claim in list_claims(pod) {
            unused.remove(&claim);
        }
    }
    for claim in unused.iter().filter(|claim| after.has(claim)) {
        let message = "is no longer used by any pod; its data stays".to_owned();
        findings.list_loss(DATA_UNMOUNTED, describe("PersistentVolumeClaim", claim), message);
    }
}

/// Lists the PVCs of a pod, if it is active.
fn list_claims(pod: &Pod) -> impl Iterator<Item = ObjectKey> {
    let claims = pod.spec.claims.iter().filter(|_| pod.active());
    claims.map(|claim| ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, &pod.key.namespace, &claim.name))
}

/// Reports the data that nodes have found outside the volumes of the pods that the action replaces or restarts.
pub(super) fn report_writable_layers(comparison: &Comparison<'_>, findings: &mut Findings) {
    let Comparison { simulation, before, after, .. } = comparison;
    let restarted = simulation.nodes.restarted.iter().chain(&simulation.nodes.reboots);
    let restarted = restarted.flat_map(|node| before.cache.pods_on(node)).map(|pod| &*pod.key);
    let replaced = simulation.changed_pods.iter().filter(|key| {
        let [old, new] = [before, after].map(|state| state.cache.get::<Pod>(key));
        old.is_some_and(|old| new.is_none_or(|new| new.metadata.uid != old.metadata.uid))
    });
    let mut workloads = BTreeSet::new();
    for key in replaced.chain(restarted) {
        let record = before.view.get(&key.storage_key());
        let stored = record.and_then(|record| str::from_utf8(&record.value).ok());
        if stored.is_some_and(|text| text.contains(DATA_OUTSIDE_VOLUME)) {
            workloads.insert((key.namespace.as_str(), workload_of(before.cache, key)));
        }
    }
    let namespaces: BTreeSet<&str> = workloads.iter().map(|(namespace, _)| *namespace).collect();
    for namespace in namespaces {
        let report = simulation.fork.pipeline.diagnose_namespace(before.view.clone(), namespace);
        for trouble in report.troubles {
            let name = format!("{} {namespace}/{}", trouble.subject.kind, trouble.subject.name);
            if trouble.reason != Reason::DataOutsideVolume
                || trouble.is_acknowledged
                || !workloads.contains(&(namespace, name.clone()))
            {
                continue;
            }
            let message = format!("loses the files outside its volumes: {}", trouble.cause);
            match trouble.severity {
                Severity::Waiting => findings.warn(trouble.reason.as_str(), name, message),
                _ => findings.block_loss(trouble.reason.as_str(), name, message),
            }
        }
    }
}

fn compare_workload(
    comparison: &Comparison<'_>,
    workload: &ChangedWorkload,
    findings: &mut Findings,
) {
    let namespace = &workload.key.namespace;
    let successors = list_containers(&workload.after);
    for container in list_containers(&workload.before) {
        for mount in &container.mounts {
            let location = mount.location.as_ref();
            let Some(location) = location.filter(|it| has_data(&comparison.before, namespace, it))
            else {
                continue;
            };
            let is_copy = |location: &Location| is_copy(&comparison.after, namespace, location);
            let name = workload.name.clone();
            match judge(&container, mount, location, &successors, &is_copy) {
                Effect::Kept => {}
                Effect::Lost(message) if workload.was_running() => {
                    findings.block_loss(DATA_UNMOUNTED, name, message);
                }
                Effect::Lost(message) | Effect::Doubtful(message) => {
                    findings.warn(DATA_UNMOUNTED, name, message);
                }
            }
        }
    }
}

/// Decides whether the successor of a container still finds the data of one of its mounts.
fn judge(
    container: &Container<'_>,
    mount: &Mount,
    location: &Location,
    successors: &[Container<'_>],
    is_copy: &dyn Fn(&Location) -> bool,
) -> Effect {
    let path = mount.path.display();
    let namesake = successors.iter().find(|it| it.spec["name"] == container.spec["name"]);
    // Without a namesake, the container was renamed or removed, and any other may have its data.
    let candidates = namesake.map_or(successors, std::slice::from_ref);
    let at_same_path = candidates.iter().filter_map(|successor| successor.resolve(&mount.path));
    let at_same_path: Vec<_> = at_same_path.collect();
    if let Some((_, new_mount)) = at_same_path.iter().find(|(found, _)| found == location) {
        if new_mount.is_read_only && !mount.is_read_only && namesake.is_some() {
            return Effect::Doubtful(format!("can no longer write to {location} at {path}"));
        }
        return Effect::Kept;
    }
    for successor in candidates {
        let Some(new_path) = successor.find_path_of(location) else { continue };
        if namesake.is_none() {
            return Effect::Kept;
        }
        let message = format!("gets {location} at {} instead of {path}", new_path.display());
        let is_reconfigured = successor.mentions(&new_path) && !container.mentions(&new_path);
        if is_reconfigured {
            return Effect::Doubtful(message);
        }
        return Effect::Lost(format!("{message}, so its program may start without its data"));
    }
    match at_same_path.first() {
        Some((other, _)) if is_copy(other) && other.source != location.source => Effect::Doubtful(
            format!("gets {other}, which is a copy, at {path} instead of {location}"),
        ),
        Some((other, _)) => Effect::Lost(format!(
            "gets {other} at {path} instead of {location}, so it starts without its data"
        )),
        None => Effect::Lost(format!(
            "no longer mounts {location} at {path}, so it starts without its data, and what it writes there \
             ends with the pod"
        )),
    }
}

fn has_data(state: &State<'_>, namespace: &str, location: &Location) -> bool {
    match &location.source {
        Source::Claim(name) => {
            let claim = state.get(&ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, namespace, name));
            claim.is_some_and(|claim| claim["spec"]["volumeName"].is_string())
        }
        Source::HostPath => {
            let is_system = SYSTEM_DIRECTORIES.iter().any(|it| location.path.starts_with(it));
            !is_system && location.path != Path::new("/")
        }
        Source::ClaimTemplate(_) | Source::Nfs { .. } => true,
    }
}

/// Whether a location is in a PVC that is filled from a snapshot or another PVC.
fn is_copy(state: &State<'_>, namespace: &str, location: &Location) -> bool {
    let Source::Claim(name) = &location.source else { return false };
    let claim = state.get(&ObjectKey::new(PERSISTENT_VOLUME_CLAIMS, namespace, name));
    let spec = &claim.unwrap_or_default()["spec"];
    spec["dataSource"].is_object() || spec["dataSourceRef"].is_object()
}

fn list_containers(workload: &Value) -> Vec<Container<'_>> {
    let pod = &find_template(workload)["spec"];
    let specs = items(pod, "initContainers").iter().chain(items(pod, "containers"));
    specs.map(|spec| Container { spec, mounts: list_mounts(workload, spec) }).collect()
}

fn list_mounts(workload: &Value, container: &Value) -> Vec<Mount> {
    let files = items(container, "volumeMounts").iter().map(|mount| (mount, "mountPath"));
    let devices = items(container, "volumeDevices").iter().map(|device| (device, "devicePath"));
    let read = |(mount, path_field): (&Value, &str)| {
        let volume = find_volume(workload, text(mount, "name"));
        let sub_path = [text(mount, "subPath"), text(mount, "subPathExpr")].concat();
        Mount {
            path: Path::new("/").join(text(mount, path_field)),
            location: volume.map(|volume| volume.join(Path::new(&sub_path))),
            is_read_only: mount["readOnly"] == true,
        }
    };
    files.chain(devices).map(read).collect()
}

/// Returns the root of a pod volume, if it outlives the pod.
fn find_volume(workload: &Value, name: &str) -> Option<Location> {
    let at = |source, path: &str| Some(Location { source, path: Path::new("/").join(path) });
    let templates = list_at(workload, &["spec", "volumeClaimTemplates"]);
    if templates.iter().any(|template| object::name(template) == name) {
        return at(Source::ClaimTemplate(name.to_owned()), "");
    }
    let volumes = list_at(find_template(workload), &["spec", "volumes"]);
    let volume = volumes.iter().find(|volume| volume["name"] == name)?;
    if let Some(claim) = volume["persistentVolumeClaim"]["claimName"].as_str() {
        return at(Source::Claim(claim.to_owned()), "");
    }
    if let Some(path) = volume["hostPath"]["path"].as_str() {
        return at(Source::HostPath, path);
    }
    let server = volume["nfs"]["server"].as_str()?.to_owned();
    at(Source::Nfs { server }, text(&volume["nfs"], "path"))
}

impl Container<'_> {
    /// Returns the stored data at a path, and the mount that leads to it.
    fn resolve(&self, path: &Path) -> Option<(Location, &Mount)> {
        let enclosing = self.mounts.iter().filter(|mount| path.starts_with(&mount.path));
        let mount = enclosing.max_by_key(|mount| mount.path.components().count())?;
        let rest = path.strip_prefix(&mount.path).ok()?;
        Some((mount.location.as_ref()?.join(rest), mount))
    }

    /// Returns a path at which the container sees a location.
    fn find_path_of(&self, location: &Location) -> Option<PathBuf> {
        self.mounts.iter().find_map(|mount| {
            let mounted = mount.location.as_ref().filter(|it| it.source == location.source)?;
            let rest = location.path.strip_prefix(&mounted.path).ok()?;
            Some(mount.path.components().chain(rest.components()).collect())
        })
    }

    /// Whether a variable or an argument names a path.
    fn mentions(&self, path: &Path) -> bool {
        let values = items(self.spec, "env").iter().map(|variable| &variable["value"]);
        let texts = values.chain(items(self.spec, "command")).chain(items(self.spec, "args"));
        let is_separator = |letter: char| letter.is_whitespace() || "=:,;\"'".contains(letter);
        let mut words = texts.filter_map(Value::as_str).flat_map(|text| text.split(is_separator));
        words.any(|word| Path::new(word).starts_with(path))
    }
}

impl Location {
    fn join(&self, relative: &Path) -> Self {
        let path = self.path.components().chain(relative.components()).collect();
        Self { source: self.source.clone(), path }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = self.path.display();
        let part = if self.path == Path::new("/") { String::new() } else { format!("{path} of ") };
        match &self.source {
            Source::Claim(name) => write!(formatter, "{part}PVC {name}"),
            Source::ClaimTemplate(name) => {
                write!(formatter, "{part}the PVCs of the template {name}")
            }
            Source::HostPath => write!(formatter, "the host's {path}"),
            Source::Nfs { server } => write!(formatter, "{path} of the NFS server {server}"),
        }
    }
}
