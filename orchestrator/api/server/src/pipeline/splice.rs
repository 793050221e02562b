//! Builds API responses from stored JSON by inserting fields into the bytes, without parsing them.
//!
//! Objects are stored as canonical JSON without a resourceVersion, and usually with abbreviated `managedFields`, so
//! both must be filled in. Doing this by copying bytes keeps large lists and events with many watchers cheap.

use podium_types::Resource;
use podium_types::canonical::value_length;

use crate::patch::compact_managers;

/// Inserts `"resourceVersion"` (if given) at the start of the top-level `metadata` and expands managed fields. Returns
/// `None` if there is no metadata. Stored `managedFields` may be compact, which means that they lack their field lists.
pub(super) fn served(bytes: &[u8], revision: Option<u64>, resource: &Resource) -> Option<Vec<u8>> {
    let (mut out, metadata_start) = copy_through_version(bytes, revision)?;
    let mut resume_at = metadata_start;
    if let Some(entries_start) = offset_after(bytes, metadata_start, b"\"managedFields\":")
        && bytes[entries_start..].starts_with(compact_managers::COMPACT_PREFIX)
    {
        let entries_end = entries_start + value_length(&bytes[entries_start..])?;
        let created =
            offset_after(bytes, metadata_start, b"\"creationTimestamp\":\"").and_then(|start| {
                std::str::from_utf8(bytes[start..].split(|byte| *byte == b'"').next()?).ok()
            });
        let kind = &resource.kind;
        let has_status = resource.definition.has_status();
        let created = created.unwrap_or_default();
        let managers = compact_managers::expand_to_json(
            kind,
            has_status,
            &bytes[entries_start..entries_end],
            bytes,
            created,
        )?;
        out.reserve_exact(bytes.len() - metadata_start + managers.len());
        out.extend_from_slice(&bytes[metadata_start..entries_start]);
        out.extend_from_slice(managers.as_bytes());
        resume_at = entries_end;
    }
    out.extend_from_slice(&bytes[resume_at..]);
    Some(out)
}

/// Inserts the resourceVersion and leaves managed fields as stored.
pub(super) fn in_brief(bytes: &[u8], revision: u64) -> Option<Vec<u8>> {
    let (mut out, rest) = copy_through_version(bytes, Some(revision))?;
    out.extend_from_slice(&bytes[rest..]);
    Some(out)
}

/// Returns the output up to the resourceVersion, and the input offset to continue from.
fn copy_through_version(bytes: &[u8], revision: Option<u64>) -> Option<(Vec<u8>, usize)> {
    let metadata = offset_after(bytes, 1, b"\"metadata\":{")?;
    let version =
        revision.map(|revision| format!("\"resourceVersion\":\"{revision}\"")).unwrap_or_default();
    let comma = if version.is_empty() || bytes.get(metadata) == Some(&b'}') { "" } else { "," };
    let mut out = Vec::with_capacity(bytes.len() + 512);
    out.extend_from_slice(&bytes[..metadata]);
    out.extend_from_slice(version.as_bytes());
    out.extend_from_slice(comma.as_bytes());
    Some((out, metadata))
}

/// The top-level `metadata` in the bytes of an object.
pub(super) fn metadata(bytes: &[u8]) -> Option<&[u8]> {
    let start = offset_after(bytes, 1, b"\"metadata\":")?;
    bytes.get(start..start + value_length(&bytes[start..])?)
}

/// The top-level `metadata.labels` in the bytes of an object.
pub(super) fn labels(bytes: &[u8]) -> Option<&str> {
    let start = offset_after(bytes, offset_after(bytes, 1, b"\"metadata\":{")?, b"\"labels\":")?;
    str::from_utf8(bytes.get(start..start + value_length(&bytes[start..])?)?).ok()
}

/// Returns the offset just after `field` in the JSON object whose opening brace precedes `start`. `field` consists of
/// the quoted name, the colon and optionally the start of the value.
fn offset_after(bytes: &[u8], start: usize, field: &[u8]) -> Option<usize> {
    let mut at = start;
    while !bytes.get(at..)?.starts_with(field) {
        at += value_length(&bytes[at..])? + 1;
        at += value_length(&bytes[at..])? + 1;
        if bytes[at - 1] != b',' {
            return None;
        }
    }
    Some(at + field.len())
}

#[cfg(test)]
mod tests {
    use podium_types::{Resource, canonical, kinds};
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::{metadata, served};

    fn resource(kind: &str) -> &'static Resource {
        kinds::served().iter().find(|it| it.kind.name == kind).expect("served")
    }

    fn spliced(object: &Value) -> Value {
        let bytes = served(&canonical::encode(object), Some(7), resource("Pod"));
        let bytes = bytes.expect("has metadata");
        let whole: Value = serde_json::from_slice(&bytes).expect("is JSON");
        let part: Value =
            serde_json::from_slice(metadata(&bytes).expect("metadata")).expect("JSON");
        assert_eq!(part, whole["metadata"]);
        whole
    }

    #[test]
    fn only_the_top_level_metadata_gets_a_version() {
        let object = json!({
            "data": {"metadata": "\"metadata\":{", "x": "\\"},
            "apiVersion": "\",\"metadata\":{",
            "metadata": {"name": "a", "annotations": {"metadata": "{"}},
            "spec": {"template": {"metadata": {"name": "b"}}},
        });
        let mut wanted = object.clone();
        wanted["metadata"]["resourceVersion"] = json!("7");
        assert_eq!(spliced(&object), wanted);
        assert_eq!(
            spliced(&json!({"metadata": {}})),
            json!({"metadata": {"resourceVersion": "7"}})
        );
        assert!(served(br#"{"kind":"x"}"#, Some(1), resource("Pod")).is_none());
        assert!(served(br#"{"a":"metadata"#, Some(1), resource("Pod")).is_none());
    }

    #[test]
    fn compact_managed_fields_are_expanded() {
        let object = json!({
            "apiVersion": "v1", "kind": "Pod", "spec": {"nodeName": "n"}, "status": {"phase": "Running"},
            "metadata": {"name": "p", "creationTimestamp": "2026-11-21T10:00:00Z", "labels": {"a": "]"},
                "managedFields": [{"manager": "m\"]"}, {"manager": "k", "subresource": "status", "time": "t"}]},
        });
        let main =
            json!({"f:metadata": {"f:labels": {".": {}, "f:a": {}}}, "f:spec": {"f:nodeName": {}}});
        let status = json!({"f:status": {"f:phase": {}}});
        let entry = |fields: Value| json!({"apiVersion": "v1", "fieldsType": "FieldsV1", "fieldsV1": fields, "operation": "Update"});
        let (mut first, mut second) = (entry(main), entry(status));
        first["manager"] = json!("m\"]");
        first["time"] = json!("2026-11-21T10:00:00Z");
        second["manager"] = json!("k");
        second["subresource"] = json!("status");
        second["time"] = json!("t");
        let mut wanted = object.clone();
        wanted["metadata"]["managedFields"] = json!([first, second]);
        wanted["metadata"]["resourceVersion"] = json!("7");
        assert_eq!(spliced(&object), wanted);
        assert_eq!(spliced(&wanted), wanted, "what is full stays as it is");
    }

    proptest! {
        #[test]
        fn splicing_in_the_resource_version_equals_parsing_and_setting_it(
            key in "[a-z\"\\\\{},:\\[\\]]{0,12}", text in "[a-z\"\\\\{},:\\[\\]]{0,24}", list in prop::collection::vec("[m\"{}]{0,4}", 0..4),
        ) {
            let object = json!({"a": {key.clone(): text.clone()}, "kind": text, "l": list, "metadata": {"labels": {key.clone(): text}}, "z": [{"metadata": {}}]});
            let mut wanted = object.clone();
            wanted["metadata"]["resourceVersion"] = json!("7");
            prop_assert_eq!(spliced(&object), wanted);
        }
    }
}
