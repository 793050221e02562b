//! Parses YAML into [`Node`]s. Aliases and merge keys are expanded, and plain scalars are typed as Go's `yaml.v3` types
//! them.

use std::collections::BTreeMap;

use serde_saphyr::granit_parser::{self, Event, Parser, ScalarStyle, StrInput};

use super::{Map, Node, Tag, Value};
use crate::error::{Error, ErrorKind, Location};

/// Limits what aliases can expand to. It is far more than a project with a hundred services has.
const NODES_MAX: usize = 250_000;

/// Parses each document of a file.
pub(crate) fn parse(text: &str, file: &Location) -> Result<Vec<Node>, Error> {
    let parser = Parser::new_from_str(text);
    let mut reader = Reader { parser, file, anchors: BTreeMap::new(), node_count: 0 };
    let mut documents = Vec::new();
    while let Some(document) = reader.read_node(file)? {
        documents.push(document);
    }
    Ok(documents)
}

struct Reader<'a> {
    parser: Parser<'a, StrInput<'a>>,
    file: &'a Location,
    /// Each anchor's node, with the number of nodes in it.
    anchors: BTreeMap<usize, (Node, usize)>,
    node_count: usize,
}

impl Reader<'_> {
    /// Reads the next YAML node with its children. Returns `None` at the end of a collection or of the file.
    fn read_node(&mut self, parent: &Location) -> Result<Option<Node>, Error> {
        while let Some(next) = self.parser.next_event() {
            let (event, span) = next.map_err(|error| {
                let location = Location { line: error.marker().line(), ..self.file.clone() };
                location.error(ErrorKind::Yaml(error.info()))
            })?;
            let location = Location { line: span.start.line(), ..parent.clone() };
            let count_before = self.node_count;
            let value = match &event {
                Event::SequenceEnd | Event::MappingEnd | Event::StreamEnd => break,
                Event::Alias(anchor) => return self.expand_alias(*anchor, &location).map(Some),
                Event::Scalar(text, style, _, tag) => {
                    let is_text =
                        tag.as_ref().is_some_and(|tag| tag.is_yaml_core_schema_tag("str"));
                    if *style == ScalarStyle::Plain && !is_text {
                        infer_scalar_type(text)
                    } else {
                        Value::from(&**text)
                    }
                }
                Event::SequenceStart(..) => self.read_list(&location)?.into(),
                Event::MappingStart(..) => self.read_map(&location)?.into(),
                _ => continue,
            };
            self.node_count += 1;
            let node = Node { value, tag: read_tag(event.tag(), &location)?, location };
            // An anchor's size is kept in order to limit what aliases expand to.
            if let Some(anchor) = event.anchor_id() {
                self.anchors.insert(anchor, (node.clone(), self.node_count - count_before));
            }
            return Ok(Some(node));
        }
        Ok(None)
    }

    fn expand_alias(&mut self, anchor: usize, location: &Location) -> Result<Node, Error> {
        let cycle = || location.error(ErrorKind::Cycle("the alias".to_owned()));
        let (node, size) = self.anchors.get(&anchor).ok_or_else(cycle)?;
        self.node_count += size;
        if self.node_count > NODES_MAX {
            return Err(
                location.error(ErrorKind::Yaml("the aliases expand to too many values".to_owned()))
            );
        }
        Ok(node.clone())
    }

    fn read_list(&mut self, location: &Location) -> Result<Vec<Node>, Error> {
        let mut items = Vec::new();
        while let Some(item) = self.read_node(location)? {
            items.push(item);
        }
        Ok(items)
    }

    /// Reads a mapping up to its end. The mappings under a merge key (`<<`) supply the keys that it does not have
    /// itself.
    fn read_map(&mut self, location: &Location) -> Result<Map, Error> {
        let mut map = Map::new();
        let mut merged = Vec::new();
        while let Some(key) = self.read_node(location)? {
            let name = key.text()?;
            let location = Location { key: name.as_str().into(), ..key.location };
            let Some(node) = self.read_node(&location)? else { break };
            if name == "<<" {
                merged.extend(if let Value::List(items) = node.value { items } else { vec![node] });
            } else if let Some(earlier) =
                map.insert(name, Node { location: location.clone(), ..node })
            {
                return Err(location.error(ErrorKind::DuplicateKey(earlier.location.line)));
            }
        }
        for source in merged {
            source.check_map()?;
            for (key, node) in source.entries() {
                map.entry(key.clone()).or_insert_with(|| node.clone());
            }
        }
        Ok(map)
    }
}

fn read_tag(tag: Option<&granit_parser::Tag>, location: &Location) -> Result<Tag, Error> {
    match tag.filter(|tag| !tag.is_yaml_core_schema()).map(granit_parser::Tag::suffix) {
        None => Ok(Tag::None),
        Some("reset") => Ok(Tag::Reset),
        Some("override") => Ok(Tag::Override),
        Some(other) => Err(location
            .invalid(&format!("!{other}"), "a known tag; quote a value that starts with `!`")),
    }
}

fn infer_scalar_type(text: &str) -> Value {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => Value::Bool(true),
        "false" | "False" | "FALSE" => Value::Bool(false),
        _ => parse_number(text).unwrap_or_else(|| text.into()),
    }
}

/// Parses a YAML integer (decimal, `0x`, `0o`, `0b`, or octal with a leading zero) or decimal fraction. Underscores are
/// ignored.
fn parse_number(text: &str) -> Option<Value> {
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    if !unsigned.starts_with(|first: char| first.is_ascii_digit() || first == '.') {
        return None;
    }
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let digits = unsigned.replace('_', "");
    let (radix, rest) = match digits.split_at_checked(2) {
        Some(("0x", rest)) => (16, rest),
        Some(("0o", rest)) => (8, rest),
        Some(("0b", rest)) => (2, rest),
        _ if digits.starts_with('0') => (8, digits.as_str()),
        _ => (10, digits.as_str()),
    };
    if let Ok(number) = i64::from_str_radix(rest, radix) {
        return Some(Value::Integer(number.checked_mul(sign)?));
    }
    // A long run of digits, or one with an `e` in it, is a key or a hash that a float would corrupt.
    let is_decimal = digits.contains('.') && !digits.contains(['e', 'E']);
    if is_decimal { text.replace('_', "").parse().ok().map(Value::Float) } else { None }
}
