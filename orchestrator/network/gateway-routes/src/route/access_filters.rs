//! The filters of a rule that restrict access: ExtensionRef, which can name an AccessPolicy, and ExternalAuth.

use podium_gateway_table::policy::Policy;
use podium_types::object;
use podium_views::route::{ExtensionRef, ExternalAuthSpec, RuleSpec};

use super::actions::Reader;
use crate::access::Protection;
use crate::access::compile::{add_to_table, build_ext_authz, parse_header_name};
use crate::builder::RouteProblem;

/// The client's headers that a server always gets. The gateway has set those that start with `x-`.
const DEFAULT_HEADERS: [&str; 5] =
    ["authorization", "host", "x-forwarded-for", "x-forwarded-proto", "x-real-ip"];

impl Reader<'_, '_> {
    pub(super) fn read_protection(&mut self, rule: &RuleSpec) -> Protection {
        let mut protection = Protection::default();
        for filter in rule.filters.iter().filter(|filter| filter.may_restrict_access()) {
            if filter.r#type == "ExternalAuth" {
                protection.add(self.add_external_auth(&filter.external_auth));
            } else {
                let ExtensionRef { kind, name } = &filter.extension_ref;
                protection.extend(self.builder.resolve_extension(
                    object::namespace(self.route),
                    kind,
                    name,
                ));
            }
        }
        protection
    }

    /// Adds the filter to the route table, and returns its index there.
    fn add_external_auth(&mut self, spec: &ExternalAuthSpec) -> Result<usize, RouteProblem> {
        let invalid = |field: &str, reason: &dyn std::fmt::Display| {
            let message =
                format!("a rule rejects all requests, because of externalAuth.{field}: {reason}");
            RouteProblem::new("UnsupportedValue", message)
        };
        if spec.protocol != "HTTP" {
            return Err(invalid("protocol", &"only HTTP is supported"));
        }
        if spec.forward_body.max_size > 0 {
            return Err(invalid("forwardBody", &"it is not supported"));
        }
        let backend = self.resolve_backend(&spec.backend_ref);
        let backend = backend.ok_or_else(|| invalid("backendRef", &"it cannot be resolved"))?;
        let http = &spec.http;
        if http.path.contains('$') || !(http.path.is_empty() || http.path.starts_with('/')) {
            return Err(invalid("http.path", &"it must start with / and have no $"));
        }
        let mut server =
            build_ext_authz(backend, &http.path).map_err(|error| invalid("http.path", &error))?;
        let sent = http.allowed_headers.iter().map(|name| name.to_ascii_lowercase());
        server.client_headers = Some(sent.chain(DEFAULT_HEADERS.map(str::to_owned)).collect());
        let copied = http.allowed_response_headers.iter().map(|name| parse_header_name(name));
        let copied = copied.collect::<Result<Vec<_>, _>>();
        server.response_headers =
            copied.map_err(|error| invalid("http.allowedResponseHeaders", &error))?;
        server.copies_all_headers = server.response_headers.is_empty();
        let names = http.allowed_headers.iter().chain(&http.allowed_response_headers);
        let bytes = names.chain([&http.path]).map(String::len).sum();
        let policy = Policy { forward_auth: Some(server), ..Policy::default() };
        add_to_table(self.builder, object::namespace(self.route), policy, bytes)
    }
}
