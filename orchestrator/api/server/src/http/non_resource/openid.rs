//! Service account issuer discovery: the OpenID configuration and JWKS that let external systems verify the cluster's
//! tokens.

use http::HeaderValue;
use http::header::CACHE_CONTROL;
use serde_json::{Value, json};

use crate::http::response::{self, Reply};
use crate::pipeline::Pipeline;

/// JWKS path relative to the issuer.
const KEYS: &str = "/openid/v1/jwks";

/// Serves `/.well-known/openid-configuration`.
pub(in crate::http) fn configuration(pipeline: &Pipeline) -> Reply {
    let issuer = &pipeline.config().issuer;
    let keys = format!("{}{KEYS}", issuer.trim_end_matches('/'));
    let value = json!({
        "issuer": issuer, "jwks_uri": keys, "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"], "id_token_signing_alg_values_supported": ["ES256"],
    });
    answer("application/json", &value)
}

/// Serves `/openid/v1/jwks`.
pub(in crate::http) fn keys(pipeline: &Pipeline) -> Reply {
    let keys = pipeline.token_keys();
    let value = keys.map_or_else(|| json!({"keys": []}), |keys| keys.public());
    answer("application/jwk-set+json", &value)
}

fn answer(content_type: &'static str, value: &Value) -> Reply {
    let mut reply = response::bytes(HeaderValue::from_static(content_type), value.to_string());
    let caching = HeaderValue::from_static("public, max-age=3600");
    reply.headers_mut().insert(CACHE_CONTROL, caching);
    reply
}
