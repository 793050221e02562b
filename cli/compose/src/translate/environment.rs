//! A service's environment. It often has passwords, and the role `view` can read workloads, so it is in a Secret.

use std::collections::BTreeMap;

use podium_types::k8s::ByteString;
use podium_types::k8s::api::core::v1::{EnvFromSource, EnvVar, Secret, SecretEnvSource};
use podium_types::stack_annotations::is_host_name;

use super::container::escape;
use super::object::non_empty;
use super::pod::PodBuilder;
use super::section::Section;
use super::{Context, names};

/// The ends of the names of variables that tell where another service is.
const ADDRESS_SUFFIXES: [&str; 8] =
    ["ADDR", "ADDRESS", "HOST", "HOSTNAME", "PORT", "SERVER", "URI", "URL"];

pub(super) fn configure(context: &Context<'_>, service: &Section<'_>, pod: &mut PodBuilder<'_>) {
    // Manifests are for editing, and a Secret's key has the characters of a host name.
    let is_inline = |(name, value): &(&str, String)| {
        context.existing().is_none() || !is_host_name(name) || is_local_address(name, value)
    };
    let (inline, hidden): (Vec<_>, Vec<_>) =
        service.pairs("environment").into_iter().partition(is_inline);
    let variables = inline.into_iter().map(|(name, value)| EnvVar {
        name: name.to_owned(),
        value: Some(escape(&value)),
        value_from: None,
    });
    pod.container.env = non_empty(variables.collect());
    if hidden.is_empty() {
        return;
    }
    let name = names::hashed(
        &format!("{}-env", pod.name()),
        serde_json::json!(hidden).to_string().as_bytes(),
    );
    let data: BTreeMap<String, ByteString> = hidden
        .into_iter()
        .map(|(name, value)| (name.to_owned(), ByteString(value.into_bytes())))
        .collect();
    let metadata = context.metadata(&name);
    pod.objects.push(
        Secret { metadata, immutable: Some(true), data: Some(data), ..Secret::default() }.into(),
    );
    let secret_ref = Some(SecretEnvSource { name, optional: None });
    pod.container.env_from = Some(vec![EnvFromSource { secret_ref, ..EnvFromSource::default() }]);
}

/// Whether a variable holds no more than `[SCHEME://]NAME[:PORT]`. `podium why` finds a failing dependency by those.
fn is_local_address(name: &str, value: &str) -> bool {
    let address =
        value.split_once("://").map_or(value, |(_, address)| address).trim_end_matches('/');
    let (host, port) = address.split_once(':').unwrap_or((address, "0"));
    let is_address = is_host_name(host) && !host.contains('.') && port.parse::<u16>().is_ok();
    is_address && ADDRESS_SUFFIXES.iter().any(|suffix| name.to_ascii_uppercase().ends_with(suffix))
}
