//! What a request is to flow schemas, and how many seats its work is worth.

use podium_store::View;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::namespace::SYSTEM;

use crate::http::RequestContext;
use crate::http::route::{ResourcePath, Route};
use crate::priority_and_fairness::{RequestDigest, RequestTarget};

/// What one seat reads or sends. The widest lists begin at a MiB, which takes some milliseconds to look through.
const SEAT_BYTES: usize = 16 * 1024;
/// No object is less work than one of this size; so the estimate looks at a thousand at most.
const OBJECT_BYTES: usize = 1024;

/// `None` if it needs no seats.
pub(super) fn of<'a>(context: &RequestContext<'a>, route: &Route) -> Option<RequestDigest<'a>> {
    let passes_on = |path: &ResourcePath| path.streams() || path.is_proxy() || path.asks_machine();
    if context.user.is_anonymous() || matches!(route, Route::Resource(path) if passes_on(path)) {
        return None;
    }
    let asked = context.asked;
    let about = asked.object.as_ref().map_or(RequestTarget::Path(context.path), |it| {
        RequestTarget::Objects {
            group: &it.api_group,
            resource: &it.resource,
            part: &it.subresource,
            namespace: &it.namespace,
        }
    });
    Some(RequestDigest { user: context.user, verb: &asked.verb, about })
}

/// By what has to be looked through for it; `most` at most.
pub(super) fn width(
    context: &RequestContext<'_>,
    route: &Route,
    verb: &str,
    state: &View,
    most: u64,
) -> u64 {
    let (Route::Resource(path), query) = (route, &context.query) else { return 1 };
    if path.is_trouble() {
        // They are found in the pods, above all; those of the whole cluster may be found in any.
        let namespace = Some(path.namespace.as_str()).filter(|it| !["", SYSTEM].contains(it));
        return seats(state, &ObjectKey::prefix(&resources::PODS, namespace), None, most);
    }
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
    seats(state, &prefix, limit, most)
}

/// For a look at the objects under a prefix, or at the first of them.
fn seats(state: &View, prefix: &str, limit: Option<usize>, most: u64) -> u64 {
    let mut bytes = 0;
    for record in state.range(prefix).take(limit.unwrap_or(usize::MAX)) {
        bytes += record.value.len().max(OBJECT_BYTES);
        if (bytes / SEAT_BYTES) as u64 >= most {
            return most;
        }
    }
    (bytes / SEAT_BYTES).max(1) as u64
}
