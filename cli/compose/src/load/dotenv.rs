//! The format of `.env` and `env_file`. Errors never quote a line, because values are often passwords.

use std::collections::BTreeSet;

use super::Environment;
use super::interpolate::Interpolator;
use crate::error::{Error, ErrorKind, Location, Warning};

/// Parses a `.env` file, and adds its variables to `variables`. `outer` is the surrounding environment, which takes
/// precedence over them in interpolation.
pub(super) fn parse(
    text: &str,
    file: &Location,
    outer: &Environment,
    variables: &mut Environment,
    warnings: &mut BTreeSet<Warning>,
) -> Result<(), Error> {
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let line = text[..text.len() - rest.len()].matches('\n').count() + 1;
        let location = Location { line, ..file.clone() };
        if rest.starts_with('#') {
            rest = split_line(rest).1.trim_start();
            continue;
        }
        let statement = rest.strip_prefix("export ").unwrap_or(rest);
        let (name, after) =
            statement.split_at(statement.find(['=', ':', '\n']).unwrap_or(statement.len()));
        let name = name.trim();
        if name.is_empty()
            || !name
                .chars()
                .all(|character| character.is_alphanumeric() || "_.-[]".contains(character))
        {
            return Err(location.error(ErrorKind::Expected("NAME=value")));
        }
        // A name without a value takes its value from `outer`, if it has one there.
        let Some(after) = after.strip_prefix(['=', ':']) else {
            variables.extend(outer.get(name).map(|value| (name.to_owned(), value.clone())));
            rest = after.trim_start();
            continue;
        };
        let unterminated = || location.error(ErrorKind::Expected("a closing quote"));
        let (template, after) =
            split_value(after.trim_start_matches([' ', '\t'])).ok_or_else(unterminated)?;
        let lookup = |name: &str| outer.get(name).or(variables.get(name)).cloned();
        let value = Interpolator { lookup: &lookup, warnings }.expand(&template, &location)?;
        variables.insert(name.to_owned(), value);
        rest = after.trim_start();
    }
    Ok(())
}

/// Parses the format `raw`, which has neither quotes nor interpolation.
pub(super) fn parse_raw(text: &str, outer: &Environment, variables: &mut Environment) {
    for line in text.lines().map(str::trim_start).filter(|line| !line.starts_with('#')) {
        match line.split_once('=') {
            Some((name, value)) => drop(variables.insert(name.to_owned(), value.to_owned())),
            None => variables.extend(outer.get(line).map(|value| (line.to_owned(), value.clone()))),
        }
    }
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

/// Splits a quoted or unquoted value off `text`. Returns it as a template for interpolation, in which a literal `$` is
/// `$$`, and the remaining text. Returns `None` if the closing quote is missing.
fn split_value(text: &str) -> Option<(String, &str)> {
    let mut characters = text.chars();
    let Some(quote @ ('"' | '\'')) = characters.next() else {
        let (line, rest) = split_line(text);
        let value = line.split_once(" #").map_or(line, |(value, _)| value);
        return Some((value.trim_end().to_owned(), rest));
    };
    let mut template = String::new();
    loop {
        match characters.next()? {
            character if character == quote => break,
            '\\' => match (quote, characters.next()?) {
                (_, escaped) if escaped == quote => template.push(quote),
                ('"', 'n') => template.push('\n'),
                ('"', 'r') => template.push('\r'),
                ('"', 't') => template.push('\t'),
                ('"', '\\') => template.push('\\'),
                ('"', '$') => template.push_str("$$"),
                (_, other) => template.extend(['\\', other]),
            },
            character => template.push(character),
        }
    }
    Some((if quote == '"' { template } else { template.replace('$', "$$") }, characters.as_str()))
}
