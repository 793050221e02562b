//! JWT claims of service account tokens, in Kubernetes' format.

use serde::{Deserialize, Serialize};

/// The claims of a token. Times are Unix seconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// The token's audiences.
    pub aud: Vec<String>,
    /// Expiry time.
    pub exp: i64,
    /// Issue time.
    pub iat: i64,
    /// Issuer.
    pub iss: String,
    /// Unique token ID.
    pub jti: String,
    /// The objects that must exist for the token to be valid.
    #[serde(rename = "kubernetes.io")]
    pub bound: BoundObjects,
    /// Start of validity. Only external verifiers check it, since a token cannot be presented before it is issued.
    pub nbf: i64,
    /// The user's name.
    pub sub: String,
}

/// Objects that must exist for a token to be valid.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BoundObjects {
    /// The namespace of the ServiceAccount, pod and Secret.
    pub namespace: String,
    /// The bound node. In a pod-bound token this is the pod's node, and informational only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<ObjectRef>,
    /// The bound pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<ObjectRef>,
    /// The bound Secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<ObjectRef>,
    /// The token's ServiceAccount.
    pub serviceaccount: ObjectRef,
    /// The requested expiry, if the token's lifetime was extended beyond it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warnafter: Option<i64>,
}

/// An object reference by name and UID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRef {
    pub name: String,
    /// The object's UID. Empty for a node that did not exist when the token was issued.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
}

impl Claims {
    /// Returns true if the token is valid for the API server: its audiences include its issuer.
    #[must_use]
    pub fn is_for_the_api(&self) -> bool {
        self.aud.contains(&self.iss)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_claims_format_matches_its_fixtures() {
        podium_formats::Format::new("token-claims", 1).json::<Claims>("claims").check();
    }
}
