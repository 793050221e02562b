//! The routes of the Gateway API. All five kinds share these views.

use serde::de::IgnoredAny;
use serde_json::Value;

use crate::{Decode, FieldError};

#[derive(Debug, Clone, PartialEq)]
pub enum MethodMatch {
    Http(String),
    Grpc(GrpcMethod),
}

views! {
    struct ParentRef {
        group: Option<String>,
        kind: Option<String>,
        namespace: Option<String>,
        name: String,
        section_name: Option<String>,
        port: Option<u16>,
    }

    struct RuleSpec {
        name: String,
        matches: Vec<MatchSpec>,
        filters: Vec<FilterSpec>,
        backend_refs: Vec<BackendRef>,
        timeouts: Timeouts,
        retry: Option<IgnoredAny>,
        session_persistence: Option<IgnoredAny>,
    }

    struct Timeouts {
        request: String,
        backend_request: String,
    }

    struct BackendRef {
        port: Option<i32>,
        weight: Option<u32>,
        filters: Vec<FilterSpec>,
        /// The whole reference, for [`podium_types::gateway::target`].
        target as ".": Value,
    }

    struct MatchSpec {
        path: PathMatch,
        method: Option<MethodMatch>,
        headers: Vec<NamedMatch>,
        query_params: Vec<NamedMatch>,
    }

    struct PathMatch {
        r#type: String,
        value: Option<String>,
    }

    struct GrpcMethod {
        r#type: String,
        service: String,
        method: String,
    }

    /// A match on a header or a query parameter.
    struct NamedMatch {
        r#type: String,
        name: String,
        value: String,
    }

    struct FilterSpec {
        r#type: String,
        request_header_modifier: Option<HeaderModifier>,
        response_header_modifier: Option<HeaderModifier>,
        url_rewrite: Option<RewriteSpec>,
        request_redirect: Option<RedirectSpec>,
        request_mirror: Option<MirrorSpec>,
        cors: Option<CorsSpec>,
        extension_ref: ExtensionRef,
        external_auth: ExternalAuthSpec,
    }

    struct ExtensionRef {
        kind: String,
        name: String,
    }

    /// A filter of the experimental channel (GEP-1494).
    struct ExternalAuthSpec {
        protocol: String,
        backend_ref: BackendRef,
        http: HttpAuthSpec,
        forward_body: ForwardBody,
    }

    struct HttpAuthSpec {
        path: String,
        allowed_headers: Vec<String>,
        allowed_response_headers: Vec<String>,
    }

    struct ForwardBody {
        max_size: u64,
    }

    struct HeaderModifier {
        set: Vec<Header>,
        add: Vec<Header>,
        remove: Vec<String>,
    }

    struct Header {
        name: String,
        value: String,
    }

    struct RewriteSpec {
        hostname: Option<String>,
        path: PathModifier,
    }

    struct PathModifier {
        r#type: String,
        replace_full_path: String,
        replace_prefix_match: String,
    }

    struct RedirectSpec {
        status_code: Option<u16>,
        scheme: Option<String>,
        port: Option<u16>,
        location as ".": RewriteSpec,
    }

    struct MirrorSpec {
        backend_ref: BackendRef,
        percent: Option<u32>,
        fraction: Fraction,
    }

    struct Fraction {
        numerator: Option<u32>,
        denominator: Option<u32>,
    }

    struct CorsSpec {
        allow_origins: Vec<String>,
        allow_methods: Vec<String>,
        allow_headers: Vec<String>,
        expose_headers: Vec<String>,
        allow_credentials: bool,
        max_age: Option<u64>,
    }
}

impl Decode for MethodMatch {
    fn read(json: &Value, error: &mut Option<FieldError>) -> Option<Self> {
        match json {
            Value::String(method) => Some(Self::Http(method.clone())),
            _ => GrpcMethod::read(json, error).map(Self::Grpc),
        }
    }
}

impl FilterSpec {
    pub fn may_restrict_access(&self) -> bool {
        matches!(self.r#type.as_str(), "ExtensionRef" | "ExternalAuth")
    }
}
