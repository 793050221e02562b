//! Compatibility tests: the current code must open data written by earlier releases, and find the same contents that those releases
//! reported.

mod backup;
mod node;
mod store;
mod volumes;

fn string(value: &serde_json::Value) -> &str {
    value.as_str().expect("a string in the report")
}
