//! Extraction of the bearer token from request headers (RFC 6750).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::HeaderMap;
use http::header::{AUTHORIZATION, SEC_WEBSOCKET_PROTOCOL};

/// Prefix of the WebSocket subprotocol that carries a bearer token. Browsers cannot set headers on a WebSocket request.
pub(crate) const TOKEN_PROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

/// Returns the request's bearer token, if any.
pub(crate) fn bearer(headers: &HeaderMap) -> Option<String> {
    let token = read_authorization(headers).or_else(|| read_websocket_protocol(headers));
    token.filter(|token| !token.is_empty())
}

fn read_authorization(headers: &HeaderMap) -> Option<String> {
    let text = headers.get(AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = text.trim().split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim().to_owned())
}

fn read_websocket_protocol(headers: &HeaderMap) -> Option<String> {
    let lines =
        headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|line| line.to_str().ok());
    let mut protocols = lines.flat_map(|line| line.split(',')).map(str::trim);
    let encoded = protocols.find_map(|protocol| protocol.strip_prefix(TOKEN_PROTOCOL))?;
    String::from_utf8(URL_SAFE_NO_PAD.decode(encoded).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_read_from_header_or_websocket_subprotocol() {
        let found = |name: &'static str, value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.parse().expect("a header"));
            bearer(&headers)
        };
        let token = Some("a.b.c".to_owned());
        assert_eq!(found("authorization", "Bearer a.b.c"), token);
        assert_eq!(found("authorization", "bearer  a.b.c"), token);
        let protocols =
            format!("v4.channel.k8s.io, {TOKEN_PROTOCOL}{}", URL_SAFE_NO_PAD.encode("a.b.c"));
        assert_eq!(found("sec-websocket-protocol", &protocols), token);
        for (name, value) in [
            ("authorization", "Basic a.b.c"),
            ("authorization", "Bearer "),
            ("sec-websocket-protocol", "v4.channel.k8s.io"),
        ] {
            assert_eq!(found(name, value), None, "{value}");
        }
    }
}
