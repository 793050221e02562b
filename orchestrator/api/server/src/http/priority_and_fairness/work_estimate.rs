//! API Priority and Fairness inputs for a request: the attributes that FlowSchemas match on, and an estimate of the
//! request's cost in seats.

use podium_store::View;
use podium_types::ObjectKey;
use podium_types::kind::resources;
use podium_types::namespace::SYSTEM;

use crate::http::RequestContext;
use crate::http::route::{ResourcePath, Route};
use crate::priority_and_fairness::{RequestDigest, RequestTarget};

/// Bytes that a request may scan or send per seat. A list gets the maximum number of seats at 1 MiB, which takes a few
/// milliseconds to scan.
const SEAT_BYTES: usize = 16 * 1024;
/// Minimum size counted per object, so that an estimate visits at most about a thousand objects.
const OBJECT_BYTES: usize = 1024;

/// Returns the attributes for classification, or `None` if the request is exempt.
pub(super) fn digest_request<'a>(
    context: &RequestContext<'a>,
    route: &Route,
) -> Option<RequestDigest<'a>> {
    let is_relayed =
        |path: &ResourcePath| path.streams() || path.is_proxy() || path.is_machine_request();
    if context.user.is_anonymous() || matches!(route, Route::Resource(path) if is_relayed(path)) {
        return None;
    }
    let request_info = context.request_info;
    let about = request_info.object.as_ref().map_or(RequestTarget::Path(context.path), |object| {
        RequestTarget::Objects {
            group: &object.api_group,
            resource: &object.resource,
            part: &object.subresource,
            namespace: &object.namespace,
        }
    });
    Some(RequestDigest { user: context.user, verb: &request_info.verb, target: about })
}

/// Estimates the seats that a request needs from the amount of data that it scans, up to `max_seats`.
pub(super) fn width(
    context: &RequestContext<'_>,
    route: &Route,
    verb: &str,
    state: &View,
    max_seats: u64,
) -> u64 {
    let Route::Resource(path) = route else { return 1 };
    let query = &context.query;
    if path.is_trouble() {
        // Diagnosis mainly scans pods. Cluster-level problems may involve any pod.
        let namespace = Some(path.namespace.as_str()).filter(|name| !["", SYSTEM].contains(name));
        return estimate_seats(
            state,
            &ObjectKey::prefix(&resources::PODS, namespace),
            None,
            max_seats,
        );
    }
    let reads_all = match verb {
        "list" | "deletecollection" => true,
        "watch" => {
            query.flag("sendInitialEvents")
                || query.get("resourceVersion").is_none_or(|version| version == "0")
        }
        _ => false,
    };
    let fields = query.get("fieldSelector");
    let selects_one_name = fields
        .is_some_and(|selector| selector.starts_with("metadata.name=") && !selector.contains(','));
    if !reads_all || selects_one_name || !path.name.is_empty() {
        return 1;
    }
    // One page of a filtered list may require a full scan.
    let is_filtered = fields.is_some() || query.get("labelSelector").is_some();
    let ignores_limit =
        query.number::<u64>("resourceVersion").is_ok_and(|version| version == Some(0));
    let is_paged = verb == "list" && !is_filtered && !ignores_limit;
    let limit =
        query.number::<usize>("limit").ok().flatten().filter(|limit| *limit > 0 && is_paged);
    let namespace = Some(path.namespace.as_str()).filter(|name| !name.is_empty());
    let prefix = ObjectKey::prefix(path.resource.storage_resource(), namespace);
    estimate_seats(state, &prefix, limit, max_seats)
}

/// Returns the seats for scanning a prefix, up to `limit` objects.
fn estimate_seats(state: &View, prefix: &str, limit: Option<usize>, max_seats: u64) -> u64 {
    let mut bytes = 0;
    for record in state.range(prefix).take(limit.unwrap_or(usize::MAX)) {
        bytes += record.value.len().max(OBJECT_BYTES);
        if (bytes / SEAT_BYTES) as u64 >= max_seats {
            return max_seats;
        }
    }
    (bytes / SEAT_BYTES).max(1) as u64
}
