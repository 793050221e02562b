//! JSONPath evaluator for CRD printer columns. Returns only the first match.
//!
//! Supports `.a.b`, `.a\.b`, `['a']`, `.*`, `..a`, `[0]`, `[-1]`, `[1:3]`, `[0,2]`, `[*]`, `[?(@.a)]`, and
//! `[?(@.a == "b")]` with the six comparison operators.

use std::cmp::Ordering;

use serde_json::Value;

/// Maximum number of steps in a JSONPath, since each adds a level of recursion. Real paths are shorter.
const STEPS_MAX: usize = 32;
/// Maximum values visited per cell. A path with several `..` would visit each value many times.
const VISITS_MAX: usize = 100_000;
/// Each operator with the orderings that satisfy it. Longer operators precede their prefixes.
const COMPARISONS: [(&str, &[Ordering]); 6] = [
    ("==", &[Ordering::Equal]),
    ("!=", &[Ordering::Less, Ordering::Greater]),
    ("<=", &[Ordering::Less, Ordering::Equal]),
    (">=", &[Ordering::Greater, Ordering::Equal]),
    ("<", &[Ordering::Less]),
    (">", &[Ordering::Greater]),
];

#[derive(Debug)]
pub(super) struct JsonPath(Vec<Step>);

#[derive(Debug)]
enum Step {
    Field(String),
    /// Wildcard: each item of a list, or each value of a map.
    Each,
    /// Recursive descent: the value and all its descendants.
    Anywhere,
    Index(i64),
    Slice(i64, Option<i64>),
    Union(Vec<Step>),
    /// Selects the items that have a value at a path and satisfy the optional comparison.
    Filter(JsonPath, Option<(&'static [Ordering], Value)>),
}

impl JsonPath {
    /// Parses a JSONPath. Returns `None` if it is invalid.
    pub(super) fn parse(mut rest: &str) -> Option<Self> {
        let mut steps = Vec::new();
        while !rest.is_empty() && steps.len() < STEPS_MAX {
            if rest.starts_with("..") {
                steps.push(Step::Anywhere);
                rest = &rest[1..];
            }
            if let Some(tail) = rest.strip_prefix("[?(") {
                let (condition, tail) = split_unquoted(tail, ")]")?;
                steps.push(parse_filter(condition)?);
                rest = tail;
            } else if let Some(tail) = rest.strip_prefix('[') {
                let (inner, tail) = split_unquoted(tail, "]")?;
                steps.push(parse_union(inner)?);
                rest = tail;
            } else {
                rest = rest.strip_prefix('.')?;
                steps.extend(parse_field(&mut rest));
            }
        }
        rest.is_empty().then_some(Self(steps))
    }

    pub(super) fn first<'a>(&self, object: &'a Value) -> Option<&'a Value> {
        follow(&self.0, object, &mut 0)
    }
}

/// Splits at the first unquoted occurrence of `separator`.
fn split_unquoted<'a>(text: &'a str, separator: &str) -> Option<(&'a str, &'a str)> {
    let mut quote = None;
    for (offset, character) in text.char_indices() {
        match (quote, character) {
            (None, _) if text[offset..].starts_with(separator) => {
                return Some((&text[..offset], &text[offset + separator.len()..]));
            }
            (None, '"' | '\'') => quote = Some(character),
            (Some(open), _) if open == character => quote = None,
            _ => {}
        }
    }
    None
}

/// Consumes a field name up to the next unescaped `.` or `[`. Returns `None` if it is empty.
fn parse_field(rest: &mut &str) -> Option<Step> {
    let mut name = String::new();
    let mut characters = rest.chars();
    while let Some(character) = characters.next().filter(|next| !matches!(next, '.' | '[')) {
        name.extend(if character == '\\' { characters.next() } else { Some(character) });
        *rest = characters.as_str();
    }
    match name.trim() {
        "" => None,
        "*" => Some(Step::Each),
        name => Some(Step::Field(name.to_owned())),
    }
}

fn strip_quotes(text: &str) -> Option<&str> {
    ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote))
}

/// Parses the comma-separated subscripts between brackets.
fn parse_union(mut rest: &str) -> Option<Step> {
    let mut steps = Vec::new();
    while let Some((subscript, tail)) = split_unquoted(rest, ",") {
        steps.push(parse_subscript(subscript.trim())?);
        rest = tail;
    }
    steps.push(parse_subscript(rest.trim())?);
    (steps.len() <= STEPS_MAX).then_some(Step::Union(steps))
}

/// Parses a quoted name, `*`, an index or a slice.
fn parse_subscript(text: &str) -> Option<Step> {
    if let Some(name) = strip_quotes(text) {
        return Some(Step::Field(name.replace("\\.", ".")));
    }
    let parse_bound =
        |text: &str| if text.is_empty() { Some(None) } else { text.parse().ok().map(Some) };
    match text.split_once(':') {
        None if text == "*" => Some(Step::Each),
        None => text.parse().ok().map(Step::Index),
        Some((from, to)) => Some(Step::Slice(parse_bound(from)?.unwrap_or(0), parse_bound(to)?)),
    }
}

/// Parses a filter condition. A filter ends at the first `)]`, so filters cannot be nested.
fn parse_filter(condition: &str) -> Option<Step> {
    let parse_path = |text: &str| JsonPath::parse(text.trim().strip_prefix('@')?);
    let comparison = COMPARISONS
        .iter()
        .find_map(|(sign, orderings)| Some((split_unquoted(condition, sign)?, *orderings)));
    let Some(((left, right), orderings)) = comparison else {
        return Some(Step::Filter(parse_path(condition)?, None));
    };
    let right = strip_quotes(right.trim()).map(Value::from).or_else(|| right.parse().ok())?;
    Some(Step::Filter(parse_path(left)?, Some((orderings, right))))
}

fn follow<'a>(steps: &[Step], value: &'a Value, visits: &mut usize) -> Option<&'a Value> {
    match steps.split_first() {
        None => Some(value),
        Some((step, rest)) => apply_step(step, rest, value, visits),
    }
}

/// Applies `step` to a value and the `rest` of the path to each result, and returns the first match. Gives up once
/// `visits` exceeds [`VISITS_MAX`].
fn apply_step<'a>(
    step: &Step,
    rest: &[Step],
    value: &'a Value,
    visits: &mut usize,
) -> Option<&'a Value> {
    let items = value.as_array().map_or(&[][..], Vec::as_slice);
    let entries = value.as_object();
    *visits += 1;
    if !matches!(step, Step::Field(_) | Step::Index(_) | Step::Union(_)) {
        *visits += items.len() + entries.map_or(0, serde_json::Map::len);
    }
    if *visits > VISITS_MAX {
        return None;
    }
    let mut children = items.iter().chain(entries.into_iter().flat_map(|map| map.values()));
    let resolve_index = |index: i64| {
        usize::try_from(if index < 0 { index.saturating_add(items.len() as i64) } else { index })
            .ok()
    };
    match step {
        Step::Field(name) => follow(rest, value.get(name)?, visits),
        Step::Index(index) => follow(rest, items.get(resolve_index(*index)?)?, visits),
        Step::Each => children.find_map(|item| follow(rest, item, visits)),
        Step::Anywhere => follow(rest, value, visits)
            .or_else(|| children.find_map(|item| apply_step(step, rest, item, visits))),
        Step::Slice(from, to) => {
            let items =
                items.get(resolve_index(*from)?..to.map_or(Some(items.len()), resolve_index)?)?;
            items.iter().find_map(|item| follow(rest, item, visits))
        }
        Step::Union(steps) => steps.iter().find_map(|step| apply_step(step, rest, value, visits)),
        Step::Filter(path, comparison) => items.iter().find_map(|item| {
            let operand = follow(&path.0, item, visits)?;
            let is_match = comparison.as_ref().is_none_or(|(orderings, other)| {
                compare(operand, other).is_some_and(|ordering| orderings.contains(&ordering))
            });
            is_match.then(|| follow(rest, item, visits))?
        }),
    }
}

fn compare(a: &Value, b: &Value) -> Option<Ordering> {
    match (a, b) {
        (Value::String(a), Value::String(b)) => Some(a.cmp(b)),
        (Value::Bool(a), Value::Bool(b)) => Some(a.cmp(b)),
        _ => a.as_f64()?.partial_cmp(&b.as_f64()?),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::JsonPath;

    fn object() -> Value {
        json!({"labels": {"a.b/c": "d"}, "list": [
            {"type": "A", "n": 1}, {"type": "Ready)]", "n": 2, "on": true}, {"type": "Ready", "n": 3},
        ]})
    }

    #[test]
    fn json_path_returns_the_first_match() {
        for (path, expected) in [
            (r".labels.a\.b/c", json!("d")),
            (".labels['a.b/c']", json!("d")),
            (".labels.*", json!("d")),
            (".list[1].n", json!(2)),
            (".list[-1].n", json!(3)),
            (".list[-1:].n", json!(3)),
            (".list[7, 2].n", json!(3)),
            (".list[*].on", json!(true)),
            ("..on", json!(true)),
            (r#".list[?(@.type=="Ready")].n"#, json!(3)),
            (".list[?(@.type == 'Ready)]')].n", json!(2)),
            (".list[?(@.type != 'A')].n", json!(2)),
            (".list[?(@.n >= 3)].type", json!("Ready")),
            (".list[?(@.on==true)].n", json!(2)),
            (".list[?(@.on)].n", json!(2)),
            (".list[3]", Value::Null),
            (".labels.none.deeper", Value::Null),
        ] {
            let parsed = JsonPath::parse(path).unwrap_or_else(|| panic!("{path}"));
            assert_eq!(parsed.first(&object()).unwrap_or(&Value::Null), &expected, "{path}");
        }
        assert!([".a[", ".a[b]", ".a[?(b)]", "a"].iter().all(|it| JsonPath::parse(it).is_none()));
    }

    #[test]
    fn json_path_over_the_visit_limit_finds_nothing() {
        let deep = (0..60).fold(json!(1), |inner, _| json!({"a": inner}));
        let path = JsonPath::parse(&format!("{}.b", "..a".repeat(15))).expect("a path");
        assert_eq!(path.first(&deep), None);
    }

    proptest! {
        #[test]
        fn json_path_never_panics(path in r#"(\.list|\[\?\(@|\)\]|[.\[\]*:,'"\\ä=<1-]){0,12}"#) {
            let _ = JsonPath::parse(&path).map(|path| path.first(&object()).cloned());
        }
    }
}
