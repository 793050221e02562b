//! Typed access to the ingress-nginx annotations of an Ingress. Errors name the annotation.

use std::collections::BTreeMap;
use std::fmt::Display;

use podium_gateway_table::template::Template;
use podium_types::gateway::annotations::{NGINX, is_false};
use podium_types::kind::resources::SECRETS;
use podium_types::{GroupResource, ObjectKey, object};
use serde_json::Value;

use crate::access::compile::read_secret;
use crate::builder::{RouteProblem, TableBuilder, truncate_message};

pub(super) struct Annotations<'a> {
    pub(super) namespace: &'a str,
    /// By lower-case name without the prefix.
    pub(super) values: BTreeMap<String, &'a str>,
}

pub(super) fn reject(name: &str, reason: impl Display) -> RouteProblem {
    RouteProblem::new(
        "UnsupportedValue",
        truncate_message(&format!("the annotation {NGINX}{name} cannot be applied: {reason}")),
    )
}

impl<'a> Annotations<'a> {
    pub(super) fn read(ingress: &'a Value) -> Self {
        let values = object::annotations(ingress).filter_map(|(key, value)| {
            Some((key.to_ascii_lowercase().strip_prefix(NGINX)?.to_owned(), value.trim()))
        });
        Self { namespace: object::namespace(ingress), values: values.collect() }
    }

    /// An empty value counts as absent.
    pub(super) fn get(&self, name: &str) -> Option<&'a str> {
        self.values.get(name).copied().filter(|value| !value.is_empty())
    }

    pub(super) fn has_any(&self, names: &[&str]) -> bool {
        names.iter().any(|name| self.values.contains_key(*name))
    }

    pub(super) fn is_on(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| !is_false(value))
    }

    pub(super) fn is_off(&self, name: &str) -> bool {
        self.get(name).is_some_and(is_false)
    }

    pub(super) fn parse<T, E: Display>(
        &self,
        name: &str,
        parse: impl FnOnce(&'a str) -> Result<T, E>,
    ) -> Result<Option<T>, RouteProblem> {
        self.get(name).map(parse).transpose().map_err(|reason| reject(name, reason))
    }

    pub(super) fn parse_number(&self, name: &str) -> Result<Option<u32>, RouteProblem> {
        self.parse(name, |text| text.parse().map_err(|_| "it must be a whole number"))
    }

    pub(super) fn parse_template(&self, name: &str) -> Result<Option<Template>, RouteProblem> {
        self.parse(name, Template::parse)
    }

    /// Returns the one of the space-separated `words` that the value spells in any case.
    pub(super) fn parse_word(
        &self,
        name: &str,
        words: &'static str,
    ) -> Result<Option<&'static str>, RouteProblem> {
        self.parse(name, |text| {
            words
                .split(' ')
                .find(|word| word.eq_ignore_ascii_case(text))
                .ok_or_else(|| format!("it must be one of: {words}"))
        })
    }

    /// Returns the key of the object that an annotation must name.
    pub(super) fn resolve(
        &self,
        builder: &TableBuilder<'_>,
        resource: GroupResource,
        name: &str,
    ) -> Result<ObjectKey, RouteProblem> {
        let reference = self.get(name).ok_or_else(|| reject(name, "it is required"))?;
        let key = builder.scope.resolve(resource, reference, self.namespace);
        key.ok_or_else(|| {
            reject(
                name,
                format!(
                    "{reference} must be in the namespace of the Ingress, or have a ReferenceGrant"
                ),
            )
        })
    }

    /// Returns the data of the Secret that an annotation must name.
    pub(super) fn read_secret(
        &self,
        builder: &TableBuilder<'_>,
        name: &str,
    ) -> Result<BTreeMap<String, String>, RouteProblem> {
        let key = self.resolve(builder, SECRETS, name)?;
        let reference = self.get(name).unwrap_or_default();
        read_secret(builder, &key, reference).map_err(|error| reject(name, error))
    }
}
