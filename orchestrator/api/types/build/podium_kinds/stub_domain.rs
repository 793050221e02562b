//! OpenAPI schema of StubDomain, a DNS domain with its own nameservers.

use serde_json::{Value, json};

use super::{METADATA, list, object, own, text};

/// The schemas, by unqualified type name.
pub(super) fn definitions() -> [(&'static str, Value); 2] {
    let kind = object(
        "StubDomain forwards pods' DNS queries for a domain to specific nameservers instead of the machines' own.",
        &json!({
            "apiVersion": text("The version of this representation: podium.dev/v1."),
            "kind": text("The kind of this object: StubDomain."),
            "metadata": {"$ref": METADATA, "description": "Standard object metadata; the name is the domain."},
            "spec": own("StubDomainSpec", "Nameservers for the domain."),
        }),
    );
    let servers =
        "Nameserver addresses, with a port if it is not 53. The first one that responds is used.";
    let spec = object(
        "StubDomainSpec lists the nameservers for the domain and its subdomains.",
        &json!({"nameservers": list(&json!({"type": "string"}), servers)}),
    );
    [("StubDomain", kind), ("StubDomainSpec", spec)]
}
