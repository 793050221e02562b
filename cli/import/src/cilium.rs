//! Translates Cilium's network policies into NetworkPolicies. Does no I/O.
//!
//! A translation allows nothing that its original denied. What a NetworkPolicy cannot allow exactly is left out and
//! reported. A policy that denies, or whose pods cannot be selected, is not translated.

mod rules;
mod selectors;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use podium_restore::{Objects, format_key};
use podium_types::kind::resources;
use podium_types::object::items;
use podium_types::{LabelSelector, ObjectKey, object};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::classes::ImportChoices;
use crate::findings::{Findings, Verdict};
use crate::source::Contents;
use rules::{Addresses, Direction, RuleTranslator};
use selectors::{Selector, UnknownLabel};

const KINDS: [&str; 2] = ["ciliumnetworkpolicies", "ciliumclusterwidenetworkpolicies"];

/// Why a policy has no translation.
#[derive(Debug, thiserror::Error)]
enum Untranslatable {
    #[error("{0}")]
    Unreadable(#[from] serde_json::Error),
    #[error("it has no spec")]
    Empty,
    #[error("a NetworkPolicy cannot deny, nor add requirements to other policies")]
    Denies,
    #[error(transparent)]
    Label(#[from] UnknownLabel),
    #[error(transparent)]
    Selector(#[from] podium_types::selector::SelectorError),
    #[error("the NetworkPolicy {0} exists already")]
    NameTaken(String),
}

/// One of a policy's specs. Any other field, such as `nodeSelector`, prevents the translation.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Spec {
    endpoint_selector: Selector,
    #[serde(default)]
    ingress: Vec<Value>,
    #[serde(default)]
    egress: Vec<Value>,
    #[serde(default)]
    ingress_deny: Vec<IgnoredAny>,
    #[serde(default)]
    egress_deny: Vec<IgnoredAny>,
    #[serde(default)]
    enable_default_deny: DefaultDeny,
    #[serde(default, rename = "description")]
    _description: Option<IgnoredAny>,
    #[serde(default, rename = "labels")]
    _labels: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct DefaultDeny {
    ingress: Option<bool>,
    egress: Option<bool>,
}

#[derive(Default)]
struct Translation {
    manifests: Vec<Value>,
    /// What the original allowed, and the translation does not.
    differences: BTreeSet<String>,
}

/// Replaces the policies that apply to the imported namespaces. `existing` are the destination's objects.
pub(crate) fn translate_all(
    contents: &mut Contents,
    existing: &Objects,
    choices: ImportChoices<'_>,
    findings: &mut Findings,
) {
    let applies = |key: &ObjectKey| {
        key.resource.group == "cilium.io"
            && KINDS.contains(&&*key.resource.resource)
            && (key.namespace.is_empty() || contents.has_namespace(&key.namespace))
            && !choices.skips(key)
    };
    let policies: Objects = contents
        .iter_all()
        .filter(|(key, _)| applies(key))
        .map(|(key, policy)| (key.clone(), policy.clone()))
        .collect();
    let addresses = Addresses::read(existing);
    for (key, policy) in policies {
        let Translation { manifests, differences } =
            match translate(contents, &addresses, &key, &policy) {
                Ok(translation) => translation,
                Err(error) => {
                    findings.add(
                        Verdict::Unprotected,
                        &key,
                        format!("it cannot be translated: {error}"),
                    );
                    continue;
                }
            };
        let degree = if differences.is_empty() { "means the same" } else { "allows less" };
        for manifest in &manifests {
            let new_key = object::key_of(resources::NETWORK_POLICIES, manifest);
            findings.add(
                Verdict::Replaced,
                &key,
                format!("{} in {} {degree}", format_key(&new_key), new_key.namespace),
            );
            let mut created = manifest.clone();
            created["metadata"]["uid"] =
                json!(format!("import-{}-{}", new_key.namespace, format_key(&new_key)));
            contents.objects.insert(new_key, created);
        }
        if manifests.is_empty() {
            findings.add(Verdict::NotCopied, &key, "it isolates no pod of the imported namespaces");
        } else if key.namespace.is_empty() {
            findings.add(
                Verdict::Changed,
                &key,
                "its translation applies only to the imported namespaces",
            );
        }
        for difference in differences {
            findings.add(Verdict::CannotWork, &key, difference);
        }
        findings.manifests.extend(manifests);
        findings.translated.insert(key.clone());
        // The checks of ingress controllers still read the original.
        contents.objects.remove(&key);
        contents.others.insert(key, policy);
    }
}

fn translate(
    contents: &Contents,
    addresses: &Addresses,
    key: &ObjectKey,
    policy: &Value,
) -> Result<Translation, Untranslatable> {
    let specs: Vec<&Value> = policy.get("spec").into_iter().chain(items(policy, "specs")).collect();
    if specs.is_empty() {
        return Err(Untranslatable::Empty);
    }
    let prefix = if key.namespace.is_empty() { "cilium-clusterwide" } else { "cilium" };
    let mut translation = Translation::default();
    for (index, spec) in specs.iter().enumerate() {
        let spec = Spec::deserialize(*spec)?;
        let subject = spec.endpoint_selector.split()?;
        let mut translator = RuleTranslator {
            addresses,
            is_cluster_wide: key.namespace.is_empty(),
            differences: &mut translation.differences,
        };
        let Some(mut translated) = translate_directions(&spec, &mut translator)? else { continue };
        translated["podSelector"] = subject.pods;
        let name = match specs.len() {
            1 => format!("{prefix}-{}", key.name),
            _ => format!("{prefix}-{}-{index}", key.name),
        };
        for namespace in list_namespaces(contents, key, subject.namespaces.as_ref())? {
            if contents.objects.contains_key(&ObjectKey::new(
                resources::NETWORK_POLICIES,
                namespace,
                &*name,
            )) {
                return Err(Untranslatable::NameTaken(name));
            }
            translation.manifests.push(json!({
                "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
                "metadata": {"name": name, "namespace": namespace}, "spec": translated,
            }));
        }
    }
    Ok(translation)
}

/// Returns a NetworkPolicy's spec without its selector, or `None` if the original isolates in no direction.
fn translate_directions(
    spec: &Spec,
    translator: &mut RuleTranslator<'_>,
) -> Result<Option<Value>, Untranslatable> {
    let has_requirements = |rule: &Value| {
        !items(rule, "fromRequires").is_empty() || !items(rule, "toRequires").is_empty()
    };
    if !spec.ingress_deny.is_empty()
        || !spec.egress_deny.is_empty()
        || spec.ingress.iter().chain(&spec.egress).any(has_requirements)
    {
        return Err(Untranslatable::Denies);
    }
    let mut translated = json!({});
    let mut types = Vec::new();
    for (direction, name, field, rules, isolates) in [
        (Direction::Ingress, "Ingress", "ingress", &spec.ingress, spec.enable_default_deny.ingress),
        (Direction::Egress, "Egress", "egress", &spec.egress, spec.enable_default_deny.egress),
    ] {
        if rules.is_empty() {
            continue;
        }
        if isolates == Some(false) {
            translator.differences.insert(format!("its {field} rules are left out, because a NetworkPolicy cannot allow without isolating"));
            continue;
        }
        types.push(name);
        let allowed: Vec<Value> =
            rules.iter().flat_map(|rule| translator.translate(rule, direction)).collect();
        if !allowed.is_empty() {
            translated[field] = allowed.into();
        }
    }
    translated["policyTypes"] = json!(types);
    Ok((!types.is_empty()).then_some(translated))
}

/// Lists the imported namespaces in which a policy selects pods.
fn list_namespaces<'a>(
    contents: &'a Contents,
    policy: &ObjectKey,
    selector: Option<&Value>,
) -> Result<Vec<&'a str>, Untranslatable> {
    let selector =
        selector.map_or_else(|| Ok(LabelSelector::everything()), LabelSelector::from_object)?;
    let is_selected = |key: &ObjectKey, namespace: &Value| {
        let read_label = |label: &str| {
            if label == selectors::NAME_LABEL {
                Some(&*key.name)
            } else {
                object::label(namespace, label)
            }
        };
        ["", &key.name].contains(&&*policy.namespace) && selector.matches_labels(read_label)
    };
    let namespaces =
        contents.objects.iter().filter(|(key, _)| key.resource == resources::NAMESPACES);
    Ok(namespaces
        .filter(|(key, namespace)| is_selected(key, namespace))
        .map(|(key, _)| &*key.name)
        .collect())
}
