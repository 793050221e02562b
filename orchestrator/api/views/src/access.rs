//! RBAC objects, Secrets and ConfigMaps.

use std::collections::BTreeMap;

use crate::{Metadata, Named, Reference};

views! {
    /// A RoleBinding or ClusterRoleBinding.
    struct RoleBinding {
        metadata: Metadata,
        role_ref: Reference,
        subjects: Vec<Reference>,
    }

    /// A Role or ClusterRole.
    struct Role {
        metadata: Named,
        rules: Vec<PolicyRule>,
    }

    struct PolicyRule {
        api_groups: Vec<String>,
        resources: Vec<String>,
    }

    struct Secret {
        r#type: String,
        /// The values are in base64.
        data: BTreeMap<String, String>,
    }

    struct ConfigMap {
        data: BTreeMap<String, String>,
    }
}

impl RoleBinding {
    /// Returns `None` for a ClusterRoleBinding.
    pub fn namespace(&self) -> Option<&str> {
        Some(self.metadata.namespace.as_str()).filter(|namespace| !namespace.is_empty())
    }

    pub fn has_user(&self, name: &str) -> bool {
        self.subjects.iter().any(|subject| subject.kind == "User" && subject.name == name)
    }

    pub fn service_accounts(&self) -> impl Iterator<Item = &Reference> {
        self.subjects.iter().filter(|subject| subject.kind == "ServiceAccount")
    }
}
