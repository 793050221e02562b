//! Trims the Node and Machine objects that the API server streams to all worker nodes, leaving only the fields needed to reach another
//! node.
//!
//! Workers read the trimmed objects like full ones, to set up tunnels, routes, firewall rules, Services and peer connections. Every change
//! is sent to all workers, so fields that change in normal operation (conditions, taints, images) must be left out.

use std::sync::LazyLock;

use podium_store::Record;
use podium_types::ObjectKey;
use podium_types::canonical::{fields, pick};
use podium_types::kind::resources;
use podium_types::kinds::core::node::BEHIND_NAT;
use podium_types::kinds::podium::machine::PROVEN_ADDRESSES;

static NODES: LazyLock<String> = LazyLock::new(|| ObjectKey::prefix(&resources::NODES, None));
static MACHINES: LazyLock<String> = LazyLock::new(|| ObjectKey::prefix(&resources::MACHINES, None));

/// Returns the store key prefixes of trimmed kinds.
pub(super) fn prefixes() -> [&'static str; 2] {
    [&NODES, &MACHINES]
}

/// Returns true if the object at this key is sent trimmed.
pub(super) fn is_trimmed(key: &str) -> bool {
    prefixes().iter().any(|prefix| key.starts_with(prefix))
}

/// Trims a Node or Machine.
pub(super) fn of(record: &Record) -> Record {
    let whole = str::from_utf8(&record.value).unwrap_or_default();
    let parts = pick(whole, ["metadata", "spec", "status"]).map(Option::unwrap_or_default);
    let [metadata, spec, status] = match record.key.starts_with(&*NODES) {
        true => node(parts),
        false => machine(parts),
    };
    let parts = [("metadata", &*metadata), ("spec", &*spec), ("status", &*status)];
    let value = object(chosen(whole, &["apiVersion", "kind"]).chain(parts));
    Record { value: value.into_bytes().into(), ..record.clone() }
}

fn node([metadata, spec, status]: [&str; 3]) -> [String; 3] {
    [
        with_part(metadata, &["name"], ("labels", &[BEHIND_NAT])),
        object(chosen(spec, &["podCIDR", "podCIDRs"])),
        object(chosen(status, &["addresses"])),
    ]
}

/// Keeps the OS slots, which show which peers have an OS image.
fn machine([metadata, spec, status]: [&str; 3]) -> [String; 3] {
    [
        with_part(metadata, &["name"], ("annotations", &[PROVEN_ADDRESSES])),
        object(fields(spec).filter(|(name, _)| *name != "os")),
        with_part(status, &["addresses", "voter"], ("os", &["running", "other"])),
    ]
}

/// Selects fields of an object and of one nested object.
fn with_part(text: &str, names: &[&str], (part, inner): (&str, &[&str])) -> String {
    let [below] = pick(text, [part]);
    let below = object(chosen(below.unwrap_or_default(), inner));
    object(chosen(text, names).chain([(part, &*below)]))
}

fn chosen<'a>(text: &'a str, names: &'a [&str]) -> impl Iterator<Item = (&'a str, &'a str)> {
    fields(text).filter(move |(name, _)| names.contains(name))
}

/// Builds a JSON object, omitting fields that are empty objects.
fn object<'a>(fields: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let fields = fields.filter(|(_, value)| *value != "{}");
    let fields: Vec<String> = fields.map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", fields.join(","))
}
