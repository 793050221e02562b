//! Entrances for the fuzzer (`qemu-tests/fuzz`) to what reads the bytes of clients, and of pods. None may panic, or take long.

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

/// One of the built-in kinds, and headers with one of these types, as two bytes say.
fn chosen(kind: u8, form: u8, forms: [&'static str; 3]) -> Option<(Kind, HeaderMap)> {
    let resources = Resources::built_in();
    let kinds: Vec<_> = resources.all().map(|resource| &resource.kind).collect();
    let kind = Kind::clone(kinds.get(usize::from(kind) % kinds.len())?);
    let form = HeaderValue::from_static(forms[usize::from(form) % forms.len()]);
    Some((kind, HeaderMap::from_iter([(header::CONTENT_TYPE, form)])))
}

/// The body of a POST: a byte for the kind, one for the form, the object.
pub fn object(bytes: &[u8]) {
    let [kind, form, object @ ..] = bytes else { return };
    let Some((kind, headers)) = chosen(*kind, *form, OBJECTS) else { return };
    // Whether it is refused, and how, is for other tests.
    let _ = body::input(&headers, &kind, Bytes::copy_from_slice(object))
        .and_then(|input| decode(&kind, input, FieldValidation::Strict));
}

/// The body of a PATCH: a byte for the kind, one for the form, the object that is there, a zero, the patch.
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

/// A CustomResourceDefinition, a zero, and an object of each of its versions: from the body to a row of a table.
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

/// What stands behind a method: path and query, and the selectors in it.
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

/// A connection of an older kubectl, in two pieces.
pub fn spdy(bytes: &[u8]) {
    let (first, second) = bytes.split_at(bytes.len() / 2);
    spdy::read_all(&[first, second]);
}

/// A page that a pod sends through the proxy, in two pieces.
pub fn page(bytes: &[u8]) {
    let (first, second) = bytes.split_at(bytes.len() / 2);
    proxy::html_rewrite::pass(&[first, second]);
}
