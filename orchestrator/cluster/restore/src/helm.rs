//! Helm's release records: Secrets whose key `release` has JSON, compressed with gzip and encoded in base64.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::io::Read as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use podium_types::object;
use serde_json::{Value, json};

pub(crate) const NAMESPACE: &str = "meta.helm.sh/release-namespace";
const NAME: &str = "meta.helm.sh/release-name";
const RELEASE_BYTES_MAX: u64 = 64 << 20;

pub(crate) fn is_record(object: &Value) -> bool {
    object["kind"] == "Secret" && object["type"] == "helm.sh/release.v1"
}

/// Returns the namespace of the release with this name, if the object is one of its records or parts.
pub(crate) fn find_release_namespace<'a>(object: &'a Value, release: &str) -> Option<&'a str> {
    if is_record(object) {
        return (object::label(object, "name")? == release).then(|| object::namespace(object));
    }
    if object::annotation(object, NAME)? == release {
        object::annotation(object, NAMESPACE)
    } else {
        None
    }
}

/// Compares the revisions of two records of one release.
pub(crate) fn compare_revisions(left: &Value, right: &Value) -> Option<Ordering> {
    let release = object::label(left, "name").filter(|_| is_record(left) && is_record(right))?;
    let read_revision = |record| object::label(record, "version")?.parse::<u64>().ok();
    let is_same = find_release_namespace(right, release) == Some(object::namespace(left));
    is_same.then_some(read_revision(left)?.cmp(&read_revision(right)?))
}

/// Whether this is the last record of a release, as `helm uninstall` leaves it before it deletes anything.
pub(crate) fn is_uninstalled(object: &Value) -> bool {
    is_record(object) && object::label(object, "status") == Some("uninstalling")
}

/// Returns the kind and name of each object in a record's manifest, or `None` if that cannot be read.
pub(crate) fn list_parts(record: &Value) -> Option<BTreeSet<(String, String)>> {
    let documents: Vec<Value> =
        serde_saphyr::from_multiple(decode(record)?["manifest"].as_str()?).ok()?;
    let parts = documents
        .iter()
        .flat_map(|document| object::list_at(document, &["items"]).iter().chain([document]));
    Some(
        parts
            .filter_map(|part| {
                Some((part["kind"].as_str()?.to_owned(), object::name(part).to_owned()))
            })
            .collect(),
    )
}

/// Returns the record as it was before the uninstall, or `None` if it cannot be read.
pub(crate) fn mark_deployed(record: &Value) -> Option<Value> {
    let mut release = decode(record)?;
    let info = release.get_mut("info")?.as_object_mut()?;
    info.insert("status".to_owned(), json!("deployed"));
    info.insert("description".to_owned(), json!("Undeleted"));
    info.remove("deleted");
    let mut compressor = GzEncoder::new(Vec::new(), Compression::best());
    serde_json::to_writer(&mut compressor, &release).ok()?;
    let mut record = record.clone();
    record["data"]["release"] = json!(STANDARD.encode(STANDARD.encode(compressor.finish().ok()?)));
    object::set_label(&mut record, "status", Some("deployed"));
    Some(record)
}

fn decode(record: &Value) -> Option<Value> {
    let encoded = STANDARD.decode(record["data"]["release"].as_str()?).ok()?;
    let compressed = STANDARD.decode(encoded).ok()?;
    let mut text = Vec::new();
    GzDecoder::new(&compressed[..]).take(RELEASE_BYTES_MAX).read_to_end(&mut text).ok()?;
    serde_json::from_slice(&text).ok()
}
