//! Checks the field names by which the orchestrator indexes JSON. A misspelled one compiles, and reads as absent.

use std::collections::BTreeSet;
use std::fs;

use podium_tidy::{files, project};

/// Kubernetes' kinds and the bundled CRDs.
const SCHEMAS: [&str; 3] = [
    "types/build/kubernetes.json",
    "server/src/builtin_objects/gateway.networking.k8s.io.json",
    "server/src/builtin_objects/snapshot.storage.k8s.io.json",
];
/// Lists the fields of Podium's own kinds too. Its own test compares it with their schemas.
const FIELD_TABLE: &str = "types/src/version_gate/table.txt";
/// The fields of documents whose schemas are not in the repository.
const OTHER_FIELDS: [(&str, &str); 13] = [
    ("Envoy Gateway's policies", "clientValidation earlyRequestHeaders"),
    ("ACME settings", "acceptTermsOfService dnsPropagationSeconds"),
    ("Cloudflare's API", "errors result success"),
    (
        "the config subresource of a Machine",
        "changes lacks narrowedApi onTrial setting text undone",
    ),
    ("the gateway's summary of a Service", "traefik"),
    ("audit events", "impersonatedUser objectRef requestURI responseStatus stage stageTimestamp"),
    ("CDI and OTLP", "containerEdits severityNumber severityText"),
    (
        "discovery and OpenAPI",
        "consumes content preferredVersion produces requestBody responseKind responses singularResource storageVersionHash",
    ),
    ("metrics", "memory usage window"),
    ("reviews and Podium's routes", "byAdministratorKey domain subResource"),
    ("tokens", "aud iss jti jwks_uri keys nbf"),
    ("the trash's routes", "deletedAt deletedBy entries objects partial replaced retentionSeconds"),
    ("Helm's release records", "manifest release"),
];

fn is_field_name(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_lowercase())
        && text.chars().all(|character| character.is_ascii_alphanumeric() || character == '_')
}

/// Returns the names in `value["name"]`, and in the paths that `at`, `list_at`, `text` and their like take.
fn find_names(source: &str) -> Vec<&str> {
    let mut names = Vec::new();
    for (start, _) in source.match_indices("[\"") {
        let (before, list) = source.split_at(start);
        let is_index =
            before.ends_with(|last: char| last.is_alphanumeric() || "])?".contains(last));
        let function = before
            .rsplit_once('(')
            .map_or("", |(function, _)| function)
            .rsplit(|character: char| !character.is_alphanumeric())
            .next();
        let is_path = before.ends_with(", &") && matches!(function, Some("at" | "text"));
        if is_index || is_path {
            names.extend(
                list.split(']')
                    .next()
                    .unwrap()
                    .split('"')
                    .skip(1)
                    .step_by(2)
                    .filter(|name| is_field_name(name)),
            );
        }
    }
    names
}

#[test]
fn literal_field_names_are_in_a_schema() {
    assert_eq!(
        find_names(r#"pod["spek"]["x"]; list_at(pod, &["a", b, "c"]); run(pod, &["no"])"#),
        ["spek", "x", "a", "c"]
    );
    let read =
        |path: &str| fs::read_to_string(project().join("orchestrator/api").join(path)).unwrap();
    let (schemas, table) = (SCHEMAS.map(read).concat(), read(FIELD_TABLE));
    let mut known: BTreeSet<&str> =
        schemas.split("\":").filter_map(|before| before.rsplit('"').next()).collect();
    known.extend(
        table
            .lines()
            .filter(|line| !line.starts_with('#'))
            .flat_map(|line| line.split(|character: char| !character.is_alphanumeric())),
    );
    known.extend(OTHER_FIELDS.iter().flat_map(|(_, fields)| fields.split(' ')));
    let mut unknown = BTreeSet::new();
    for file in files("orchestrator/*/src/*.rs").unwrap() {
        let name = file.strip_prefix(project()).unwrap_or(&file).display().to_string();
        if !name.contains("/test") {
            let source = fs::read_to_string(project().join(&file)).unwrap();
            let names = find_names(source.split("\nmod tests {").next().unwrap());
            unknown.extend(
                names
                    .iter()
                    .filter(|field| !known.contains(*field))
                    .map(|field| format!("{name}: {field}")),
            );
        }
    }
    assert!(unknown.is_empty(), "no schema has these fields: {unknown:#?}");
}
