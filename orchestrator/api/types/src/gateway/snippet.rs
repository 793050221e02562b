//! Reads the nginx snippets that do nothing but change headers.

/// The longest snippet that is read.
const SNIPPET_BYTES_MAX: usize = 16 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    SetRequest,
    SetResponse,
    /// Unless `is_always`, error responses are left out.
    AddResponse {
        is_always: bool,
    },
}

/// Setting an empty value removes the header. The value may have nginx's variables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeaderChange {
    pub operation: Operation,
    pub name: String,
    pub value: String,
}

/// Returns `None` if the snippet does anything else, or cannot be read.
#[must_use]
pub fn parse(snippet: &str) -> Option<Vec<HeaderChange>> {
    if snippet.len() > SNIPPET_BYTES_MAX {
        return None;
    }
    let mut changes = Vec::new();
    for words in split_directives(snippet)? {
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let (operation, headers): (Operation, Vec<(&str, &str)>) = match words[..] {
            // The gateway passes WebSockets on by itself.
            ["proxy_http_version", "1.1"] => continue,
            ["proxy_set_header", name, value] if is_upgrade(name, value) => continue,
            ["proxy_set_header", name, value] => (Operation::SetRequest, vec![(name, value)]),
            ["more_set_input_headers", ref lines @ ..] => {
                (Operation::SetRequest, lines.iter().copied().map(split_line).collect())
            }
            ["more_set_headers", ref lines @ ..] => {
                (Operation::SetResponse, lines.iter().copied().map(split_line).collect())
            }
            ["more_clear_headers" | "proxy_hide_header", ref names @ ..] => {
                (Operation::SetResponse, names.iter().map(|name| (*name, "")).collect())
            }
            ["add_header", name, value] => {
                (Operation::AddResponse { is_always: false }, vec![(name, value)])
            }
            ["add_header", name, value, "always"] => {
                (Operation::AddResponse { is_always: true }, vec![(name, value)])
            }
            _ => return None,
        };
        for (name, value) in headers {
            if !is_header_name(name) {
                return None;
            }
            changes.push(HeaderChange {
                operation,
                name: name.to_owned(),
                value: value.trim().to_owned(),
            });
        }
    }
    Some(changes)
}

/// Options and wildcards are not names.
pub(crate) fn is_header_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphabetic())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

fn is_upgrade(name: &str, value: &str) -> bool {
    ["connection", "upgrade"].contains(&name.to_ascii_lowercase().as_str()) && !value.is_empty()
}

fn split_line(line: &str) -> (&str, &str) {
    line.split_once(':').unwrap_or((line, ""))
}

/// Returns the words of each directive. Blocks are refused, as are escapes other than that of a quote.
fn split_directives(snippet: &str) -> Option<Vec<Vec<String>>> {
    let mut directives = Vec::new();
    let mut words = Vec::new();
    let mut characters = snippet.chars().peekable();
    while let Some(first) = characters.next() {
        match first {
            ';' => directives.push(std::mem::take(&mut words)),
            '#' => while characters.next_if(|character| *character != '\n').is_some() {},
            '"' | '\'' => words.push(read_quoted(&mut characters, first)?),
            _ if first.is_whitespace() => {}
            _ => {
                let rest = std::iter::from_fn(|| {
                    characters.next_if(|character| !character.is_whitespace() && *character != ';')
                });
                let word: String = std::iter::once(first).chain(rest).collect();
                if word.contains(['{', '}', '\\']) {
                    return None;
                }
                words.push(word);
            }
        }
    }
    words.is_empty().then_some(directives)
}

fn read_quoted(characters: &mut impl Iterator<Item = char>, quote: char) -> Option<String> {
    let mut word = String::new();
    loop {
        match characters.next()? {
            '\\' => word.push(characters.next().filter(|escaped| ['"', '\''].contains(escaped))?),
            character if character == quote => return Some(word),
            character => word.push(character),
        }
    }
}
