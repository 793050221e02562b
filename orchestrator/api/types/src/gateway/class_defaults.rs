//! The annotations of an IngressClass are defaults for its Ingresses, like the ConfigMap of ingress-nginx.

use std::borrow::Cow;

use serde_json::Value;

use super::annotations::{NGINX, RESPONSE_HEADERS, find_nginx};
use crate::object;

/// The annotations that describe one authentication server, and are inherited together.
const LOGIN: [&str; 9] = [
    "auth-always-set-cookie",
    "auth-method",
    "auth-proxy-set-headers",
    "auth-request-redirect",
    "auth-response-headers",
    "auth-signin",
    "auth-signin-redirect-param",
    "auth-snippet",
    "auth-url",
];
const ALLOWLIST: [&str; 2] = ["allowlist-source-range", "whitelist-source-range"];

/// Returns the Ingress with the class's nginx annotations that it does not override. Response headers of both are
/// combined.
pub(super) fn apply<'a>(class: &Value, ingress: &'a Value) -> Cow<'a, Value> {
    // As in ingress-nginx, an empty value does not override a default.
    let has_value = |name: &str| find_nginx(ingress, name).is_some_and(|value| !value.is_empty());
    let is_overridden = |name: &str| {
        if LOGIN.contains(&name) {
            has_value("auth-url") || find_nginx(ingress, "enable-global-auth").is_some_and(is_false)
        } else {
            has_value(name) || (ALLOWLIST.contains(&name) && ALLOWLIST.into_iter().any(has_value))
        }
    };
    let mut result = Cow::Borrowed(ingress);
    for (key, value) in object::annotations(class) {
        let key = key.to_ascii_lowercase();
        if key == RESPONSE_HEADERS {
            let ingress_headers = object::annotation(ingress, RESPONSE_HEADERS).unwrap_or_default();
            object::set_annotation(
                result.to_mut(),
                &key,
                Some(&format!("{value}\n{ingress_headers}")),
            );
        } else if key.strip_prefix(NGINX).is_some_and(|name| !is_overridden(name)) {
            object::set_annotation(result.to_mut(), &key, Some(value));
        }
    }
    result
}

/// ingress-nginx keeps the login for any other value, such as `no`.
fn is_false(value: &str) -> bool {
    ["false", "False", "FALSE", "f", "F", "0"].contains(&value)
}
