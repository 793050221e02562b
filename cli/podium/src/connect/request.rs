//! Builds the heads of API requests. Does no I/O.

use anyhow::{Context as _, ensure};
use http::header::{ACCEPT, AUTHORIZATION, HOST, USER_AGENT};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Request};

use super::servers::Server;

/// The parts of a request that are the same for every server.
pub(super) struct RequestHead {
    pub(super) method: Method,
    path: PathAndQuery,
    headers: HeaderMap,
}

impl RequestHead {
    /// `path` may have a query, and must be percent-encoded.
    pub(super) fn new(method: &str, path: &str, headers: HeaderMap) -> anyhow::Result<Self> {
        Ok(Self { method: method.parse()?, path: parse_path(path)?, headers })
    }

    pub(super) fn build(
        &self,
        server: &Server,
        token: Option<&str>,
    ) -> anyhow::Result<Request<()>> {
        let mut request = Request::builder()
            .method(&self.method)
            .uri(parse_path(&format!("{}{}", server.prefix, self.path))?)
            .header(HOST, &server.host)
            .header(ACCEPT, "application/json")
            .header(USER_AGENT, concat!("podium/", env!("CARGO_PKG_VERSION")))
            .body(())
            .with_context(|| format!("invalid server name {:?}", server.host))?;
        if let Some(token) = token {
            let mut value =
                HeaderValue::try_from(format!("Bearer {token}")).context("invalid token")?;
            value.set_sensitive(true);
            request.headers_mut().insert(AUTHORIZATION, value);
        }
        request.headers_mut().extend(self.headers.clone());
        Ok(request)
    }
}

fn parse_path(path: &str) -> anyhow::Result<PathAndQuery> {
    // The parser accepts UTF-8, and drops everything from a `#` on, which would address another object.
    let is_plain = path.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#');
    ensure!(is_plain, "invalid characters in the API path {path:?}");
    path.parse().with_context(|| format!("invalid API path {path:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(url: &str, path: &str, token: &str) -> anyhow::Result<Request<()>> {
        let servers = crate::connect::servers::resolve(&[url.to_owned()])?;
        RequestHead::new("DELETE", path, HeaderMap::new())?.build(&servers[0], Some(token))
    }

    #[test]
    fn request_has_the_servers_prefix_and_the_token() {
        let request = build("https://127.0.0.1:1/one/", "/api/a%2Fb?x=1", "secret").expect("valid");
        assert_eq!(request.method(), Method::DELETE);
        assert_eq!(request.uri(), "/one/api/a%2Fb?x=1");
        assert_eq!(request.headers()[HOST], "127.0.0.1:1");
        assert_eq!(request.headers()[AUTHORIZATION], "Bearer secret");
        assert!(!format!("{request:?}").contains("secret"));
    }

    #[test]
    fn text_that_would_end_a_path_or_header_is_refused() {
        for text in ["a b", "a\r\nName: b", "a#b", "é"] {
            let in_path = build("https://127.0.0.1:1", &format!("/api/{text}"), "token");
            let in_prefix = build(&format!("https://127.0.0.1:1/{text}"), "/api", "token");
            for result in [in_path, in_prefix] {
                let message = result.expect_err(text).to_string();
                assert!(message.starts_with("invalid characters in the API path"), "{message}");
            }
        }
        assert!(build("https://127.0.0.1:1", "/api", "a\r\nName: b").is_err());
    }
}
