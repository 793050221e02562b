//! Secret defaulting, validation and table columns.

use base64::Engine as _;
use jiff::Timestamp;
use serde_json::{Map, Value};

use super::config_map::{CONTENT_BYTES, decoded_bytes, validate_immutable};
use crate::GroupResource;
use crate::defaults::text as text_or;
use crate::names;
use crate::object::{annotation, child_mut, ensure_map};
use crate::resource::{ResourceDefinition, Rules};
use crate::selector::Field;
use crate::table::{AGE, Column, NAME, age_cell, count, name, string, text as text_cell};
use crate::validation::{Path, Report, entries, text};

/// The API resource `secrets`.
pub const RESOURCE: GroupResource = GroupResource::new("", "secrets");

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition::new(RESOURCE, "Secret", Secret).selectable(vec![Field::path("type")])
}

struct Secret;

impl Rules for Secret {
    /// Merges `stringData` into `data`, overriding equal keys.
    fn set_defaults(&self, object: &mut Value) {
        let secret = ensure_map(object);
        text_or(secret, "type", "Opaque");
        if let Some(Value::Object(strings)) = secret.remove("stringData") {
            if strings.is_empty() {
                return;
            }
            let data = child_mut(secret, "data");
            for (key, value) in strings {
                let encoded = base64::engine::general_purpose::STANDARD
                    .encode(value.as_str().unwrap_or_default());
                data.insert(key, Value::from(encoded));
            }
        }
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let root = Path::Root;
        let data = root.child("data");
        let mut bytes = 0;
        for (key, value) in entries(object, "data") {
            report.reasons(&data.key(key), key, names::config_key(key));
            bytes += decoded_bytes(value);
        }
        if bytes > CONTENT_BYTES {
            report.too_long(&data, &format!("may not be more than {CONTENT_BYTES} bytes"));
        }
        let has_key = |key: &str| object.get("data").is_some_and(|data| data.get(key).is_some());
        let required_keys: &[&str] = match text(object, "type") {
            "kubernetes.io/dockerconfigjson" => &[".dockerconfigjson"],
            "kubernetes.io/dockercfg" => &[".dockercfg"],
            "kubernetes.io/tls" => &["tls.crt", "tls.key"],
            "kubernetes.io/ssh-auth" => &["ssh-privatekey"],
            "kubernetes.io/basic-auth" if !has_key("username") && !has_key("password") => {
                report.required(&data.key("username"), "");
                &["password"]
            }
            "kubernetes.io/service-account-token" => {
                let name = "kubernetes.io/service-account.name";
                if annotation(object, name).is_none_or(str::is_empty) {
                    report.required(&root.child("metadata").child("annotations").key(name), "");
                }
                &[]
            }
            _ => &[],
        };
        for key in required_keys.iter().filter(|key| !has_key(key)) {
            report.required(&data.key(key), "");
        }
        validate_contents(report.ratcheted(), object, required_keys);
        if let Some(old) = old {
            validate_immutable(report, object, old);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![NAME, string("Type", "Type of the Secret."), string("Data", "Number of entries."), AGE]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![
            name(object),
            text_cell(object, &["type"], ""),
            count(object, &["data"]),
            age_cell(object, now),
        ]
    }
}

/// Checks the format of the entries that the Secret's type requires. Errors never quote their values.
fn validate_contents(report: &mut Report, secret: &Value, keys: &[&str]) {
    let data = Path::Root.child("data");
    for key in keys {
        let Some(encoded) = secret["data"][*key].as_str() else { continue };
        // Decoding has rejected invalid base64. It would count as an empty value here.
        let bytes = base64::engine::general_purpose::STANDARD.decode(encoded).unwrap_or_default();
        match *key {
            ".dockerconfigjson" | ".dockercfg"
                if serde_json::from_slice::<Option<Map<String, Value>>>(&bytes).is_err() =>
            {
                report.invalid(
                    &data.key(key),
                    "<secret contents redacted>",
                    "must be a JSON object",
                );
            }
            "ssh-privatekey" if bytes.is_empty() => report.required(&data.key(key), ""),
            "tls.crt" | "tls.key" if !String::from_utf8_lossy(&bytes).contains("-----BEGIN ") => {
                let input = if *key == "tls.crt" { "certificate" } else { "key" };
                return report.warn(
                    &Path::Root,
                    &format!("tls: failed to find any PEM data in {input} input"),
                );
            }
            _ => {}
        }
    }
}
