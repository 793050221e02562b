//! What a request asks of a resource that only another server knows, as its path and method say it.
//!
//! It has to be read as that server will read it. What the two could read differently is refused, or taken for the larger wish.

use http::Method;

use crate::http::query::{Query, decode};
use crate::status::Status;

/// For the authorizer.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Asked {
    pub(super) verb: &'static str,
    /// Empty if the path is of none.
    pub(super) resource: String,
    pub(super) subresource: String,
    pub(super) namespace: String,
    pub(super) name: String,
}

impl Asked {
    pub(super) fn parse(method: &Method, path: &str, query: &Query) -> Result<Self, Status> {
        if path.to_ascii_lowercase().contains("%2f") {
            return Err(Status::bad_request("no part of the path may have a '/' in it"));
        }
        let path = decode(path, false);
        let parts: Vec<&str> = path.strip_suffix('/').unwrap_or(&path).split('/').skip(1).collect();
        if parts.iter().any(|part| matches!(*part, "" | "." | "..")) {
            return Err(Status::bad_request("no part of the path may be empty, '.' or '..'"));
        }
        let verb = match *method {
            Method::GET | Method::HEAD => "get",
            Method::POST => "create",
            Method::PUT => "update",
            Method::PATCH => "patch",
            Method::DELETE => "delete",
            _ => return Err(Status::method_not_allowed_on_path()),
        };
        let (verb, rest) = match parts.as_slice() {
            // As the oldest clients ask.
            ["apis", _, _, "watch", rest @ ..] if !rest.is_empty() => ("watch", rest),
            ["apis", _, _, "proxy", rest @ ..] if !rest.is_empty() => ("proxy", rest),
            ["apis", _, _, rest @ ..] if !rest.is_empty() => (verb, rest),
            _ if verb == "get" => return Ok(Self { verb, ..Self::default() }),
            _ => return Err(Status::method_not_allowed_on_path()),
        };
        let (namespace, rest) = match rest {
            ["namespaces", namespace] | ["namespaces", namespace, "status" | "finalize", ..] => {
                (*namespace, rest)
            }
            ["namespaces", namespace, rest @ ..] => (*namespace, rest),
            rest => ("", rest),
        };
        let part = |place: usize| rest.get(place).copied().unwrap_or_default().to_owned();
        let subresource = if verb == "proxy" { String::new() } else { part(2) };
        let namespace = namespace.to_owned();
        let asked = Self { verb, resource: part(0), name: part(1), subresource, namespace };
        Ok(if asked.name.is_empty() { asked.of_all(query) } else { asked })
    }

    /// The same of a collection.
    fn of_all(self, query: &Query) -> Self {
        let is_yes = |value: &str| value != "0" && !value.eq_ignore_ascii_case("false");
        let verb = match self.verb {
            "get" if query.all("watch").next().is_some_and(is_yes) => "watch",
            "get" => "list",
            "delete" => return Self { verb: "deletecollection", ..self },
            _ => return self,
        };
        // With more terms than this one, the other server might drop the selector as malformed, and list all.
        let selected = query.get("fieldSelector").and_then(|it| it.strip_prefix("metadata.name="));
        let selected = selected.map(|name| name.strip_prefix('=').unwrap_or(name));
        let name = selected.filter(|name| !name.contains([',', ';', '%', '\\', '=']));
        Self { verb, name: name.unwrap_or_default().to_owned(), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `verb namespace/resource/name/subresource`
    fn asked(request: &str) -> Result<String, u16> {
        let (method, rest) = request.split_once(' ').expect("a method");
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (method, path) = (method.parse().expect("a method"), format!("/apis/g/v{path}"));
        let asked = Asked::parse(&method, &path, &Query::parse(query)).map_err(|it| it.code)?;
        let Asked { verb, resource, subresource, namespace, name } = asked;
        Ok(format!("{verb} {namespace}/{resource}/{name}/{subresource}"))
    }

    #[test]
    fn paths_and_methods_are_read_as_the_other_server_reads_them() {
        for (request, expected) in [
            ("GET /", "get ///"),
            ("GET /fish", "list /fish//"),
            ("GET /fish?watch=1", "watch /fish//"),
            ("GET /fish?watch=FALSE", "list /fish//"),
            ("GET /watch/namespaces/a/fish/f", "watch a/fish/f/"),
            ("GET /namespaces/a", "get a/namespaces/a/"),
            ("PUT /namespaces/a/status", "update a/namespaces/a/status"),
            ("POST /namespaces/a/fish/", "create a/fish//"),
            ("DELETE /namespaces/a/fish", "deletecollection a/fish//"),
            ("PATCH /namespaces/a/fish/f/fin/more", "patch a/fish/f/fin"),
            ("GET /fish?fieldSelector=metadata.name%3Df", "list /fish/f/"),
            ("GET /fish?fieldSelector=metadata.name%3Df,a!=;", "list /fish//"),
            ("DELETE /fish?fieldSelector=metadata.name%3Df", "deletecollection /fish//"),
        ] {
            assert_eq!(asked(request).as_deref(), Ok(expected), "{request}");
        }
    }

    #[test]
    fn what_could_lead_elsewhere_is_refused() {
        for path in [
            "/namespaces/a/fish/f/../../../b/fish",
            "/fish/%2e%2e/x",
            "//fish",
            "/fish%2Ff",
            "/./fish",
        ] {
            assert_eq!(asked(&format!("GET {path}")), Err(400), "{path}");
        }
        assert_eq!([asked("POST /"), asked("TRACE /fish")], [Err(405), Err(405)]);
    }
}
