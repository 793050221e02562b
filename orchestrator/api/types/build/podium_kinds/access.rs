//! OpenAPI schemas of IdentityProvider (OIDC authentication) and AuditLog. Field names match Kubernetes' configuration
//! files for these features.

use serde_json::{Value, json};

use super::{METADATA, flag, list, number, object, own, text};

/// The schemas, by unqualified type name.
pub(super) fn definitions() -> impl Iterator<Item = (&'static str, Value)> {
    identity_provider().into_iter().chain(claims()).chain(audit()).chain(audit_policy())
}

/// The schema of a top-level kind without a status.
fn kind(name: &str, description: &str, spec: &str) -> Value {
    object(
        description,
        &json!({
            "apiVersion": text("The version of this representation: podium.dev/v1."),
            "kind": text(&format!("The kind of this object: {name}.")),
            "metadata": {"$ref": METADATA, "description": "Standard object metadata."},
            "spec": own(&format!("{name}Spec"), spec),
        }),
    )
}

fn texts(description: &str) -> Value {
    list(&json!({"type": "string"}), description)
}

fn list_of(name: &str, description: &str) -> Value {
    list(&json!({"$ref": format!("#/$defs/dev.podium.v1.{name}")}), description)
}

fn unsupported() -> Value {
    text("Not supported by Podium yet.")
}

fn identity_provider() -> [(&'static str, Value); 3] {
    let provider = kind(
        "IdentityProvider",
        "IdentityProvider is an OpenID Connect (OIDC) provider whose ID tokens the API server accepts. Permissions \
         come from RBAC role bindings.",
        "Token validation and user mapping.",
    );
    let spec = object(
        "IdentityProviderSpec corresponds to one jwt entry in Kubernetes' AuthenticationConfiguration.",
        &json!({
            "issuer": own("TokenIssuer", "Issuer of the tokens."),
            "claimValidationRules": list_of("ClaimRule", "Claims that every token must contain."),
            "claimMappings": own("ClaimMappings", "Mapping from token claims to a user."),
            "userValidationRules": list_of("UserRule", "Not supported by Podium yet."),
        }),
    );
    let issuer = object(
        "TokenIssuer identifies a token issuer and the location of its signing keys.",
        &json!({
            "url": text("HTTPS URL that must match the iss claim."),
            "discoveryURL": text("URL of the discovery document. Default: url followed by /.well-known/openid-configuration."),
            "certificateAuthority": text("PEM CA bundle that verifies the provider's certificate. Default: the machine's trusted CAs."),
            "audiences": texts("Accepted audiences. A token must match at least one."),
            "audienceMatchPolicy": text("MatchAny; required if there are several audiences."),
            "egressSelectorType": unsupported(),
        }),
    );
    [("IdentityProvider", provider), ("IdentityProviderSpec", spec), ("TokenIssuer", issuer)]
}

fn claims() -> [(&'static str, Value); 6] {
    let rule = json!({
        "claim": text("Name of the claim."),
        "requiredValue": text("String value that the claim must have."),
        "expression": unsupported(),
        "message": unsupported(),
    });
    let mappings = json!({
        "username": own("PrefixedClaim", "Claim that holds the username."),
        "groups": own("PrefixedClaim", "Claim that holds the user's groups, as a string or a list of strings."),
        "uid": own("PlainClaim", "Claim that holds the user's UID."),
        "extra": list_of("ExtraClaim", "Not supported by Podium yet."),
    });
    let prefixed = json!({
        "claim": text("Name of the claim."),
        "prefix": text("Prefix for the claim's value. Required if claim is set, but may be empty."),
        "expression": unsupported(),
    });
    let plain = json!({"claim": text("Name of the claim."), "expression": unsupported()});
    let extra = json!({"key": unsupported(), "valueExpression": unsupported()});
    let user = json!({"expression": unsupported(), "message": unsupported()});
    [
        ("ClaimRule", object("ClaimRule is a claim that every token must contain.", &rule)),
        ("ClaimMappings", object("ClaimMappings maps token claims to user attributes.", &mappings)),
        (
            "PrefixedClaim",
            object(
                "PrefixedClaim is a claim that is mapped to a user or group name with a prefix.",
                &prefixed,
            ),
        ),
        ("PlainClaim", object("PlainClaim is a claim whose value is used unchanged.", &plain)),
        ("ExtraClaim", object("ExtraClaim is an additional user attribute.", &extra)),
        ("UserRule", object("UserRule is a condition that every user must satisfy.", &user)),
    ]
}

fn audit() -> [(&'static str, Value); 6] {
    let log = kind(
        "AuditLog",
        "AuditLog configures audit logging of API requests. It is a singleton named cluster.",
        "Audit policy and backends.",
    );
    let spec = json!({
        "policy": own("AuditPolicy", "Policy that selects the logged requests and the level of detail."),
        "file": own("AuditFile", "Writes events to files on each voter, readable at machines/NAME/audit."),
        "webhook": own("AuditWebhook", "Sends batches of events to a webhook."),
        "machineLog": flag("Writes events to each voter's machine log, without request and response objects."),
    });
    let file = json!({
        "maxSize": number("int32", "Size in MiB at which a file is rotated. Default: 10."),
        "maxBackups": number("int32", "Number of rotated files to keep in addition to the current one. Default: 4."),
    });
    let webhook =
        json!({"clientConfig": own("AuditClientConfig", "Connection settings of the webhook.")});
    let config = json!({
        "url": text("HTTPS URL of the webhook."),
        "service": own("AuditService", "In-cluster Service of the webhook, as an alternative to url."),
        "caBundle": {"type": "string", "format": "byte", "description": "PEM CA bundle that verifies the server's certificate. Default: the machine's trusted CAs."},
    });
    let service = json!({
        "namespace": text("Namespace of the Service."),
        "name": text("Name of the Service."),
        "port": number("int32", "Port of the Service. Default: 443."),
        "path": text("URL path to which events are posted."),
    });
    [
        ("AuditLog", log),
        (
            "AuditLogSpec",
            object("AuditLogSpec holds an audit policy and the backends for its events.", &spec),
        ),
        ("AuditFile", object("AuditFile configures audit file retention on each voter.", &file)),
        ("AuditWebhook", object("AuditWebhook is a server that receives audit events.", &webhook)),
        (
            "AuditClientConfig",
            object("AuditClientConfig holds the connection settings of an audit webhook.", &config),
        ),
        ("AuditService", object("AuditService is a Service that receives audit events.", &service)),
    ]
}

fn audit_policy() -> [(&'static str, Value); 3] {
    let stages = texts(
        "Stages for which no event is logged: RequestReceived, ResponseStarted, ResponseComplete, Panic.",
    );
    let policy = json!({
        "apiVersion": text("audit.k8s.io/v1, or empty."),
        "kind": text("Policy, or empty."),
        "metadata": {"$ref": METADATA, "description": "Accepted for compatibility with audit policy files, and ignored."},
        "rules": list_of("AuditRule", "Audit rules. The first match applies, and a request that matches none is not logged."),
        "omitStages": stages,
        "omitManagedFields": flag("Whether managedFields are omitted from logged objects."),
    });
    let rule = json!({
        "level": text("None, Metadata, Request or RequestResponse."),
        "users": texts("Usernames to match. Empty matches all."),
        "userGroups": texts("Matches users in any of these groups. Empty matches all."),
        "verbs": texts("Verbs to match. Empty matches all."),
        "resources": list_of("AuditResources", "Resources to match. Empty matches all."),
        "namespaces": texts("Namespaces to match; an empty string means cluster scope. An empty list matches all."),
        "nonResourceURLs": texts("Non-resource URL paths to match. A path may end with *."),
        "omitStages": stages,
        "omitManagedFields": flag("Overrides the policy's omitManagedFields."),
    });
    let resources = json!({
        "group": text("API group: empty for core, * for all."),
        "resources": texts("Resources to match, such as pods, pods/log, pods/*, */scale or *. Empty matches all."),
        "resourceNames": texts("Object names to match. Empty matches all."),
    });
    [
        ("AuditPolicy", object("AuditPolicy is a Policy of audit.k8s.io/v1.", &policy)),
        ("AuditRule", object("AuditRule sets the audit level for matching requests.", &rule)),
        (
            "AuditResources",
            object("AuditResources selects resources in one API group.", &resources),
        ),
    ]
}
