//! A pod's volumes and mounts: claims, project files, secrets and configs.

use std::collections::BTreeMap;
use std::path::Path;

use podium_remedy::remedy;
use podium_types::k8s::ByteString;
use podium_types::k8s::api::core::v1::{
    ConfigMap, ConfigMapVolumeSource, EmptyDirVolumeSource, HostPathVolumeSource,
    ImageVolumeSource, KeyToPath, PersistentVolumeClaimVolumeSource, ProjectedVolumeSource,
    SecretProjection, SecretVolumeSource, Volume, VolumeMount, VolumeProjection,
};

use super::archive::{self, KEY, Packer};
use super::claims::{ClaimMount, Claims, DATA};
use super::mounts::{Mount, Source};
use super::placement::to_quantity;
use super::pod::PodBuilder;
use super::section::Section;
use super::{Context, Object, names};
use crate::document::Value;
use crate::error::{ErrorKind, Location};
use crate::files::{FileInfo, FileKind, read_error};

const POPULATE: &str = "podium.dev/populate";
/// Docker's default mode of secrets and configs.
const DEFAULT_MODE: u32 = 0o444;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ObjectKind {
    Secret,
    ConfigMap,
}

struct VolumeBuilder<'a, 'p> {
    context: &'a Context<'a>,
    claims: &'a Claims,
    pod: &'a mut PodBuilder<'p>,
    /// The value of [`POPULATE`]: for each volume that the node fills first, a path in the image or an archive volume.
    initial_contents: BTreeMap<String, String>,
}

/// Adds the volumes and volume mounts for a service's mounts, secrets and configs to its pod.
pub(super) fn configure(
    context: &Context<'_>,
    service: &Section<'_>,
    mounts: &[Mount],
    claims: &Claims,
    pod: &mut PodBuilder<'_>,
) {
    let mut builder = VolumeBuilder { context, claims, pod, initial_contents: BTreeMap::new() };
    for mount in mounts {
        builder.add_mount(mount);
    }
    // Paths below a mounted local directory may have PVCs of their own. An explicit mount at the same target takes
    // precedence.
    for mount in mounts {
        for (_, nested) in claims.find_nested(mount) {
            if !mounts.iter().any(|other| other.target == nested.target) {
                builder.mount_claim(nested, mount.is_read_only);
            }
        }
    }
    for reference in service.sections("secrets", "reference") {
        builder.mount_secret_or_config(ObjectKind::Secret, &reference);
    }
    for reference in service.sections("configs", "reference") {
        builder.mount_secret_or_config(ObjectKind::ConfigMap, &reference);
    }
    if !builder.initial_contents.is_empty() {
        builder.pod.annotate(POPULATE, serde_json::json!(builder.initial_contents).to_string());
    }
}

impl VolumeBuilder<'_, '_> {
    /// Adds a volume, unless the pod has one of that name.
    fn add_volume(&mut self, name: &str, volume: Volume) {
        let volumes = self.pod.spec.volumes.get_or_insert_default();
        if !volumes.iter().any(|other| other.name == name) {
            volumes.push(Volume { name: name.to_owned(), ..volume });
        }
    }

    fn mount(
        &mut self,
        name: &str,
        target: &str,
        sub_path: Option<String>,
        is_read_only: bool,
    ) -> &mut VolumeMount {
        let mount = VolumeMount {
            name: name.to_owned(),
            mount_path: target.to_owned(),
            sub_path,
            read_only: is_read_only.then_some(true),
            ..VolumeMount::default()
        };
        self.pod.container.volume_mounts.get_or_insert_default().push_mut(mount)
    }

    /// Adds the pod volume and volume mount for one Compose mount. It uses the PVC that holds its source, if there is
    /// one.
    fn add_mount(&mut self, mount: &Mount) {
        let Mount { source, target, is_read_only, .. } = mount;
        let name = names::unique(target);
        let copies_from_image = matches!(
            source,
            Source::Named { copies: true, .. } | Source::Anonymous { copies: true, .. }
        );
        match (source, self.claims.find(mount)) {
            (Source::Local { path, .. }, None) => self.add_project_files(mount, path),
            (_, Some(claim_mount)) => {
                // The node can populate a PVC only if it has the stack's layout, with the data in the directory `DATA`.
                if copies_from_image && claim_mount.claim.data_path == DATA {
                    self.initial_contents
                        .entry(names::unique(&claim_mount.claim.name))
                        .or_insert_with(|| target.clone());
                }
                self.mount_claim(claim_mount, *is_read_only);
            }
            (Source::Anonymous { .. }, None) => {
                self.add_volume(&name, build_empty_dir(Medium::Disk, None));
                if copies_from_image {
                    self.initial_contents.insert(name.clone(), target.clone());
                }
                self.mount(&name, target, Some(DATA.to_owned()), *is_read_only);
            }
            (Source::Memory { size_bytes }, None) => {
                self.add_volume(&name, build_empty_dir(Medium::Memory, *size_bytes));
                self.mount(&name, target, None, *is_read_only);
            }
            (Source::Host { path, is_data, must_exist, propagation }, None) => {
                // Kubernetes has no type for a path that must exist as either.
                let is_file = Path::new(path).extension().is_some_and(|extension| extension != "d");
                let type_ = (*is_data && *must_exist)
                    .then(|| if is_file { "File" } else { "Directory" }.to_owned());
                let host_path = Some(HostPathVolumeSource { path: path.clone(), type_ });
                self.pod.writes_machine_path |= *is_data && !*is_read_only;
                self.add_volume(&name, Volume { host_path, ..Volume::default() });
                self.mount(&name, target, None, *is_read_only).mount_propagation =
                    propagation.map(str::to_owned);
            }
            (Source::Image { reference, sub_path }, None) => {
                let image = Some(ImageVolumeSource {
                    reference: Some(reference.clone()),
                    pull_policy: Some("IfNotPresent".to_owned()),
                });
                self.add_volume(&name, Volume { image, ..Volume::default() });
                self.mount(&name, target, sub_path.clone(), true);
            }
            (Source::Named { .. }, None) => {
                unreachable!("the loader defines every named volume")
            }
        }
    }

    /// Mounts a PVC, and adds the PVCs that must be on the same machine as unmounted volumes. Its `seed`, if any, names
    /// the Secrets with its initial content.
    fn mount_claim(
        &mut self,
        ClaimMount { claim, target, sub_path }: ClaimMount<'_>,
        is_read_only: bool,
    ) {
        // The scheduler binds all of a pod's claims on one machine, including those that it does not mount.
        for claim_name in self.claims.group(&claim.name).chain([&claim.name]) {
            let source = PersistentVolumeClaimVolumeSource {
                claim_name: claim_name.clone(),
                read_only: None,
            };
            self.add_volume(
                &names::unique(claim_name),
                Volume { persistent_volume_claim: Some(source), ..Volume::default() },
            );
        }
        let name = names::unique(&claim.name);
        if !claim.seed.is_empty() {
            self.populate_from_archive(&name, &claim.seed);
        }
        self.pod.writes_claim |= !is_read_only;
        self.mount(&name, &target, sub_path, is_read_only);
    }

    /// Makes the node fill `volume` from a tar archive. The archive's parts are in `secrets`, which are projected as
    /// numbered files.
    fn populate_from_archive(&mut self, volume: &str, secrets: &[String]) {
        let sources = secrets.iter().enumerate().map(|(number, secret)| {
            let item = KeyToPath {
                key: KEY.to_owned(),
                path: format!("{number:03}"),
                ..KeyToPath::default()
            };
            let secret =
                SecretProjection { name: secret.clone(), items: Some(vec![item]), optional: None };
            VolumeProjection { secret: Some(secret), ..VolumeProjection::default() }
        });
        let projected = Some(ProjectedVolumeSource {
            sources: Some(sources.collect()),
            ..ProjectedVolumeSource::default()
        });
        let name = format!("{volume}-archive");
        self.add_volume(&name, Volume { projected, ..Volume::default() });
        self.initial_contents.insert(volume.to_owned(), name);
    }

    /// Mounts a read-only copy of the local file or directory `path`, without the subdirectories that have PVCs of
    /// their own. A missing path becomes an empty directory, unless it must exist.
    fn add_project_files(&mut self, mount: &Mount, path: &Path) {
        let Mount { target, location, .. } = mount;
        let report = &self.context.report;
        let nested = self.claims.find_nested(mount);
        let hidden: Vec<&Path> = nested.iter().map(|(path, _)| *path).collect();
        if !mount.is_read_only {
            report.warn(location, "the file is mounted read-only; if the service writes to it, give the mount `x-podium: {size: 64m}`");
        }
        let Some(info) =
            report.check(self.context.files.info(path).map_err(read_error(location, path)))
        else {
            return;
        };
        match info {
            Some(info) => {
                if !path.starts_with(&self.context.project.directory) {
                    report.warn(
                        location,
                        format!(
                            "{} is outside the project, and is copied from this computer",
                            path.display()
                        ),
                    );
                }
                self.add_local_path(target, path, info, &hidden, location);
            }
            None if matches!(mount.source, Source::Local { must_exist: true, .. }) => {
                report.fail(read_error(location, path)(std::io::ErrorKind::NotFound.into()));
            }
            None => {
                let is_absolute = matches!(&mount.source, Source::Local { portable, .. } if portable.starts_with('/'));
                if nested.is_empty() && is_absolute {
                    let message = format!(
                        "{} does not exist on this computer, so the service would read an empty directory. Deploy from the computer that has it, or set \
                         `x-podium: {{host_path: true}}` on the mount if it is on a machine",
                        path.display()
                    );
                    report.reject_difference(location, message);
                } else if nested.is_empty() {
                    report.warn(
                        location,
                        format!(
                            "{} does not exist, so an empty directory is mounted",
                            path.display()
                        ),
                    );
                }
                self.add_volume(&names::unique(target), build_empty_dir(Medium::Disk, None));
                self.mount(&names::unique(target), target, None, true);
            }
        }
    }

    /// Mounts a read-only copy of a local directory or file at `target`. The content of the directories in `hidden` is
    /// left out.
    fn add_local_path(
        &mut self,
        target: &str,
        path: &Path,
        info: FileInfo,
        hidden: &[&Path],
        location: &Location,
    ) {
        let packer = Packer { files: self.context.files, location, hidden, keeps_owners: false };
        if info.kind == FileKind::Directory {
            if let Some(packed) = self.context.report.check(packer.pack(path, info)) {
                self.add_archive(target, &packed, DATA.to_owned());
            }
        } else if let Some(content) = self.context.report.check(packer.read(path, info)) {
            // The owner of a file that everyone can read is reset, so that it does not matter who deploys.
            let is_world_readable = info.mode & 0o004 != 0;
            let info = if is_world_readable { FileInfo { uid: 0, gid: 0, ..info } } else { info };
            // Project files often hold passwords and keys.
            self.add_file(ObjectKind::Secret, target, &content, info);
        }
    }

    /// Mounts the content of an archive read-only. A single file, which may be a secret, stays in memory.
    fn add_archive(&mut self, target: &str, packed: &[u8], sub_path: String) {
        let name = names::unique(target);
        let secrets = archive::split(self.context, base_name(target), packed);
        let medium = if sub_path == DATA { Medium::Disk } else { Medium::Memory };
        self.add_volume(&name, build_empty_dir(medium, None));
        self.populate_from_archive(&name, &archive::list_names(&secrets));
        self.pod.objects.extend(secrets.into_iter().map(Object::from));
        self.mount(&name, target, Some(sub_path), true);
    }

    /// Mounts `content` as a file at `target`, from a new immutable Secret or ConfigMap. A file that has an owner other
    /// than root, or is too large for one object, is unpacked from an archive instead.
    fn add_file(&mut self, object_kind: ObjectKind, target: &str, content: &[u8], info: FileInfo) {
        // The files of Secret and ConfigMap volumes belong to root.
        if info.uid != 0 || info.gid != 0 || content.len() > archive::PART_BYTES {
            return self.add_archive(
                target,
                &archive::pack_file(content, info),
                format!("{DATA}/{}", archive::FILE),
            );
        }
        let name = names::hashed(base_name(target), content);
        self.pod.objects.push(match object_kind {
            ObjectKind::Secret => archive::build_secret(self.context, &name, content).into(),
            ObjectKind::ConfigMap => {
                let mut config_map = ConfigMap {
                    metadata: self.context.metadata(&name),
                    immutable: Some(true),
                    ..ConfigMap::default()
                };
                match str::from_utf8(content) {
                    Ok(text) => config_map.data = Some([(KEY.to_owned(), text.to_owned())].into()),
                    Err(_) => {
                        config_map.binary_data =
                            Some([(KEY.to_owned(), ByteString(content.to_vec()))].into());
                    }
                }
                config_map.into()
            }
        });
        self.mount_key(object_kind, &name, KEY, target, info.mode);
    }

    /// Mounts one key of the Secret or ConfigMap named `object` as a read-only file at `target`.
    fn mount_key(
        &mut self,
        object_kind: ObjectKind,
        object: &str,
        key: &str,
        target: &str,
        mode: u32,
    ) {
        let default_mode = Some((mode & 0o777).cast_signed());
        let mut volume = Volume::default();
        match object_kind {
            ObjectKind::Secret => {
                volume.secret = Some(SecretVolumeSource {
                    secret_name: Some(object.to_owned()),
                    default_mode,
                    ..Default::default()
                });
            }
            ObjectKind::ConfigMap => {
                volume.config_map = Some(ConfigMapVolumeSource {
                    name: object.to_owned(),
                    default_mode,
                    ..Default::default()
                });
            }
        }
        self.add_volume(&names::unique(target), volume);
        self.mount(&names::unique(target), target, Some(key.to_owned()), true);
    }

    /// Mounts one item of a service's `secrets` or `configs`.
    fn mount_secret_or_config(&mut self, object_kind: ObjectKind, reference: &Section<'_>) {
        let (section, kind, directory) = match object_kind {
            ObjectKind::Secret => ("secrets", "secret", "/run/secrets"),
            ObjectKind::ConfigMap => ("configs", "config", "/"),
        };
        let source = reference.text("source").unwrap_or_default();
        let target = crate::files::path_text(
            &Path::new(directory).join(reference.text("target").unwrap_or_else(|| source.clone())),
        );
        let mode = match reference.take("mode").map(|mode| &mode.value) {
            Some(Value::Integer(mode)) => u32::try_from(*mode).ok(),
            _ => reference.parse("mode", "an octal mode", |text| {
                u32::from_str_radix(text.trim_start_matches("0o"), 8).ok()
            }),
        };
        let id = |key| reference.count(key).unwrap_or(0).unsigned_abs();
        let info = FileInfo {
            kind: FileKind::File,
            mode: mode.unwrap_or(DEFAULT_MODE),
            uid: id("uid"),
            gid: id("gid"),
            size_bytes: 0,
        };
        let Some(node) = self.context.project.root.get(section).and_then(|all| all.get(&source))
        else {
            return reference.fail(ErrorKind::Missing("source"));
        };
        let definition = Section::new(kind, node, reference.report);
        let name = definition.text("name").unwrap_or_default();
        if definition.is_true("external") {
            if info.uid != 0 || info.gid != 0 {
                reference.refuse("uid", "an external secret or config belongs to root; let the user read it with `mode: 0444`");
            }
            self.add_external(object_kind, &name, &definition, &target, info.mode);
        } else {
            self.mount_defined_content(object_kind, &definition, &target, info);
        }
    }

    /// Mounts the content that a top-level secret or config defines with `file`, `environment` or `content`. `info` has
    /// the mode and owner that the service asks for.
    fn mount_defined_content(
        &mut self,
        object_kind: ObjectKind,
        definition: &Section<'_>,
        target: &str,
        info: FileInfo,
    ) {
        let report = definition.report;
        if let Some(file) = definition.text("file") {
            let path = Path::new(&file);
            let location = definition.locate("file");
            let file_info = self
                .context
                .files
                .info(path)
                .and_then(|file_info| file_info.ok_or(std::io::ErrorKind::NotFound.into()));
            let Some(file_info) = report.check(file_info.map_err(read_error(location, path)))
            else {
                return;
            };
            if file_info.kind == FileKind::Directory {
                return self.add_local_path(target, path, file_info, &[], location);
            }
            let packer =
                Packer { files: self.context.files, location, hidden: &[], keeps_owners: false };
            // Docker Compose mounts the file itself, so a script stays executable.
            let mode = if info.mode == DEFAULT_MODE {
                info.mode | (file_info.mode & 0o111)
            } else {
                info.mode
            };
            if let Some(content) = report.check(packer.read(path, file_info)) {
                self.add_file(object_kind, target, &content, FileInfo { mode, ..info });
            }
        } else if let Some(name) = definition.text("environment") {
            match self.context.project.environment.get(&name) {
                Some(value) => self.add_file(ObjectKind::Secret, target, value.as_bytes(), info),
                None => definition.fail(ErrorKind::RequiredVariable {
                    name,
                    message: "set it in the environment or in .env".to_owned(),
                }),
            }
        } else if let Some(content) =
            definition.take("content").and_then(|content| report.check(content.text()))
        {
            self.add_file(object_kind, target, content.as_bytes(), info);
        } else {
            definition.fail(ErrorKind::Expected("`file`, `environment`, `content` or `external`"));
        }
    }

    /// Mounts an external secret or config from the existing Secret or ConfigMap. It uses the object's only key, or
    /// else the key `docker_name`. Without a cluster to ask, that key is assumed to exist.
    fn add_external(
        &mut self,
        object_kind: ObjectKind,
        docker_name: &str,
        definition: &Section<'_>,
        target: &str,
        mode: u32,
    ) {
        let name = docker_name.to_ascii_lowercase().replace('_', "-");
        let existing = self.context.settings.existing.as_ref();
        // A missing object counts as one without keys.
        let keys = existing.map(|existing| {
            let objects = if object_kind == ObjectKind::Secret {
                &existing.secrets
            } else {
                &existing.config_maps
            };
            objects.get(&name).map(Vec::as_slice).unwrap_or_default()
        });
        let key = match keys {
            Some([only]) => only,
            Some(keys) if !keys.iter().any(|key| key == docker_name) => {
                let namespace = &self.context.project.name;
                let (kind, command) = if object_kind == ObjectKind::Secret {
                    (
                        "Secret",
                        remedy!(
                            "`kubectl -n {namespace} create secret generic {name} --from-file={key}=FILE`",
                            namespace,
                            name,
                            key = docker_name
                        ),
                    )
                } else {
                    (
                        "ConfigMap",
                        remedy!(
                            "`kubectl -n {namespace} create configmap {name} --from-file={key}=FILE`",
                            namespace,
                            name,
                            key = docker_name
                        ),
                    )
                };
                let advice = format!("create it with {command}");
                return definition.fail(ErrorKind::MissingExternal { kind, name, advice });
            }
            Some(_) | None => docker_name,
        };
        self.mount_key(object_kind, &name, key, target, mode);
    }
}

fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// The storage of an `emptyDir` volume.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Medium {
    Disk,
    Memory,
}

fn build_empty_dir(medium: Medium, size_bytes: Option<u64>) -> Volume {
    let medium = (medium == Medium::Memory).then(|| "Memory".to_owned());
    let empty_dir = EmptyDirVolumeSource {
        medium,
        size_limit: size_bytes.map(to_quantity),
        ..EmptyDirVolumeSource::default()
    };
    Volume { empty_dir: Some(empty_dir), ..Volume::default() }
}
