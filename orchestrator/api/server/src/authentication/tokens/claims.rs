//! What a token says, as Kubernetes' tokens say it.

use serde::{Deserialize, Serialize};

/// The claims of a token. Times are in seconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// For whom it is.
    pub aud: Vec<String>,
    /// When it ends.
    pub exp: i64,
    /// When it was made.
    pub iat: i64,
    /// Who has made it.
    pub iss: String,
    /// Its own name, which no other has.
    pub jti: String,
    /// To what it is bound.
    #[serde(rename = "kubernetes.io")]
    pub bound: BoundObjects,
    /// When it begins. Only others look at it: nobody has a token before it was made.
    pub nbf: i64,
    /// The user's name.
    pub sub: String,
}

/// What has to be there for as long as a token is to count.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BoundObjects {
    /// The namespace of all that has one.
    pub namespace: String,
    /// The node that it is bound to; of a pod's token, the node of the pod, for information.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<ObjectRef>,
    /// The pod that it is bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<ObjectRef>,
    /// The Secret that it is bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<ObjectRef>,
    /// Whose it is.
    pub serviceaccount: ObjectRef,
    /// When it should have been replaced, if it counts for longer than was asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warnafter: Option<i64>,
}

/// One object, and no later one of its name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRef {
    /// Its name.
    pub name: String,
    /// Its uid; empty for a node that was not there.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
}

impl Claims {
    /// Whether the API itself may be asked by it: that is what a token is for whose issuer is among those whom it is for.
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
