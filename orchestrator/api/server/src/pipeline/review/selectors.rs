//! The field and label selectors of an access review.

use podium_types::object::list_at;
use podium_types::selector::LabelSelector;
use serde_json::Value;

pub(super) struct Selectors {
    /// The valid requirements of the field selector, in query syntax.
    pub(super) fields: String,
    pub(super) errors: Vec<String>,
}

/// Reads the selectors of `resourceAttributes`. An invalid requirement is left out, which can only make the request
/// broader.
pub(super) fn parse(attributes: &Value) -> Selectors {
    let fields = &attributes["fieldSelector"];
    let labels = &attributes["labelSelector"];
    let field_terms: Vec<Option<String>> = match fields["rawSelector"].as_str() {
        Some(raw) => vec![is_field_selector(raw).then(|| raw.to_owned())],
        None => list_at(fields, &["requirements"]).iter().map(format_field_term).collect(),
    };
    let label_validity: Vec<bool> = match labels["rawSelector"].as_str() {
        Some(raw) => vec![LabelSelector::parse(raw).is_ok()],
        None => list_at(labels, &["requirements"])
            .iter()
            .map(|term| {
                matches!(
                    term["operator"].as_str(),
                    Some("In" | "NotIn" | "Exists" | "DoesNotExist")
                )
            })
            .collect(),
    };
    let field_validity: Vec<bool> = field_terms.iter().map(Option::is_some).collect();
    let mut errors = Vec::new();
    for (name, validity) in [("fieldSelector", field_validity), ("labelSelector", label_validity)] {
        if validity.contains(&false) {
            let extent = if validity.contains(&true) { "partially ignored" } else { "ignored" };
            errors.push(format!("spec.resourceAttributes.{name} {extent} due to parse error"));
        }
    }
    let valid_terms: Vec<String> = field_terms.into_iter().flatten().collect();
    Selectors { fields: valid_terms.join(","), errors }
}

fn is_field_selector(raw: &str) -> bool {
    raw.replace("\\,", "").split(',').all(|term| term.is_empty() || term.contains('='))
}

fn format_field_term(requirement: &Value) -> Option<String> {
    let operator = match requirement["operator"].as_str()? {
        "In" => "=",
        "NotIn" => "!=",
        _ => return None,
    };
    let [value] = list_at(requirement, &["values"]) else { return None };
    let escape = |text: &str| text.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=");
    Some(format!("{}{operator}{}", escape(requirement["key"].as_str()?), escape(value.as_str()?)))
}
