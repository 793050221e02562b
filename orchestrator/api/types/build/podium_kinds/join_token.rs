//! OpenAPI schema of JoinToken.

use serde_json::{Value, json};

use super::{TIME, flag, kind, number, object, text};

/// The schemas, by unqualified type name.
pub(super) fn definitions() -> [(&'static str, Value); 3] {
    let token = kind(
        "JoinToken",
        "JoinToken allows machines to join the cluster, limited by time and number of uses. It contains no secret.",
        "arbitrary; founding represents cluster.token from the machine config",
        ["Limits of the token, and the role that it grants.", "Token usage. Read-only."],
    );
    let spec = object(
        "JoinTokenSpec sets a token's limits and the role that it grants.",
        &json!({
            "publicKey": text("Public key (Ed25519, base64) that corresponds to cluster.joinToken in the machine config."),
            "right": text("Worker, or Voter to make the joining machines eligible as voters. Default: Worker."),
            "expires": {"$ref": TIME, "description": "Expiry time. Default: never."},
            "uses": number("int64", "Maximum number of machines, including those that have already joined. Default: unlimited."),
            "approval": flag("Whether each machine waits until an administrator has approved it."),
            "revoked": text("Reason why the token is revoked. The cluster sets it when a machine that holds the token is removed."),
        }),
    );
    let status = object(
        "JoinTokenStatus reports token usage.",
        &json!({
            "used": number("int64", "Number of machines that joined while the token had a use limit."),
            "expired": {"$ref": TIME, "description": "The value of spec.expires that has passed. The token stays expired if the clock is set back."},
        }),
    );
    [("JoinToken", token), ("JoinTokenSpec", spec), ("JoinTokenStatus", status)]
}
