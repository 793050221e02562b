//! IngressClass validation and default class selection.

use jiff::Timestamp;
use serde_json::Value;

use crate::defaults::set_default;
use crate::object::{self, str_at};
use crate::resource::{ResourceDefinition, Rules, Scope};
use crate::table::{self, AGE, Column, NAME, age_cell, name, string};
use crate::validation::{Path, Report, text};
use crate::{GroupResource, names};

/// The API resource `ingressclasses.networking.k8s.io`.
pub const RESOURCE: GroupResource = GroupResource::new("networking.k8s.io", "ingressclasses");

/// The annotation that is set to `"true"` on the default IngressClass.
pub const DEFAULT_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";

const CONTROLLER_BYTES_MAX: usize = 250;

pub(in crate::kinds) fn definition() -> ResourceDefinition {
    ResourceDefinition {
        scope: Scope::Cluster,
        has_generation: true,
        ..ResourceDefinition::new(RESOURCE, "IngressClass", IngressClass)
    }
}

/// Returns the newest of the classes that are marked as default.
pub fn find_default<'a>(classes: impl IntoIterator<Item = &'a Value>) -> Option<&'a Value> {
    let is_default = |class: &&Value| object::annotation(class, DEFAULT_ANNOTATION) == Some("true");
    let age = |class: &&'a Value| {
        (std::cmp::Reverse(object::creation_timestamp(class)), object::name(class))
    };
    classes.into_iter().filter(is_default).min_by_key(age)
}

struct IngressClass;

impl Rules for IngressClass {
    fn set_defaults(&self, object: &mut Value) {
        if let Some(Value::Object(parameters)) = object.pointer_mut("/spec/parameters") {
            set_default(parameters, "scope", "Cluster");
        }
    }

    fn validate(&self, report: &mut Report, object: &Value, old: Option<&Value>) {
        let root = Path::Root;
        let spec = &object["spec"];
        let path = root.child("spec");
        let field = path.child("controller");
        let controller = text(spec, "controller");
        if let Some(old) = old {
            report.immutable(&field, &spec["controller"], &old["spec"]["controller"]);
        }
        if controller.len() > CONTROLLER_BYTES_MAX {
            report.too_long(&field, "may not be more than 250 bytes");
        }
        if controller.is_empty() {
            report.required(&field, "");
        } else if !is_domain_prefixed_path(controller) {
            let detail = "must be a domain-prefixed path (such as \"acme.io/foo\")";
            report.invalid(&field, controller, detail);
        }
        if spec["parameters"].is_object() {
            validate_parameters(report, &path.child("parameters"), &spec["parameters"]);
        }
    }

    fn columns(&self) -> Vec<Column> {
        let controller = string("Controller", "Controller that serves Ingresses of this class.");
        vec![
            NAME,
            controller,
            string("Parameters", "Reference to the controller's configuration."),
            AGE,
        ]
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        let part = |field| str_at(object, &["spec", "parameters", field]);
        let parameters = match (part("kind"), part("apiGroup"), part("name")) {
            (Some(kind), Some(group), Some(name)) => format!("{kind}.{group}/{name}"),
            (Some(kind), None, Some(name)) => format!("{kind}/{name}"),
            _ => "<none>".to_owned(),
        };
        let controller = table::text(object, &["spec", "controller"], "");
        vec![name(object), controller, parameters.into(), age_cell(object, now)]
    }
}

fn is_domain_prefixed_path(text: &str) -> bool {
    let Some((domain, path)) = text.split_once('/') else { return false };
    names::dns_subdomain(domain).is_empty()
        && !path.is_empty()
        && path.chars().all(|character| {
            character.is_ascii_alphanumeric() || "/-._~%!$&'()*+,;=:".contains(character)
        })
}

fn validate_parameters(report: &mut Report, path: &Path<'_>, parameters: &Value) {
    super::ingress::validate_reference(report, path, parameters);
    report.one_of(&path.child("scope"), &parameters["scope"], &["Cluster", "Namespace"]);
    let field = path.child("namespace");
    match (text(parameters, "scope"), parameters["namespace"].as_str()) {
        ("Namespace", None) => report.required(&field, "`parameters.scope` is set to 'Namespace'"),
        ("Namespace", Some(name)) => report.reasons(&field, name, names::dns_label(name)),
        ("Cluster", Some(_)) => report.forbidden(&field, "`parameters.scope` is set to 'Cluster'"),
        _ => {}
    }
}
