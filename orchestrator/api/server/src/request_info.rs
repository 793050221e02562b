//! Request attributes (Kubernetes' RequestInfo), parsed once for audit, flow control, metrics and aggregation.
//!
//! Parsing depends only on the path's shape, so it also works for unserved resources. `http::route` resolves local
//! resources.

use http::{Method, Uri};
use serde::Serialize;

use crate::query::{Query, decode};

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RequestInfo {
    /// The RBAC verb.
    pub(crate) verb: String,
    /// The non-resource URL. Empty for resource requests.
    pub(crate) path: String,
    /// `None` for non-resource URLs.
    pub(crate) object: Option<Object>,
    /// The server that handles the request.
    pub(crate) served_by: ServedBy,
}

/// The segments of a resource path. Absent ones are empty.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Object {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) api_group: String,
    pub(crate) api_version: String,
    pub(crate) resource: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) subresource: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) namespace: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) name: String,
}

/// The server that handles a request. The request must be parsed the way that server parses it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServedBy {
    This,
    /// An aggregated API server. An ambiguous request is interpreted as the one that needs broader permissions.
    Aggregated,
}

impl RequestInfo {
    /// Parses the attributes of a request in the way that its server does.
    pub(crate) fn parse(method: &Method, uri: &Uri, served_by: ServedBy) -> Self {
        let parts = uri.path().split('/').filter(|part| !part.is_empty());
        let parts: Vec<String> = parts.take(8).map(|part| decode(part, false)).collect();
        let mut parts: Vec<&str> = parts.iter().map(String::as_str).collect();
        // Legacy paths contain the verb.
        let path_verb = match parts[..] {
            ["api", _, "watch", _, ..] => Some(parts.remove(2)),
            ["apis", _, _, "watch" | "proxy", _, ..] => Some(parts.remove(3)),
            _ => None,
        };
        let Some(mut object) = parse_object(&parts, served_by) else {
            return Self {
                verb: non_resource_verb(method),
                path: uri.path().to_owned(),
                object: None,
                served_by,
            };
        };
        if path_verb == Some("proxy") {
            object.subresource.clear();
        }
        let verb = path_verb.or_else(|| resolve_verb(method, uri, &mut object, served_by));
        let verb = verb.map_or_else(|| non_resource_verb(method), str::to_owned);
        Self { verb, path: String::new(), object: Some(object), served_by }
    }

    /// Returns true for long-running requests.
    pub(crate) fn is_long_running(&self) -> bool {
        const STREAMS: [&str; 6] = ["attach", "audit", "exec", "log", "portforward", "proxy"];
        let subresource = self.object.as_ref().map_or("", |object| &object.subresource);
        self.verb == "watch" || STREAMS.contains(&subresource)
    }
}

/// Returns the verb of a non-resource request.
pub(crate) fn non_resource_verb(method: &Method) -> String {
    if method == Method::HEAD { "get".to_owned() } else { method.as_str().to_ascii_lowercase() }
}

/// Parses the segments of a resource path. Returns `None` for a non-resource URL.
fn parse_object(parts: &[&str], served_by: ServedBy) -> Option<Object> {
    let (group, version, rest) = match parts {
        ["api", version, rest @ ..] => ("", *version, rest),
        ["apis", group, version, rest @ ..] => (*group, *version, rest),
        _ => return None,
    };
    // Locally, a custom resource may be named `status`. Kubernetes' library treats `namespaces` specially in every
    // group.
    let has_namespaces = group.is_empty() || served_by == ServedBy::Aggregated;
    let (namespace, rest) = match rest {
        // A Namespace's namespace attribute is its own name.
        ["namespaces", name] | ["namespaces", name, "status" | "finalize", ..]
            if has_namespaces =>
        {
            (*name, rest)
        }
        ["namespaces", namespace, rest @ ..] if !rest.is_empty() => (*namespace, rest),
        rest => ("", rest),
    };
    let part = |index: usize| rest.get(index).copied().unwrap_or_default().to_owned();
    (!rest.is_empty()).then(|| Object {
        api_group: group.to_owned(),
        api_version: version.to_owned(),
        namespace: namespace.to_owned(),
        resource: part(0),
        name: part(1),
        subresource: part(2),
    })
}

/// Returns the request's verb. If a list or watch selects a single name, also sets that name in `object`.
fn resolve_verb(
    method: &Method,
    uri: &Uri,
    object: &mut Object,
    served_by: ServedBy,
) -> Option<&'static str> {
    let has_name = !object.name.is_empty();
    match *method {
        Method::GET | Method::HEAD => {}
        Method::POST => return Some("create"),
        Method::PUT => return Some("update"),
        Method::PATCH => return Some("patch"),
        Method::DELETE => return Some(if has_name { "delete" } else { "deletecollection" }),
        _ => return None,
    }
    let query = Query::parse(uri.query().unwrap_or_default());
    if has_name {
        let can_watch = served_by == ServedBy::This && object.subresource.is_empty();
        return Some(if can_watch && query.flag("watch") { "watch" } else { "get" });
    }
    let name =
        query.get("fieldSelector").and_then(|selector| find_selected_name(selector, served_by));
    name.unwrap_or_default().clone_into(&mut object.name);
    Some(if query.flag("watch") { "watch" } else { "list" })
}

/// Returns the object name to which a field selector restricts a request, if that is unambiguous.
fn find_selected_name(selector: &str, served_by: ServedBy) -> Option<&str> {
    let term = match served_by {
        // An escaped comma is not a separator. Misparsing it would let a rule for one name hide a full list.
        ServedBy::This if selector.contains('\\') => None,
        ServedBy::This => selector.split(',').find_map(|term| term.strip_prefix("metadata.name=")),
        ServedBy::Aggregated => selector.strip_prefix("metadata.name="),
    }?;
    let name = term.strip_prefix('=').unwrap_or(term);
    // With more terms than this one, another server might drop the selector as malformed, and list all.
    (served_by == ServedBy::This || !name.contains([',', ';', '%', '\\', '='])).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a request and formats the result as `verb group|resource|subresource|namespace|name`.
    fn asked(request: &str, served_by: ServedBy) -> String {
        let (method, uri) = request.split_once(' ').expect("two words");
        let (method, uri) = (method.parse().expect("a method"), uri.parse().expect("a URI"));
        let RequestInfo { verb, object, .. } = RequestInfo::parse(&method, &uri, served_by);
        let object = object
            .map(|it| [it.api_group, it.resource, it.subresource, it.namespace, it.name].join("|"));
        format!("{verb} {}", object.unwrap_or_default()).trim().to_owned()
    }

    #[test]
    fn attributes_derive_from_method_and_path() {
        for (request, expected) in [
            ("GET /api/v1/pods", "list |pods|||"),
            ("GET //api/v1/namespaces/a/%73ecrets/b", "get |secrets||a|b"),
            ("GET /api/v1/namespaces/a/pods/b?watch=1", "watch |pods||a|b"),
            ("GET /api/v1/namespaces/a/pods/b/proxy/c/d?watch=1", "get |pods|proxy|a|b"),
            ("GET /api/v1/nodes?fieldSelector=a=b,metadata.name==n", "list |nodes|||n"),
            ("GET /api/v1/nodes?fieldSelector=a!=b%5C,metadata.name=n", "list |nodes|||"),
            ("PUT /api/v1/namespaces/a/finalize", "update |namespaces|finalize|a|a"),
            ("DELETE /api/v1/namespaces/a", "delete |namespaces||a|a"),
            ("DELETE /apis/a.b/v1/namespaces/a/status", "deletecollection a.b|status||a|"),
            ("GET /apis/a.b/v1/watch/fish", "watch a.b|fish|||"),
            ("GET /api/v1/watch/namespaces/a/pods/b", "watch |pods||a|b"),
            ("POST /apis/apps/v1", "post"),
            ("HEAD /healthz", "get"),
        ] {
            assert_eq!(asked(request, ServedBy::This), expected, "{request}");
        }
    }

    #[test]
    fn aggregated_api_requests_are_parsed_as_the_aggregated_server_parses_them() {
        for (request, expected) in [
            ("GET /", "get"),
            ("GET /fish", "list g|fish|||"),
            ("GET /fish?watch=1", "watch g|fish|||"),
            ("GET /fish?watch=FALSE", "list g|fish|||"),
            ("GET /fish/f?watch=1", "get g|fish|||f"),
            ("GET /watch/namespaces/a/fish/f", "watch g|fish||a|f"),
            ("GET /proxy/fish/f/more", "proxy g|fish|||f"),
            ("GET /namespaces/a", "get g|namespaces||a|a"),
            ("PUT /namespaces/a/status", "update g|namespaces|status|a|a"),
            ("POST /namespaces/a/fish/", "create g|fish||a|"),
            ("DELETE /namespaces/a/fish", "deletecollection g|fish||a|"),
            ("PATCH /namespaces/a/fish/f/fin/more", "patch g|fish|fin|a|f"),
            ("GET /fish?fieldSelector=metadata.name%3Df", "list g|fish|||f"),
            ("GET /fish?fieldSelector=metadata.name%3Df,a!=;", "list g|fish|||"),
            ("DELETE /fish?fieldSelector=metadata.name%3Df", "deletecollection g|fish|||"),
        ] {
            let request = request.replacen(' ', " /apis/g/v", 1);
            assert_eq!(asked(&request, ServedBy::Aggregated), expected, "{request}");
        }
    }
}
