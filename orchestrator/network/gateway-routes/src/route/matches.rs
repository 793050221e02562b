//! Translation of a route rule's `matches` into request conditions and their precedence.

use std::collections::BTreeSet;

use http::HeaderName;
use podium_gateway::path;
use podium_gateway::table::{Condition, StringMatch, expression};
use serde_json::Value;

use super::{EXPRESSIONS_MAX, unsupported};
use crate::builder::{RouteProblem, items, text};
use crate::virtual_hosts::{PathKind, Specificity};

const EXPRESSION: &str = "RegularExpression";
/// Maximum length of a regular expression, equal to Gateway API's limit for paths. Three bytes of a pattern can expand to kilobytes before
/// the compiled size is known.
const PATTERN_BYTES_MAX: usize = 1024;

/// Returns one entry per match, or one catch-all entry if there are no matches. `left` is the namespace's remaining regular expression
/// quota.
pub(super) fn read(
    kind: &str,
    rule: &Value,
    left: &mut usize,
) -> Result<Vec<(Vec<Condition>, Specificity)>, RouteProblem> {
    let spec = items(rule, "matches");
    let all = if spec.is_empty() { &[Value::Null] } else { spec };
    let one = |spec: &Value| {
        let mut found = Match { conditions: Vec::new(), specificity: Specificity::default(), left };
        if kind == "GRPCRoute" { found.grpc_method(&spec["method"]) } else { found.path(spec) }?;
        found.specificity.headers = found.named(items(spec, "headers"), true)?;
        found.specificity.parameters = found.named(items(spec, "queryParams"), false)?;
        Ok((found.conditions, found.specificity))
    };
    all.iter().map(one).collect::<Result<_, String>>().map_err(|why| unsupported("matches", why))
}

struct Match<'a> {
    conditions: Vec<Condition>,
    specificity: Specificity,
    left: &'a mut usize,
}

impl Match<'_> {
    fn path(&mut self, spec: &Value) -> Result<(), String> {
        let value = spec["path"]["value"].as_str().unwrap_or("/");
        let normal = || path::normal(value).ok_or_else(|| format!("{value:?} is not a valid path"));
        let (kind, condition) = match text(&spec["path"], "type") {
            EXPRESSION => (PathKind::Expression, Condition::Path(self.regex_match(value)?)),
            "Exact" => (PathKind::Exact, Condition::Path(StringMatch::Exact(normal()?.into()))),
            _ => (PathKind::Prefix, Condition::Prefix(normal()?.trim_end_matches('/').into())),
        };
        (self.specificity.path, self.specificity.path_bytes) =
            (kind, path::decoded::count_bytes(value.trim_end_matches('/')));
        self.conditions.push(condition);
        if let Some(method) = spec["method"].as_str() {
            self.specificity.method_bytes = 1;
            self.conditions.push(Condition::Method(method.to_owned()));
        }
        Ok(())
    }

    /// Translates a gRPC method match into a match on the path `/service/method`.
    fn grpc_method(&mut self, spec: &Value) -> Result<(), String> {
        let (service, method) = (text(spec, "service"), text(spec, "method"));
        (self.specificity.path_bytes, self.specificity.method_bytes) =
            (service.len(), method.len());
        let any = |part: &str| format!("(?:{})", if part.is_empty() { "[^/]+" } else { part });
        let is_exact = spec["type"] != EXPRESSION;
        let path = match (service, method) {
            ("", "") => Condition::Prefix(String::new()),
            (_, "") if is_exact => Condition::Prefix(format!("/{service}")),
            _ if is_exact && !service.is_empty() => {
                Condition::Path(StringMatch::Exact(format!("/{service}/{method}")))
            }
            _ => {
                Condition::Path(self.regex_match(&format!("/{}/{}", any(service), any(method)))?)
            }
        };
        let is_grpc = StringMatch::Like("application/grpc.*".to_owned());
        self.conditions.extend([path, Condition::Header("content-type".to_owned(), is_grpc)]);
        Ok(())
    }

    /// Adds header or query parameter matches and returns their count. Only the first match for each name is used.
    fn named(&mut self, all: &[Value], are_headers: bool) -> Result<usize, String> {
        let mut names = BTreeSet::new();
        for spec in all {
            let (mut name, value) = (text(spec, "name").to_owned(), text(spec, "value"));
            if are_headers {
                let valid = name
                    .parse::<HeaderName>()
                    .map_err(|_| format!("{name:?} is not a valid header name"))?;
                name = valid.to_string();
            }
            if names.insert(name.clone()) {
                let is_like = spec["type"] == EXPRESSION;
                let text = if is_like {
                    self.regex_match(value)?
                } else {
                    StringMatch::Exact(value.to_owned())
                };
                let condition = if are_headers { Condition::Header } else { Condition::Query };
                self.conditions.push(condition(name, text));
            }
        }
        Ok(names.len())
    }

    fn regex_match(&mut self, pattern: &str) -> Result<StringMatch, String> {
        check_expression(pattern, self.left).map(StringMatch::Like)
    }
}

/// Translates a pattern for the proxy, and takes its cost from `left`.
pub(super) fn check_expression(pattern: &str, left: &mut usize) -> Result<String, String> {
    if pattern.len() > PATTERN_BYTES_MAX {
        return Err(format!("a regular expression may have at most {PATTERN_BYTES_MAX} bytes"));
    }
    *left = left.checked_sub(weight(pattern)).ok_or_else(|| {
        format!("the routes of a namespace may have at most {EXPRESSIONS_MAX} regular expressions")
    })?;
    let pattern = podium_types::re2::translate(pattern)?;
    expression(&pattern)?;
    Ok(pattern)
}

/// The quota cost of a regular expression. A case-insensitive non-ASCII class takes milliseconds to compile.
fn weight(pattern: &str) -> usize {
    // With the `x` flag, other flags may follow whitespace.
    let folds = |rest: &str| {
        rest.bytes().take_while(u8::is_ascii_alphabetic).any(|flag| b"ix".contains(&flag))
    };
    if !pattern.split("(?").skip(1).any(folds) {
        return 1;
    }
    let signs = [r"\p", r"\P", r"\x{", r"\D", r"\S", r"\W", "[:^"];
    let named: usize = signs.into_iter().map(|sign| pattern.matches(sign).count()).sum();
    1 + named + pattern.chars().filter(|letter| !letter.is_ascii()).count()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn expensive_regex_is_rejected_before_compilation() {
        let why = |pattern: String| {
            let rule = json!({"matches": [{"path": {"type": EXPRESSION, "value": pattern}}]});
            read("HTTPRoute", &rule, &mut 9).err().map(|(_, why)| why).unwrap_or_default()
        };
        assert_eq!(why(r"(?i)/a\d+".to_owned()), "");
        assert!(why(r"\pL".repeat(400)).ends_with("bytes"));
        assert!(why(format!("(?i){}", r"\pL".repeat(9))).ends_with("regular expressions"));
    }
}
