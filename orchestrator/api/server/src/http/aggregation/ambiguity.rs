//! Rejects requests that an aggregated API server might interpret differently from this server
//! ([`crate::request_info`]), such as paths that contain `..`.

use http::Method;

use crate::query::decode;
use crate::request_info::RequestInfo;
use crate::status::Status;

/// Rejects encoded slashes, empty and dot segments, and methods that have no clear verb for the path.
pub(super) fn reject(
    method: &Method,
    path: &str,
    request_info: &RequestInfo,
) -> Result<(), Status> {
    if path.to_ascii_lowercase().contains("%2f") {
        return Err(Status::bad_request("path segments must not contain '/'"));
    }
    let path = decode(path, false);
    let mut parts = path.strip_suffix('/').unwrap_or(&path).split('/').skip(1);
    if parts.any(|part| matches!(part, "" | "." | "..")) {
        return Err(Status::bad_request("path segments must not be empty, '.' or '..'"));
    }
    match *method {
        Method::GET | Method::HEAD => Ok(()),
        Method::POST | Method::PUT | Method::PATCH | Method::DELETE
            if request_info.object.is_some() =>
        {
            Ok(())
        }
        _ => Err(Status::method_not_allowed_on_path()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request_info::ServedBy;

    fn code(method: &str, path: &str) -> Option<u16> {
        let (method, path) = (method.parse().expect("a method"), format!("/apis/g/v{path}"));
        let request_info =
            RequestInfo::parse(&method, &path.parse().expect("a URI"), ServedBy::Aggregated);
        reject(&method, &path, &request_info).err().map(|status| status.code)
    }

    #[test]
    fn ambiguous_requests_are_rejected() {
        for path in [
            "/namespaces/a/fish/f/../../../b/fish",
            "/fish/%2e%2e/x",
            "//fish",
            "/fish%2Ff",
            "/./fish",
        ] {
            assert_eq!(code("GET", path), Some(400), "{path}");
        }
        assert_eq!([code("POST", "/"), code("TRACE", "/fish")], [Some(405); 2]);
        assert_eq!([code("GET", "/"), code("POST", "/fish/")], [None; 2]);
    }
}
