//! Registry authentication challenges (`WWW-Authenticate`, RFC 9110; token form: distribution's token authentication).

use serde::Deserialize;

use crate::config::Credential;

/// An authentication challenge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Challenge {
    Basic,
    /// A token must be fetched from `realm`.
    Bearer {
        realm: String,
        service: Option<String>,
        scope: Option<String>,
    },
}

impl Challenge {
    /// Parses a `WWW-Authenticate` header. Returns `None` for an unknown scheme.
    pub(super) fn read(header: &str) -> Option<Self> {
        let (scheme, rest) = header.trim().split_once(' ').unwrap_or((header.trim(), ""));
        if scheme.eq_ignore_ascii_case("basic") {
            return Some(Self::Basic);
        }
        if !scheme.eq_ignore_ascii_case("bearer") {
            return None;
        }
        let mut realm = None;
        let mut service = None;
        let mut scope = None;
        for (name, value) in parameters(rest) {
            match name.to_ascii_lowercase().as_str() {
                "realm" => realm = Some(value),
                "service" => service = Some(value),
                "scope" => scope = Some(value),
                _ => {}
            }
        }
        Some(Self::Bearer { realm: realm?, service, scope })
    }
}

/// Parses challenge parameters of the form `name="value", name=value`. A quoted value may hold commas and escaped
/// quotes.
fn parameters(text: &str) -> Vec<(String, String)> {
    let mut pairs = Vec::new();
    let mut rest = text.trim_start_matches([' ', ',']);
    while let Some((name, after)) = rest.split_once('=') {
        let mut value = String::new();
        let mut after = after.trim_start();
        if let Some(quoted) = after.strip_prefix('"') {
            let mut characters = quoted.char_indices();
            let mut end = quoted.len();
            while let Some((index, character)) = characters.next() {
                match character {
                    '"' => {
                        end = index + 1;
                        break;
                    }
                    '\\' => value.extend(characters.next().map(|(_, escaped)| escaped)),
                    other => value.push(other),
                }
            }
            after = quoted.get(end..).unwrap_or_default();
        } else {
            let end = after.find(',').unwrap_or(after.len());
            value.push_str(after.get(..end).unwrap_or_default().trim());
            after = after.get(end..).unwrap_or_default();
        }
        pairs.push((name.trim().to_owned(), value));
        rest = after.trim_start_matches([' ', ',']);
    }
    pairs
}

/// Derives the token scope from a registry API path, for use when the challenge names no scope.
pub(super) fn pull_scope(path: &str) -> Option<String> {
    let repository = path.split_once("/v2/")?.1.rsplitn(3, '/').nth(2)?;
    Some(format!("repository:{repository}:pull"))
}

/// The value of an `Authorization` header.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Authorization {
    Basic(Credential),
    Bearer(String),
}

/// A token server's response.
#[derive(Deserialize)]
pub(super) struct Token {
    token: Option<String>,
    access_token: Option<String>,
}

impl Token {
    pub(super) fn value(self) -> Option<String> {
        self.token.into_iter().chain(self.access_token).find(|token| !token.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenges_of_real_registries_parse() {
        let text = r#"Bearer realm="https://auth.docker.io/token",service="registry.docker.io",scope="repository:a/b:pull,push""#;
        assert_eq!(
            Challenge::read(text),
            Some(Challenge::Bearer {
                realm: "https://auth.docker.io/token".to_owned(),
                service: Some("registry.docker.io".to_owned()),
                scope: Some("repository:a/b:pull,push".to_owned()),
            })
        );
        assert_eq!(Challenge::read(r#"Basic realm="Registry""#), Some(Challenge::Basic));
        assert_eq!(
            Challenge::read(r#"bearer realm=x, error="a \"b\"""#).unwrap(),
            Challenge::Bearer { realm: "x".to_owned(), service: None, scope: None }
        );
        assert_eq!(Challenge::read("Digest realm=x"), None);
        assert_eq!(Challenge::read("Bearer service=x"), None);
    }
}
