//! The authenticated user (Kubernetes' `UserInfo`), and well-known user and group names.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

/// Username prefix of ServiceAccounts, followed by `namespace:name`.
pub const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";
/// The group of all ServiceAccounts. Per-namespace groups append `:` and the namespace.
pub const SERVICE_ACCOUNTS: &str = "system:serviceaccounts";
/// The group of all authenticated users.
pub const AUTHENTICATED: &str = "system:authenticated";
/// The group of unauthenticated clients.
pub const UNAUTHENTICATED: &str = "system:unauthenticated";
/// The username of unauthenticated clients.
pub const ANONYMOUS: &str = "system:anonymous";
/// The superuser group.
pub const MASTERS: &str = "system:masters";
/// The group of nodes, set as the organization in their certificates.
pub const NODES: &str = "system:nodes";
/// The group of in-process components that write through the pipeline. No certificate can grant it.
pub const INTERNAL: &str = "podium:internal";
/// Username prefix of nodes, followed by the node name.
pub const NODE_PREFIX: &str = "system:node:";
/// The OID of the certificate subject attribute in which Kubernetes stores [`User::uid`].
pub const UID_ATTRIBUTE: [u64; 8] = [1, 3, 6, 1, 4, 1, 57683, 2];

/// The identity behind a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The username, such as `admin`, or `system:…` for internal components.
    pub name: String,
    /// Groups in certificate order, followed by the authenticated or unauthenticated group.
    pub groups: Vec<String>,
    /// The UID, which distinguishes successive users with the same name. `None` if the credential has no UID. For a
    /// node, the fingerprint of the machine's key; see [`identity`].
    pub uid: Option<String>,
    /// Authenticator-specific attributes, such as a token's bound pod.
    pub extra: BTreeMap<String, Vec<String>>,
    /// The client's IP address. Set only for a machine on a connection authenticated by its own key.
    pub address: Option<IpAddr>,
}

impl User {
    /// Creates an authenticated user.
    #[must_use]
    pub fn authenticated(
        name: impl Into<String>,
        groups: impl IntoIterator<Item = String>,
    ) -> Self {
        let mut groups: Vec<String> = groups.into_iter().collect();
        groups.push(AUTHENTICATED.to_owned());
        Self::with_groups(name, groups)
    }

    /// Creates a user with exactly these groups.
    #[must_use]
    pub fn with_groups(name: impl Into<String>, groups: Vec<String>) -> Self {
        Self { name: name.into(), groups, uid: None, extra: BTreeMap::new(), address: None }
    }

    /// Creates a node's user, matching its certificate. `address` is the source address if the machine itself
    /// connected.
    #[must_use]
    pub fn node(name: &str, address: Option<IpAddr>) -> Self {
        let user = Self::authenticated(format!("{NODE_PREFIX}{name}"), [NODES.to_owned()]);
        Self { address, ..user }
    }

    /// Creates the user of the cluster administrator.
    #[must_use]
    pub fn admin() -> Self {
        Self::authenticated("admin", [MASTERS.to_owned()])
    }

    /// Creates an internal component's user: `controller:deployment` becomes `system:controller:deployment`.
    #[must_use]
    pub fn system(part: &str) -> Self {
        Self::authenticated(format!("system:{part}"), [INTERNAL.to_owned()])
    }

    /// Creates the anonymous user.
    #[must_use]
    pub fn anonymous() -> Self {
        Self::with_groups(ANONYMOUS, vec![UNAUTHENTICATED.to_owned()])
    }

    /// Returns true if the user is in the group.
    #[must_use]
    pub fn is_in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|member_of| member_of == group)
    }

    /// Returns the node name if the user is a node. Returns `None` for the control plane's in-process components.
    #[must_use]
    pub fn as_node(&self) -> Option<&str> {
        let name = self.name.strip_prefix(NODE_PREFIX)?;
        (self.is_in_group(NODES) && !self.is_in_group(INTERNAL)).then_some(name)
    }

    /// Returns true if the user is part of the cluster itself: an in-process component or a node.
    #[must_use]
    pub fn is_cluster(&self) -> bool {
        self.is_in_group(INTERNAL) || self.as_node().is_some()
    }

    /// Returns true if the user is unauthenticated.
    #[must_use]
    pub fn is_anonymous(&self) -> bool {
        self.is_in_group(UNAUTHENTICATED)
    }
}

/// Returns the UID under which a machine authenticates to the API: the fingerprint of its public identity key
/// (SubjectPublicKeyInfo, DER).
#[must_use]
pub fn identity(public_key: &[u8]) -> String {
    hex::encode(Sha256::digest(public_key))
}

/// Converts a user to the `UserInfo` used in reviews and CertificateSigningRequests.
pub(crate) fn user_info(user: &User) -> Value {
    let mut info = json!({"username": user.name, "groups": user.groups});
    if let Some(uid) = &user.uid {
        info["uid"] = json!(uid);
    }
    if !user.extra.is_empty() {
        info["extra"] = json!(user.extra);
    }
    info
}
