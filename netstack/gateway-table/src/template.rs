//! Text with nginx's request variables, such as `https://$host$request_uri`. Values are never expanded again.

use std::net::IpAddr;

use http::header::{COOKIE, HOST};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, StatusCode};
use serde::{Deserialize, Serialize};

/// Each variable can be as long as a header.
const VARIABLES_MAX: usize = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Template(Vec<TemplatePart>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum TemplatePart {
    Text(String),
    Group(usize),
    Header(String),
    Cookie(String),
    Parameter(String),
    Host,
    Scheme,
    Method,
    Address,
    Path,
    Query,
    QuestionMark,
    Uri,
    EscapedUri,
    Port,
    RequestId,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    #[error("the variable ${0} is not supported")]
    UnknownVariable(String),
    #[error("it has more than {VARIABLES_MAX} variables")]
    TooManyVariables,
    #[error("it has a control character")]
    ControlCharacter,
}

/// What variables refer to, besides the request.
pub struct Variables<'a> {
    pub host: &'a str,
    pub address: IpAddr,
    pub is_secure: bool,
    pub request_id: std::sync::OnceLock<Option<u128>>,
    /// Fills `request_id` when a template first uses it.
    pub generate_request_id: fn() -> Option<u128>,
    pub groups: Vec<String>,
}

impl Template {
    pub fn parse(text: &str) -> Result<Self, TemplateError> {
        if text.contains(char::is_control) {
            return Err(TemplateError::ControlCharacter);
        }
        if text.matches('$').count() > VARIABLES_MAX {
            return Err(TemplateError::TooManyVariables);
        }
        let mut pieces = text.split('$');
        let mut parts = vec![TemplatePart::Text(pieces.next().unwrap_or_default().to_owned())];
        for piece in pieces {
            let name_bytes = match piece.bytes().next() {
                Some(b'0'..=b'9') => 1,
                _ => piece
                    .bytes()
                    .take_while(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
                    .count(),
            };
            let braced = piece.strip_prefix('{').and_then(|rest| rest.split_once('}'));
            let (name, rest) = braced.unwrap_or_else(|| piece.split_at(name_bytes));
            parts.push(
                parse_variable(name)
                    .ok_or_else(|| TemplateError::UnknownVariable(name.to_owned()))?,
            );
            parts.push(TemplatePart::Text(rest.to_owned()));
        }
        Ok(Self(parts))
    }

    pub fn expand(&self, head: &Parts, variables: &Variables<'_>) -> String {
        let uri = head.uri.path_and_query().map_or("/", |uri| uri.as_str());
        let query = head.uri.query().unwrap_or_default();
        let mut text = String::new();
        for part in &self.0 {
            match part {
                TemplatePart::Text(literal) => text += literal,
                TemplatePart::Group(index) => {
                    text.extend(variables.groups.get(*index).map(String::as_str));
                }
                TemplatePart::Header(name) => {
                    text.extend(head.headers.get(name).and_then(|value| value.to_str().ok()));
                }
                TemplatePart::Cookie(name) => text.extend(find_cookies(&head.headers, name).next()),
                TemplatePart::Parameter(name) => text.extend(
                    query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')),
                ),
                TemplatePart::Host => text += variables.host,
                TemplatePart::Scheme => text += if variables.is_secure { "https" } else { "http" },
                TemplatePart::Port => text += if variables.is_secure { "443" } else { "80" },
                TemplatePart::RequestId => text.extend(
                    variables
                        .request_id
                        .get_or_init(variables.generate_request_id)
                        .map(|id| format!("{id:032x}")),
                ),
                TemplatePart::Method => text += head.method.as_str(),
                TemplatePart::Address => text += &variables.address.to_string(),
                TemplatePart::Path => text += head.uri.path(),
                TemplatePart::Query => text += query,
                TemplatePart::QuestionMark if query.is_empty() => {}
                TemplatePart::QuestionMark => text.push('?'),
                TemplatePart::Uri => text += uri,
                TemplatePart::EscapedUri => text += &crate::path::escape(uri),
            }
        }
        text
    }

    pub fn expand_header(
        &self,
        head: &Parts,
        variables: &Variables<'_>,
    ) -> Result<HeaderValue, StatusCode> {
        self.expand(head, variables).try_into().map_err(|_| StatusCode::BAD_REQUEST)
    }
}

fn parse_variable(name: &str) -> Option<TemplatePart> {
    Some(match (name, name.split_once('_')) {
        ("host" | "server_name", _) => TemplatePart::Host,
        ("best_http_host", _) => TemplatePart::Header(HOST.to_string()),
        ("scheme" | "pass_access_scheme", _) => TemplatePart::Scheme,
        ("request_method", _) => TemplatePart::Method,
        ("remote_addr" | "binary_remote_addr" | "proxy_add_x_forwarded_for", _) => {
            TemplatePart::Address
        }
        ("server_port" | "pass_port" | "pass_server_port", _) => TemplatePart::Port,
        ("req_id" | "request_id", _) => TemplatePart::RequestId,
        ("uri", _) => TemplatePart::Path,
        ("args" | "query_string", _) => TemplatePart::Query,
        ("is_args", _) => TemplatePart::QuestionMark,
        ("request_uri", _) => TemplatePart::Uri,
        ("escaped_request_uri", _) => TemplatePart::EscapedUri,
        (_, Some(("http", header))) => TemplatePart::Header(header.replace('_', "-")),
        (_, Some(("cookie", cookie))) => TemplatePart::Cookie(cookie.to_owned()),
        (_, Some(("arg", parameter))) => TemplatePart::Parameter(parameter.to_owned()),
        _ => TemplatePart::Group(name.parse().ok()?),
    })
}

/// Returns the values of all cookies with this name.
pub fn find_cookies<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = headers
        .get_all(COOKIE)
        .into_iter()
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    pairs.filter_map(move |pair| {
        str::from_utf8(pair).ok()?.trim().strip_prefix(name)?.strip_prefix('=')
    })
}
