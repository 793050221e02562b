//! Cross-origin resource sharing.

use http::header::{
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD,
    ORIGIN,
};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method};

use crate::policy::{Cors, CorsDialect};

impl Cors {
    /// Whether the gateway answers the request itself.
    pub fn is_preflight(&self, head: &Parts) -> bool {
        head.method == Method::OPTIONS
            && match self.dialect {
                CorsDialect::Nginx => self.find_origin(head).is_some(),
                CorsDialect::GatewayApi => {
                    head.headers.contains_key(ORIGIN)
                        && head.headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
                }
            }
    }

    /// Returns the response headers, which are none unless the origin is allowed.
    pub fn build_headers(&self, head: &Parts) -> HeaderMap {
        let Some(origin) = self.find_origin(head) else { return HeaderMap::new() };
        let others = self.headers.iter().filter_map(|(name, value)| {
            let value = match (self.dialect, name.as_str(), value.as_str()) {
                (CorsDialect::GatewayApi, "access-control-allow-methods", "*") => {
                    head.headers.get(ACCESS_CONTROL_REQUEST_METHOD)?.clone()
                }
                (CorsDialect::GatewayApi, "access-control-allow-headers", "*") => {
                    head.headers.get(ACCESS_CONTROL_REQUEST_HEADERS)?.clone()
                }
                _ => value.parse().ok()?,
            };
            Some((name.parse::<HeaderName>().ok()?, value))
        });
        others.chain([(ACCESS_CONTROL_ALLOW_ORIGIN, origin)]).collect()
    }

    /// Returns the value for `Access-Control-Allow-Origin`, or `None` if the request's origin is not allowed. A `*`
    /// within an origin matches one DNS label in ingress-nginx, and several in Gateway API.
    fn find_origin(&self, head: &Parts) -> Option<HeaderValue> {
        if self.dialect == CorsDialect::Nginx && self.origins.iter().any(|allowed| allowed == "*") {
            return Some(HeaderValue::from_static("*"));
        }
        let header = head.headers.get(ORIGIN)?;
        let origin = header.to_str().ok()?.to_ascii_lowercase();
        let is_name_byte = |byte: u8| {
            byte.is_ascii_alphanumeric()
                || byte == b'-'
                || (byte == b'.' && self.dialect == CorsDialect::GatewayApi)
        };
        let matches = |allowed: &String| match allowed.split_once('*') {
            None => *allowed == origin,
            Some(("", "")) => true,
            Some((start, end)) => origin
                .strip_prefix(start)
                .and_then(|rest| rest.strip_suffix(end))
                .is_some_and(|name| !name.is_empty() && name.bytes().all(is_name_byte)),
        };
        self.origins.iter().any(matches).then(|| header.clone())
    }
}
