//! The schema of domains that have name servers of their own.

use serde_json::{Value, json};

use super::{METADATA, list, object, own, text};

/// By their short names.
pub(super) fn definitions() -> [(&'static str, Value); 2] {
    let kind = object(
        "StubDomain says which name servers answer pods' questions for a domain, in the place of the machines' own.",
        &json!({
            "apiVersion": text("The version of this representation: podium.dev/v1."),
            "kind": text("The kind of this object: StubDomain."),
            "metadata": {"$ref": METADATA, "description": "Standard object metadata; the name is the domain."},
            "spec": own("StubDomainSpec", "Who answers."),
        }),
    );
    let servers = "Their addresses, with a port if it is not 53. The first that answers is asked.";
    let spec = object(
        "StubDomainSpec says who answers for the domain, and for all names below it.",
        &json!({"nameservers": list(&json!({"type": "string"}), servers)}),
    );
    [("StubDomain", kind), ("StubDomainSpec", spec)]
}
