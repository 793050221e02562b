//! Fuzz targets (`qemu-tests/fuzz`) for parsers of client and pod input. None may panic or run for long.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header};
use podium_types::schema::FieldValidation;
use podium_types::selector::{FieldSelector, LabelSelector};
use podium_types::{Kind, Resource, crd, kinds, strategy, validation};

use crate::pipeline::Input;
use crate::pipeline::decode::decode;
use crate::registry::Resources;

use super::content::body;
use super::route::Route;
use super::streams::{proxy, spdy};
use crate::query::Query;

const OBJECTS: [&str; 3] =
    ["application/json", "application/yaml", "application/vnd.kubernetes.protobuf"];
const PATCHES: [&str; 3] = [
    "application/json-patch+json",
    "application/merge-patch+json",
    "application/strategic-merge-patch+json",
];

/// Selects a built-in kind and a content type from two input bytes.
fn chosen(kind: u8, form: u8, forms: [&'static str; 3]) -> Option<(Kind, HeaderMap)> {
    let resources = Resources::built_in();
    let kinds: Vec<_> = resources.all().map(|resource| &resource.kind).collect();
    let kind = Kind::clone(kinds.get(usize::from(kind) % kinds.len())?);
    let form = HeaderValue::from_static(forms[usize::from(form) % forms.len()]);
    Some((kind, HeaderMap::from_iter([(header::CONTENT_TYPE, form)])))
}

/// Fuzzes a POST body. Input: kind byte, content type byte, object.
pub fn object(bytes: &[u8]) {
    let [kind, form, object @ ..] = bytes else { return };
    let Some((kind, headers)) = chosen(*kind, *form, OBJECTS) else { return };
    // Other tests check the result.
    let _ = body::input(&headers, &kind, Bytes::copy_from_slice(object), FieldValidation::Warn)
        .and_then(|(input, _)| decode(&kind, input, FieldValidation::Strict));
}

/// Fuzzes a PATCH. Input: kind byte, content type byte, existing object, NUL, patch.
pub fn patch(bytes: &[u8]) {
    let [kind, form, rest @ ..] = bytes else { return };
    let Some((kind, headers)) = chosen(*kind, *form, PATCHES) else { return };
    let mut parts = rest.splitn(2, |byte| *byte == 0);
    let (Some(object), Some(patch)) = (parts.next(), parts.next()) else { return };
    let object = Input::Json(Bytes::copy_from_slice(object));
    let Ok(object) = decode(&kind, object, FieldValidation::Ignore) else { return };
    if let Ok(patch) = body::patch(&headers, &Bytes::copy_from_slice(patch), true) {
        let _ = patch.apply(&kind, &object.object);
    }
}

/// Fuzzes custom resources from decoding to Table rows, in each version. Input: CRD, NUL, object.
pub fn definition(bytes: &[u8]) {
    let taken = |resource: &Resource, bytes: &[u8]| {
        let input = Input::Json(Bytes::copy_from_slice(bytes));
        let mut object = decode(&resource.kind, input, FieldValidation::Warn).ok()?.object;
        resource.rules().set_defaults(&mut object);
        strategy::prepare_create(&resource.definition, &mut object);
        validation::create(&resource.definition, &object).is_empty().then_some(object)
    };
    let mut parts = bytes.splitn(2, |byte| *byte == 0);
    let (Some(definition), Some(object)) = (parts.next(), parts.next()) else { return };
    let definitions = kinds::stored(&kinds::resources::CUSTOM_RESOURCE_DEFINITIONS);
    let Some(definition) = definitions.and_then(|it| taken(it, definition)) else { return };
    let versions = crd::definitions(&definition, 1).into_iter();
    for version in versions.flat_map(|version| Resource::all_of(&Arc::new(version))) {
        let _ = taken(&version, object).map(|it| version.cells(&it, jiff::Timestamp::UNIX_EPOCH));
    }
}

/// Fuzzes the request path, query and selectors.
pub fn address(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let (path, query) = text.split_once('?').unwrap_or((text, ""));
    let resources = Resources::built_in();
    let query = Query::parse(query);
    let _ = LabelSelector::parse(query.get("labelSelector").unwrap_or_default());
    if let Route::Resource(path) = Route::parse(&resources, path) {
        let _ =
            FieldSelector::parse(&path.resource, query.get("fieldSelector").unwrap_or_default());
    }
}

/// Fuzzes a SPDY connection, split into two chunks.
pub fn spdy(bytes: &[u8]) {
    let (first, second) = bytes.split_at(bytes.len() / 2);
    spdy::read_all(&[first, second]);
}

/// Fuzzes HTML rewriting in the pod proxy, split into two chunks.
pub fn page(bytes: &[u8]) {
    let (first, second) = bytes.split_at(bytes.len() / 2);
    proxy::html_rewrite::pass(&[first, second]);
}
