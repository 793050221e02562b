//! The authenticated user (Kubernetes' `UserInfo`), and well-known user and group names.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;

use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

/// The name of a ServiceAccount's user, before `namespace:name`.
pub const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";
/// All ServiceAccounts; behind it may stand `:` and a namespace.
pub const SERVICE_ACCOUNTS: &str = "system:serviceaccounts";
/// Everybody who has proven who they are.
pub const AUTHENTICATED: &str = "system:authenticated";
/// Everybody else.
pub const UNAUTHENTICATED: &str = "system:unauthenticated";
/// The name of everybody else.
pub const ANONYMOUS: &str = "system:anonymous";
/// May do everything.
pub const MASTERS: &str = "system:masters";
/// The nodes' certificates have this as organization.
pub const NODES: &str = "system:nodes";
/// Parts of this program that write through the pipeline. No certificate is given this group.
pub const INTERNAL: &str = "podium:internal";
/// The name of a node's user, before the node's name.
pub const NODE_PREFIX: &str = "system:node:";
/// Kubernetes' attribute of a certificate's subject for [`User::uid`].
pub const UID_ATTRIBUTE: [u64; 8] = [1, 3, 6, 1, 4, 1, 57683, 2];

/// Who asks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// The name; for people `admin`, for our own parts `system:…`.
    pub name: String,
    /// In the order of the certificate, then the one that tells whether anything was proven.
    pub groups: Vec<String>,
    /// Which of those who ever had the name; `None` if that was not proven. For a node, the fingerprint of the machine's key, see
    /// [`identity`].
    pub uid: Option<String>,
    /// What else was proven, by names that whoever has proven it knows: the pod of a token.
    pub extra: BTreeMap<String, Vec<String>>,
    /// Where a machine is that speaks for itself, on a connection by its own key. Nobody else has this.
    pub address: Option<IpAddr>,
}

impl User {
    /// Somebody who has proven a name and groups.
    #[must_use]
    pub fn authenticated(
        name: impl Into<String>,
        groups: impl IntoIterator<Item = String>,
    ) -> Self {
        let mut groups: Vec<String> = groups.into_iter().collect();
        groups.push(AUTHENTICATED.to_owned());
        Self::of(name, groups)
    }

    /// Somebody of this name, in just these groups.
    #[must_use]
    pub fn of(name: impl Into<String>, groups: Vec<String>) -> Self {
        Self { name: name.into(), groups, uid: None, extra: BTreeMap::new(), address: None }
    }

    /// The node of this name, as its certificate would say. `address`: where its machine is, if it speaks for itself.
    #[must_use]
    pub fn node(name: &str, address: Option<IpAddr>) -> Self {
        let user = Self::authenticated(format!("{NODE_PREFIX}{name}"), [NODES.to_owned()]);
        Self { address, ..user }
    }

    /// The administrator.
    #[must_use]
    pub fn admin() -> Self {
        Self::authenticated("admin", [MASTERS.to_owned()])
    }

    /// A part of this program: `controller:deployment` is the user `system:controller:deployment`.
    #[must_use]
    pub fn system(part: &str) -> Self {
        Self::authenticated(format!("system:{part}"), [INTERNAL.to_owned()])
    }

    /// Somebody who has proven nothing.
    #[must_use]
    pub fn anonymous() -> Self {
        Self::of(ANONYMOUS, vec![UNAUTHENTICATED.to_owned()])
    }

    /// Whether they are in a group.
    #[must_use]
    pub fn is_in(&self, group: &str) -> bool {
        self.groups.iter().any(|of| of == group)
    }

    /// The node that this is, and no part of a voter: its name.
    #[must_use]
    pub fn as_node(&self) -> Option<&str> {
        self.name.strip_prefix(NODE_PREFIX).filter(|_| self.is_in(NODES) && !self.is_in(INTERNAL))
    }

    /// Whether this is the cluster itself: a part of this program, or a node.
    #[must_use]
    pub fn is_cluster(&self) -> bool {
        self.is_in(INTERNAL) || self.as_node().is_some()
    }

    /// Whether they have proven nothing.
    #[must_use]
    pub fn is_anonymous(&self) -> bool {
        self.is_in(UNAUTHENTICATED)
    }
}

/// A machine's uid as a user of the API: the fingerprint of its public identity key (SubjectPublicKeyInfo, DER).
#[must_use]
pub fn identity(public_key: &[u8]) -> String {
    let mut text = String::new();
    for byte in Sha256::digest(public_key) {
        // Writing to a string does not fail.
        let _ = write!(text, "{byte:02x}");
    }
    text
}

/// A user as reviews and requests for certificates name them.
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
