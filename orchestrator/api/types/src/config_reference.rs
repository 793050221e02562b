//! A pod's references to ConfigMaps and Secrets, and their resolution.
//!
//! The node agent builds variables and files from the result. `podium why` and `podium plan` use the same code to
//! predict whether a pod would start.

use std::sync::Arc;

use jiff::Timestamp;

use crate::k8s::api::core::v1::{
    ConfigMap, ConfigMapProjection, ConfigMapVolumeSource, Container, EnvFromSource, EnvVarSource,
    KeyToPath, PodSpec, Secret, SecretProjection, SecretVolumeSource, Volume,
};
use crate::k8s::apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, ObjectMeta};
use crate::problem::MissingConfig;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConfigKind {
    ConfigMap,
    Secret,
}

/// What a pod takes from a ConfigMap or Secret.
#[derive(Debug, Clone, Copy)]
pub enum ConfigUsage<'a> {
    /// A variable for each key (`envFrom`).
    AllVariables,
    /// The value of one variable (`valueFrom`).
    Variable { key: &'a str },
    /// The listed keys as files. If the list is empty, every key is a file of its own name.
    Files(&'a [KeyToPath]),
}

#[derive(Debug, Clone, Copy)]
pub struct ConfigReference<'a> {
    pub kind: ConfigKind,
    pub name: &'a str,
    pub usage: ConfigUsage<'a>,
    /// Whether a missing object or key is skipped.
    pub is_optional: bool,
}

#[derive(Debug, Clone)]
pub enum ConfigObject {
    ConfigMap(Arc<ConfigMap>),
    Secret(Arc<Secret>),
}

/// One variable or file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConfigEntry<'a> {
    /// The key, or the path to which the reference maps it.
    pub name: &'a str,
    pub content: &'a [u8],
    /// The permission bits, if the reference sets them for this file.
    pub mode: Option<i32>,
}

/// A required object or key that does not exist.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MissingReference {
    #[error("{}", match kind {
        ConfigKind::ConfigMap => MissingConfig::ConfigMap { name },
        ConfigKind::Secret => MissingConfig::Secret { name },
    })]
    Object { kind: ConfigKind, name: String },
    #[error("{}", MissingConfig::VariableKey { key, kind: kind.as_str(), namespace, name })]
    VariableKey { kind: ConfigKind, namespace: String, name: String, key: String },
    #[error("{}", MissingConfig::VolumeKey { kind: kind.as_str(), name, key })]
    VolumeKey { kind: ConfigKind, name: String, key: String },
}

/// Lists the references that a node resolves for a pod: first those of its volumes, then those of its containers.
#[must_use]
pub fn list_references(spec: &PodSpec) -> Vec<ConfigReference<'_>> {
    let mut references = Vec::new();
    for volume in spec.volumes.iter().flatten() {
        references.extend(list_volume_references(volume));
    }
    for container in spec.init_containers.iter().flatten().chain(&spec.containers) {
        references.extend(list_variable_references(container));
    }
    references
}

#[must_use]
pub fn list_volume_references(volume: &Volume) -> Vec<ConfigReference<'_>> {
    let mut references = Vec::new();
    references.extend(volume.config_map.as_ref().map(ConfigReference::from));
    references.extend(volume.secret.as_ref().map(ConfigReference::from));
    for source in volume.projected.iter().flat_map(|projected| &projected.sources).flatten() {
        references.extend(source.config_map.as_ref().map(ConfigReference::from));
        references.extend(source.secret.as_ref().map(ConfigReference::from));
    }
    references
}

#[must_use]
pub fn list_variable_references(container: &Container) -> Vec<ConfigReference<'_>> {
    let imports = container.env_from.iter().flatten().flat_map(ConfigReference::from_import);
    let sources =
        container.env.iter().flatten().filter_map(|variable| variable.value_from.as_ref());
    imports.chain(sources.filter_map(ConfigReference::from_variable)).collect()
}

impl ConfigKind {
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::ConfigMap => "ConfigMap",
            Self::Secret => "Secret",
        }
    }
}

impl<'a> ConfigReference<'a> {
    fn new(
        kind: ConfigKind,
        name: &'a str,
        usage: ConfigUsage<'a>,
        optional: Option<bool>,
    ) -> Self {
        Self { kind, name, usage, is_optional: optional == Some(true) }
    }

    /// Returns the references of one entry of `envFrom`.
    pub fn from_import(import: &'a EnvFromSource) -> impl Iterator<Item = Self> {
        let usage = ConfigUsage::AllVariables;
        let config_map = import.config_map_ref.iter();
        let config_map = config_map.map(move |source| {
            Self::new(ConfigKind::ConfigMap, &source.name, usage, source.optional)
        });
        let secret = import.secret_ref.iter();
        let secret = secret
            .map(move |source| Self::new(ConfigKind::Secret, &source.name, usage, source.optional));
        config_map.chain(secret)
    }

    /// Returns `None` if the variable has another kind of source.
    #[must_use]
    pub fn from_variable(source: &'a EnvVarSource) -> Option<Self> {
        if let Some(selector) = &source.config_map_key_ref {
            let usage = ConfigUsage::Variable { key: &selector.key };
            return Some(Self::new(
                ConfigKind::ConfigMap,
                &selector.name,
                usage,
                selector.optional,
            ));
        }
        let selector = source.secret_key_ref.as_ref()?;
        let usage = ConfigUsage::Variable { key: &selector.key };
        Some(Self::new(ConfigKind::Secret, &selector.name, usage, selector.optional))
    }

    /// Returns the variables or files. `object` is `None` if the pod's namespace has no such object.
    ///
    /// # Errors
    /// The reference is required, and the object or a key is missing.
    pub fn resolve(
        self,
        namespace: &str,
        object: Option<&'a ConfigObject>,
    ) -> Result<Vec<ConfigEntry<'a>>, MissingReference> {
        let Self { kind, name, usage, is_optional } = self;
        let object = match object {
            Some(object) => object,
            None if is_optional => return Ok(Vec::new()),
            None => return Err(MissingReference::Object { kind, name: name.to_owned() }),
        };
        match usage {
            ConfigUsage::AllVariables => Ok(object.list_variables()),
            ConfigUsage::Files([]) => Ok(object.list_files()),
            ConfigUsage::Files(items) => self.select_files(object, items),
            ConfigUsage::Variable { key } => match object.find_variable(key) {
                Some(content) => Ok(vec![ConfigEntry::new(key, content)]),
                None if is_optional => Ok(Vec::new()),
                None => Err(MissingReference::VariableKey {
                    kind,
                    namespace: namespace.to_owned(),
                    name: name.to_owned(),
                    key: key.to_owned(),
                }),
            },
        }
    }

    fn select_files(
        self,
        object: &'a ConfigObject,
        items: &'a [KeyToPath],
    ) -> Result<Vec<ConfigEntry<'a>>, MissingReference> {
        let mut files = Vec::new();
        for KeyToPath { key, path, mode, .. } in items {
            match object.find_file(key) {
                Some(content) => files.push(ConfigEntry { name: path, content, mode: *mode }),
                None if self.is_optional => {}
                None => {
                    let name = self.name.to_owned();
                    return Err(MissingReference::VolumeKey {
                        kind: self.kind,
                        name,
                        key: key.clone(),
                    });
                }
            }
        }
        Ok(files)
    }
}

impl<'a> From<&'a ConfigMapVolumeSource> for ConfigReference<'a> {
    fn from(source: &'a ConfigMapVolumeSource) -> Self {
        let usage = ConfigUsage::Files(source.items.as_deref().unwrap_or_default());
        Self::new(ConfigKind::ConfigMap, &source.name, usage, source.optional)
    }
}

impl<'a> From<&'a ConfigMapProjection> for ConfigReference<'a> {
    fn from(source: &'a ConfigMapProjection) -> Self {
        let usage = ConfigUsage::Files(source.items.as_deref().unwrap_or_default());
        Self::new(ConfigKind::ConfigMap, &source.name, usage, source.optional)
    }
}

impl<'a> From<&'a SecretVolumeSource> for ConfigReference<'a> {
    fn from(source: &'a SecretVolumeSource) -> Self {
        let name = source.secret_name.as_deref().unwrap_or_default();
        let usage = ConfigUsage::Files(source.items.as_deref().unwrap_or_default());
        Self::new(ConfigKind::Secret, name, usage, source.optional)
    }
}

impl<'a> From<&'a SecretProjection> for ConfigReference<'a> {
    fn from(source: &'a SecretProjection) -> Self {
        let usage = ConfigUsage::Files(source.items.as_deref().unwrap_or_default());
        Self::new(ConfigKind::Secret, &source.name, usage, source.optional)
    }
}

impl<'a> ConfigEntry<'a> {
    fn new(name: &'a str, content: &'a [u8]) -> Self {
        Self { name, content, mode: None }
    }
}

impl ConfigObject {
    /// A ConfigMap's `binaryData` yields no variables.
    fn list_variables(&self) -> Vec<ConfigEntry<'_>> {
        match self {
            Self::ConfigMap(config_map) => {
                let entries = config_map.data.iter().flatten();
                entries.map(|(key, value)| ConfigEntry::new(key, value.as_bytes())).collect()
            }
            Self::Secret(secret) => {
                let entries = secret.data.iter().flatten();
                entries.map(|(key, value)| ConfigEntry::new(key, &value.0)).collect()
            }
        }
    }

    /// Lists every key with its content.
    #[must_use]
    pub fn list_files(&self) -> Vec<ConfigEntry<'_>> {
        let mut files = self.list_variables();
        if let Self::ConfigMap(config_map) = self {
            let entries = config_map.binary_data.iter().flatten();
            files.extend(entries.map(|(key, value)| ConfigEntry::new(key, &value.0)));
        }
        files
    }

    fn find_variable(&self, key: &str) -> Option<&[u8]> {
        match self {
            Self::ConfigMap(config_map) => Some(config_map.data.as_ref()?.get(key)?.as_bytes()),
            Self::Secret(secret) => Some(&secret.data.as_ref()?.get(key)?.0),
        }
    }

    fn find_file(&self, key: &str) -> Option<&[u8]> {
        if let Self::ConfigMap(config_map) = self
            && let Some(value) = config_map.binary_data.as_ref().and_then(|data| data.get(key))
        {
            return Some(&value.0);
        }
        self.find_variable(key)
    }
}

/// Returns the time of the latest write by a manager of a ConfigMap's or Secret's data.
#[must_use]
pub fn find_data_write_time(metadata: &ObjectMeta) -> Option<Timestamp> {
    let writes = metadata.managed_fields.iter().flatten().filter(|entry| may_own_data(entry));
    writes.filter_map(|entry| entry.time.as_ref()).map(|time| time.0).max()
}

/// An entry in the compact form lists no fields, and owns them all.
fn may_own_data(entry: &ManagedFieldsEntry) -> bool {
    entry.fields_v1.as_ref().is_none_or(|fields| {
        ["f:data", "f:binaryData", "f:stringData"].iter().any(|field| fields.0.get(field).is_some())
    })
}
