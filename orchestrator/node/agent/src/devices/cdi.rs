//! Container Device Interface (CDI): resolves names such as `vendor.com/gpu=0` to container edits, and applies the
//! edits.
//!
//! Drivers write spec files while they prepare a device, so the files are read for each container that names a device.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use podium_shim_protocol::{self as protocol, ContainerConfig, Propagation};
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::filesystem::disk_usage;

/// The directory for device nodes that CDI specs define only by major and minor number. Other file systems are mounted
/// with `nodev`.
const CREATED_NODES: &str = "/dev/cdi";

/// A failure to add devices to a container's configuration.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CdiError {
    /// `unreadable_specs` describes the skipped files, because one of them may define the device.
    #[error("cannot resolve CDI device {name}: {source}{unreadable_specs}")]
    Resolve { name: String, source: ResolveError, unreadable_specs: String },
    #[error("cannot apply the containerEdits of {}: {source}", path.display())]
    SpecEdits { path: PathBuf, source: EditError },
    /// The edits came from a device plugin and not from a spec file.
    #[error(transparent)]
    PluginEdits(EditError),
}

/// The reason why a name does not identify one CDI device.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResolveError {
    #[error("the name does not have the form vendor/class=device")]
    InvalidName,
    #[error("no spec file defines it")]
    Undefined,
    #[error("both {} and {} define it", first.display(), second.display())]
    Ambiguous { first: PathBuf, second: PathBuf },
}

/// A container edit that cannot be applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EditError {
    #[error(transparent)]
    Decode(#[from] serde_json::Error),
    #[error("env: {0:?} does not have the form NAME=value")]
    InvalidVariable(String),
    #[error("cannot create the device node {path}: {source}")]
    CreateNode { path: String, source: io::Error },
    #[error(
        "cannot mount {host_path:?} on {container_path:?}: only bind mounts between absolute paths are supported"
    )]
    RelativeMount { host_path: String, container_path: String },
}

/// An unreadable spec file.
#[derive(Debug, thiserror::Error)]
enum SpecError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Yaml(#[from] Box<serde_saphyr::Error>),
}

/// The changes that give a container a device. This type and its parts are stored in device records.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(super) struct ContainerEdits {
    /// Environment variables, each as `NAME=value`.
    pub(super) env: Vec<String>,
    pub(super) device_nodes: Vec<DeviceNode>,
    pub(super) mounts: Vec<Mount>,
    pub(super) hooks: Vec<Hook>,
    pub(super) additional_gids: Vec<u32>,
}

/// A device node. Its type and its major and minor numbers are used only if the host has no such node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct DeviceNode {
    pub(super) path: String,
    pub(super) host_path: String,
    pub(super) permissions: String,
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) major: u32,
    pub(super) minor: u32,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Mount {
    pub(super) host_path: String,
    pub(super) container_path: String,
    pub(super) options: Vec<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Hook {
    hook_name: String,
    path: String,
    args: Vec<String>,
    env: Vec<String>,
    timeout: Option<u32>,
}

struct SpecFile {
    /// The index of the spec's directory. A device in a later directory replaces one of the same name in an earlier
    /// directory.
    priority: usize,
    path: PathBuf,
    spec: Value,
}

/// Applies the container edits of the named CDI devices. The common edits of each spec that defines one of them are
/// applied once.
pub(super) fn inject(
    directories: &[PathBuf],
    names: &[&String],
    config: &mut ContainerConfig,
) -> Result<(), CdiError> {
    if names.is_empty() {
        return Ok(());
    }
    let (files, unreadable_specs) = read_specs(directories);
    let mut applied = BTreeSet::new();
    for &name in names {
        let (file, device) = resolve(&files, name).map_err(|source| CdiError::Resolve {
            name: name.clone(),
            source,
            unreadable_specs: unreadable_specs.clone(),
        })?;
        // The spec's common edits have no device name.
        for (device_name, definition) in [(None, &file.spec), (Some(name), device)] {
            if applied.insert((&file.path, device_name)) {
                apply_edits(&definition["containerEdits"], config)
                    .map_err(|source| CdiError::SpecEdits { path: file.path.clone(), source })?;
            }
        }
    }
    Ok(())
}

/// Applies the `containerEdits` of a spec or a device, which are null if it has none.
fn apply_edits(edits: &Value, config: &mut ContainerConfig) -> Result<(), EditError> {
    Option::<ContainerEdits>::deserialize(edits)?.unwrap_or_default().apply(config)
}

/// Returns the readable CDI specs, and a description of the unreadable ones. One vendor's broken file does not affect
/// other devices.
fn read_specs(directories: &[PathBuf]) -> (Vec<SpecFile>, String) {
    let mut files = Vec::new();
    let mut errors = Vec::new();
    for (priority, directory) in directories.iter().enumerate() {
        for (_, path) in disk_usage::entries(directory).filter(|(_, path)| path.is_file()) {
            let spec = match path.extension().and_then(OsStr::to_str) {
                Some("json") => read_json(&path),
                Some("yaml") => read_yaml(&path),
                _ => continue,
            };
            match spec {
                Ok(spec) => files.push(SpecFile { priority, path, spec }),
                Err(error) => {
                    // The precision truncates only a string.
                    let cause = error.to_string();
                    errors.push(format!("; cannot read {}: {cause:.200}", path.display()));
                }
            }
        }
    }
    (files, errors.concat())
}

fn read_json(path: &Path) -> Result<Value, SpecError> {
    Ok(serde_json::from_str(&fs::read_to_string(path)?)?)
}

fn read_yaml(path: &Path) -> Result<Value, SpecError> {
    Ok(serde_saphyr::from_str(&fs::read_to_string(path)?).map_err(Box::new)?)
}

/// Finds the spec file and the definition of the device `<kind>=<name>`. `files` is in ascending priority; the highest
/// wins, and two definitions of that priority are an error.
fn resolve<'a>(
    files: &'a [SpecFile],
    name: &str,
) -> Result<(&'a SpecFile, &'a Value), ResolveError> {
    let (kind, name) = name.split_once('=').ok_or(ResolveError::InvalidName)?;
    let mut definitions =
        files.iter().rev().filter(|file| file.spec["kind"] == kind).filter_map(|file| {
            Some((
                file,
                file.spec["devices"].as_array()?.iter().find(|device| device["name"] == name)?,
            ))
        });
    let (file, device) = definitions.next().ok_or(ResolveError::Undefined)?;
    match definitions.find(|(other, _)| other.priority == file.priority) {
        Some((other, _)) => {
            Err(ResolveError::Ambiguous { first: file.path.clone(), second: other.path.clone() })
        }
        None => Ok((file, device)),
    }
}

impl ContainerEdits {
    /// Applies the edits. Each replaces an earlier variable of the same name, or an earlier device or mount at the same
    /// path.
    pub(super) fn apply(self, config: &mut ContainerConfig) -> Result<(), EditError> {
        for entry in &self.env {
            let (name, value) =
                entry.split_once('=').ok_or_else(|| EditError::InvalidVariable(entry.clone()))?;
            config.env.retain(|(existing, _)| existing != name);
            config.env.push((name.to_owned(), value.to_owned()));
        }
        for node in self.device_nodes {
            let source = node
                .find_or_create()
                .map_err(|source| EditError::CreateNode { path: node.path.clone(), source })?;
            let DeviceNode { path, permissions, .. } = node;
            // The shim creates nodes only below /dev.
            if !Path::new(&path).starts_with("/dev") {
                Mount {
                    host_path: source.clone(),
                    container_path: path.clone(),
                    options: Vec::new(),
                }
                .apply(config)?;
            }
            let read_only = !permissions.is_empty() && !permissions.contains('w');
            config.devices.retain(|device| device.destination != path);
            config.devices.push(protocol::Device { source, destination: path, read_only });
        }
        for mount in self.mounts {
            mount.apply(config)?;
        }
        config.hooks.extend(self.hooks.into_iter().map(
            |Hook { hook_name, path, args, env, timeout }| protocol::Hook {
                stage: hook_name,
                path,
                args,
                env,
                timeout_seconds: timeout,
            },
        ));
        // The specification ignores the root group.
        config
            .run_as
            .supplemental_groups
            .extend(self.additional_gids.iter().filter(|gid| **gid != 0));
        Ok(())
    }
}

impl DeviceNode {
    /// Returns the host path of the device node, and creates the node if necessary.
    fn find_or_create(&self) -> io::Result<String> {
        let path = if self.host_path.is_empty() { &self.path } else { &self.host_path };
        if self.major == 0 || Path::new(path).exists() {
            return Ok(path.clone());
        }
        let kind = match self.kind.as_str() {
            "b" => FileType::BlockDevice,
            "c" | "u" => FileType::CharacterDevice,
            other => return Err(io::Error::other(format!("type {other:?} is not supported"))),
        };
        fs::DirBuilder::new().recursive(true).mode(0o700).create(CREATED_NODES)?;
        let path = format!("{CREATED_NODES}/{}{}:{}", self.kind, self.major, self.minor);
        match mknodat(CWD, &path, kind, Mode::empty(), makedev(self.major, self.minor)) {
            Ok(()) | Err(Errno::EXIST) => {
                fs::set_permissions(&path, fs::Permissions::from_mode(0o666)).map(|()| path)
            }
            Err(error) => Err(error.into()),
        }
    }
}

impl Mount {
    /// Adds this mount to a container, replacing one at the same path.
    fn apply(self, config: &mut ContainerConfig) -> Result<(), EditError> {
        let Self { host_path: source, container_path: destination, options } = self;
        if !source.starts_with('/') || !destination.starts_with('/') {
            return Err(EditError::RelativeMount {
                host_path: source,
                container_path: destination,
            });
        }
        let has_option =
            |names: [&str; 2]| options.iter().any(|option| names.contains(&option.as_str()));
        let propagation = if has_option(["slave", "rslave"]) {
            Propagation::HostToContainer
        } else {
            Propagation::Private
        };
        let read_only = has_option(["ro", "rro"]);
        config.mounts.retain(|mount| mount.destination != destination);
        // A mount must precede those below it.
        let first_below = config
            .mounts
            .iter()
            .position(|mount| Path::new(&mount.destination).starts_with(&destination));
        let mount = protocol::Mount {
            source,
            destination,
            read_only,
            propagation,
            ..protocol::Mount::default()
        };
        config.mounts.insert(first_below.unwrap_or(config.mounts.len()), mount);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GPUS: &str = r#"
cdiVersion: 0.7.0
kind: example.com/gpu
containerEdits:
  hooks: [{hookName: createContainer, path: /opt/hook, args: [hook, links]}]
  mounts: [{hostPath: /opt/lib, containerPath: /usr/lib/gpu, options: [ro, bind]}]
  additionalGids: [0, 44]
devices:
- {name: "0", containerEdits: {env: [GPU=0], deviceNodes: [{path: /dev/gpu0}]}}
- {name: "1", containerEdits: {env: [GPU=1], deviceNodes: [{path: /dev/gpu1, hostPath: /dev/card1, permissions: r}]}}
- {name: net, containerEdits: {netDevices: [{hostInterfaceName: eth1, name: eth1}]}}
"#;

    fn injected(files: &[(&str, &str)], devices: &[&str]) -> Result<ContainerConfig, String> {
        let root = tempfile::tempdir().expect("a directory");
        let directories = ["etc", "run"].map(|it| root.path().join(it));
        directories.iter().for_each(|it| fs::create_dir(it).expect("a directory"));
        for (path, text) in files {
            fs::write(root.path().join(path), text).expect("a file");
        }
        let names: Vec<_> = devices.iter().map(|it| format!("example.com/gpu={it}")).collect();
        let mut config = ContainerConfig::default();
        inject(&directories, &names.iter().collect::<Vec<_>>(), &mut config)
            .map(|()| config)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn cdi_applies_device_edits_and_common_edits_once() {
        let config = injected(&[("etc/a.yaml", GPUS), ("etc/b.json", "{")], &["0", "1", "0"])
            .expect("edits");
        let devices: Vec<_> =
            config.devices.iter().map(|it| (&*it.source, &*it.destination, it.read_only)).collect();
        assert_eq!(devices, [("/dev/gpu0", "/dev/gpu0", false), ("/dev/card1", "/dev/gpu1", true)]);
        assert_eq!(config.env, [("GPU".to_owned(), "1".to_owned())]);
        assert_eq!(
            (config.hooks.len(), config.mounts.len(), config.mounts[0].read_only),
            (1, 1, true)
        );
        assert_eq!(config.run_as.supplemental_groups, [44]);
    }

    #[test]
    fn cdi_prefers_the_later_directory() {
        let generated = GPUS.replace("GPU=0", "GPU=generated");
        let config =
            injected(&[("etc/a.yaml", GPUS), ("run/a.yaml", &generated)], &["0"]).expect("edits");
        assert_eq!(config.env[0].1, "generated");
    }

    #[test]
    fn cdi_errors_name_the_cause() {
        for (other, device, cause) in
            [("{", "2", "b.yaml"), (GPUS, "0", "both"), ("{}", "net", "netDevices")]
        {
            let error = injected(&[("etc/a.yaml", GPUS), ("etc/b.yaml", other)], &[device])
                .expect_err(cause);
            assert!(error.contains(cause), "{error}");
        }
    }
}
