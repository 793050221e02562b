//! The schema of what lets machines in.

use serde_json::{Value, json};

use super::{TIME, flag, kind, number, object, text};

/// By their short names.
pub(super) fn definitions() -> [(&'static str, Value); 3] {
    let token = kind(
        "JoinToken",
        "JoinToken lets machines into the cluster, for a time and so many. It holds no secret.",
        "any; founding stands for the config's cluster.token",
        ["Whom it admits, and as what.", "Whom it has admitted. Read-only."],
    );
    let spec = object(
        "JoinTokenSpec says whom a token admits, and as what.",
        &json!({
            "publicKey": text("The public half (Ed25519, base64) of what machines have as cluster.joinToken."),
            "right": text("Worker, or Voter: the cluster may give its machines a vote. Default: Worker."),
            "expires": {"$ref": TIME, "description": "When it ends. Default: never."},
            "uses": number("int64", "How many machines it is for, those that have come among them. Default: any number."),
            "approval": flag("Whether each machine waits until an administrator has approved it."),
            "revoked": text("Why it admits nobody any more. The cluster writes it when a machine that has the token is removed."),
        }),
    );
    let status = object(
        "JoinTokenStatus says whom a token has admitted.",
        &json!({"used": number("int64", "How many machines have come while it had a number of uses.")}),
    );
    [("JoinToken", token), ("JoinTokenSpec", spec), ("JoinTokenStatus", status)]
}
