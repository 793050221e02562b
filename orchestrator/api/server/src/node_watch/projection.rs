//! Trims the Node and Machine objects that the API server streams to all worker nodes, leaving only the fields needed
//! to reach another node.
//!
//! Workers read the trimmed objects like full ones, to set up tunnels, routes, firewall rules, Services and peer
//! connections. Every change is sent to all workers, so fields that change in normal operation (conditions, taints,
//! images) must be left out.

use std::sync::LazyLock;

use podium_store::Record;
use podium_types::ObjectKey;
use podium_types::canonical::{fields, pick};
use podium_types::kind::resources;
use podium_types::kinds::core::node::BEHIND_NAT;
use podium_types::kinds::podium::machine::PROVEN_ADDRESSES;

static NODES: LazyLock<String> = LazyLock::new(|| ObjectKey::prefix(&resources::NODES, None));
static MACHINES: LazyLock<String> = LazyLock::new(|| ObjectKey::prefix(&resources::MACHINES, None));

/// Returns the store key prefixes of the kinds that nodes receive with only some fields: Nodes and Machines.
pub(super) fn prefixes() -> [&'static str; 2] {
    [&NODES, &MACHINES]
}

/// Returns true if nodes receive the object at this key with only some of its fields.
pub(super) fn is_trimmed(key: &str) -> bool {
    prefixes().iter().any(|prefix| key.starts_with(prefix))
}

/// Reduces a Node or Machine to the fields that other nodes need.
pub(super) fn trim(record: &Record) -> Record {
    let text = str::from_utf8(&record.value).unwrap_or_default();
    let parts = pick(text, ["metadata", "spec", "status"]).map(Option::unwrap_or_default);
    let [metadata, spec, status] = match record.key.starts_with(&*NODES) {
        true => trim_node(parts),
        false => trim_machine(parts),
    };
    let parts = [("metadata", &*metadata), ("spec", &*spec), ("status", &*status)];
    let value = build_object(select_fields(text, &["apiVersion", "kind"]).chain(parts));
    Record { value: value.into_bytes().into(), ..record.clone() }
}

fn trim_node([metadata, spec, status]: [&str; 3]) -> [String; 3] {
    [
        select_with_nested(metadata, &["name"], ("labels", &[BEHIND_NAT])),
        build_object(select_fields(spec, &["podCIDR", "podCIDRs"])),
        build_object(select_fields(status, &["addresses"])),
    ]
}

/// Reduces a Machine to the fields that other nodes need. These include the OS slots, which show which peers have an OS
/// image.
fn trim_machine([metadata, spec, status]: [&str; 3]) -> [String; 3] {
    [
        select_with_nested(metadata, &["name"], ("annotations", &[PROVEN_ADDRESSES])),
        build_object(fields(spec).filter(|(name, _)| *name != "os")),
        select_with_nested(status, &["addresses", "voter"], ("os", &["running", "other"])),
    ]
}

/// Selects fields of an object and of one nested object.
fn select_with_nested(text: &str, names: &[&str], (part, inner): (&str, &[&str])) -> String {
    let [nested] = pick(text, [part]);
    let nested = build_object(select_fields(nested.unwrap_or_default(), inner));
    build_object(select_fields(text, names).chain([(part, &*nested)]))
}

fn select_fields<'a>(text: &'a str, names: &'a [&str]) -> impl Iterator<Item = (&'a str, &'a str)> {
    fields(text).filter(move |(name, _)| names.contains(name))
}

/// Builds a JSON object, omitting fields that are empty objects.
fn build_object<'a>(fields: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let fields = fields.filter(|(_, value)| *value != "{}");
    let fields: Vec<String> = fields.map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", fields.join(","))
}
