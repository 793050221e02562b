//! What a request is to flow schemas, and how many seats its work is worth.

use http::Method;
use podium_store::View;
use podium_types::ObjectKey;

use crate::fairness::{About, Asked};
use crate::http::Context;
use crate::http::route::Route;

/// What one seat reads or sends. The widest lists begin at a MiB, which takes some milliseconds to look through.
const SEAT_BYTES: usize = 16 * 1024;
/// No object is less work than one of this size; so the estimate looks at a thousand at most.
const OBJECT_BYTES: usize = 1024;

/// `None` if it needs no seats.
pub(super) fn of<'a>(context: &Context<'a>, route: &'a Route) -> Option<Asked<'a>> {
    if context.user.is_anonymous() {
        return None;
    }
    let Route::Resource(path) = route else {
        let verb = match *context.method {
            Method::GET | Method::HEAD => "get",
            Method::POST => "post",
            Method::PUT => "put",
            Method::PATCH => "patch",
            _ => "delete",
        };
        return Some(Asked { user: context.user, verb, about: About::Path(context.path) });
    };
    if path.streams() || path.is_proxy() || path.asks_machine() {
        return None;
    }
    let part = path.subresource.as_ref().map_or("", |part| part.name);
    let verb = match (context.method, path.name.is_empty()) {
        (&Method::GET | &Method::HEAD, _) if part.is_empty() && context.query.flag("watch") => {
            "watch"
        }
        (&Method::GET | &Method::HEAD, true) => "list",
        (&Method::GET | &Method::HEAD, false) => "get",
        (&Method::POST, _) => "create",
        (&Method::PUT, _) => "update",
        (&Method::PATCH, _) => "patch",
        (_, true) => "deletecollection",
        (_, false) => "delete",
    };
    let names = &path.resource.names;
    let (group, resource) = (&*names.group, &*names.resource);
    let about = About::Objects { group, resource, part, namespace: &path.namespace };
    Some(Asked { user: context.user, verb, about })
}

/// By what has to be looked through for it; `most` at most.
pub(super) fn width(
    context: &Context<'_>,
    route: &Route,
    verb: &str,
    state: &View,
    most: u64,
) -> u64 {
    let (Route::Resource(path), query) = (route, &context.query) else { return 1 };
    let reads_all = match verb {
        "list" | "deletecollection" => true,
        "watch" => {
            query.flag("sendInitialEvents")
                || query.get("resourceVersion").is_none_or(|it| it == "0")
        }
        _ => false,
    };
    let fields = query.get("fieldSelector");
    let names_one = fields.is_some_and(|it| it.starts_with("metadata.name=") && !it.contains(','));
    if !reads_all || names_one || !path.name.is_empty() {
        return 1;
    }
    // A page of those that are selected may need a look at all.
    let is_paged = verb == "list" && fields.is_none() && query.get("labelSelector").is_none();
    let limit =
        query.number::<usize>("limit").ok().flatten().filter(|limit| *limit > 0 && is_paged);
    let namespace = Some(path.namespace.as_str()).filter(|it| !it.is_empty());
    let prefix = ObjectKey::prefix(path.resource.stored_as(), namespace);
    let mut bytes = 0;
    for record in state.range(&prefix).take(limit.unwrap_or(usize::MAX)) {
        bytes += record.value.len().max(OBJECT_BYTES);
        if (bytes / SEAT_BYTES) as u64 >= most {
            return most;
        }
    }
    (bytes / SEAT_BYTES).max(1) as u64
}
