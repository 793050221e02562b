//! Variable interpolation: `$NAME`, `${NAME}`, and `${NAME<operator>text}` with `:-`, `-`, `:?`, `?`, `:+` or `+`.

use std::collections::BTreeSet;

use crate::document::{Node, Value};
use crate::error::{Error, ErrorKind, Location, Warning};

/// Bounds the recursion.
const NESTING_MAX: usize = 64;

pub(super) struct Interpolator<'a> {
    pub(super) lookup: &'a dyn Fn(&str) -> Option<String>,
    pub(super) warnings: &'a mut BTreeSet<Warning>,
}

impl Interpolator<'_> {
    /// Expands all strings of a document, except its keys.
    pub(super) fn expand_node(&mut self, node: &mut Node) -> Result<(), Error> {
        match &mut node.value {
            Value::Text(text) => *text = self.expand(text, &node.location)?,
            Value::List(items) => items.iter_mut().try_for_each(|item| self.expand_node(item))?,
            Value::Map(map) => map.values_mut().try_for_each(|item| self.expand_node(item))?,
            Value::Null | Value::Bool(_) | Value::Integer(_) | Value::Float(_) => {}
        }
        Ok(())
    }

    /// Replaces each `$NAME` and `${...}` in `text`. `$$`, or a `$` that no name follows, gives a literal `$`.
    pub(super) fn expand(&mut self, text: &str, location: &Location) -> Result<String, Error> {
        let mut expanded = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('$') {
            expanded.push_str(before);
            if let Some(braced) = after.strip_prefix('{') {
                let end = find_closing_brace(braced)
                    .ok_or_else(|| location.error(ErrorKind::Interpolation))?;
                expanded.push_str(&self.evaluate(&braced[..end], location)?);
                rest = &braced[end + 1..];
            } else if let (name, tail) = split_name(after)
                && !name.is_empty()
            {
                expanded.push_str(&self.evaluate(name, location)?);
                rest = tail;
            } else {
                expanded.push('$');
                rest = after.strip_prefix('$').unwrap_or(after);
            }
        }
        Ok(expanded + rest)
    }

    /// Evaluates `NAME` or `NAME<operator>text`, as a shell does: `-` gives `text` if the variable is unset, `+` gives
    /// `text` if it is set, and `?` fails with `text` if it is unset. With `:` before the operator, an empty variable
    /// counts as unset.
    fn evaluate(&mut self, expression: &str, location: &Location) -> Result<String, Error> {
        let (name, modifier) = split_name(expression);
        if name.is_empty() {
            return Err(location.error(ErrorKind::Interpolation));
        }
        let value = (self.lookup)(name);
        if modifier.is_empty() {
            if value.is_none() {
                self.warnings.insert(location.warning(format!(
                    "variable {name} is not set, and is replaced by an empty string"
                )));
            }
            return Ok(value.unwrap_or_default());
        }
        let (value, operation) = match modifier.strip_prefix(':') {
            Some(operation) => (value.filter(|value| !value.is_empty()), operation),
            None => (value, modifier),
        };
        match (operation.split_at_checked(1), value) {
            (Some(("-" | "?", _)), Some(value)) => Ok(value),
            (Some(("-", text)), None) | (Some(("+", text)), Some(_)) => self.expand(text, location),
            (Some(("+", _)), None) => Ok(String::new()),
            (Some(("?", text)), None) => {
                let message = self.expand(text, location)?;
                Err(location.error(ErrorKind::RequiredVariable { name: name.to_owned(), message }))
            }
            _ => Err(location.error(ErrorKind::Interpolation)),
        }
    }
}

fn split_name(text: &str) -> (&str, &str) {
    if text.starts_with(|first: char| first.is_ascii_digit()) {
        return ("", text);
    }
    let end = text.find(|character: char| !character.is_ascii_alphanumeric() && character != '_');
    text.split_at(end.unwrap_or(text.len()))
}

fn find_closing_brace(text: &str) -> Option<usize> {
    let mut depth = 0;
    for (index, byte) in text.bytes().enumerate() {
        match byte {
            b'{' if depth == NESTING_MAX => return None,
            b'{' => depth += 1,
            b'}' if depth == 0 => return Some(index),
            b'}' => depth -= 1,
            _ => {}
        }
    }
    None
}
