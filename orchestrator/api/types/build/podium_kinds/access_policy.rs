//! OpenAPI schema of AccessPolicy, the access rules of Gateways, routes and Ingresses.

use serde_json::{Value, json};

use super::{CONDITION, kind, list, object, own, text};

/// The schemas, by unqualified type name.
pub(super) fn definitions() -> [(&'static str, Value); 8] {
    let about = "AccessPolicy restricts who may use Gateways, routes and Ingresses in its namespace. A request must pass \
        every policy that applies to it.";
    let parts =
        ["Targets and access rules.", "Whether the gateway enforces the policy. Read-only."];
    let spec = json!({
        "targetRefs": list(&own("AccessPolicyTarget", "A protected object."), "Objects to protect. An ExtensionRef filter of a route can also name the policy."),
        "allowedSources": texts("If set, only clients with an address in these CIDRs are admitted."),
        "deniedSources": texts("Clients with an address in these CIDRs are always refused."),
        "basicAuth": own("BasicAuth", "Requires a user name and a password."),
        "forwardAuth": own("ForwardAuth", "Asks an authentication server about each request."),
        "clientCertificate": own("ClientCertificateAuth", "Requires a TLS client certificate."),
        "satisfy": text("All (default), or Any if one of allowedSources, basicAuth and forwardAuth is enough."),
        "replaces": texts("Policies and filters of other controllers in this namespace, as KIND/NAME, whose place this policy takes."),
        "exemptRoutes": texts("HTTPRoutes, as NAME or NAMESPACE/NAME, to which a Gateway's policy does not apply, such as that of the login page."),
    });
    let target = json!({
        "group": text("API group of the object. It may be omitted."),
        "kind": text("Gateway, HTTPRoute, GRPCRoute, TLSRoute, TCPRoute, UDPRoute or Ingress."),
        "name": text("Name of the object."),
        "sectionName": text("Restricts the policy to the listener or rule with this name."),
    });
    let basic_auth = json!({
        "secretName": text("Secret with an htpasswd file under any key, or with one password hash for each user."),
        "realm": text("Text that the browser may show when it asks for the password."),
    });
    let forward_auth = json!({
        "url": text("HTTP or HTTPS URL of the server, such as http://oauth2-proxy.login.svc:4180/oauth2/auth."),
        "protocol": text("ForwardAuth (default) sends GET to the URL, as Traefik does. ExtAuthz sends the client's method and host, and appends its path, as Envoy does."),
        "signInURL": text("Where a client is redirected if the server answers 401. The requested URL is added as the parameter rd."),
        "responseHeaders": texts("Headers that are copied from the server's response to the request. A client cannot set them. A final * matches any rest of a name."),
    });
    let certificate = json!({
        "secretName": text("Secret with the trusted CAs in ca.crt, and optionally revocation lists in ca.crl."),
    });
    let status = json!({
        "conditions": list(&json!({"$ref": CONDITION}), "Accepted."),
        "protectedPaths": list(&own("ProtectedPath", "A path of a target."), "Paths that stay closed if their target is deleted or renamed."),
    });
    let protected_path = json!({
        "target": text("KIND/NAME of the route or Ingress."),
        "hostname": text("Hostname of its rule."),
        "path": text("Path of its rule."),
        "exact": {"type": "boolean", "description": "Whether the path is not a prefix."},
        "openAt": list(&text("A Service of the gateway, or empty for the node addresses."), "Other addresses that serve the path without this policy, and keep doing so."),
    });
    [
        (
            "ProtectedPath",
            object("ProtectedPath is a path that an AccessPolicy protects.", &protected_path),
        ),
        ("AccessPolicy", kind("AccessPolicy", about, "used by ExtensionRef filters", parts)),
        (
            "AccessPolicySpec",
            object("AccessPolicySpec has the targets and the access rules.", &spec),
        ),
        (
            "AccessPolicyStatus",
            object("AccessPolicyStatus reports whether the policy is enforced.", &status),
        ),
        (
            "AccessPolicyTarget",
            object("AccessPolicyTarget names an object in the policy's namespace.", &target),
        ),
        ("BasicAuth", object("BasicAuth is HTTP basic authentication.", &basic_auth)),
        (
            "ClientCertificateAuth",
            object(
                "ClientCertificateAuth is authentication by a TLS client certificate.",
                &certificate,
            ),
        ),
        ("ForwardAuth", object("ForwardAuth is authentication by another server.", &forward_auth)),
    ]
}

fn texts(description: &str) -> Value {
    list(&json!({"type": "string"}), description)
}
