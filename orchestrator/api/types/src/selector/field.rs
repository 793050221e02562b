//! Field selectors.
//!
//! As in Kubernetes, each kind's definition lists its selectable fields. Both the field names and the matched objects
//! are in the served version.

use std::fmt;

use serde_json::Value;

use super::SelectorError;
use crate::kind::Name;
use crate::object::{bool_at, str_at};
use crate::resource::Resource;

/// One term of a field selector.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Term {
    field: Field,
    value: String,
    /// True for `=` and `==`, false for `!=`.
    equal: bool,
}

/// A field selector: terms that must all match.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FieldSelector {
    terms: Vec<Term>,
}

impl FieldSelector {
    /// Parses `a=b,c==d,e!=f`. A backslash escapes `,`, `=` and `\`.
    ///
    /// # Errors
    /// If the text is malformed or the resource does not support the field.
    pub fn parse(resource: &Resource, text: &str) -> Result<Self, SelectorError> {
        let mut terms = Vec::new();
        for part in split(text) {
            if part.is_empty() {
                continue;
            }
            let (field, equal, value) = split_term(part).ok_or_else(|| {
                SelectorError(format!("invalid selector: '{text}'; can't understand '{part}'"))
            })?;
            let mut selectable = metadata_fields(resource).chain(resource.fields().iter().cloned());
            let field = selectable
                .find(|selectable| selectable.name == field)
                .ok_or_else(|| unsupported(resource, field))?;
            terms.push(Term { field, value: unescape(value)?, equal });
        }
        Ok(Self { terms })
    }

    /// Whether every object is selected.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.terms.is_empty()
    }

    /// Whether an object is selected.
    #[must_use]
    pub fn matches(&self, object: &Value) -> bool {
        self.terms
            .iter()
            .all(|term| ((term.field.read)(object, &term.field.name) == term.value) == term.equal)
    }

    /// The exact value that the selector requires for a field, if any. A list can use it to look up one object or one
    /// node's pods.
    #[must_use]
    pub fn exact(&self, field: &str) -> Option<&str> {
        self.terms
            .iter()
            .find(|term| term.equal && term.field.name == field)
            .map(|term| term.value.as_str())
    }
}

impl fmt::Display for FieldSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, term) in self.terms.iter().enumerate() {
            let comma = if index > 0 { "," } else { "" };
            let operator = if term.equal { "=" } else { "!=" };
            write!(f, "{comma}{}{operator}", term.field.name)?;
            for c in term.value.chars() {
                if matches!(c, '\\' | ',' | '=') {
                    f.write_str("\\")?;
                }
                write!(f, "{c}")?;
            }
        }
        Ok(())
    }
}

/// A field that objects can be selected by.
#[derive(Debug, Clone)]
pub struct Field {
    /// The field's name in a selector, such as `spec.nodeName`.
    pub name: Name,
    /// Extracts the field's value as a string. An absent value yields an empty string, or `false` for a boolean.
    read: fn(&Value, &str) -> String,
}

impl PartialEq for Field {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for Field {}

impl Field {
    /// A string field whose name is its path.
    #[must_use]
    pub fn path(name: impl Into<Name>) -> Self {
        let read = |object: &Value, name: &str| {
            let path: Vec<&str> = name.split('.').collect();
            str_at(object, &path).unwrap_or_default().to_owned()
        };
        Self { name: name.into(), read }
    }

    /// A boolean field, matched as `true` or `false`.
    #[must_use]
    pub fn flag(name: impl Into<Name>) -> Self {
        let read = |object: &Value, name: &str| {
            let path: Vec<&str> = name.split('.').collect();
            bool_at(object, &path).to_string()
        };
        Self { name: name.into(), read }
    }

    /// A field whose value `read` computes from the object and the field's name.
    #[must_use]
    pub fn read_by(name: impl Into<Name>, read: fn(&Value, &str) -> String) -> Self {
        Self { name: name.into(), read }
    }
}

/// The selectable metadata fields. A cluster-scoped kind supports the namespace only if it defines no selectable fields
/// of its own.
fn metadata_fields(resource: &Resource) -> impl Iterator<Item = Field> {
    let namespace = resource.namespaced() || resource.fields().is_empty();
    let names = ["metadata.name", "metadata.namespace"];
    names.into_iter().take(1 + usize::from(namespace)).map(Field::path)
}

fn unsupported(resource: &Resource, field: &str) -> SelectorError {
    SelectorError(if resource.fields().is_empty() {
        format!(
            r#"{field:?} is not a known field selector: only "metadata.name", "metadata.namespace""#
        )
    } else {
        format!("field label not supported: {field}")
    })
}

/// Splits at unescaped commas.
fn split(text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut escaped = false;
    for (index, c) in text.char_indices() {
        if c == ',' && !escaped {
            parts.push(&text[start..index]);
            start = index + 1;
        }
        escaped = c == '\\' && !escaped;
    }
    parts.push(&text[start..]);
    parts
}

/// Splits a term into its field, whether it tests for equality, and its still escaped value.
fn split_term(term: &str) -> Option<(&str, bool, &str)> {
    let at = term.find('=')?;
    let field = &term[..at];
    let value = &term[at + 1..];
    if let Some(field) = field.strip_suffix('!') {
        return Some((field, false, value));
    }
    Some((field, true, value.strip_prefix('=').unwrap_or(value)))
}

fn unescape(text: &str) -> Result<String, SelectorError> {
    let mut value = String::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => match chars.next() {
                Some(literal @ ('\\' | ',' | '=')) => value.push(literal),
                other => {
                    let other = other.map(String::from).unwrap_or_default();
                    return Err(SelectorError(format!(
                        "invalid field selector: invalid escape sequence: \\{other}"
                    )));
                }
            },
            '=' => {
                return Err(SelectorError(
                    "invalid field selector: unescaped character in value: =".to_owned(),
                ));
            }
            _ => value.push(c),
        }
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::FieldSelector;
    use crate::resource::{Resource, of};

    #[test]
    fn field_selector_matches_pod_fields() {
        let pod = json!({"metadata": {"name": "a", "namespace": "b"}, "spec": {"nodeName": "n"}, "status": {"phase": "Running"}});
        let matches =
            |text| FieldSelector::parse(of("Pod"), text).expect("a selector").matches(&pod);
        for text in [
            "",
            "metadata.name=a",
            "spec.nodeName==n",
            "status.phase!=Succeeded,status.phase!=Failed",
            "spec.hostNetwork=false",
        ] {
            assert!(matches(text), "{text}");
        }
        for text in [
            "metadata.name=b",
            "spec.nodeName!=n",
            "status.podIP=1.2.3.4",
            "metadata.name=a,spec.nodeName=m",
        ] {
            assert!(!matches(text), "{text}");
        }
        let selector =
            FieldSelector::parse(of("Pod"), "status.phase!=x,spec.nodeName=n").expect("a selector");
        assert_eq!(
            (selector.exact("spec.nodeName"), selector.exact("status.phase")),
            (Some("n"), None)
        );
    }

    #[test]
    fn unsupported_selector_fields_are_rejected() {
        let error =
            |kind: &Resource, text| FieldSelector::parse(kind, text).unwrap_err().to_string();
        assert_eq!(error(of("Pod"), "spec.foo=x"), "field label not supported: spec.foo");
        assert_eq!(
            error(of("Deployment"), "spec.replicas=1"),
            r#""spec.replicas" is not a known field selector: only "metadata.name", "metadata.namespace""#
        );
        assert_eq!(error(of("Pod"), "a"), "invalid selector: 'a'; can't understand 'a'");
    }

    #[test]
    fn event_selectors_use_the_field_names_of_the_serving_group() {
        let core = json!({"involvedObject": {"kind": "Pod", "name": "a=b"}, "reason": "Killing", "source": {"component": "kubelet"}});
        let events = json!({"regarding": {"kind": "Pod", "name": "a=b"}, "reason": "Killing", "reportingController": "kubelet"});
        for (kind, text, event) in [
            ("Event", r"involvedObject.kind=Pod,involvedObject.name=a\=b,reason=Killing", &core),
            ("events.k8s.io/Event", r"regarding.kind=Pod,regarding.name=a\=b", &events),
        ] {
            let selector = FieldSelector::parse(of(kind), text).expect("a selector");
            assert!(selector.matches(event), "{text}");
        }
        assert!(
            FieldSelector::parse(of("Event"), "source=kubelet").expect("a selector").matches(&core)
        );
    }

    proptest! {
        #[test]
        fn field_selector_escaping_round_trips(value in "\\PC{0,12}", equal in any::<bool>()) {
            let object = json!({"metadata": {"name": value}});
            let selector = FieldSelector { terms: vec![super::Term { field: super::Field::path("metadata.name"), value, equal }] };
            let again = FieldSelector::parse(of("Pod"), &selector.to_string()).expect("what we print");
            prop_assert_eq!(&again, &selector);
            prop_assert_eq!(again.matches(&object), equal);
        }

        #[test]
        fn parsing_never_panics(text in "\\PC{0,40}", near in "(metadata.name|type|[=,!\\\\a]){0,8}") {
            let _ = FieldSelector::parse(of("Secret"), &text);
            let _ = FieldSelector::parse(of("Secret"), &near);
        }
    }
}
