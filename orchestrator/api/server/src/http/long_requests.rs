//! Recognizes the requests that may compute for long, so that they do not run on the threads that serve all others.

use http::Method;
use podium_store::StoreHandle;
use podium_types::ObjectKey;
use podium_types::kind::resources::CUSTOM_RESOURCE_DEFINITIONS;

use super::RequestContext;
use super::route::{ResourcePath, Route};

/// Decoding and validating an object of this size takes a few milliseconds.
const LARGE_OBJECT_BYTES: usize = 64 * 1024;
/// So does matching a selector against this many bytes.
const LARGE_COLLECTION_BYTES: usize = 1 << 20;

/// Whether a request may compute for long. `body_bytes` is `None` for a body of unknown length.
pub(super) fn is_long(
    context: &RequestContext<'_>,
    route: &Route,
    body_bytes: Option<u64>,
    store: &dyn StoreHandle,
) -> bool {
    match route {
        _ if context.user.is_anonymous() => false,
        Route::OpenApi | Route::OpenApiV2 | Route::OpenApiDocument { .. } => true,
        Route::Resource(path) if path.streams() || path.is_proxy() || path.is_machine_request() => {
            false
        }
        Route::Resource(path) => {
            let changes_crd =
                context.method != Method::GET && path.resource.names == CUSTOM_RESOURCE_DEFINITIONS;
            let has_large_body = body_bytes.is_none_or(|bytes| bytes > LARGE_OBJECT_BYTES as u64);
            changes_crd || has_large_body || reads_much(context, path, store)
        }
        _ => false,
    }
}

/// Whether the request reads a large object, or scans a large collection.
fn reads_much(context: &RequestContext<'_>, path: &ResourcePath, store: &dyn StoreHandle) -> bool {
    let target = path.target();
    if !target.name.is_empty() {
        return store
            .local()
            .get(&target.key())
            .is_some_and(|record| record.value.len() > LARGE_OBJECT_BYTES);
    }
    if context.method == Method::POST || context.query.flag("watch") {
        return false;
    }
    let namespace = Some(target.namespace).filter(|name| !name.is_empty());
    let prefix = ObjectKey::prefix(path.resource.storage_resource(), namespace);
    let mut total_bytes = 0;
    store.local().range(&prefix).any(|record| {
        total_bytes += record.value.len();
        total_bytes > LARGE_COLLECTION_BYTES
    })
}
