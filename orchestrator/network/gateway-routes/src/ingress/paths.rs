//! Turns the paths of an Ingress into conditions.

use podium_gateway::path;
use podium_gateway::table::{Condition, StringMatch};
use serde_json::Value;

use crate::builder::text;
use crate::virtual_hosts::{PathKind, Specificity};

/// Characters that some controller reads as part of a pattern. A dot alone is more often meant literally.
const PATTERN_CHARACTERS: &str = "*+?()[]{}|^$\\~:";

pub(super) type Matcher = (Condition, Specificity);

pub(super) fn has_pattern_characters(item: &Value) -> bool {
    text(item, "path").contains(|character| PATTERN_CHARACTERS.contains(character))
}

pub(super) fn match_all(path: PathKind) -> Matcher {
    (Condition::Prefix(String::new()), Specificity { path, ..Specificity::default() })
}

/// Reads a path as a prefix location of nginx, which compares characters instead of segments.
pub(super) fn match_start(item: &Value) -> Option<Matcher> {
    match match_literal(item)? {
        (Condition::Prefix(prefix), specificity) if !text(item, "path").ends_with('/') => {
            Some((Condition::StartsWithExactly(prefix), specificity))
        }
        literal => Some(literal),
    }
}

/// Reads a path as a regex location of ingress-nginx: it matches the start of a path in any case, and the longest expression wins.
pub(super) fn match_regex(
    item: &Value,
    translate: impl FnOnce(&str) -> Result<String, String>,
) -> Result<Matcher, String> {
    let written = text(item, "path");
    let condition = if has_pattern_characters(item) || written.contains('.') {
        // Only the first alternative is anchored.
        let skipped = if find_literal_start(written).is_empty() { ".*?" } else { "" };
        Condition::Path(StringMatch::Like(translate(&format!("{skipped}(?i:^{written}).*"))?))
    } else {
        Condition::StartsWith(written.to_owned())
    };
    Ok((
        condition,
        Specificity {
            path_bytes: if written == "/" { 0 } else { written.len() },
            ..Specificity::default()
        },
    ))
}

/// Reads a path as Kubernetes defines it. Returns `None` if no request can have it.
pub(super) fn match_literal(item: &Value) -> Option<Matcher> {
    let written = Some(text(item, "path")).filter(|path| !path.is_empty()).unwrap_or("/");
    let path = path::normal(written)?;
    let prefix = path.trim_end_matches('/');
    let (kind, condition) = match text(item, "pathType") {
        "Exact" => (PathKind::Exact, Condition::Path(StringMatch::Exact(path.to_string()))),
        _ => (PathKind::Prefix, Condition::Prefix(prefix.to_owned())),
    };
    Some((
        condition,
        Specificity { path: kind, path_bytes: prefix.len(), ..Specificity::default() },
    ))
}

/// Matches every request that the path could mean to the controller that it was written for.
pub(super) fn match_closed(item: &Value, uses_regex: bool) -> Matcher {
    let written = text(item, "path");
    let is_pattern = has_pattern_characters(item) || uses_regex && written.contains('.');
    match match_literal(item).filter(|_| !is_pattern) {
        // nginx and Traefik compare characters, not path segments.
        Some((Condition::Prefix(prefix), specificity))
            if !written.ends_with('/') && (uses_regex || item["pathType"] != "Prefix") =>
        {
            (Condition::StartsWith(prefix), specificity)
        }
        Some(literal) => literal,
        None => {
            let start = path::normal(find_literal_start(written)).unwrap_or_default().to_string();
            (
                Condition::StartsWith(start),
                Specificity {
                    path: PathKind::Expression,
                    path_bytes: written.len(),
                    ..Specificity::default()
                },
            )
        }
    }
}

/// Returns the text with which every match of a pattern starts.
fn find_literal_start(pattern: &str) -> &str {
    let mut depth = 0_usize;
    for character in pattern.chars() {
        match character {
            '(' => depth += 1,
            ')' => depth = depth.saturating_sub(1),
            // An escaped or bracketed parenthesis opens no group.
            '|' if depth == 0 || pattern.contains(['\\', '[']) => return "",
            _ => {}
        }
    }
    let end = pattern
        .find(|character: char| !character.is_ascii_alphanumeric() && !"/-_".contains(character))
        .unwrap_or(pattern.len());
    let is_last_optional = pattern[end..].starts_with(['*', '?', '{']);
    &pattern[..end.saturating_sub(is_last_optional.into())]
}
