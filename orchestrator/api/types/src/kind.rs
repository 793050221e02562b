//! A kind in one version: what an object says that it is, and which fields it has.
//!
//! Kinds are of objects that are stored ([`crate::Resource`]) and of those that only travel (Scale, Binding, Status, …).

use std::borrow::Cow;

use crate::schema::Schema;

pub use crate::kinds::resources;

/// A name that the program knows, or one that somebody has given.
pub type Name = Cow<'static, str>;

/// See the module.
#[derive(Debug, Clone)]
pub struct Kind {
    /// The API group; empty for core.
    pub group: Name,
    /// `v1`
    pub version: Name,
    /// As it stands in the field `kind`.
    pub name: Name,
    /// As it stands in the field `apiVersion`.
    api_version: Name,
    /// What lists of it are called, unless that is its name and `List`.
    list_name: Option<Name>,
    /// Its fields.
    pub schema: Schema,
}

impl Kind {
    /// A kind with these fields.
    #[must_use]
    pub fn new(
        group: impl Into<Name>,
        version: impl Into<Name>,
        name: impl Into<Name>,
        schema: Schema,
    ) -> Self {
        let (group, version) = (group.into(), version.into());
        let api_version = match &*group {
            "" => version.clone(),
            group => format!("{group}/{version}").into(),
        };
        Self { group, version, name: name.into(), api_version, list_name: None, schema }
    }

    /// The same with another name for lists of it.
    #[must_use]
    pub fn listed_as(self, name: impl Into<Name>) -> Self {
        Self { list_name: Some(name.into()), ..self }
    }

    /// As it stands in the field `kind` of a list of it.
    #[must_use]
    pub fn list_name(&self) -> Name {
        self.list_name.clone().unwrap_or_else(|| format!("{}List", self.name).into())
    }

    /// A kind whose fields the build script has derived.
    #[must_use]
    pub fn built_in(group: &'static str, version: &'static str, name: &'static str) -> Self {
        Self::new(group, version, name, Schema::built_in(definition_name(group, version, name)))
    }

    /// A kind that answers and options of every group have: `Status`, `DeleteOptions`.
    #[must_use]
    pub fn machinery(name: &'static str) -> Self {
        Self::new("", "v1", name, Schema::built_in(definition_name("meta.k8s.io", "v1", name)))
    }

    /// `group/version`, or the version alone for core.
    #[must_use]
    pub fn api_version(&self) -> &str {
        &self.api_version
    }

    /// Whether it has this group, version and name.
    #[must_use]
    pub fn is(&self, group: &str, version: &str, name: &str) -> bool {
        self.name == name && self.group == group && self.version == version
    }
}

impl PartialEq for Kind {
    fn eq(&self, other: &Self) -> bool {
        self.is(&other.group, &other.version, &other.name)
    }
}

/// The name of a kind's definition in OpenAPI documents: Kubernetes' own groups have Go packages for names, others their
/// domain turned round.
#[must_use]
pub fn definition_name(group: &str, version: &str, name: &str) -> String {
    let first = group.split('.').next().unwrap_or_default();
    match group {
        "" => format!("io.k8s.api.core.{version}.{name}"),
        "meta.k8s.io" => format!("io.k8s.apimachinery.pkg.apis.meta.{version}.{name}"),
        "apiextensions.k8s.io" => {
            format!("io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.{version}.{name}")
        }
        "metrics.k8s.io" => format!("io.k8s.metrics.pkg.apis.metrics.{version}.{name}"),
        "apiregistration.k8s.io" => {
            format!("io.k8s.kube-aggregator.pkg.apis.apiregistration.{version}.{name}")
        }
        _ if group == first || group.ends_with(".k8s.io") => {
            format!("io.k8s.api.{first}.{version}.{name}")
        }
        _ => domain_name(group, version, name),
    }
}

/// The same of a kind that is not Kubernetes' own, whatever its group.
pub(crate) fn domain_name(group: &str, version: &str, name: &str) -> String {
    let domain: Vec<&str> = group.rsplit('.').collect();
    format!("{}.{version}.{name}", domain.join("."))
}

#[cfg(test)]
mod tests {
    use super::definition_name;

    #[test]
    fn definitions_are_called_as_clients_know_them() {
        assert_eq!(definition_name("", "v1", "Pod"), "io.k8s.api.core.v1.Pod");
        assert_eq!(definition_name("apps", "v1", "Deployment"), "io.k8s.api.apps.v1.Deployment");
        assert_eq!(
            definition_name("scheduling.k8s.io", "v1", "PriorityClass"),
            "io.k8s.api.scheduling.v1.PriorityClass"
        );
        assert_eq!(definition_name("podium.dev", "v1", "Machine"), "dev.podium.v1.Machine");
    }
}
