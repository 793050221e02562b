//! The schemas of who may sign in and of what is written down. Fields are named as in the files that Kubernetes reads for the same.

use serde_json::{Value, json};

use super::{METADATA, flag, list, number, object, own, text};

/// By their short names.
pub(super) fn definitions() -> impl Iterator<Item = (&'static str, Value)> {
    sign_in().into_iter().chain(claims()).chain(audit()).chain(audit_policy())
}

/// An object with a path, and without a status.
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

fn several(name: &str, description: &str) -> Value {
    list(&json!({"$ref": format!("#/$defs/dev.podium.v1.{name}")}), description)
}

fn refused() -> Value {
    text("Not supported by Podium yet.")
}

fn sign_in() -> [(&'static str, Value); 3] {
    let provider = kind(
        "IdentityProvider",
        "IdentityProvider is a provider of OpenID Connect whose ID tokens the API takes. What their users may do, bindings of roles say.",
        "Which tokens count, and for whom.",
    );
    let spec = object(
        "IdentityProviderSpec is what an entry of jwt is in Kubernetes' AuthenticationConfiguration.",
        &json!({
            "issuer": own("TokenIssuer", "Who signs the tokens."),
            "claimValidationRules": several("ClaimRule", "What every token has to say."),
            "claimMappings": own("ClaimMappings", "Which user a token is of."),
            "userValidationRules": several("UserRule", "Not supported by Podium yet."),
        }),
    );
    let issuer = object(
        "TokenIssuer says who signs tokens, and where the keys are found.",
        &json!({
            "url": text("What tokens have in the claim iss; https."),
            "discoveryURL": text("Where the provider describes itself. Default: the url and /.well-known/openid-configuration."),
            "certificateAuthority": text("Who vouches for the provider's certificate, in PEM. Default: the machine's authorities."),
            "audiences": texts("A token has to be for one of them."),
            "audienceMatchPolicy": text("MatchAny; required if there are several audiences."),
            "egressSelectorType": refused(),
        }),
    );
    [("IdentityProvider", provider), ("IdentityProviderSpec", spec), ("TokenIssuer", issuer)]
}

fn claims() -> [(&'static str, Value); 6] {
    let rule = json!({
        "claim": text("Its name."),
        "requiredValue": text("The text that it has to be."),
        "expression": refused(),
        "message": refused(),
    });
    let mappings = json!({
        "username": own("PrefixedClaim", "The user's name."),
        "groups": own("PrefixedClaim", "The user's groups: a text, or a list of them."),
        "uid": own("PlainClaim", "The user's uid."),
        "extra": several("ExtraClaim", "Not supported by Podium yet."),
    });
    let prefixed = json!({
        "claim": text("Its name."),
        "prefix": text("What is put before its value. Required beside a claim, but may be empty."),
        "expression": refused(),
    });
    let plain = json!({"claim": text("Its name."), "expression": refused()});
    let extra = json!({"key": refused(), "valueExpression": refused()});
    let user = json!({"expression": refused(), "message": refused()});
    [
        ("ClaimRule", object("ClaimRule is something that every token has to say.", &rule)),
        ("ClaimMappings", object("ClaimMappings make a user of a token's claims.", &mappings)),
        ("PrefixedClaim", object("PrefixedClaim is a claim that names somebody.", &prefixed)),
        ("PlainClaim", object("PlainClaim is a claim that is taken as it is.", &plain)),
        ("ExtraClaim", object("ExtraClaim is something else that is known of a user.", &extra)),
        ("UserRule", object("UserRule is something that every user has to be.", &user)),
    ]
}

fn audit() -> [(&'static str, Value); 6] {
    let log = kind(
        "AuditLog",
        "AuditLog says which requests to the API are written down, and where. There is one, named cluster.",
        "What is written down, and where.",
    );
    let spec = json!({
        "policy": own("AuditPolicy", "Which requests, and how much of them."),
        "file": own("AuditFile", "Into files on each voter, which machines/NAME/audit reads."),
        "webhook": own("AuditWebhook", "To a server, as lists of events."),
        "machineLog": flag("Into the log of each voter, without the objects of requests and answers."),
    });
    let file = json!({
        "maxSize": number("int32", "How many MiB a file has before the next one begins. Default: 10."),
        "maxBackups": number("int32", "How many files are kept beside the one that is written. Default: 4."),
    });
    let webhook = json!({"clientConfig": own("AuditClientConfig", "Where it is.")});
    let config = json!({
        "url": text("Anywhere, by https."),
        "service": own("AuditService", "Or in the cluster."),
        "caBundle": {"type": "string", "format": "byte", "description": "Who vouches for its certificate, in PEM. Default: the machine's authorities."},
    });
    let service = json!({
        "namespace": text("Of the Service."),
        "name": text("Of the Service."),
        "port": number("int32", "Of the Service. Default: 443."),
        "path": text("Where events are posted."),
    });
    [
        ("AuditLog", log),
        ("AuditLogSpec", object("AuditLogSpec is a policy, and where its events go.", &spec)),
        ("AuditFile", object("AuditFile says how much is kept on each voter.", &file)),
        ("AuditWebhook", object("AuditWebhook is a server that takes events.", &webhook)),
        ("AuditClientConfig", object("AuditClientConfig says how a server is reached.", &config)),
        ("AuditService", object("AuditService is a Service that takes events.", &service)),
    ]
}

fn audit_policy() -> [(&'static str, Value); 3] {
    let stages = texts(
        "When nothing is written: RequestReceived, ResponseStarted, ResponseComplete, Panic.",
    );
    let policy = json!({
        "apiVersion": text("audit.k8s.io/v1, or nothing."),
        "kind": text("Policy, or nothing."),
        "metadata": {"$ref": METADATA, "description": "What a policy's file may have; it means nothing."},
        "rules": several("AuditRule", "The first one that fits a request counts; without one nothing is written."),
        "omitStages": stages,
        "omitManagedFields": flag("Whether objects are written without their managedFields."),
    });
    let rule = json!({
        "level": text("None, Metadata, Request or RequestResponse."),
        "users": texts("By name; all if there are none."),
        "userGroups": texts("Users in one of them; all if there are none."),
        "verbs": texts("All if there are none."),
        "resources": several("AuditResources", "All if there are none."),
        "namespaces": texts("The empty one is the cluster scope; all if there are none."),
        "nonResourceURLs": texts("Paths that are of no resource; they may end with a *."),
        "omitStages": stages,
        "omitManagedFields": flag("In the place of what the policy says."),
    });
    let resources = json!({
        "group": text("Their API group: empty for core, * for all."),
        "resources": texts("Such as pods, pods/log, pods/*, */scale or *; all if there are none."),
        "resourceNames": texts("Only these objects; all if there are none."),
    });
    [
        ("AuditPolicy", object("AuditPolicy is a Policy of audit.k8s.io/v1.", &policy)),
        ("AuditRule", object("AuditRule says how much is written of some requests.", &rule)),
        ("AuditResources", object("AuditResources are resources of one group.", &resources)),
    ]
}
