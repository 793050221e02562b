//! The views of RBAC objects, Secrets and ConfigMaps.

use std::collections::BTreeMap;

use super::Named;

views! {
    /// A RoleBinding or ClusterRoleBinding.
    struct RoleBinding {
        metadata: Named,
        role_ref: RoleRef,
        subjects: Vec<Subject>,
    }

    struct RoleRef {
        kind: String,
        name: String,
    }

    struct Subject {
        kind: String,
        namespace: Option<String>,
        name: String,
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
        #[serde(rename = "type")]
        kind: String,
        /// The values are in base64.
        data: BTreeMap<String, String>,
    }

    struct ConfigMap {
        data: BTreeMap<String, String>,
    }
}

impl RoleBinding {
    pub(crate) fn service_accounts(&self) -> impl Iterator<Item = &Subject> {
        self.subjects.iter().filter(|subject| subject.kind == "ServiceAccount")
    }
}
