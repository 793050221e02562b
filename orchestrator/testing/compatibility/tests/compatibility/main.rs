//! The current code opens data of earlier releases, and finds what those releases reported.

mod backup;
mod node;
mod store;
mod volumes;

fn string(value: &serde_json::Value) -> &str {
    value.as_str().expect("a string in the report")
}
