//! Turns the paths of an Ingress into conditions.

use podium_gateway_table::path::{self, decoded};
use podium_gateway_table::{Condition, StringMatch};
use podium_views::{IngressPath, PathType};

use crate::route::ExpressionError;
use crate::virtual_hosts::{PathKind, Specificity};

/// Characters that some controller reads as part of a pattern. A dot alone is more often meant literally.
const PATTERN_CHARACTERS: &str = "*+?()[]{}|^$\\~:";

pub(super) type Matcher = (Condition, Specificity);

pub(super) fn has_pattern_characters(item: &IngressPath) -> bool {
    item.path.contains(|character| PATTERN_CHARACTERS.contains(character))
}

pub(super) fn match_all(path: PathKind) -> Matcher {
    (Condition::Prefix(String::new()), Specificity { path, ..Specificity::default() })
}

/// Reads a path as a prefix location of nginx, which compares characters instead of segments.
pub(super) fn match_start(item: &IngressPath) -> Option<Matcher> {
    match match_literal(item)? {
        (Condition::Prefix(prefix), specificity) if !item.path.ends_with('/') => {
            Some((Condition::StartsWithExactly(prefix), specificity))
        }
        literal => Some(literal),
    }
}

/// Returns the locations that ingress-nginx writes for a path of an Ingress without regex paths.
pub(super) fn list_locations(item: &IngressPath) -> Vec<String> {
    let written = item.path.as_str();
    let is_split = item.has_type(PathType::Prefix) && !written.ends_with('/');
    std::iter::once(written.to_owned()).chain(is_split.then(|| format!("{written}/"))).collect()
}

/// Returns the precedence of a location on a host with regex paths, where the path type does not count.
fn rank_location(location: &str) -> Specificity {
    let mut specificity = Specificity::default();
    if location != "/" {
        specificity.path_bytes = decoded::count_bytes(location);
        specificity
            .path_text
            .iter_mut()
            .zip(location.bytes())
            .for_each(|(slot, byte)| *slot = byte);
    }
    specificity
}

/// Reads a regex location of ingress-nginx, which matches the start of a path in any case.
pub(super) fn match_regex(
    location: &str,
    translate: impl FnOnce(&str) -> Result<String, ExpressionError>,
) -> Result<Matcher, ExpressionError> {
    let condition = if location
        .contains(|character| character == '.' || PATTERN_CHARACTERS.contains(character))
    {
        // Only the first alternative is anchored.
        let skipped = if find_literal_start(location).is_empty() { "(?s:.*?)" } else { "" };
        let pattern = decoded::adapt_pattern(location);
        Condition::DecodedPath(translate(&format!("{skipped}(?i:^{pattern})(?s:.*)"))?)
    } else {
        Condition::StartsWith(location.to_owned())
    };
    Ok((condition, rank_location(location)))
}

/// Gives a literal path the precedence that it has on a host with regex paths.
pub(super) fn rank_among_expressions(
    item: &IngressPath,
    (condition, specificity): Matcher,
) -> Vec<Matcher> {
    let written = item.path.as_str();
    let written_rank = rank_location(written);
    let prefix = match condition {
        Condition::Prefix(prefix) if !prefix.is_empty() => prefix,
        other => return vec![(other, written_rank)],
    };
    let directory = format!("{prefix}/");
    let directory_rank =
        if item.has_type(PathType::Prefix) { rank_location(&directory) } else { written_rank };
    // In nginx, `/a/` does not match `/a`, so every other rule comes first.
    let exact_rank = if written.ends_with('/') {
        Specificity { path: PathKind::Any, ..specificity }
    } else {
        written_rank
    };
    vec![
        (Condition::StartsWithExactly(directory), directory_rank),
        (Condition::Path(StringMatch::Exact(prefix)), exact_rank),
    ]
}

/// Reads a path as Kubernetes defines it. Returns `None` if no request can have it.
pub(super) fn match_literal(item: &IngressPath) -> Option<Matcher> {
    let written = if item.path.is_empty() { "/" } else { &item.path };
    let path = path::normal(written)?;
    let prefix = path.trim_end_matches('/');
    let (kind, condition) = match item.path_type {
        Some(PathType::Exact) => {
            (PathKind::Exact, Condition::Path(StringMatch::Exact(path.to_string())))
        }
        _ => (PathKind::Prefix, Condition::Prefix(prefix.to_owned())),
    };
    Some((
        condition,
        Specificity {
            path: kind,
            path_bytes: decoded::count_bytes(prefix),
            ..Specificity::default()
        },
    ))
}

/// Matches every request that the path could mean to the controller that it was written for. This is for a closed
/// path: one whose requests are rejected because its settings cannot be applied.
pub(super) fn match_closed(item: &IngressPath, uses_regex: bool) -> Matcher {
    let written = item.path.as_str();
    let is_pattern = has_pattern_characters(item) || uses_regex && written.contains('.');
    let literal = if is_pattern { None } else { match_literal(item) };
    match literal {
        // On a host with regex paths, ingress-nginx matches every path as a case-insensitive prefix.
        Some((Condition::Prefix(start) | Condition::Path(StringMatch::Exact(start)), _))
            if uses_regex && written.len() > 1 =>
        {
            let longest = list_locations(item).pop().unwrap_or_default();
            (Condition::StartsWith(start), rank_location(&longest))
        }
        // nginx and Traefik compare characters, not path segments.
        Some((Condition::Prefix(prefix), specificity))
            if !written.ends_with('/') && !item.has_type(PathType::Prefix) =>
        {
            (Condition::StartsWith(prefix), specificity)
        }
        Some(_) if uses_regex => match_all(PathKind::Prefix),
        Some(literal) => literal,
        // A pattern or an invalid path: match everything that begins with its literal start.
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
pub(super) fn find_literal_start(pattern: &str) -> &str {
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
