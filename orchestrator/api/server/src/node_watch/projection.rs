//! What a worker is told of other nodes: a Node or a Machine with only those fields that lead to it.
//!
//! Tunnels, routes, the filter, Services and sessions between machines read them as they read the whole. Each change of a digest goes
//! to all workers, so nothing belongs here that changes while a machine only does its work: no condition, no taint, no image.

use std::sync::LazyLock;

use podium_store::Record;
use podium_types::ObjectKey;
use podium_types::canonical::{fields, pick};
use podium_types::kind::resources;
use podium_types::kinds::core::node::BEHIND_NAT;
use podium_types::kinds::podium::machine::PROVEN_ADDRESSES;

static NODES: LazyLock<String> = LazyLock::new(|| ObjectKey::prefix(&resources::NODES, None));
static MACHINES: LazyLock<String> = LazyLock::new(|| ObjectKey::prefix(&resources::MACHINES, None));

/// Of the keys of all objects that have digests.
pub(super) fn prefixes() -> [&'static str; 2] {
    [&NODES, &MACHINES]
}

/// Whether the object under this key has one.
pub(super) fn is_digested(key: &str) -> bool {
    prefixes().iter().any(|prefix| key.starts_with(prefix))
}

/// The digest of a Node or a Machine.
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

/// The slots say whom to ask for an image of the operating system.
fn machine([metadata, spec, status]: [&str; 3]) -> [String; 3] {
    [
        with_part(metadata, &["name"], ("annotations", &[PROVEN_ADDRESSES])),
        object(fields(spec).filter(|(name, _)| *name != "os")),
        with_part(status, &["addresses", "voter"], ("os", &["running", "other"])),
    ]
}

/// Some fields of an object, and some of one more.
fn with_part(text: &str, names: &[&str], (part, inner): (&str, &[&str])) -> String {
    let [below] = pick(text, [part]);
    let below = object(chosen(below.unwrap_or_default(), inner));
    object(chosen(text, names).chain([(part, &*below)]))
}

fn chosen<'a>(text: &'a str, names: &'a [&str]) -> impl Iterator<Item = (&'a str, &'a str)> {
    fields(text).filter(move |(name, _)| names.contains(name))
}

/// Without the fields that are empty objects.
fn object<'a>(fields: impl Iterator<Item = (&'a str, &'a str)>) -> String {
    let fields = fields.filter(|(_, value)| *value != "{}");
    let fields: Vec<String> = fields.map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", fields.join(","))
}
