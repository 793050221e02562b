//! Container Device Interface (CDI): resolves names such as `vendor.com/gpu=0` to container edits, and applies the edits.
//!
//! Drivers write spec files while they prepare a device, so the files are read for each container that names a device.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use podium_shim_protocol::{self as protocol, ContainerConfig, Propagation};
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::disk_usage;

/// The directory for device nodes that CDI specs define only by major and minor number. Other file systems are mounted with `nodev`.
const CREATED_NODES: &str = "/dev/cdi";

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
    /// The index of the spec's directory. A device in a later directory replaces one of the same name in an earlier directory.
    priority: usize,
    path: PathBuf,
    spec: Value,
}

/// Applies the container edits of the named CDI devices. The common edits of each spec that defines one of them are applied once.
pub(super) fn inject(
    directories: &[PathBuf],
    names: &[&String],
    config: &mut ContainerConfig,
) -> Result<(), String> {
    if names.is_empty() {
        return Ok(());
    }
    let (files, errors) = read_specs(directories);
    let mut applied = BTreeSet::new();
    for name in names {
        let (file, device) = resolve(&files, name)
            .map_err(|why| format!("cannot resolve CDI device {name}: {why}{errors}"))?;
        for (part, owner) in [(None, &file.spec), (Some(name), device)] {
            if applied.insert((&file.path, part)) {
                let edits = Option::<ContainerEdits>::deserialize(&owner["containerEdits"]);
                let result = edits
                    .map_err(|error| error.to_string())
                    .and_then(|it| it.unwrap_or_default().apply(config));
                result.map_err(|why| {
                    format!("cannot apply the containerEdits of {}: {why}", file.path.display())
                })?;
            }
        }
    }
    Ok(())
}

/// Returns the readable CDI specs, and a description of the unreadable ones. One vendor's broken file does not affect other devices.
fn read_specs(directories: &[PathBuf]) -> (Vec<SpecFile>, String) {
    let (mut files, mut errors) = (Vec::new(), Vec::new());
    for (priority, directory) in directories.iter().enumerate() {
        for (_, path) in disk_usage::entries(directory).filter(|(_, path)| path.is_file()) {
            let parse: fn(&str) -> Result<Value, String> = match path
                .extension()
                .and_then(|it| it.to_str())
            {
                Some("json") => |text| serde_json::from_str(text).map_err(|it| it.to_string()),
                Some("yaml") => |text| serde_saphyr::from_str(text).map_err(|it| it.to_string()),
                _ => continue,
            };
            match fs::read_to_string(&path).map_err(|it| it.to_string()).and_then(|it| parse(&it)) {
                Ok(spec) => files.push(SpecFile { priority, path, spec }),
                Err(why) => errors.push(format!("; cannot read {}: {why:.200}", path.display())),
            }
        }
    }
    (files, errors.concat())
}

fn resolve<'a>(files: &'a [SpecFile], name: &str) -> Result<(&'a SpecFile, &'a Value), String> {
    let (kind, name) =
        name.split_once('=').ok_or("the name does not have the form vendor/class=device")?;
    let mut definitions =
        files.iter().rev().filter(|it| it.spec["kind"] == kind).filter_map(|file| {
            Some((file, file.spec["devices"].as_array()?.iter().find(|it| it["name"] == name)?))
        });
    let (file, device) = definitions.next().ok_or("no spec file defines it")?;
    match definitions.find(|(other, _)| other.priority == file.priority) {
        Some((other, _)) => {
            Err(format!("both {} and {} define it", file.path.display(), other.path.display()))
        }
        None => Ok((file, device)),
    }
}

impl ContainerEdits {
    /// Applies the edits. Each replaces an earlier variable of the same name, or an earlier device or mount at the same path.
    pub(super) fn apply(self, config: &mut ContainerConfig) -> Result<(), String> {
        for entry in &self.env {
            let (name, value) = entry
                .split_once('=')
                .ok_or_else(|| format!("env: {entry:?} does not have the form NAME=value"))?;
            config.env.retain(|(existing, _)| existing != name);
            config.env.push((name.to_owned(), value.to_owned()));
        }
        for node in self.device_nodes {
            let source = node
                .source()
                .map_err(|error| format!("cannot create the device node {}: {error}", node.path))?;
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
            config.devices.retain(|it| it.destination != path);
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
            .extend(self.additional_gids.iter().filter(|it| **it != 0));
        Ok(())
    }
}

impl DeviceNode {
    /// Returns the host path of the device node, and creates the node if necessary.
    fn source(&self) -> io::Result<String> {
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
    fn apply(self, config: &mut ContainerConfig) -> Result<(), String> {
        let Self { host_path: source, container_path: destination, options } = self;
        if !source.starts_with('/') || !destination.starts_with('/') {
            return Err(format!(
                "cannot mount {source:?} on {destination:?}: only bind mounts between absolute paths are supported"
            ));
        }
        let has = |names: [&str; 2]| options.iter().any(|it| names.contains(&it.as_str()));
        let propagation = if has(["slave", "rslave"]) {
            Propagation::HostToContainer
        } else {
            Propagation::Private
        };
        let read_only = has(["ro", "rro"]);
        config.mounts.retain(|it| it.destination != destination);
        // A mount must precede those below it.
        let below = config
            .mounts
            .iter()
            .position(|it| Path::new(&it.destination).starts_with(&destination));
        let mount = protocol::Mount {
            source,
            destination,
            read_only,
            propagation,
            ..protocol::Mount::default()
        };
        config.mounts.insert(below.unwrap_or(config.mounts.len()), mount);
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
        inject(&directories, &names.iter().collect::<Vec<_>>(), &mut config).map(|()| config)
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
