//! The headers that an Ingress sets. A backend may rely on them, so any error closes the Ingress.

use http::HeaderName;
use podium_gateway_table::is_hop_by_hop;
use podium_gateway_table::policy::Policy;
use podium_gateway_table::template::{Template, TemplateError};
use podium_types::gateway::annotations::RESPONSE_HEADERS;
use podium_types::gateway::is_header_map;
use podium_types::gateway::snippet::{self, HeaderChange, Operation};
use podium_types::kind::resources::CONFIG_MAPS;
use podium_types::object;

use super::Source;
use super::annotations::{Annotations, reject};
use crate::builder::{RouteProblem, TableBuilder, truncate_message};

const HEADERS_MAX: usize = 64;
/// Each variable can be as long as a header of the request.
const VARIABLES_MAX: usize = 32;
const CLIENT_CERTIFICATE_HEADERS: [&str; 4] =
    ["ssl-client-verify", "ssl-client-subject-dn", "ssl-client-issuer-dn", "ssl-client-cert"];

#[derive(Debug, thiserror::Error)]
enum HeaderError {
    #[error("{0:?} is not NAME: VALUE")]
    Syntax(String),
    #[error("an Ingress may set at most {HEADERS_MAX} headers with {VARIABLES_MAX} variables")]
    TooMany,
    #[error("the header {0:?} cannot be set")]
    Name(String),
    #[error("{0}: {1}")]
    Value(String, TemplateError),
}

type Header = (String, Template);
pub(super) type Headers = Vec<Header>;

/// Adds the request and response headers from an Ingress's annotations to the policy. Returns the headers for requests
/// to the authentication server, and the size of all headers in bytes.
pub(super) fn read(
    builder: &TableBuilder<'_>,
    source: &Source<'_>,
    policy: &mut Policy,
) -> Result<(Headers, usize), RouteProblem> {
    let annotations = &source.annotations;
    let mut parser = Parser::default();
    let lines = object::annotation(source.object, RESPONSE_HEADERS).unwrap_or_default().lines();
    for line in lines.filter(|line| !line.trim().is_empty()) {
        let fields = line.split_once(':').ok_or_else(|| HeaderError::Syntax(line.to_owned()));
        let header = fields.and_then(|(name, value)| parser.parse(name, value));
        let header = header.map_err(|error| {
            let message = format!("the annotation {RESPONSE_HEADERS} cannot be applied: {error}");
            RouteProblem::new("UnsupportedValue", truncate_message(&message))
        })?;
        policy.response_headers.set.push(header);
    }
    policy.response_headers.set.extend(parser.read_config_map(
        builder,
        annotations,
        "custom-headers",
    )?);
    for (operation, header) in parser.read_snippet(annotations, "configuration-snippet")? {
        match operation {
            Operation::SetRequest => policy.request_headers.push(header),
            Operation::SetResponse => policy.response_headers.set.push(header),
            Operation::AddResponse { is_always: true } => {
                policy.response_headers.added.push(header);
            }
            Operation::AddResponse { is_always: false } => {
                policy.response_headers.added_on_success.push(header);
            }
        }
    }
    // Without verification, clear the certificate headers, so that a client cannot forge them.
    if annotations.is_off("auth-tls-verify-client") && !annotations.has_any(&["auth-tls-match-cn"])
    {
        policy
            .request_headers
            .extend(CLIENT_CERTIFICATE_HEADERS.map(|name| (name.to_owned(), Template::default())));
    }
    let mut login_headers =
        parser.read_config_map(builder, annotations, "auth-proxy-set-headers")?;
    for (operation, header) in parser.read_snippet(annotations, "auth-snippet")? {
        if operation != Operation::SetRequest {
            return Err(reject("auth-snippet", "it may set only request headers"));
        }
        login_headers.push(header);
    }
    Ok((login_headers, parser.bytes))
}

/// Counts what it has parsed.
#[derive(Default)]
struct Parser {
    headers: usize,
    variables: usize,
    bytes: usize,
}

impl Parser {
    fn parse(&mut self, name: &str, value: &str) -> Result<Header, HeaderError> {
        self.headers += 1;
        self.variables += value.matches('$').count();
        self.bytes += name.len() + value.len();
        if self.headers > HEADERS_MAX || self.variables > VARIABLES_MAX {
            return Err(HeaderError::TooMany);
        }
        let header = name
            .trim()
            .parse::<HeaderName>()
            .ok()
            .filter(|name| !is_hop_by_hop(name.as_str()) && name != "content-length");
        let header = header.ok_or_else(|| HeaderError::Name(name.to_owned()))?;
        let template = Template::parse(value.trim())
            .map_err(|error| HeaderError::Value(name.to_owned(), error))?;
        Ok((header.to_string(), template))
    }

    fn read_config_map(
        &mut self,
        builder: &TableBuilder<'_>,
        annotations: &Annotations<'_>,
        name: &str,
    ) -> Result<Headers, RouteProblem> {
        if annotations.get(name).is_none() {
            return Ok(Headers::new());
        }
        let key = annotations.resolve(builder, CONFIG_MAPS, name)?;
        let config_map = builder.cluster.get(&key).filter(is_header_map);
        let config_map = config_map.ok_or_else(|| {
            reject(
                name,
                format!("ConfigMap {} must exist, and have only headers of up to 16 KiB", key.name),
            )
        })?;
        let entries = config_map["data"].as_object().into_iter().flatten();
        entries
            .map(|(header, value)| {
                self.parse(header, value.as_str().unwrap_or_default())
                    .map_err(|reason| reject(name, reason))
            })
            .collect()
    }

    fn read_snippet(
        &mut self,
        annotations: &Annotations<'_>,
        name: &str,
    ) -> Result<Vec<(Operation, Header)>, RouteProblem> {
        let changes = annotations
            .parse(name, |text| snippet::parse(text).ok_or("it may only change headers"))?;
        let parse = |change: HeaderChange| {
            let header =
                self.parse(&change.name, &change.value).map_err(|reason| reject(name, reason))?;
            Ok((change.operation, header))
        };
        changes.into_iter().flatten().map(parse).collect()
    }
}
