//! ClusterRoleBinding (RBAC): grants a ClusterRole to subjects cluster-wide.

use super::role_binding::Binding;
use crate::GroupResource;
use crate::resource::{ResourceDefinition, Scope};

/// The API resource `clusterrolebindings.rbac.authorization.k8s.io`.
pub const RESOURCE: GroupResource =
    GroupResource::new("rbac.authorization.k8s.io", "clusterrolebindings");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        ..ResourceDefinition::new(
            RESOURCE,
            "ClusterRoleBinding",
            Binding { roles: &["ClusterRole"] },
        )
    }
}
