//! Source map between field paths and positions in a YAML file.
//!
//! The deserializer reports positions and validation reports fields; an error message needs both. After a syntax error,
//! the map covers the text before it.

use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle};

/// Line and column, both from 1.
pub(super) type Position = (u32, u32);

/// Longer than any valid field path. Parsing stops at a longer path, so that the map's size stays proportional to the
/// file's.
const PATH_BYTES_MAX: usize = 400;
/// More keys and values than any valid config has.
const ENTRIES_MAX: usize = 50_000;

/// The keys and values of a file, in order.
#[derive(Debug, Default)]
pub(super) struct SourceMap {
    entries: Vec<Entry>,
}

#[derive(Debug)]
struct Entry {
    position: Position,
    path: String,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// The path of the key's mapping is the first `parent_bytes` of its own.
    Key {
        parent_bytes: usize,
    },
    Value,
    /// Null, or a blank string.
    Empty,
}

/// The next token that an open collection expects.
enum ExpectedToken {
    Key,
    Value { path: String },
    Item(usize),
}

impl SourceMap {
    /// Records the position and field path of each key and value in `yaml`, up to the first syntax error or the size
    /// limits.
    pub(super) fn parse(yaml: &str) -> Self {
        let mut entries = Vec::new();
        // The path and state of each collection that has begun and not ended.
        let mut open_collections = Vec::new();
        let parser = Parser::new_from_str(yaml.trim_start_matches('\u{feff}'));
        for (event, span) in parser.map_while(Result::ok) {
            let (text, kind, first_token) = match &event {
                Event::Scalar(text, style, ..) => (&**text, scalar_kind(text, *style), None),
                Event::Alias(..) => ("", Kind::Value, None),
                Event::MappingStart(..) => ("", Kind::Value, Some(ExpectedToken::Key)),
                Event::SequenceStart(..) => ("", Kind::Value, Some(ExpectedToken::Item(0))),
                Event::MappingEnd | Event::SequenceEnd => {
                    open_collections.pop();
                    continue;
                }
                _ => continue,
            };
            let (path, kind) = advance(open_collections.last_mut(), text, kind);
            if path.len() > PATH_BYTES_MAX || entries.len() == ENTRIES_MAX {
                break;
            }
            if let Some(first_token) = first_token {
                open_collections.push((path.clone(), first_token));
            }
            let position = [span.start.line(), span.start.col().saturating_add(1)];
            let position = position.map(|number| u32::try_from(number).unwrap_or(u32::MAX)).into();
            entries.push(Entry { position, path, kind });
        }
        Self { entries }
    }

    /// The line where `path`, or else its nearest ancestor, begins.
    pub(super) fn line_of(&self, mut path: &str) -> Option<u32> {
        loop {
            if let Some(entry) = self.entries.iter().find(|entry| entry.path == path) {
                return Some(entry.position.0);
            }
            path = path.get(..path.rfind(['.', '['])?)?;
        }
    }

    /// The field whose key or value begins at `position`, or last before it.
    pub(super) fn field_at(&self, position: Position) -> &str {
        self.back_from(position).next().map_or("", |entry| &entry.path)
    }

    /// The field whose value begins at `position`. A block mapping begins at its first key.
    pub(super) fn value_at(&self, position: Position) -> &str {
        let value = self.back_from(position).find(|entry| !matches!(entry.kind, Kind::Key { .. }));
        value.map_or("", |entry| &entry.path)
    }

    /// The mapping that begins or has a key at `position`.
    pub(super) fn mapping_at(&self, position: Position) -> &str {
        self.back_from(position).next().map_or("", |entry| match entry.kind {
            Kind::Key { parent_bytes } => entry.path.get(..parent_bytes).unwrap_or_default(),
            Kind::Value | Kind::Empty => &entry.path,
        })
    }

    /// The fields that are present but have no value.
    pub(super) fn empty_fields(&self) -> impl Iterator<Item = &str> {
        self.entries
            .iter()
            .filter(|entry| entry.kind == Kind::Empty)
            .map(|entry| entry.path.as_str())
    }

    /// The first line of each document that has content.
    pub(super) fn document_lines(&self) -> impl Iterator<Item = u32> {
        let roots =
            self.entries.iter().filter(|entry| entry.path.is_empty() && entry.kind == Kind::Value);
        roots.map(|entry| entry.position.0)
    }

    /// Whether the file has an empty document, as after a trailing `---`.
    pub(super) fn has_empty_document(&self) -> bool {
        self.empty_fields().any(str::is_empty)
    }

    fn back_from(&self, position: Position) -> impl Iterator<Item = &Entry> {
        self.entries.iter().rev().filter(move |entry| entry.position <= position)
    }
}

/// The path of `key` in the mapping at `parent`.
pub(super) fn child(parent: &str, key: &str) -> String {
    let dot = if parent.is_empty() || key.is_empty() { "" } else { "." };
    format!("{parent}{dot}{key}")
}

fn scalar_kind(text: &str, style: ScalarStyle) -> Kind {
    let is_null = style == ScalarStyle::Plain && (text == "~" || text.eq_ignore_ascii_case("null"));
    if is_null || text.trim().is_empty() { Kind::Empty } else { Kind::Value }
}

/// Moves the innermost open collection past one node, and returns that node's path and kind.
fn advance(
    collection: Option<&mut (String, ExpectedToken)>,
    text: &str,
    kind: Kind,
) -> (String, Kind) {
    let Some((parent, next)) = collection else { return (String::new(), kind) };
    match std::mem::replace(next, ExpectedToken::Key) {
        ExpectedToken::Key => {
            let path = child(parent, text);
            *next = ExpectedToken::Value { path: path.clone() };
            (path, Kind::Key { parent_bytes: parent.len() })
        }
        ExpectedToken::Value { path } => (path, kind),
        ExpectedToken::Item(index) => {
            *next = ExpectedToken::Item(index.saturating_add(1));
            (format!("{parent}[{index}]"), kind)
        }
    }
}
