//! Validation of the config's `registries:` section.

use super::Validator;
use crate::config::{Credential, Mirror, Registry, document};

impl Validator<'_> {
    /// Validates the `registries` section. Each host may be listed once.
    pub(super) fn registries(&mut self, registries: Vec<document::Registry>) -> Vec<Registry> {
        let mut seen = std::collections::BTreeSet::new();
        let mut checked = Vec::new();
        for (index, registry) in registries.into_iter().enumerate() {
            let field = format!("registries[{index}].host");
            self.registry_host(&format!("registries[{index}]"), &registry);
            if !seen.insert(registry.host.clone()) {
                self.problem(
                    &field,
                    format!("{} is listed twice: merge its mirrors into one entry", registry.host),
                );
            }
            let mut mirrors = Vec::new();
            for (number, mirror) in registry.mirrors.into_iter().enumerate() {
                mirrors
                    .push(self.mirror(&format!("registries[{index}].mirrors[{number}]"), mirror));
            }
            checked.push(Registry {
                host: registry.host,
                mirrors,
                skip_fallback: registry.skip_fallback.unwrap_or_default(),
                ca_pem: registry.ca,
                plain_http: registry.plain_http.unwrap_or_default(),
                insecure_skip_verify: registry.insecure_skip_verify.unwrap_or_default(),
            });
        }
        checked
    }

    /// Checks the settings for the registry itself, as opposed to its mirrors.
    fn registry_host(&mut self, field: &str, registry: &document::Registry) {
        let is_plain = registry.plain_http == Some(true);
        if registry.host != "*" {
            self.host(&format!("{field}.host"), &registry.host);
        } else if is_plain || registry.insecure_skip_verify == Some(true) || registry.ca.is_some() {
            let reason = "ca, plainHTTP and insecureSkipVerify need a named host, found \"*\"";
            self.problem(format!("{field}.host"), reason);
        }
        if registry.skip_fallback == Some(true) && registry.mirrors.is_empty() {
            self.problem(format!("{field}.skipFallback"), "needs at least one mirror");
        }
        self.registry_ca(field, registry.ca.as_deref(), is_plain);
    }

    fn registry_ca(&mut self, field: &str, ca: Option<&str>, is_plain_http: bool) {
        let Some(ca) = ca else { return };
        if is_plain_http {
            self.problem(format!("{field}.ca"), "has no effect with plain HTTP");
        } else {
            self.certificates(&format!("{field}.ca"), ca);
        }
    }

    /// Validates a registry mirror's URL, CA and credentials.
    fn mirror(&mut self, field: &str, mirror: document::Mirror) -> Mirror {
        let is_plain_http = mirror.url.starts_with("http://");
        let scheme = if is_plain_http { "http://" } else { "https://" };
        match mirror.url.strip_prefix(scheme) {
            // The URL is not repeated, because it may contain a password.
            _ if mirror.url.contains('@') => {
                let reason = "must not contain credentials; use username and password";
                self.problem(format!("{field}.url"), reason);
            }
            Some(rest) if rest.starts_with(['/', ':']) || rest.contains([' ', '?', '#', '{']) => {
                let reason = format!("is not a valid mirror URL, found {:?}", mirror.url);
                self.problem_if_new(format!("{field}.url"), reason);
            }
            Some(rest) if !rest.is_empty() => {}
            Some(_) | None => {
                let reason =
                    format!("must be http[s]://host[:port][/path], found {:?}", mirror.url);
                self.problem(format!("{field}.url"), reason);
            }
        }
        self.registry_ca(field, mirror.ca.as_deref(), is_plain_http);
        let credential = match (mirror.username, mirror.password) {
            (Some(username), Some(password)) => Some(Credential { username, password }),
            (None, None) => None,
            (Some(_), None) => {
                self.problem(
                    format!("{field}.password"),
                    "is missing: username and password go together",
                );
                None
            }
            (None, Some(_)) => {
                self.problem(
                    format!("{field}.username"),
                    "is missing: username and password go together",
                );
                None
            }
        };
        Mirror {
            url: mirror.url,
            ca_pem: mirror.ca,
            credential,
            insecure_skip_verify: mirror.insecure_skip_verify.unwrap_or_default(),
            override_path: mirror.override_path.unwrap_or_default(),
        }
    }
}
