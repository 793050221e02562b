//! Translation of a route rule's `matches` into request conditions and their precedence.

use std::collections::BTreeSet;

use http::HeaderName;
use podium_gateway_table::path;
use podium_gateway_table::{Condition, StringMatch, expression};
use podium_views::route::{GrpcMethod, MatchSpec, MethodMatch, NamedMatch, RuleSpec};

use super::{EXPRESSIONS_MAX, unsupported};
use crate::builder::RouteProblem;
use crate::virtual_hosts::{PathKind, Specificity};

const EXPRESSION: &str = "RegularExpression";
/// The usual expressions for all paths, which are no more specific than `/`.
const MATCH_ALL: [&str; 4] = [".*", "/.*", "(.*)", "/(.*)"];
/// Maximum length of a regular expression, equal to Gateway API's limit for paths. Three bytes of a pattern can expand
/// to kilobytes before the compiled size is known.
const PATTERN_BYTES_MAX: usize = 1024;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ExpressionError {
    #[error("a regular expression may have at most {PATTERN_BYTES_MAX} bytes")]
    TooLong,
    #[error("the routes of a namespace may have at most {EXPRESSIONS_MAX} regular expressions")]
    TooMany,
    /// The message is that of the RE2 translator or of the regex compiler.
    #[error("{0}")]
    Invalid(String),
}

#[derive(Debug, thiserror::Error)]
enum MatchError {
    #[error("{0:?} is not a valid path")]
    Path(String),
    #[error("{0:?} is not a valid header name")]
    HeaderName(String),
    #[error(transparent)]
    Expression(#[from] ExpressionError),
}

/// The part of a request that a match by name applies to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NamedPart {
    Header,
    QueryParameter,
}

/// Returns one entry per match, or one catch-all entry if there are no matches. `expressions_left` is the namespace's
/// remaining regular expression quota.
pub(super) fn read(
    kind: &str,
    rule: &RuleSpec,
    expressions_left: &mut usize,
) -> Result<Vec<(Vec<Condition>, Specificity)>, RouteProblem> {
    let catch_all = [MatchSpec::default()];
    let specs = if rule.matches.is_empty() { &catch_all } else { rule.matches.as_slice() };
    let mut matches = Vec::with_capacity(specs.len());
    for spec in specs {
        let mut builder = MatchBuilder {
            conditions: Vec::new(),
            specificity: Specificity::default(),
            expressions_left,
        };
        builder.add_all(kind, spec).map_err(|error| unsupported("matches", error))?;
        matches.push((builder.conditions, builder.specificity));
    }
    Ok(matches)
}

struct MatchBuilder<'a> {
    conditions: Vec<Condition>,
    specificity: Specificity,
    expressions_left: &'a mut usize,
}

impl MatchBuilder<'_> {
    fn add_all(&mut self, kind: &str, spec: &MatchSpec) -> Result<(), MatchError> {
        if kind == "GRPCRoute" {
            match &spec.method {
                Some(MethodMatch::Grpc(method)) => self.add_grpc_method(method)?,
                Some(MethodMatch::Http(_)) | None => self.add_grpc_method(&GrpcMethod::default())?,
            }
        } else {
            self.add_path_and_method(spec)?;
        }
        self.specificity.headers = self.add_named(&spec.headers, NamedPart::Header)?;
        self.specificity.parameters =
            self.add_named(&spec.query_params, NamedPart::QueryParameter)?;
        Ok(())
    }

    fn add_path_and_method(&mut self, spec: &MatchSpec) -> Result<(), MatchError> {
        let value = spec.path.value.as_deref().unwrap_or("/");
        let normal = || path::normal(value).ok_or_else(|| MatchError::Path(value.to_owned()));
        let (kind, condition) = match spec.path.r#type.as_str() {
            EXPRESSION => (PathKind::Expression, Condition::Path(self.regex_match(value)?)),
            "Exact" => (PathKind::Exact, Condition::Path(StringMatch::Exact(normal()?.into()))),
            _ => (PathKind::Prefix, Condition::Prefix(normal()?.trim_end_matches('/').into())),
        };
        self.specificity.path = kind;
        self.specificity.path_bytes = path::decoded::count_bytes(value.trim_end_matches('/'));
        if kind == PathKind::Expression && MATCH_ALL.contains(&value.trim_matches(['^', '$'])) {
            self.specificity.path_bytes = 0;
        }
        self.conditions.push(condition);
        if let Some(MethodMatch::Http(method)) = &spec.method {
            // A match with a method precedes one without.
            self.specificity.method_bytes = 1;
            self.conditions.push(Condition::Method(method.to_owned()));
        }
        Ok(())
    }

    /// Translates a gRPC method match into a match on the path `/service/method`.
    fn add_grpc_method(&mut self, spec: &GrpcMethod) -> Result<(), MatchError> {
        let service = spec.service.as_str();
        let method = spec.method.as_str();
        self.specificity.path_bytes = service.len();
        self.specificity.method_bytes = method.len();
        let to_group = |part: &str| format!("(?:{})", if part.is_empty() { "[^/]+" } else { part });
        let is_exact = spec.r#type != EXPRESSION;
        let path = match (service, method) {
            ("", "") => Condition::Prefix(String::new()),
            (_, "") if is_exact => Condition::Prefix(format!("/{service}")),
            _ if is_exact && !service.is_empty() => {
                Condition::Path(StringMatch::Exact(format!("/{service}/{method}")))
            }
            _ => Condition::Path(self.regex_match(&format!(
                "/{}/{}",
                to_group(service),
                to_group(method)
            ))?),
        };
        let is_grpc = StringMatch::Like("application/grpc.*".to_owned());
        self.conditions.extend([path, Condition::Header("content-type".to_owned(), is_grpc)]);
        Ok(())
    }

    /// Adds header or query parameter matches and returns their count. Only the first match for each name is used.
    fn add_named(&mut self, specs: &[NamedMatch], part: NamedPart) -> Result<usize, MatchError> {
        let mut names = BTreeSet::new();
        for spec in specs {
            let mut name = spec.name.clone();
            if part == NamedPart::Header {
                let Ok(header) = name.parse::<HeaderName>() else {
                    return Err(MatchError::HeaderName(name));
                };
                name = header.to_string();
            }
            if !names.insert(name.clone()) {
                continue;
            }
            let value = &spec.value;
            let value_match = if spec.r#type == EXPRESSION {
                self.regex_match(value)?
            } else {
                StringMatch::Exact(value.to_owned())
            };
            self.conditions.push(match part {
                NamedPart::Header => Condition::Header(name, value_match),
                NamedPart::QueryParameter => Condition::Query(name, value_match),
            });
        }
        Ok(names.len())
    }

    fn regex_match(&mut self, pattern: &str) -> Result<StringMatch, ExpressionError> {
        check_expression(pattern, self.expressions_left).map(StringMatch::Like)
    }
}

/// Translates a pattern for the proxy, and takes its cost from `expressions_left`.
pub(super) fn check_expression(
    pattern: &str,
    expressions_left: &mut usize,
) -> Result<String, ExpressionError> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(ExpressionError::TooLong);
    }
    *expressions_left =
        expressions_left.checked_sub(estimate_cost(pattern)).ok_or(ExpressionError::TooMany)?;
    let pattern = podium_types::re2::translate(pattern)
        .map_err(|reason| ExpressionError::Invalid(reason.to_string()))?;
    expression(&pattern).map_err(|error| ExpressionError::Invalid(error.to_string()))?;
    Ok(pattern)
}

/// The quota cost of a regular expression. A case-insensitive non-ASCII class takes milliseconds to compile.
fn estimate_cost(pattern: &str) -> usize {
    // With the `x` flag, other flags may follow whitespace.
    let may_ignore_case = |rest: &str| {
        rest.bytes().take_while(u8::is_ascii_alphabetic).any(|flag| b"ix".contains(&flag))
    };
    if !pattern.split("(?").skip(1).any(may_ignore_case) {
        return 1;
    }
    let class_prefixes = [r"\p", r"\P", r"\x{", r"\D", r"\S", r"\W", "[:^"];
    let classes: usize =
        class_prefixes.into_iter().map(|prefix| pattern.matches(prefix).count()).sum();
    1 + classes + pattern.chars().filter(|letter| !letter.is_ascii()).count()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn expensive_regex_is_rejected_before_compilation() {
        let why = |pattern: String| {
            let rule = json!({"matches": [{"path": {"type": EXPRESSION, "value": pattern}}]});
            read("HTTPRoute", &serde_json::from_value(rule).unwrap(), &mut 9)
                .err()
                .map(|problem| problem.message)
                .unwrap_or_default()
        };
        assert_eq!(why(r"(?i)/a\d+".to_owned()), "");
        assert!(why(r"\pL".repeat(400)).ends_with("bytes"));
        assert!(why(format!("(?i){}", r"\pL".repeat(9))).ends_with("regular expressions"));
    }
}
